"""Stores the arguments and functions of tasks, once for all tasks that use them.

Each buffer is one stored object, which lives as long as a task or function refers to it. Arguments
are therefore deleted with their task, however it ends, and are still there for a retry. A buffer
that is sent again is stored again only if its checksum has changed. Each task gets the contents at
the time of its submission.

Submitting never blocks, and yet the stored bytes are bounded. Once they reach STORED_BYTES_MAX and
every node has work, new buffers are deferred. A `Snapshot` holds a private copy, and the payload
lacks its keys until the dispatcher calls `store_deferred`. Snapshots take at most a quarter of the
memory. Further buffers are stored at once, so that they can overflow into the temporary file.
Near a memory limit, the buffers that each node would copy anyway are diverted (copy_space.py).
"""

from __future__ import annotations

import copy
import functools
import math
import os
import posix
from collections.abc import Callable
from itertools import filterfalse
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.budget import Budget
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.mailbox import ARRAY, PICKLE, SEEN, SPLIT_PICKLE
from dsm_native._native.tasks.payload import (
    READ_ONLY,
    Snapshot,
    StoredBuffer,
    Tally,
    address,
    checksum,
    living,
    store_new_array,
)
from dsm_native._native.tasks.task_lock import guarded
from dsm_native._native.tasks.worker_channel import Task
from dsm_native._tasks.scheduling.chunk_input import are_stored
from dsm_native._tasks.scheduling.copy_space import HAS_LIMIT, crowds_copies
from dsm_native._tasks.scheduling.diverted import add_diverted, release_inherited
from dsm_native._tasks.scheduling.payloads import (
    LARGE_BYTES,
    STORED,
    Encoded,
    Payloads,
    aligned,
    join_keys,
    private_copy,
    spill_offset,
    with_keys,
    without_keys,
)
from dsm_native._tasks.scheduling.spill import Record, SpillFile
from dsm_native._tasks.shipping import inheritance, unchanged
from dsm_native._tasks.shipping.namespaces import list_wrapped
from dsm_native._tasks.shipping.tables import Tables
from dsm_native._values.arrays.shared_views import count_new_bytes, needs_reducer
from dsm_native.exceptions import DSMError, LimitError, StoreFullError

STORED_BYTES_MAX = 1 << 26  # above a map's read-ahead, so that lazy maps defer nothing
BUFFERS_MAX = 64  # the most shared buffers per call; more are stored as one object
REUSE_S = 1.0  # an unused pickle and its objects are released after one to two such periods
_ENDS_BYTES = 1024  # compared first, because a refilled buffer usually differs at its ends
_STORE, _DEFER, _DIVERT = range(3)  # the routes of a new buffer


