"""The handle of an actor, and the calls that create, find and stop one."""

from __future__ import annotations

import _thread
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Generic, TypeVar

from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_count, check_flag, check_object_name, check_seconds
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.waiting import process_self
from dsm_native._store import attached
from dsm_native._store.sync.queues import MAXSIZE_MAX
from dsm_native._stored import stably_named
from dsm_native._tasks.residents import (
    actor_finishing,  # noqa: F401 - it has an exit handler
    actor_records,
    actor_replacement,
    registry,
)
from dsm_native._tasks.residents.actor_calls import ActorFuture, link_to, serving
from dsm_native._tasks.residents.actor_opening import Opening, shared_arguments
from dsm_native._tasks.residents.actor_records import NAMED, UNNAMED
from dsm_native._tasks.residents.registry import NO_PROCESS, Resident, Settings
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native.exceptions import ClosedError, KeyNotFoundError, UsageError

Instance_co = TypeVar("Instance_co", covariant=True)


class Actor(Generic[Instance_co]):
    """A handle of an object in its own process. `Cluster.actor` returns it.

    Calling a public method of the object, or the handle itself, returns an `ActorFuture`. The
    handle has no public attribute of its own, so it hides no method. It may be used by any number
    of threads, inherited by a fork, and pickled. If the actor has a name and `restart=True`, the
    handle also reaches a later actor of that name and class.
    """

    __slots__ = ("__weakref__", "_follows", "_handle", "_id", "_key", "_link", "_title")

    def __init__(self, handle: Handle, key: str, actor_id: str, title: str, follows: bool) -> None:
        self._handle, self._key, self._title, self._follows = handle, key, title, follows
        self._bind(actor_id)

    def _bind(self, actor_id: str) -> None:
        self._link = PerProcess(partial(link_to, self._handle, self._key, actor_id, self._title))
        self._id = actor_id

    def _follow(self) -> str:
        """Bind the handle to a later actor if it follows its name. Return its actor's id."""
        if self._follows and not self._handle.closed:
            record, _ = registry.read(self._handle, self._key)
            if record and record.id != self._id and record.restarts and record.title == self._title:
                self._bind(record.id)
        return self._id

    def _call(self, method: str, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        while True:
            link = self._link.get()
            try:
                return link.call(method, args, kwargs)  # type: ignore[no-any-return]
            except ClosedError:
                if self._follow() == link.id:
                    raise

    def __getattr__(self, method: str) -> Callable[..., ActorFuture[Any]]:
        if method.startswith("_"):
            raise AttributeError(f"an actor's handle offers only public methods, not {method!r}")
        return partial(self._call, method)

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        """Call the object itself."""
        return self._call("__call__", *args, **kwargs)

    def _identify_shared(self) -> tuple[str, ...]:
        return (self._handle.name, self._key, self._title) if self._follows else (self._id,)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Actor) and self._identify_shared() == other._identify_shared()

    def __hash__(self) -> int:
        return hash(self._identify_shared())

    def __repr__(self) -> str:
        name = f" {self._key.removeprefix(NAMED)!r}" if self._key.startswith(NAMED) else ""
        return f"<Actor{name} of {self._title}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_actor, (self._handle.name, self._key, self._id, self._title, self._follows)


@stably_named
def _reattach_actor(
    cluster: str, key: str, actor_id: str, title: str, follows: bool = False
) -> Actor[Any]:
    return Actor(attached.keep(attached.reattach(cluster))._handle, key, actor_id, title, follows)


def _create_handle(handle: Handle, key: str, record: Resident) -> Actor[Any]:
    return Actor(handle, key, record.id, record.title, record.restarts and key.startswith(NAMED))


def find_actor(handle: Handle, name: str) -> Actor[Any]:
    """Return the actor of this name, or raise KeyNotFoundError."""
    key = NAMED + check_object_name(name)
    record = registry.read(handle, key)[0] if registry.is_in_use(handle) else None
    if record is None:
        error = KeyNotFoundError(name)
        error.add_note(f"cluster {handle.name!r} has no such actor; pass a class to create it")
        raise error
    return _create_handle(handle, key, record)


