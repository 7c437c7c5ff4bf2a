"""Encodes arguments and results: small ones in the mailbox record, large buffers outside it.

Buffers over 32 KiB are left out of the pickle (protocol 5) and stored in a hidden region. If shared
memory is short, they go to the submitter's temporary file (spill.py). The pickle itself is part of
the record, which has a checksum, or it is stored with its own checksum. Numeric arrays that are
direct arguments or results skip pickle (payload.pyx).

The receiver may change what it gets. A node maps large arguments copy-on-write (view.pyx). The
submitter copies each result into private memory on arrival, so no result keeps a segment alive.

A key is `PLACE-PID>RECEIVER.NUMBER`. The number is `@OFFSET` for a record in the temporary file,
and `r.` precedes it if the receiver gets read-only buffers.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import struct
from collections.abc import Callable, Container, Iterable
from typing import Any

from dsm_native._base.stale_segments import FOLDER
from dsm_native._native.handle import Handle
from dsm_native._native.mailbox import (
    ARRAY,
    CALL,
    CALL_ARRAYS,
    ENDED,
    PICKLE,
    RECORD_BYTES_MAX,
    REFUSED,
    RESULT,
    SPLIT_CALL,
    SPLIT_PICKLE,
)
from dsm_native._native.payload import (
    ARRAYS_HEAD_BYTES,
    Arrays,
    arrays_again,
    arrays_among,
    checksum,
    store,
)
from dsm_native._native.region import RegionCore
from dsm_native._native.view import private
from dsm_native._native.worker_channel import Outcome, Task
from dsm_native.exceptions import (
    CorruptError,
    InitializerError,
    KeyNotFoundError,
    LimitError,
    StoreFullError,
)
from dsm_native.regions.hidden import hidden_region
from dsm_native.regions.sessions import handed
from dsm_native.tasks.outcomes import failure_of
from dsm_native.tasks.pickling import Extension, pickled
from dsm_native.tasks.spill import SpillFile, allocate, folder

REGION = "\0payloads"  # no user's region begins with a zero
LARGE_BYTES = 32768
INLINE_BYTES = RECORD_BYTES_MAX - 2048  # what a record holds beside a payload's own description
# Bytes of the keys, buffers, bytes of the body, its checksum. The body, which is the sizes of the
# buffers and the pickle, follows the keys; if it is too long for a record, it is stored first.
_HEAD = struct.Struct("<HIQQ")
_ALIGNMENT = 64
SMALL_SHM_BYTES = 1 << 30  # task data leaves a quarter of a smaller /dev/shm to everything else
READ_ONLY = "r."
_READ_ONLY_MARK = f".{READ_ONLY}".encode()
# Codecs whose payload begins with the bytes of a key.
STORED = (SPLIT_PICKLE, SPLIT_CALL, ARRAY, CALL_ARRAYS)
CALLS = (CALL, SPLIT_CALL, CALL_ARRAYS)  # codecs of (args, kwargs)

Encoded = tuple[bytes, int, Any]  # payload, codec, what must live as long as it is needed


_ATOMS = {int, float, complex, bool, str, bytes, type(None)}


class _Raw:
    """Stands for long `bytes`, which pickle would copy into its stream."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (pickle.PickleBuffer(self.data),)


def _shielded(value: Any) -> Any:
    """The value with _Raw in place of long `bytes`, also those that stand in a tuple or a dict."""
    kind = type(value)
    if kind is bytes:
        return _Raw(value) if len(value) > LARGE_BYTES else value
    if kind is tuple:
        return tuple(map(_shielded, value)) if _has_long(value) else value
    # A dict of atoms: nothing in it can refer to it, so nobody sees that it is another.
    if kind is dict and _has_long(value.values()) and {*map(type, value.values())} <= _ATOMS:
        return {name: _shielded(item) for name, item in value.items()}
    return value


def _has_long(items: Iterable[Any]) -> bool:
    for item in items:  # noqa: SIM110 - called for each item of a map
        if type(item) is bytes and len(item) > LARGE_BYTES:
            return True
    return False


