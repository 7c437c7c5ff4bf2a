"""The handle of an actor, and the calls that create, find and stop one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from dsm_native._base.per_process import PerHandle, PerProcess
from dsm_native._base.validation import check_flag, check_object_name
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store import attached
from dsm_native._store.regions.hidden import cached_region
from dsm_native._stored import stably_named
from dsm_native._tasks.nodes.preparation import current_environment
from dsm_native._tasks.nodes.relay import start_relay
from dsm_native._tasks.residents import (
    actor_finishing,  # noqa: F401 - it has an exit handler
    actor_records,
    actor_updates,
    exits,
    registry,
)
from dsm_native._tasks.residents.actor_calls import ActorFuture, link_to
from dsm_native._tasks.residents.actor_code import Definitions, describe_definitions, digest_call
from dsm_native._tasks.residents.actor_records import CONSTRUCTORS, NAMED, UNNAMED
from dsm_native._tasks.residents.registry import NO_PROCESS, Resident
from dsm_native._tasks.residents.storage import restore_headroom
from dsm_native._tasks.scheduling.outcomes import failure_of
from dsm_native._tasks.shipping.definitions import renew
from dsm_native._tasks.shipping.global_generators import allowing_copies
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native._tasks.shipping.pickling import (
    importing_modules_by_value,
    is_importing_on_node,
    pickled,
    tasks_are_submitted,
)
from dsm_native._values.arrays.shared_views import refer
from dsm_native.exceptions import ClosedError, CodeMismatchError, KeyNotFoundError, UsageError

Instance_co = TypeVar("Instance_co", covariant=True)

_READY_POLL_S = 0.005
_offered: PerHandle[dict[str, str]] = PerHandle(lambda _: {})  # actor ids by key
_used: PerHandle[dict[str, str]] = PerHandle(lambda _: {})  # actor ids by key
# By actor id, the shared memory of the constructor's arguments, which a restart opens again.
_shared: PerHandle[dict[str, list[Any]]] = PerHandle(lambda _: {}, close=dict.clear)


class Constructor(NamedTuple):
    """The call that creates an actor's object, and a digest of its arguments if it has a name."""

    call: tuple[Any, tuple[Any, ...], dict[str, Any]]
    digest: str