def check_settings(task_timeout: Any, max_pending: Any, overlap: Any) -> Settings:
    """Return these arguments of `Cluster.actor`, or raise UsageError."""
    check_flag("overlap", overlap)
    return Settings(
        None if task_timeout is None else check_seconds("task_timeout", task_timeout),
        None if max_pending is None else check_count("max_pending", max_pending, 1, MAXSIZE_MAX),
        bool(overlap),
    )


def open_actor(
    handle: Handle,
    cls: Any,
    args: Any,
    kwargs: Any,
    name: str | None,
    restart: bool,
    settings: Settings,
) -> Actor[Any]:
    """See `Cluster.actor`."""
    check_flag("restart", restart)
    if cls is None:
        if name is None or args or kwargs or restart or settings != Settings():
            raise UsageError(
                "cannot open an actor without a class; pass one to create the actor, or pass only "
                "name= to find it"
            )
        return find_actor(handle, name)
    if not callable(cls):
        raise UsageError(
            f"cannot create an actor from {cls!r}: pass a class, or name= to find an actor"
        )
    if settings.overlap and not restart:
        raise UsageError("cannot create an actor with overlap=True alone; also pass restart=True")
    if not isinstance(args, tuple | list):
        raise UsageError(f"args must be a tuple or a list, not {args!r}")
    kwargs = {} if kwargs is None else kwargs
    if not isinstance(kwargs, Mapping) or not all(isinstance(one, str) for one in kwargs):
        raise UsageError(f"kwargs must be a mapping with str keys, not {kwargs!r}")
    actor_id = actor_records.new_identity().hex()
    key = UNNAMED + actor_id if name is None else NAMED + check_object_name(name)
    creator = process_self() if name is None else NO_PROCESS
    wanted = Resident(actor_id, name_of(cls), creator, restarts=bool(restart), settings=settings)
    opening = Opening(handle, key, wanted, (cls, tuple(args), dict(kwargs)))
    try:
        return _create_handle(handle, key, opening.run())
    except BaseException as error:
        # Other processes may be waiting for a named actor, so it survives Ctrl-C in this one.
        if not handle.closed and (name is None or isinstance(error, Exception)):
            _remove(handle, key, actor_id)
        raise


def _remove(handle: Handle, key: str, actor_id: str) -> None:
    actor_records.remove(handle, key, actor_id)
    shared_arguments.get(handle).pop(actor_id, None)


def _resolve(handle: Handle, actor: Any, verb: str) -> tuple[str, str]:
    """Return the key and the id of an actor that is given by its handle or its name."""
    if isinstance(actor, str):
        actor = find_actor(handle, actor)
    if not isinstance(actor, Actor) or actor._handle.name != handle.name:
        raise UsageError(
            f"cannot {verb} {actor!r}: pass an actor of cluster {handle.name!r}, or its name"
        )
    return actor._key, actor._follow()


def stop_actor(handle: Handle, actor: Any) -> None:
    """See `Cluster.stop_actor`."""
    _remove(handle, *_resolve(handle, actor, "stop"))


def restart_actor(handle: Handle, actor: Any) -> None:
    """See `Cluster.restart_actor`."""
    key, actor_id = _resolve(handle, actor, "restart")
    if serving.get(actor_id) == _thread.get_ident():
        raise UsageError(
            f"cannot restart {actor!r} in one of its methods, for whose end the restart would "
            "wait; call restart_actor in another process"
        )
    while True:
        record, _ = registry.read(handle, key)
        if record is None or record.id != actor_id or record.has_failed or record.is_lost:
            break
        if actor_replacement.request(handle, key, record):
            if actor_replacement.await_ready(handle, key, actor_id, with_successor=True):
                return
            break
    raise ClosedError(
        f"cannot restart {actor!r}: it was stopped, or has ended without restart=True; create it "
        "again with Cluster.actor"
    )