_numbers = itertools.count()


def place_of(keys: list[bytes]) -> bytes:
    """Keys of one sender as a description holds them."""
    if len(keys) == 1:
        return keys[0]
    return b",".join([keys[0], *(key[key.rindex(b".") + 1 :] for key in keys[1:])])


def keys_at(place: bytes) -> tuple[bytes, ...]:
    """The keys again."""
    if b"," not in place:
        return (place,)
    first, *others = place.split(b",")
    sender = first[: first.rindex(b".") + 1]
    return first, *(sender + number for number in others)


def _parts(stored: list[memoryview], sizes: tuple[int, ...]) -> list[memoryview]:
    """The buffers that `keep` has stored: one behind the other, or each by itself."""
    if len(stored) > 1:
        return stored
    parts, start = [], 0
    for size in sizes:
        parts.append(stored[0][start : start + size])
        start += _padded(size)
    return parts


def _padded(size: int) -> int:
    return size + -size % _ALIGNMENT


def spill_offset(key: bytes) -> int | None:
    """Return the offset in the temporary file, or None for a key of the hidden region."""
    return int(key.rpartition(b"@")[2], 16) if b"@" in key else None


def _copy(view: memoryview) -> memoryview:
    if view.nbytes < 1 << 22:
        return memoryview(bytearray(view))
    copy = allocate(view.nbytes)
    copy[:] = view
    return copy