class Actor(Generic[Instance_co]):
    """A handle of an object in its own process. `Cluster.actor` returns it.

    Calling a public method of the object, or the handle itself, returns an `ActorFuture`. The
    handle has no public attribute of its own, so it hides no method. It may be used by any number
    of threads, inherited by a fork, and pickled.
    """

    __slots__ = ("__weakref__", "_handle", "_id", "_key", "_link", "_title")

    def __init__(self, handle: Handle, key: str, actor_id: str, title: str) -> None:
        self._handle, self._key, self._id, self._title = handle, key, actor_id, title
        self._link = PerProcess(partial(link_to, handle, key, actor_id, title))

    def _call(self, method: str, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        return self._link.get().call(method, args, kwargs)  # type: ignore[no-any-return]

    def __getattr__(self, method: str) -> Callable[..., ActorFuture[Any]]:
        if method.startswith("_"):
            raise AttributeError(f"an actor's handle offers only public methods, not {method!r}")
        return partial(self._call, method)

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        """Call the object itself."""
        return self._call("__call__", *args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Actor) and self._id == other._id

    def __hash__(self) -> int:
        return hash(self._id)

    def __repr__(self) -> str:
        name = f" {self._key.removeprefix(NAMED)!r}" if self._key.startswith(NAMED) else ""
        return f"<Actor{name} of {self._title}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_actor, (self._handle.name, self._key, self._id, self._title)


@stably_named
def _reattach_actor(cluster: str, key: str, actor_id: str, title: str) -> Actor[Any]:
    return Actor(attached.keep(attached.reattach(cluster))._handle, key, actor_id, title)


def find_actor(handle: Handle, name: str) -> Actor[Any]:
    """Return the actor of this name, or raise KeyNotFoundError."""
    key = NAMED + check_object_name(name)
    record = registry.read(handle, key)[0] if registry.is_in_use(handle) else None
    if record is None:
        error = KeyNotFoundError(name)
        error.add_note(f"cluster {handle.name!r} has no such actor; pass a class to create it")
        raise error
    return Actor(handle, key, record.id, record.title)


def open_actor(
    handle: Handle, cls: Any, args: Any, kwargs: Any, name: str | None, restart: bool
) -> Actor[Any]:
    """See `Cluster.actor`."""
    check_flag("restart", restart)
    if cls is None:
        if name is None or args or kwargs or restart:
            raise UsageError(
                "cannot open an actor without a class; pass one to create the actor, or pass only "
                "name= to find it"
            )
        return find_actor(handle, name)
    if not callable(cls):
        raise UsageError(
            f"cannot create an actor from {cls!r}: pass a class, or name= to find an actor"
        )
    if not isinstance(args, tuple | list):
        raise UsageError(f"args must be a tuple or a list, not {args!r}")
    kwargs = {} if kwargs is None else kwargs
    if not isinstance(kwargs, Mapping) or not all(isinstance(one, str) for one in kwargs):
        raise UsageError(f"kwargs must be a mapping with str keys, not {kwargs!r}")
    actor_id = actor_records.new_identity().hex()
    key = UNNAMED + actor_id if name is None else NAMED + check_object_name(name)
    creator = process_self() if name is None else NO_PROCESS
    wanted = Resident(actor_id, name_of(cls), creator, restarts=bool(restart))
    digest = "" if name is None else digest_call(cls, args, kwargs)
    try:
        record = _open(handle, key, wanted, Constructor((cls, tuple(args), dict(kwargs)), digest))
    except CodeMismatchError:
        _offered.get(handle).pop(key, None)  # so that the next call compares again
        raise
    except BaseException as error:
        # Other processes may be waiting for a named actor, so it survives Ctrl-C in this one.
        if not handle.closed and (name is None or isinstance(error, Exception)):
            actor_records.remove(handle, key, actor_id)
            _shared.get(handle).pop(actor_id, None)
        raise
    return Actor(handle, key, record.id, record.title)


def _open(handle: Handle, key: str, wanted: Resident, constructor: Constructor) -> Resident:
    """Return the record of a ready actor, after restarting it if its code is outdated."""
    offer = None
    if attached.own() is None:
        start_relay(handle)
    if registry.is_in_use(handle):
        if record := _find_for_import(handle, key, wanted):
            return record
        offer = _offer(handle, key, wanted, constructor)
    record = _await_ready(handle, key, wanted, constructor)
    is_user = key.startswith(NAMED) and attached.own() is None
    if is_user and offer and actor_updates.stop_if_outdated(handle, key, record, offer):
        record = _await_ready(handle, key, wanted, constructor)
    if record.id != wanted.id:
        actor_updates.check_arguments(handle, key, record, wanted.restarts, constructor.digest)
    if is_user and _used.get(handle).get(key) != record.id:
        actor_updates.add_user(handle, record)
        _used.get(handle)[key] = record.id
    return record


def _await_ready(handle: Handle, key: str, wanted: Resident, constructor: Constructor) -> Resident:
    """Create the actor unless its key has one, and wait until a constructor has returned."""
    is_created, awaited, first_starts = False, "", None
    while True:
        is_in_use = registry.is_in_use(handle)
        record = actor_records.supervise(handle, key, is_awaited=True) if is_in_use else None
        if record is not None and first_starts is None:
            first_starts = record.starts
        if is_created and (record is None or record.id != wanted.id):
            raise ClosedError(
                f"cannot create the actor of {wanted.title}: another process has stopped it during "
                "its constructor; create it again"
            )
        if record is None:
            tasks_are_submitted()
            create = partial(_create, handle, key, wanted)
            is_created = _define(handle, wanted, constructor, create) is not None
        elif record.failure is not None and (is_created or record.id == awaited):
            raise failure_of(*record.failure)
        elif record.failure is not None:
            time.sleep(20 * _READY_POLL_S)  # its creator may be about to read the failure
            actor_records.remove(handle, key, record.id)
        elif record.is_lost and record.id not in (wanted.id, awaited):
            actor_records.remove(handle, key, record.id)
        elif record.title != wanted.title:
            raise UsageError(
                f"cannot create actor {key.removeprefix(NAMED)!r} from {wanted.title}: an actor "
                f"of {record.title} has that name; use another name, or call stop_actor first"
            )
        elif record.process == record.outdated and process_alive(*record.process):
            exits.await_exit([record.process], actor_updates.EXIT_S)  # it would still take calls
        elif record.is_ready and (
            record.starts != first_starts or process_alive(*record.process) or record.is_lost
        ):
            return record
        else:
            awaited = record.id
            time.sleep(_READY_POLL_S)


def _find_for_import(handle: Handle, key: str, wanted: Resident) -> Resident | None:
    """Return the existing actor if a node is importing a module that opens it, or else None.

    That import must neither start the actor nor replace its code.
    """
    record = registry.read(handle, key)[0] if is_importing_on_node() else None
    return record if record and record.title == wanted.title and record.failure is None else None


def _create(handle: Handle, key: str, record: Resident, call: bytes) -> bool:
    """Store a new actor. Return False if another process was faster."""
    cached_region(handle, CONSTRUCTORS).put(record.id, call)
    _offered.get(handle)[key] = record.id
    return registry.write(handle, key, 0, record)


def _offer(
    handle: Handle, key: str, wanted: Resident, constructor: Constructor
) -> Definitions | None:
    """Store this process's definition as the next one of an existing actor.

    Returns:
        Its description, if this is the process's first offer and it does not take effect by itself.
    """
    record, _ = registry.read(handle, key)
    if record is None or record.failure is not None or record.is_lost:
        return None
    propose = partial(_propose, handle, key, wanted)
    if not process_alive(*record.process) and not actor_records.has_creator(record):
        if (record.title, record.restarts) == (wanted.title, wanted.restarts):
            _define(handle, wanted, constructor, propose)
        else:
            actor_records.remove(handle, key, record.id)
    elif record.title == wanted.title and _offered.get(handle).get(key) != record.id:
        _offered.get(handle)[key] = record.id
        with contextlib.suppress(Exception):  # the running actor needs nothing of it
            return _define(handle, wanted, constructor, propose)
    return None


def _propose(handle: Handle, key: str, wanted: Resident, call: bytes) -> bool:
    """Enter the next definition. Return False if the actor is gone."""
    constructors = cached_region(handle, CONSTRUCTORS)
    while True:
        record, version = registry.read(handle, key)
        if record is None or record.title != wanted.title:
            return False
        keys = wanted.id, record.constructor_key
        if constructors.get(record.constructor_key) != call:
            constructors.put(wanted.id, call)
            keys = wanted.id, wanted.id
        if actor_records.redefine(handle, key, record, version, next_definition=keys):
            return True


def _define(
    handle: Handle, record: Resident, constructor: Constructor, enter: Callable[[bytes], bool]
) -> Definitions | None:
    """Store a launch under the record's id, and keep it if `enter` accepts the pickled call.

    Returns:
        The description of the call's code, or None if the call was not accepted.
    """
    held: list[Any] = []
    parts: list[Any] = []
    with importing_modules_by_value(), allowing_copies():
        data = pickled(constructor.call, by_value=parts, views=partial(refer, held))
    definitions = describe_definitions(parts)
    renew(handle.name, True)
    launch = registry.describe_launch(
        handle.name,
        current_environment(),
        is_nested=True,
        definitions=definitions,
        arguments=constructor.digest,
    )
    is_created = False
    restore_headroom(handle)
    try:
        cached_region(handle, CONSTRUCTORS).put(record.id, b"")  # for `remove_leftovers`
        cached_region(handle, registry.LAUNCHES).put(record.id, launch)
        is_created = enter(data)
    finally:
        if not is_created:
            current = registry.read_all(handle).values()  # an interrupt may follow the write
            actor_records.delete_definitions(
                handle, {record.id}.difference(*(one.data_keys for one in current))
            )
    if held and is_created:
        _shared.get(handle)[record.id] = held
    return definitions if is_created else None


def stop_actor(handle: Handle, actor: Any) -> None:
    """See `Cluster.stop_actor`."""
    if isinstance(actor, str):
        actor = find_actor(handle, actor)
    if not isinstance(actor, Actor) or actor._handle.name != handle.name:
        raise UsageError(
            f"cannot stop {actor!r}: pass an actor of cluster {handle.name!r}, or its name"
        )
    actor_records.remove(handle, actor._key, actor._id)
    _shared.get(handle).pop(actor._id, None)
