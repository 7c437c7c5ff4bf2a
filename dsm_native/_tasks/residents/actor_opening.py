"""Creates the actor of a key, or joins the existing one, and waits until it is ready.

Any number of processes may do so at once. Each decision is a conditional write of the record, and
a process that loses the race decides again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, NamedTuple

from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._base.log import warn
from dsm_native._base.per_process import PerHandle
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store import attached
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.preparation import current_environment
from dsm_native._tasks.nodes.relay import start_relay
from dsm_native._tasks.residents import actor_records, actor_replacement, actor_updates, registry
from dsm_native._tasks.residents.actor_code import Definitions, describe_definitions, digest_call
from dsm_native._tasks.residents.actor_records import CONSTRUCTORS, NAMED
from dsm_native._tasks.residents.actor_replacement import await_ready
from dsm_native._tasks.residents.actor_updates import Arguments
from dsm_native._tasks.residents.registry import Resident
from dsm_native._tasks.residents.storage import restore_headroom
from dsm_native._tasks.shipping.definitions import renew
from dsm_native._tasks.shipping.global_generators import allowing_copies
from dsm_native._tasks.shipping.pickling import (
    importing_modules_by_value,
    is_importing_on_node,
    pickled,
    tasks_are_submitted,
)
from dsm_native._values.arrays.shared_views import refer
from dsm_native.exceptions import ClosedError

_FAILURE_READ_S = 0.1  # for the creator of an actor to read its constructor's exception
# By key, the id of the actor that this process has opened, and the arguments that it has passed.
_opened: PerHandle[dict[str, tuple[str, Arguments]]] = PerHandle(lambda _: {})
# By actor id, the shared memory of the constructor's arguments, which a restart opens again.
shared_arguments: PerHandle[dict[str, list[Any]]] = PerHandle(lambda _: {}, close=dict.clear)


class _Pickled(NamedTuple):
    """The call of a constructor."""

    data: bytes
    definitions: Definitions
    shared: list[Any]  # the memory to which it refers


class Opening:
    """One call of `Cluster.actor` with a class.

    Args:
        wanted: The record of a new actor. Its id is also the key of this process's definition.
        call: The class, and its positional and keyword arguments.
    """

    def __init__(
        self, handle: Handle, key: str, wanted: Resident, call: tuple[Any, Any, Any]
    ) -> None:
        self._handle, self._key, self._wanted, self._call = handle, key, wanted, call
        self._name = key.removeprefix(NAMED)
        digest = digest_call(*call) if key.startswith(NAMED) else ""
        self._arguments = Arguments(digest, wanted.restarts, wanted.settings)
        self._is_user = key.startswith(NAMED) and attached.own() is None
        self._has_waited = False

    def run(self) -> Resident:
        """Return the record of the ready actor."""
        if attached.own() is None:
            start_relay(self._handle)
        while True:
            is_in_use = registry.is_in_use(self._handle)
            record = registry.read(self._handle, self._key)[0] if is_in_use else None
            is_same_class = record is not None and record.title == self._wanted.title
            if record and is_same_class and not record.has_failed and is_importing_on_node():
                return record  # that import must neither start the actor nor replace its code
            if record := self._create() if record is None else self._join(record):
                break
        opened = _opened.get(self._handle)
        if self._key.startswith(NAMED) and opened.get(self._key) != (record.id, self._arguments):
            if self._is_user:
                actor_updates.add_user(self._handle, record)
            opened[self._key] = record.id, self._arguments
        return record

    def _create(self) -> Resident | None:
        """Store a new actor. Return None if another process was faster."""

        def enter() -> bool:
            cached_region(self._handle, CONSTRUCTORS).put(self._wanted.id, self._pickled.data)
            return registry.write(self._handle, self._key, 0, self._wanted)

        tasks_are_submitted()
        return self._await_own(self._wanted.id) if self._define(self._wanted.id, enter) else None

    def _join(self, record: Resident) -> Resident | None:
        """Use, restart or remove the existing actor. Return None to decide again."""
        handle, wanted = self._handle, self._wanted
        actor_id, arguments = _opened.get(handle).get(self._key, ("", None))
        is_first = actor_id != record.id
        is_left = is_first and actor_updates.is_left(record)
        is_due = is_first and self._is_user and actor_updates.is_abandoned(handle, record)
        is_other = (record.title, record.restarts) != (wanted.title, wanted.restarts)
        if record.has_failed or record.is_lost or (is_other and (is_left or is_due)):
            time.sleep(_FAILURE_READ_S * record.has_failed)
            actor_records.remove(handle, self._key, record.id)
            return None
        if record.title != wanted.title:
            raise refuse_setting(
                handle,
                f"cannot create actor {self._name!r} from {wanted.title}: an actor of "
                f"{record.title} has that name",
                "use another name, or call stop_actor first",
            )
        if not is_other and (record.failure or is_due or is_left):
            return self._replace(record)
        if not is_first and arguments == self._arguments:
            return await_ready(handle, self._key, record.id, with_successor=False)
        return self._compare(record, is_first)

    def _compare(self, record: Resident, is_first: bool) -> Resident | None:
        handle, key = self._handle, self._key
        if (launch := actor_updates.read_launch(handle, record)) is None:
            return None
        definitions = None
        with contextlib.suppress(Exception):  # the running actor needs nothing of it
            definitions = self._pickled.definitions
        if not (is_first and self._is_user):
            actor_updates.check_arguments(handle, key, record, launch, self._arguments)
        elif change := actor_updates.find_change(
            handle, key, record, launch, definitions, self._arguments
        ):
            return self._replace(record, change)
        ready = await_ready(handle, key, record.id, with_successor=record.is_replaced)
        if ready is None:
            return None
        if (record.is_replaced or not record.is_serving) and not (
            self._has_waited or ready.is_lost
        ):
            self._has_waited = True  # only now has the actor described its modules
            return None
        if (
            is_first
            and definitions is not None
            and (not record.restarts or actor_updates.is_alike(launch))
        ):
            with contextlib.suppress(Exception):
                self._define(record.id, partial(self._propose, record))
        return ready

    def _replace(self, record: Resident, change: str = "") -> Resident | None:
        """Restart the actor with this process's definition."""

        def enter() -> bool:
            new = self._store_call(record), self._wanted.settings
            return actor_replacement.request(self._handle, self._key, record, new)

        if not self._define(record.id, enter):
            return None
        if change:
            warn("actor %r restarts and loses its state, because it has %s", self._name, change)
        return self._await_own(record.id)

    def _propose(self, seen: Resident) -> bool:
        """Enter this process's definition as the next one, unless the actor has changed."""
        while True:
            record, version = registry.read(self._handle, self._key)
            if record is None or (record.id, record.target) != (seen.id, seen.target):
                return False
            changed = record._replace(next_definition=self._store_call(record))
            if actor_records.redefine(self._handle, self._key, record, version, changed):
                return True

    def _store_call(self, record: Resident) -> tuple[str, str]:
        """Store the constructor's call unless the actor has it. Return the definition's keys."""
        constructors, own = cached_region(self._handle, CONSTRUCTORS), self._wanted.id
        if constructors.get(shared := record.target[0][1]) == self._pickled.data:
            return own, shared
        constructors.put(own, self._pickled.data)
        return own, own

    def _await_own(self, actor_id: str) -> Resident:
        if record := await_ready(self._handle, self._key, actor_id, with_successor=True):
            return record
        raise ClosedError(
            f"cannot create the actor of {self._wanted.title}: another process has stopped it "
            "during its constructor; create it again"
        )

    @cached_property
    def _pickled(self) -> _Pickled:
        shared: list[Any] = []
        parts: list[Any] = []
        with importing_modules_by_value(), allowing_copies():
            data = pickled(self._call, by_value=parts, views=partial(refer, shared), exports=shared)
        return _Pickled(data, describe_definitions(parts), shared)

    def _define(self, actor_id: str, enter: Callable[[], bool]) -> bool:
        """Store this process's launch, and retain it if `enter` puts it into the record."""
        handle, own, call = self._handle, self._wanted.id, self._pickled
        renew(handle.name, True)
        launch = registry.describe_launch(
            handle.name,
            current_environment(),
            is_nested=True,
            definitions=call.definitions,
            arguments=self._arguments.digest,
        )
        is_entered = False
        restore_headroom(handle)
        try:
            cached_region(handle, CONSTRUCTORS).put(own, b"")  # for `remove_leftovers`
            cached_region(handle, registry.LAUNCHES).put(own, launch)
            is_entered = enter()
        finally:
            if not is_entered:
                current = registry.read_all(handle).values()  # an interrupt may follow the write
                actor_records.delete_definitions(
                    handle, {own}.difference(*(one.data_keys for one in current))
                )
        if call.shared and is_entered:
            shared_arguments.get(handle).setdefault(actor_id, []).extend(call.shared)
        return is_entered
