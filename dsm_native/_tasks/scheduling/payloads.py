"""Encodes arguments and results: small ones in the mailbox record, large buffers outside it.

Buffers over 32 KiB are left out of the pickle (protocol 5) and stored in a hidden region. If shared
memory is short, they go to the submitter's temporary file (spill.py). The pickle itself is part of
the record, which has a checksum, or it is stored with its own checksum. Numeric arrays that are
direct arguments or results skip pickle (payload.pyx).

The receiver may change what it gets. A node maps large arguments copy-on-write (view.pyx). The
submitter copies each result into private memory on arrival, so no result keeps a segment alive. A
result that was diverted to the file (copy_space.py) stays there until it is decoded.

A key is `PLACE-PID>RECEIVER.NUMBER`. The number is `@OFFSET` for a record in the temporary file,
or `@+OFFSET` for a diverted one. `r.` precedes it if the receiver gets read-only buffers.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import struct
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any, TypeVar

from dsm_native._base.lifetime.stale_segments import FOLDER
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.tasks.item_pickles import ItemPickler, load_pickle
from dsm_native._native.tasks.mailbox import (
    ARRAY,
    CALL,
    CALL_ARRAYS,
    ENDED,
    ITEM_PICKLE,
    PICKLE,
    RECORD_BYTES_MAX,
    REFUSED,
    RESULT,
    SPLIT_CALL,
    SPLIT_PICKLE,
    Mailbox,
)
from dsm_native._native.tasks.payload import (
    ARRAYS_HEAD_BYTES,
    READ_ONLY,
    Arrays,
    arrays_among,
    checksum,
    fill_new_buffer,
    rebuild_arrays,
    store,
)
from dsm_native._native.tasks.worker_channel import Outcome, Task
from dsm_native._native.values.record_codec import dump_call
from dsm_native._store.regions.hidden import hidden_region
from dsm_native._store.regions.sessions import attach_clocks
from dsm_native._tasks.scheduling.copy_space import (
    CHECKED_BYTES_MIN,
    HAS_LIMIT,
    HAS_SMALL_MARGIN,
    copy_alone,
    crowds_copies,
    must_divert,
    prepare_copy,
)
from dsm_native._tasks.scheduling.item_types import check_for, dump_record
from dsm_native._tasks.scheduling.outcomes import failure_of
from dsm_native._tasks.scheduling.reuse import map_argument, view_argument
from dsm_native._tasks.scheduling.spill import Record, SpillFile, allocate, folder
from dsm_native._tasks.shipping.pickling import MAIN, pickled
from dsm_native._tasks.shipping.pickling import Encoded as Encoded
from dsm_native._tasks.shipping.unchanged import (
    ENTRIES_MAX,
    Memo,
    list_constants,
    prepare_table,
    wrap_definitions,
)
from dsm_native._values.arrays.shared_views import needs_reducer
from dsm_native.exceptions import (
    CorruptError,
    KeyNotFoundError,
    LimitError,
    StoreFullError,
)

REGION = "\0payloads"  # user region names cannot start with a null character
LARGE_BYTES = 32768
INLINE_BYTES = RECORD_BYTES_MAX - 2048  # a record's capacity, less the payload's description
# The length of the keys, the number of buffers, the length of the body and its checksum. The body
# holds the buffer sizes and the pickle. It follows the keys, or is stored before the buffers if it
# is too long for a record.
_HEAD = struct.Struct("<HIQQ")
_IS_COPIED = 1 << 31  # in the number of buffers: the decoded value refers to none of them
_ALIGNMENT = 64
_DEFINITIONS_BYTES_MAX = 12288  # they share a record with the items of a bundle
SMALL_SHM_BYTES = 1 << 30  # task data leaves a quarter of a smaller /dev/shm to everything else
_READ_ONLY_MARK = f".{READ_ONLY}".encode()
_SPILLED_MARK = ord("@")  # `in` finds an integer much faster than a bytes object
_DIVERTED_MARK = b"@+"
# Codecs whose payload refers to stored buffers by key.
STORED = (SPLIT_PICKLE, SPLIT_CALL, ARRAY, CALL_ARRAYS)
CALLS = (CALL, SPLIT_CALL, CALL_ARRAYS)  # codecs of (args, kwargs)


Result = TypeVar("Result")
_ATOMS = {int, float, complex, bool, str, bytes, type(None)}


class _Raw:
    """Wraps large `bytes`, which pickle would otherwise copy into its stream."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (pickle.PickleBuffer(self.data),)