class TaskPayloads(Payloads):
    """Encodes functions and arguments. Thread-safe. The scheduler calls `sweep`."""

    shares_tensors = True
    _trusted_bytes = math.inf  # a larger buffer is assumed not to change
    _previous: dict[Any, Any] | None = None  # see `for_items`

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle, handle.participant)
        self._known: dict[Any, int] = {}  # see Noted
        self._unreferenced: list[bytes] = []  # the keys of buffers that are no longer referenced
        self.retained: dict[bytes, int] = {}  # results that stay stored, by key; see Noted
        self.sent_bytes = 0  # a running total, including buffers that were already stored
        self.new_bytes = 0  # a running total without those
        self.stored, self._copied = Tally(), Tally()  # live stored buffers, and snapshots
        self.is_backlogged: Callable[[], bool] = bool  # whether a new task would have to wait
        self.spill = SpillFile.create()
        self._expires_at = 0.0
        self._tables = unchanged.Memo()

    def __copy__(self) -> TaskPayloads:
        other = object.__new__(type(self))  # each map needs a copy, and the default one is slow
        other.__dict__ = self.__dict__.copy()
        return other

    def read_only(self) -> TaskPayloads:
        """Return an encoder whose buffers the nodes use in place, without write access."""
        other = copy.copy(self)
        other._sender, other._known = self._sender + READ_ONLY, {}
        return other

    def trusting(self, size: int) -> TaskPayloads:
        """Return an encoder that does not check whether buffers above `size` bytes have changed."""
        other = copy.copy(self)
        other._trusted_bytes, other._known = size, {}
        return other

    def for_items(self, *iterables: Any) -> TaskPayloads:
        """Return the encoder for a map that takes its items from the iterables.

        No code of the program runs between the items of a list. A buffer of the previous call then
        stays stored, and is not checked for changes.
        """
        if not are_stored(iterables):
            return self
        other = copy.copy(self)
        other._previous = {}
        return other

    def _spill(self, file: SpillFile, parts: list[Any]) -> bytes:
        if os.geteuid() == 0 and posix.stat(f"{FOLDER}/{control_of(self._handle.name)}").st_uid:
            raise PermissionError("the nodes have changed their user and cannot open root's file")
        return super()._spill(file, parts)

    def close(self) -> None:
        """Close the temporary file, and release the objects of reusable pickles."""
        self._pickles, self._tables = unchanged.Memo(), unchanged.Memo()
        if self.spill is not None:
            self.spill.close()

    def encode(self, value: Any) -> Encoded:
        """Encode a single argument. An array that needs no special care takes a shorter path."""
        handle = self._handle
        if (
            self._is_shm_small is False
            and self._region is not None
            and not needs_reducer(value)
            and self.stored.bytes < STORED_BYTES_MAX
            and self._trusted_bytes is math.inf
            and SEEN not in handle.kept
        ):
            try:
                stored = store_new_array(
                    value,
                    LARGE_BYTES,
                    handle,
                    self._region._index,
                    self.new_key,
                    self._unreferenced,
                    self._known,
                    self.stored,
                )
            except (StoreFullError, LimitError):
                stored = None  # the general path uses the temporary file
            if stored is not None:
                description, entry, size = stored
                self.sent_bytes += size
                self.new_bytes += size
                return description, ARRAY, [entry]
        return Payloads.encode(self, value)

    def _encode(self, value: Any, small: int, large: int) -> Encoded:
        payload, codec, held = Payloads._encode(self, value, small, large)
        if type(held) is tuple and held:  # the stored buffers, and the shared memory
            self.new_bytes += count_new_bytes(held[1])
        return payload, codec, held

    def encode_function(self, function: Any) -> Encoded:
        """Encode a function, or an initializer with its arguments."""
        try:
            data, buffers, shared = self._reuse(
                list_wrapped(function), functools.partial(self._pickle_function, function)
            )
            payload, codec, held = self.pack(data, buffers, PICKLE, SPLIT_PICKLE)
            return store_deferred(payload, codec, held), codec, (held, shared) if shared else held
        except RuntimeError as error:
            if not inheritance.is_refused(error):
                raise
        with inheritance.spawning() as inherited:
            payload, codec, held = self.encode_now(function)
        return payload, codec, (held, inherited)

    def _pickle_function(self, function: Any) -> tuple[bytes, list[memoryview], list[Any] | None]:
        tables = Tables(self._tables)
        result = self._pickled(function, tables)
        return result if tables.are_apart else self._pickled(function)

    def encode_now(self, value: Any) -> Encoded:
        """Pickle a value without deferring its buffers."""
        payload, codec, held = self._encode(value, PICKLE, SPLIT_PICKLE)
        return store_deferred(payload, codec, held), codec, held

    @guarded
    def retain_result(self, key: bytes, held: list[Any]) -> None:
        """Add a reference to a stored result to `held`, unless it has one. Safe to repeat."""
        keys = filterfalse(self.retained.__contains__, [key])
        # A single call, because a reference that an interrupt drops would delete the result.
        held.extend(map(StoredBuffer, keys, [self._unreferenced], [self.retained], [key]))

    def _leave_outcome(self, task: Task, payload: bytes, keys: tuple[bytes, ...]) -> None:
        """Replace a diverted outcome by its record, which is freed with its last reference."""
        if task.outcome is payload:
            offset = spill_offset(keys[0])
            assert self.spill is not None
            assert offset is not None
            try:
                task.outcome = payload, [self.spill.open_record(offset)]
            except OSError as error:
                task.end(error)
        if type(outcome := task.outcome) is tuple:
            _, [record] = outcome
            self.retain_result(keys[0], record.held)
            add_diverted(record)

    def store_again(self, codec: int, payload: bytes, buffers: list[Any]) -> Encoded:
        """Store a result that `open` has copied or left in the file, without unpickling it."""
        if type(record := buffers[0]) is Record:  # it cannot change, so its key identifies it
            [key] = self.keys_of(codec, payload)
            entry = living(self._known, key)
            if entry is None or entry.source is None:  # another thread may still be storing it
                entry = self._add([record.map()], len(record), _STORE, self._known, key)
                entry.source = key
            held = [entry]
        else:
            _, held = self.store_buffers(buffers)
        return store_deferred(without_keys(codec, payload), codec, held), codec, held

    def store_buffers(self, parts: list[Any], is_copied: bool = False) -> tuple[bytes, Any]:
        """Store the buffers that are not stored yet. The keys are empty if any is deferred."""
        route = _STORE
        if HAS_LIMIT and is_copied and self._must_divert(parts, is_copied):
            route = _DIVERT
        elif self.stored.bytes >= STORED_BYTES_MAX and self._may_defer(parts):
            route = _DEFER
        if len(parts) == 1 and self._previous is None:  # the common case, with fewer calls
            self.sent_bytes += len(parts[0])
            entry = self._add_once(parts[0], route)
            return b"" if type(entry) is Snapshot else entry.key, [entry]
        self.sent_bytes += sum(map(len, parts))
        if len(parts) > BUFFERS_MAX:
            content = tuple((len(part), checksum(part)) for part in parts)
            entries = [
                living(self._known, content)
                or self._add(aligned(parts), sum(map(len, parts)), route, self._known, content)
            ]
        elif self._previous is not None:
            entries = self._add_unless_previous(parts, route, self._previous)
        else:
            entries = [self._add_once(part, route) for part in parts]
        if Snapshot in map(type, entries):
            return b"", entries
        return join_keys([entry.key for entry in entries]), entries

    def _add_unless_previous(self, parts: list[Any], route: int, previous: Any) -> list[Any]:
        places = [(address(part), len(part)) for part in parts]
        self._previous = current = {  # each part is retained, so that its address is not reused
            place: previous.get(place) or (self._add_once(part, route), part)
            for place, part in zip(places, parts, strict=True)
        }
        return [current[place][0] for place in places]

    def _count_rivals(self, size: int, /) -> int:
        return min(self.stored.bytes // size, self._handle.worker_count)

    def _may_defer(self, parts: list[Any]) -> bool:
        if HAS_LIMIT and crowds_copies(self._handle, sum(map(len, parts))):
            return False
        return self.is_backlogged() and self._copied.bytes < _memory_bytes() // 4

    def _add_once(self, part: Any, route: int) -> Any:
        # A buffer is identified by its address. A pickle is new each time, so its checksum is used.
        locator = checksum(part) if type(part) is bytes else address(part)
        identity = (type(part), locator, len(part))
        entry = living(self._known, identity)
        if entry is None or (entry.source is None and not self._is_current(entry, part)):
            entry = self._add([part], len(part), route, self._known, identity)
            if len(part) > self._trusted_bytes:
                entry.source = part
        return entry

    def _add(
        self, parts: list[Any], size: int, route: int, known: Any = None, identity: Any = None
    ) -> Any:
        self.new_bytes += size
        if route != _DEFER:
            return self._store_new(parts, size, known, identity, route == _DIVERT)
        snapshot = Snapshot(_freeze(parts), self._store_new, known, identity)
        snapshot.charge(self._copied, size)
        return snapshot

    def _store_new(
        self,
        parts: list[Any],
        size: int,
        known: Any = None,
        identity: Any = None,
        diverts: bool = False,
    ) -> StoredBuffer:
        # The entry comes first, so that an interrupt leaves no object behind.
        entry = StoredBuffer(self.new_key(), self._unreferenced, known, identity)
        key = (self._divert if diverts else self.store)(entry.key, parts)
        if key != entry.key:
            entry = StoredBuffer(key, self._unreferenced, known, identity)
            entry.check = checksum(parts[0])
        entry.charge(self.stored, size)
        return entry

    def _is_current(self, entry: Any, part: Any) -> bool:
        if type(entry) is Snapshot:
            stored = entry.data
            if stored is None:
                return self._is_current(entry.stored, part)
        elif spill_offset(entry.key) is not None:
            return bool(entry.check == checksum(part))
        else:
            try:
                stored = memoryview(self.region._view_in_place(entry.key))
            except DSMError:
                return False
        for ends in (slice(_ENDS_BYTES), slice(-_ENDS_BYTES, None)):
            if bytes(stored[ends]) != bytes(part[ends]):
                return False
        if entry.check is None:
            entry.check = checksum(stored)
        return bool(entry.check == checksum(part))

    def sweep(self) -> None:
        """Delete the buffers that are no longer referenced, and the pickles that are not reused."""
        if time.monotonic() > self._expires_at:
            self._expires_at = time.monotonic() + REUSE_S
            self._pickles.expire()
            self._tables.expire()
            unchanged.loaded.expire()
            release_inherited()
        if not self._unreferenced:  # the case of most tasks
            return
        for key in self._unreferenced[:]:
            self.drop((key,))
            try:  # noqa: SIM105 - suppress() would add a microsecond to each task
                self._unreferenced.remove(key)  # last, in case of an interrupt
            except ValueError:  # another thread was faster
                pass


def store_deferred(payload: bytes, codec: int, held: Any) -> bytes:
    """Store the snapshots of an encoded value, and return its payload with their keys.

    No user code runs. The call may be interrupted and repeated, and several threads may make it.
    """
    if codec not in STORED or payload[:2] != b"\0\0":
        return payload
    keys = []
    for entry in held[0] if type(held) is tuple else held:
        if type(entry) is Snapshot:
            data, store = entry.data, entry.store
            if store is not None:
                entry.settle(store([data], len(data)))
            keys.append(entry.stored.key)
        else:
            keys.append(entry.key)
    return with_keys(codec, payload, join_keys(keys))


def _freeze(parts: list[Any]) -> Any:
    """Return the buffers as one whose contents cannot change."""
    if len(parts) > 1:
        return b"".join(parts)
    view = memoryview(parts[0])
    return view if type(view.obj) is bytes else private_copy(view)


@functools.cache
def _memory_bytes() -> int:
    budget = Budget()
    return min(budget.machine, budget.ceiling)