class Payloads:
    """Encodes and decodes on behalf of one process; opens the region when it is first needed.

    to: the participant that results are for; None: what is sent are tasks, for any node.
    """

    shares_tensors = False  # a node cannot keep a result alive until the submitter has mapped it

    def __init__(self, handle: Handle, to: int | None = None) -> None:
        self._handle = handle
        self._place = handle.participant
        # In every key, so that what a killed process left can be told.
        self._sender = f"{self._place}-{os.getpid()}>{'' if to is None else to}."
        self.stored_bytes = 0  # ever
        self._region: RegionCore | None = None
        self._is_shm_small: bool | None = None
        self.spill: SpillFile | None = None  # the submitter's file
        self.extension: Callable[[], Extension] | None = None  # creates one for each pickle

    @property
    def region(self) -> RegionCore:
        if self._region is None:
            self._region = hidden_region(self._handle, REGION, 1)
        return self._region

    def encode(self, value: Any) -> Encoded:
        """One value: an argument that stands alone, or a result."""
        taken_along = handed(self._handle, value)
        if taken_along is not value:
            return self._encode(taken_along, PICKLE, SPLIT_PICKLE)
        arrays = arrays_among((value,), LARGE_BYTES)
        if arrays is not None:
            return self._store(arrays, (value,), b"", ARRAY)
        return self._encode(_shielded(value), PICKLE, SPLIT_PICKLE)

    def encode_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Encoded:
        """All arguments of a call."""
        args = tuple(_shielded(value) for value in args)
        kwargs = {name: _shielded(value) for name, value in kwargs.items()}
        call = (args, kwargs)
        taken_along = handed(self._handle, call)
        if taken_along is not call:
            return self._encode(taken_along, CALL, SPLIT_CALL)
        arrays = arrays_among(args, LARGE_BYTES)
        if arrays is not None:
            rest, large, shared = self._pickled((arrays.without(args), kwargs))
            # One of them may be among what is large in the rest, and must not become two.
            if not large and not shared and len(rest) <= INLINE_BYTES:
                return self._store(arrays, args, rest, CALL_ARRAYS)
        return self._encode(call, CALL, SPLIT_CALL)

    def _store(self, arrays: Arrays, values: tuple[Any, ...], rest: bytes, codec: int) -> Encoded:
        place, held = self.keep(arrays.bytes_of(values))
        return arrays.description(place, rest), codec, held

    def keep(self, parts: list[Any]) -> tuple[bytes, Any]:
        """Stores buffers: where they are, for `keys_at`, and what keeps them there.

        Here as one object, which stays until somebody deletes it: the receiver.
        """
        key = self.store_together(self.new_key(), parts)
        return key, (key,)

    def store_together(self, key: bytes, parts: list[Any]) -> bytes:
        """Store buffers as one object, each at a multiple of 64 bytes, and return its key."""
        padded: list[Any] = []
        for part in parts:
            padded += [part, bytes(-len(part) % _ALIGNMENT)]
        return self.store(key, padded)

    def store(self, key: bytes, parts: list[Any]) -> bytes:
        """Store buffers under the key, or else in the temporary file. Return the key in use."""
        size = sum(map(len, parts))
        self.stored_bytes += size
        if self.spill is not None and self._is_shm_short(size):
            with contextlib.suppress(OSError):
                return self._spill(self.spill, parts)
        try:
            store(self._handle, self.region.index, key, parts)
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

    def _is_shm_short(self, size: int) -> bool:
        if self._is_shm_small is False:
            return False
        space = os.statvfs(FOLDER)
        total, free = space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize
        self._is_shm_small = 0 < total <= SMALL_SHM_BYTES
        return self._is_shm_small and free - size < total // 4

    def new_key(self) -> bytes:
        """A key that is never used again."""
        return f"{self._sender}{next(_numbers)}".encode()

    def _pickled(self, value: Any) -> tuple[bytes, list[memoryview], list[Any] | None]:
        """Return the pickle, the large buffers that it lacks, and the objects to keep alive."""
        buffers: list[memoryview] = []
        shared: list[Any] | None = [] if self.shares_tensors else None

        def keep(buffer: pickle.PickleBuffer) -> bool:
            raw = buffer.raw()
            if raw.nbytes <= LARGE_BYTES:
                return True
            buffers.append(raw)
            return False

        extension = None if self.extension is None else self.extension()
        data = pickled(value, keep, buffers.clear, extension=extension, shared=shared)
        return data, buffers, shared

    def _encode(self, value: Any, small: int, large: int) -> Encoded:
        data, buffers, shared = self._pickled(value)
        payload, codec, held = self.pack(data, buffers, small, large)
        return payload, codec, (held, shared) if shared else held

    def pack(self, data: bytes, buffers: list[memoryview], small: int, large: int) -> Encoded:
        """A pickle and what was left out of it: `small` if it is all in a record, else `large`."""
        body = struct.pack(f"<{len(buffers)}Q", *(buffer.nbytes for buffer in buffers)) + data
        inline = len(body) <= INLINE_BYTES
        if inline and not buffers:
            return data, small, ()
        place, held = self.keep(buffers if inline else [body, *buffers])
        head = _HEAD.pack(len(place), len(buffers), len(body), 0 if inline else checksum(body))
        return head + place + (body if inline else b""), large, held

    def open(self, task: Task) -> tuple[bytes, ...]:
        """Copy an answered task's buffers into private memory and return their keys.

        The caller may then delete the keys. No user code runs.
        """
        keys: tuple[bytes, ...] = ()
        payload = task.outcome
        if type(payload) is bytes and task.outcome_codec in STORED:
            keys = self.keys_of(task.outcome_codec, payload)
            try:
                task.outcome = (payload, [self._load(key, self.spill, _copy) for key in keys])
            except Exception as error:
                if type(task.outcome) is bytes:  # otherwise another thread was faster
                    task.end(error)
        return keys

    def read(self, task: Outcome) -> tuple[bool, Any]:
        """What an answered task came to: whether it is a result; the result, or the exception.

        Unpickles, which may run anything and raise anything: the caller holds nothing.
        """
        value = task.outcome
        if task.kind == ENDED:
            return False, value
        if task.outcome_codec in STORED:
            value = self._decode(task.outcome_codec, *value)
        elif task.outcome_codec >= PICKLE:
            value = pickle.loads(value)
        if task.kind == RESULT:
            return True, value
        if task.kind == REFUSED:
            why = f"the initializer failed on node {task.channel}:\n{value}"
            return False, InitializerError(why)
        return False, failure_of(*value)

    def _load(
        self, key: bytes, file: SpillFile | None, own: Callable[[memoryview], memoryview]
    ) -> memoryview:
        offset = spill_offset(key)
        if offset is None:
            view = memoryview(self.region.view(key))
            return view if _READ_ONLY_MARK in key else own(view)
        if file is None:
            raise CorruptError(f"cannot read task data {key!r}: its sender has no temporary file")
        return file.read(offset).toreadonly() if _READ_ONLY_MARK in key else file.read(offset)

    def decode(self, codec: int, payload: bytes) -> Any:
        """Return the decoded value. Unpickling may raise any exception."""
        if codec in (PICKLE, CALL):
            return pickle.loads(payload)
        if codec not in STORED:
            raise CorruptError(f"a payload of unknown codec {codec}")
        stored = [self._load(key, self.spill, private) for key in self.keys_of(codec, payload)]
        return self._decode(codec, payload, stored)

    def _decode(self, codec: int, payload: bytes, stored: list[memoryview]) -> Any:
        if codec in (ARRAY, CALL_ARRAYS):
            arrays, rest = arrays_again(payload, stored)
            if codec == ARRAY:
                return arrays[0][1]
            args, kwargs = pickle.loads(rest)
            args = list(args)
            for position, array in arrays:
                args[position] = array
            return args, kwargs
        named, count, length, check = _HEAD.unpack_from(payload)
        body: Any = payload[_HEAD.size + named :]
        if not body:
            first, *others = stored
            body = first[:length]
            if checksum(body) != check:
                raise CorruptError(
                    f"the pickle of payload {self.keys_of(codec, payload)[0]!r} does not verify"
                )
            stored = others or [first[_padded(length) :]]
        sizes = struct.unpack_from(f"<{count}Q", body)
        return pickle.loads(body[8 * count :], buffers=_parts(stored, sizes))

    @staticmethod
    def keys_of(codec: int, payload: bytes) -> tuple[bytes, ...]:
        """The keys of the payloads that an encoded value needs."""
        if codec not in STORED:
            return ()
        at = ARRAYS_HEAD_BYTES if codec in (ARRAY, CALL_ARRAYS) else _HEAD.size
        return keys_at(payload[at : at + int.from_bytes(payload[:2], "little")])

    def drop(self, keys: Iterable[bytes]) -> None:
        """Deletes payloads; whoever looks at them keeps his view."""
        for key in keys:
            offset = spill_offset(key)
            if offset is None:
                with contextlib.suppress(KeyNotFoundError):
                    self.region.delete(key)
            elif self.spill is not None:
                self.spill.free(offset)

    def forget_predecessors(self) -> None:
        """Deletes what was of, or for, whoever had this place before: perhaps this very process."""
        for key in self._keys():
            if f">{self._place}." in key:
                self.drop((key.encode(),))

    def forget_results(self, place: int, pid: int) -> None:
        """Deletes what a process that has ended had for us, but could not send any more."""
        for key in self._keys():
            if key.startswith(f"{place}-{pid}>{self._place}."):
                self.drop((key.encode(),))

    def forget_dead(self, dead: Container[tuple[int, int]]) -> None:
        """Deletes what is of tasks of killed processes: of those who have no place any more, or as
        a node (place, incarnation) have one until the next comes."""
        keys = self._keys()  # first: who has a place by then has not left these
        living = {
            str(entry["index"]): str(entry["pid"])
            for entry in (self._handle.participants() if keys else [])
            if entry["alive"] and (entry["index"], entry["incarnation"]) not in dead
        }
        for key in keys:
            sender, _, rest = key.partition(">")
            place, _, pid = sender.partition("-")
            receiver = rest.partition(".")[0]
            if receiver not in living or (place == receiver and living[place] != pid):
                self.drop((key.encode(),))

    def _keys(self) -> list[str]:
        if REGION not in self._handle.region_numbers():
            return []
        return [key.decode() for key in self.region]