def _wrap_large_bytes(value: Any) -> Any:
    """Wrap large `bytes` in `_Raw`, including those directly inside a tuple or dict."""
    kind = type(value)
    if kind is bytes:
        return _Raw(value) if len(value) > LARGE_BYTES else value
    if kind is tuple:
        return tuple(map(_wrap_large_bytes, value)) if _has_large_bytes(value) else value
    # Atoms cannot refer to their dict, so replacing it with a copy is not observable.
    if kind is dict and _has_large_bytes(value.values()) and {*map(type, value.values())} <= _ATOMS:
        return {name: _wrap_large_bytes(item) for name, item in value.items()}
    return value


def _has_large_bytes(items: Iterable[Any]) -> bool:
    for item in items:  # noqa: SIM110 - called for each item of a map
        if type(item) is bytes and len(item) > LARGE_BYTES:
            return True
    return False


def _count_wrapped(value: Any, depth: int = 3) -> int:
    """Count the leading `_Raw` objects of a value or a call, each of which becomes one buffer."""
    if depth and (type(value) is tuple or type(value) is dict):
        items = value.values() if isinstance(value, dict) else value
        return sum(_count_wrapped(item, depth - 1) for item in itertools.islice(items, 16))
    return type(value) is _Raw


_numbers = itertools.count()


def join_keys(keys: list[bytes]) -> bytes:
    """Join the keys of one sender into the compact form that a payload contains."""
    if len(keys) == 1:
        return keys[0]
    return b",".join([keys[0], *(key[key.rindex(b".") + 1 :] for key in keys[1:])])


def split_keys(joined: bytes) -> tuple[bytes, ...]:
    """Split the result of `join_keys` into the original keys."""
    if b"," not in joined:
        return (joined,)
    first, *others = joined.split(b",")
    sender = first[: first.rindex(b".") + 1]
    return first, *(sender + number for number in others)


def _parts(stored: list[memoryview], sizes: tuple[int, ...]) -> list[memoryview]:
    """Return the buffers that `store_buffers` stored, either in one object or separately."""
    if len(stored) > 1:
        return stored
    parts, start = [], 0
    for size in sizes:
        parts.append(stored[0][start : start + size])
        start += _padded(size)
    return parts


def _padded(size: int) -> int:
    return size + -size % _ALIGNMENT


def aligned(parts: list[Any]) -> list[Any]:
    """Return the buffers, each followed by padding up to a multiple of 64 bytes."""
    return [one for part in parts for one in (part, bytes(-len(part) % _ALIGNMENT))]


def with_keys(codec: int, payload: bytes, keys: bytes) -> bytes:
    """Insert keys into a payload that was encoded without any."""
    at = ARRAYS_HEAD_BYTES if codec in (ARRAY, CALL_ARRAYS) else _HEAD.size
    return len(keys).to_bytes(2, "little") + payload[2:at] + keys + payload[at:]


def without_keys(codec: int, payload: bytes) -> bytes:
    """Undo `with_keys`."""
    at = ARRAYS_HEAD_BYTES if codec in (ARRAY, CALL_ARRAYS) else _HEAD.size
    return b"\0\0" + payload[2:at] + payload[at + int.from_bytes(payload[:2], "little") :]


def spill_offset(key: bytes) -> int | None:
    """Return the offset in the temporary file, or None for a key of the hidden region."""
    return int(key.rpartition(b"@")[2], 16) if _SPILLED_MARK in key else None


def is_diverted(key: bytes) -> bool:
    """Return whether the sender has chosen the temporary file to save memory."""
    return _SPILLED_MARK in key and _DIVERTED_MARK in key


def _is_copied(codec: int, payload: bytes) -> bool:
    return codec in (SPLIT_PICKLE, SPLIT_CALL) and _HEAD.unpack_from(payload)[1] >= _IS_COPIED


def private_copy(view: memoryview) -> memoryview:
    """Return a writable copy in this process's own memory."""
    if view.nbytes < 1 << 22:
        return memoryview(bytearray(view))
    copy = allocate(view.nbytes)
    fill_new_buffer(copy, view)
    return copy


class Payloads:
    """Encodes and decodes task data for one process. The region is opened at first use.

    Args:
        handle: The cluster.
        to: The participant that receives the results, or None for data that any node may read.
    """

    shares_tensors = False  # a node cannot keep a result alive until the submitter has mapped it

    def __init__(self, handle: Handle, to: int | None = None) -> None:
        self._handle = handle
        self._slot = handle.participant
        # Every key has this prefix, which identifies the leftovers of a killed process.
        self._sender = f"{self._slot}-{os.getpid()}>{'' if to is None else to}."
        self._region: RegionCore | None = None
        self._is_shm_small: bool | None = None
        self.spill: SpillFile | None = None  # the submitter's file
        self._pickles = Memo()  # of functions and classes
        self._idle_picklers: dict[tuple[int, ...], ItemPickler] = {}  # by the types of their values

    @property
    def region(self) -> RegionCore:
        if self._region is None:
            self._region = hidden_region(self._handle, REGION, 1)
        return self._region

    def encode(self, value: Any) -> Encoded:
        """Encode a single argument or a result."""
        with_session = attach_clocks(self._handle, value)
        if with_session is not value:
            return self._encode(with_session, PICKLE, SPLIT_PICKLE)
        arrays = arrays_among((value,), LARGE_BYTES)
        if arrays is not None and not needs_reducer(value):
            return self._store(arrays, (value,), b"", ARRAY)
        return self.encode_record(value, (value,)) or self._encode(
            _wrap_large_bytes(value), PICKLE, SPLIT_PICKLE
        )

    def encode_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Encoded:
        """Encode all arguments of a call."""
        args = tuple(_wrap_large_bytes(value) for value in args)
        kwargs = {name: _wrap_large_bytes(value) for name, value in kwargs.items()}
        call = (args, kwargs)
        with_session = attach_clocks(self._handle, call)
        if with_session is not call:
            return self._encode(with_session, CALL, SPLIT_CALL)
        arrays = arrays_among(args, LARGE_BYTES)
        if arrays is not None and not any(map(needs_reducer, args)):
            rest, large, shared = self._pickled((arrays.without(args), kwargs))
            # A large buffer in `rest` may be one of the arrays, and must retain its identity.
            if not large and not shared and len(rest) <= INLINE_BYTES:
                return self._store(arrays, args, rest, CALL_ARRAYS)
        return self.encode_record(call, args, CALL, SPLIT_CALL) or self._encode(
            call, CALL, SPLIT_CALL
        )

    def encode_record(
        self,
        value: Any,
        parts: tuple[Any, ...] = (),
        small: int = PICKLE,
        large: int = SPLIT_PICKLE,
    ) -> Encoded | None:
        """Encode a value without the general pickler and without the session, or return None.

        The script's classes are pickled apart, so that their pickle is reused. If the value holds
        the arguments or the result `parts`, that is also tried for a small value that is no record.
        """
        data, classes, buffers = dump_record(value, LARGE_BYTES)
        if data is None and parts:
            classes += [type(one) for one in parts if type(one).__module__ in MAIN]
            if classes:
                (data, classes), buffers = self._pickle_instances(value, classes), []
        if data is None:
            return None
        if classes:
            definitions, table = self._pickle_apart(value, classes)
            if table:
                data, classes, buffers = dump_record(value, LARGE_BYTES, table)
                if len(classes) > len(table):
                    return None
            if definitions is None or data is None or len(data) >> 32:
                return None
            load, pickled_table = definitions
            data = dump_call(load, (pickled_table, data), len(buffers))
        is_copied = not buffers or all(type(one.obj) is bytes for one in buffers)
        return self.pack(data, buffers, small, large, is_copied)

    def item_pickler(self) -> ItemPickler:
        """Return a pickler for the small items of one map, or the small results of one bundle."""
        return ItemPickler(self._pickle_small_definitions, check_for)

    def _pickle_small_definitions(self, definitions: list[Any]) -> bytes | None:
        data = self._reuse(
            [list, *definitions], lambda: self._pickle_definitions(definitions, wrap_definitions)
        )
        return data if data and len(data) <= _DEFINITIONS_BYTES_MAX else None

    def _pickle_definitions(
        self, definitions: list[Any], wrap: Callable[[bytes], Result]
    ) -> Result | None:
        data, buffers, shared = self._pickled(definitions)
        return None if buffers or shared else wrap(data)

    def _reuse(
        self, inputs: list[Any], compute: Callable[[], Result], instead: Any = None
    ) -> Result:
        """Return an earlier result of `compute` if nothing within its inputs has changed."""
        key = tuple(map(id, inputs))
        return self._pickles.get(key, None, compute, inputs, instead)

    def _pickle_instances(self, value: Any, classes: list[type]) -> tuple[bytes | None, list[Any]]:
        kinds = tuple(map(id, classes))
        pickler = self._idle_picklers.pop(kinds, None) or ItemPickler(None, check_for)
        result = pickler.dump_alone(value)
        if len(self._idle_picklers) >= ENTRIES_MAX:
            self._idle_picklers.clear()
        self._idle_picklers[kinds] = pickler
        return result

    def _pickle_table(self, definitions: list[Any]) -> tuple[Any, ...]:
        """Return the pickled definitions and constants, their list and their addresses."""
        if id(object) in map(id, definitions):
            return ()
        table = definitions + list_constants(definitions)
        data = self._pickle_definitions(table, prepare_table)
        return () if data is None else (data, table, {*map(id, table)})

    def _pickle_apart(self, value: Any, definitions: list[Any]) -> tuple[Any, Any]:
        """Return a prepared table or None, and its list if the value holds one of its constants."""
        key = id(tuple), *map(id, definitions)
        try:
            entry = self._pickles.find(key, None) or self._reuse(
                [tuple, *definitions], partial(self._pickle_table, definitions), tuple
            )
        except Exception:  # the general pickler reports it
            entry = ()
        if entry:
            data, table, addresses = entry
            # Any other object that the value shares with its classes needs one pickle.
            shared = self._pickles.find_shared_constants(key, value)
            if shared is not None and addresses.issuperset(shared):
                return data, table if shared else None
        return None, None

    def _store(self, arrays: Arrays, values: tuple[Any, ...], rest: bytes, codec: int) -> Encoded:
        joined, held = self.store_buffers(arrays.bytes_of(values))
        return arrays.description(joined, rest), codec, held

    def store_buffers(self, parts: list[Any], is_copied: bool = False) -> tuple[bytes, Any]:
        """Store buffers. Return their joined keys and the objects that keep them stored.

        This class stores them as one object, which the receiver deletes.
        """
        diverts = HAS_LIMIT and self._must_divert(parts, is_copied)
        key = (self._divert if diverts else self.store)(self.new_key(), aligned(parts))
        return key, (key,)

    def _must_divert(self, parts: list[Any], is_copied: bool) -> bool:
        size = sum(map(len, parts))
        return must_divert(self._handle, self.spill, size, is_copied, self._count_rivals)

    def _count_rivals(self, _size: int, /) -> int:
        """Return the number of tasks that run beside the caller's."""
        nodes = range(self._handle.worker_count)
        return max(0, sum(Mailbox(self._handle, node).is_busy() for node in nodes) - 1)

    def _divert(self, key: bytes, parts: list[Any]) -> bytes:
        if self.spill is not None:
            with contextlib.suppress(OSError):
                return self._spill(self.spill, parts).replace(b"@", _DIVERTED_MARK)
        return self.store(key, parts)

    def store(self, key: bytes, parts: list[Any]) -> bytes:
        """Store buffers under the key, or else in the temporary file. Return the key in use."""
        if self.spill is not None and (
            (self._is_shm_small is not False and self._is_shm_short(parts))
            or (HAS_SMALL_MARGIN and crowds_copies(self._handle, sum(map(len, parts))))
        ):
            with contextlib.suppress(OSError):
                return self._spill(self.spill, parts)
        try:
            store(self._handle, self.region._index, key, parts)
        except (StoreFullError, LimitError) as error:
            try:
                if self.spill is not None:
                    return self._spill(self.spill, parts)
                cause = "the directory is not writable"
            except OSError as failure:
                cause = str(failure)
            error.add_note(
                f"the task's data does not fit into a temporary file in {folder()} either "
                f"({cause}); set TMPDIR to a directory with free space"
            )
            raise
        return key

    def _spill(self, file: SpillFile, parts: list[Any]) -> bytes:
        return f"{self._sender}@{file.write(parts):x}".encode()

    def _is_shm_short(self, parts: list[Any]) -> bool:
        space = os.statvfs(FOLDER)
        total, free = space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize
        self._is_shm_small = 0 < total <= SMALL_SHM_BYTES
        return self._is_shm_small and free - sum(map(len, parts)) < total // 4

    def new_key(self) -> bytes:
        """Return a key that is never reused."""
        return f"{self._sender}{next(_numbers)}".encode()

    def _pickled(
        self, value: Any, tables: Any = None
    ) -> tuple[bytes, list[memoryview], list[Any] | None]:
        """Return the pickle, the large buffers that it lacks, and the objects to keep alive."""
        buffers: list[memoryview] = []
        shared: list[Any] | None = [] if self.shares_tensors else None

        def buffer_callback(buffer: pickle.PickleBuffer) -> bool:
            raw = buffer.raw()
            if raw.nbytes <= LARGE_BYTES:
                return True
            buffers.append(raw)
            return False

        data = pickled(value, buffer_callback, buffers.clear, shared=shared, tables=tables)
        return data, buffers, shared

    def _encode(self, value: Any, small: int, large: int) -> Encoded:
        data, buffers, shared = self._pickled(value)
        is_copied = HAS_LIMIT and (not buffers or len(buffers) == _count_wrapped(value))
        payload, codec, held = self.pack(data, buffers, small, large, is_copied)
        return payload, codec, (held, shared) if shared else held

    def pack(
        self,
        data: bytes,
        buffers: list[memoryview],
        small: int,
        large: int,
        is_copied: bool = False,
    ) -> Encoded:
        """Pack a pickle and its buffers.

        The codec is `small` if one record fits all, else `large`. `is_copied` says that unpickling
        copies all buffers, so that a node can read them in place.
        """
        if not buffers and len(data) <= INLINE_BYTES:
            return data, small, ()
        body = struct.pack(f"<{len(buffers)}Q", *(buffer.nbytes for buffer in buffers)) + data
        inline = len(body) <= INLINE_BYTES
        joined, held = self.store_buffers(buffers if inline else [body, *buffers], is_copied)
        count = len(buffers) | _IS_COPIED * is_copied
        head = _HEAD.pack(len(joined), count, len(body), 0 if inline else checksum(body))
        return head + joined + (body if inline else b""), large, held

    def open(self, task: Task) -> tuple[bytes, ...]:
        """Copy an answered task's buffers into private memory and return their keys.

        The caller may then delete the keys that are not retained. No user code runs.
        """
        keys: tuple[bytes, ...] = ()
        payload = task.outcome
        if type(payload) is bytes and task.outcome_codec in STORED:
            keys = self.keys_of(task.outcome_codec, payload)
            if is_diverted(keys[0]):
                copy_alone(keys[0], partial(self._leave_outcome, task, payload, keys))
            elif HAS_LIMIT:
                copy_alone(keys[0], partial(self._copy_outcome, task, payload, keys))
            else:
                self._copy_outcome(task, payload, keys)
        return keys

    def _copy_outcome(self, task: Task, payload: bytes, keys: tuple[bytes, ...]) -> None:
        if task.outcome is not payload:
            return
        try:
            task.outcome = payload, [self._load(key, self.spill, self._copy_result) for key in keys]
        except Exception as error:
            if type(task.outcome) is bytes:  # otherwise another thread was faster
                task.end(error)

    _leave_outcome = _copy_outcome  # only a submitter can retain a stored result

    def _copy_result(self, _key: bytes, view: memoryview) -> memoryview:
        if len(view) >= CHECKED_BYTES_MIN:
            prepare_copy(self._handle, len(view))
        return private_copy(view)

    def read(self, task: Outcome) -> tuple[bool, Any]:
        """Return `(True, result)` or `(False, exception)` for an answered task.

        Unpickling may run any code and raise any exception, so the caller must hold no lock.
        """
        value = task.outcome
        if task.kind == ENDED:
            return False, value
        if task.outcome_codec in STORED:
            value = self._decode(task.outcome_codec, *value)
        elif task.outcome_codec == ITEM_PICKLE:
            value = task.unpickler_of_item.load(value)
        elif task.outcome_codec >= PICKLE:
            value = load_pickle(value)
        if task.kind == RESULT:
            return True, value
        if task.kind == REFUSED:
            message = f"the initializer failed on node {task.channel}:\n{value}"
            from dsm_native.exceptions import InitializerError  # nodes need no concurrent.futures

            return False, InitializerError(message)
        return False, failure_of(*value)

    def _load(
        self, key: bytes, file: SpillFile | None, own: Callable[[bytes, memoryview], memoryview]
    ) -> memoryview:
        offset = spill_offset(key)
        if offset is None:
            if _READ_ONLY_MARK in key:
                return memoryview(self.region.view(key))
            return own(key, memoryview(self.region._view_in_place(key)))
        if file is None:
            raise CorruptError(f"cannot read task data {key!r}: its sender has no temporary file")
        copy = file.read(offset, partial(prepare_copy, self._handle))
        return copy.toreadonly() if _READ_ONLY_MARK in key else copy

    def decode(
        self,
        codec: int,
        payload: bytes,
        own: Callable[[bytes, memoryview], memoryview] = map_argument,
    ) -> Any:
        """Return the decoded value, whose buffers `own` provides. Unpickling may raise anything."""
        if codec in (PICKLE, CALL):
            return load_pickle(payload)
        if codec not in STORED:
            raise CorruptError(
                f"cannot decode task data: unknown codec {codec}; submit the task again"
            )
        keys = self.keys_of(codec, payload)
        if _is_copied(codec, payload):
            if own is map_argument:
                own = view_argument
            if self.spill is not None and any(map(is_diverted, keys)):
                return self._decode_diverted(codec, payload, self.spill)
        return self._decode(codec, payload, [self._load(key, self.spill, own) for key in keys])

    def _decode_diverted(self, codec: int, payload: bytes, file: SpillFile) -> Any:
        """Decode arguments straight from the file."""
        stored, records = [], []
        for key in self.keys_of(codec, payload):
            if (offset := spill_offset(key)) is None:
                stored.append(self._load(key, file, view_argument))
            else:
                record = file.open_record(offset)
                stored.append(view_argument(key, record.map()))
                records.append((record, stored[-1]))
        value = self._decode(codec, payload, stored)
        for record, view in records:  # the sender frees the arguments of a task that it abandons
            record.verify(view)
        return value

    def _read_record(self, record: Record, is_copied: bool) -> memoryview:
        if is_copied:
            return record.map()
        prepare_copy(self._handle, len(record))
        return record.copy()

    def _decode(self, codec: int, payload: bytes, stored: list[Any]) -> Any:
        if type(record := stored[0]) is Record:
            stored = [self._read_record(record, _is_copied(codec, payload))]
        if codec in (ARRAY, CALL_ARRAYS):
            arrays, rest = rebuild_arrays(payload, stored)
            if codec == ARRAY:
                return arrays[0][1]
            args, kwargs = pickle.loads(rest)
            args = list(args)
            for position, array in arrays:
                args[position] = array
            return args, kwargs
        keys_length, count, length, check = _HEAD.unpack_from(payload)
        if (copied := sum(map(len, stored)) if count & _IS_COPIED else length) >= CHECKED_BYTES_MIN:
            prepare_copy(self._handle, copied)
        count &= ~_IS_COPIED
        body: Any = payload[_HEAD.size + keys_length :]
        if not body:
            first, *others = stored
            body = first[:length]
            if checksum(body) != check:
                raise CorruptError(
                    f"cannot decode task data {self.keys_of(codec, payload)[0]!r}: its checksum "
                    "does not match; submit the task again"
                )
            stored = others or [first[_padded(length) :]]
        sizes = struct.unpack_from(f"<{count}Q", body)
        return load_pickle(body[8 * count :], _parts(stored, sizes))

    @staticmethod
    def keys_of(codec: int, payload: bytes) -> tuple[bytes, ...]:
        """Return the keys of the stored buffers that an encoded value refers to."""
        if codec not in STORED:
            return ()
        at = ARRAYS_HEAD_BYTES if codec in (ARRAY, CALL_ARRAYS) else _HEAD.size
        return split_keys(payload[at : at + int.from_bytes(payload[:2], "little")])

    def drop(self, keys: Iterable[bytes]) -> None:
        """Delete stored buffers. Existing views of them stay valid."""
        for key in keys:
            offset = spill_offset(key)
            if offset is None:
                try:  # noqa: SIM105 - suppress() would add a microsecond to each task
                    self.region.delete(key)
                except KeyNotFoundError:
                    pass
            elif self.spill is not None:
                self.spill.free(offset)

    def forget_predecessors(self) -> None:
        """Delete the data addressed to earlier users of this participant slot.

        That may include an earlier scheduler of this process.
        """
        for key in self._keys():
            if f">{self._slot}." in key:
                self.drop((key.encode(),))

    def forget_results(self, slot: int, pid: int, retained: Container[bytes] = ()) -> None:
        """Delete the results that an exited process stored for this one but never sent."""
        for key in self._keys():
            if key.startswith(f"{slot}-{pid}>{self._slot}.") and key.encode() not in retained:
                self.drop((key.encode(),))

    def forget_dead(self, dead: Container[tuple[int, int]]) -> None:
        """Delete the task data of killed processes.

        `dead` lists the (slot, incarnation) of dead nodes, which occupy their slots until they are
        replaced.
        """
        # Read first, so that the owner of each key is listed below if it is alive.
        keys = self._keys()
        live_pids = {
            str(entry["index"]): str(entry["pid"])
            for entry in (self._handle.participants() if keys else [])
            if entry["alive"] and (entry["index"], entry["incarnation"]) not in dead
        }
        for key in keys:
            sender, _, rest = key.partition(">")
            slot, _, pid = sender.partition("-")
            receiver = rest.partition(".")[0]
            if receiver not in live_pids or (slot == receiver and live_pids[slot] != pid):
                self.drop((key.encode(),))

    def _keys(self) -> list[str]:
        if REGION not in self._handle.region_numbers():
            return []
        return [key.decode() for key in self.region]
