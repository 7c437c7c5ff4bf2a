"""Parcels: a callable, and the objects that the items repeat, pickled once for many calls.

Each call unpickles its own copy. The buffers of a large parcel are in a memory file, which a worker
opens through /proc and maps copy-on-write for each call. No process writes that file again, and the
kernel frees it with the parcel and the last mapping, so a task may retain its copy.

An object that is in both the callable and an item stays one, as in the standard pool. The items'
pickle therefore continues that of the parcel. A lazy input may have changed such an object since,
so its call gets a new parcel.

A call's message is a short head and further buffers. Any thread may create calls from a parcel.
"""

from __future__ import annotations

import os
import pickle
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any

from dsm_native._base.descriptors import reopen_descriptor
from dsm_native._native.forks import call_in_child
from dsm_native._native.huge_pages import SharedMapping
from dsm_native._native.tasks.call_queue import (
    CALL,
    PARCEL,
    BaseParcel,
    decode,
    dump_call,
    is_single_use,
)
from dsm_native._native.tasks.spool import open_memory_file
from dsm_native._native.values.messages import dump_part, load_parts
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.shipping.sharing import is_mutable, list_within
from dsm_native.exceptions import UsageError
from dsm_native.mp.by_value import Receipt, Reducer
from dsm_native.mp.descriptors import Descriptor
from dsm_native.mp.initializers import Initializer

LARGE_BYTES = 128 << 10  # a smaller parcel is copied into each call
HUGE_BYTES = 8 << 20  # a larger file gets huge pages, which each call maps with few page faults
BUFFER_BYTES_MIN = 16 << 10  # a shorter buffer stays in its stream
HEAD_STREAM_BYTES = 4 << 10  # a shorter stream stays out of the file
_ALIGNMENT, _BLOCK_BYTES = 64, 1 << 20
_ATOMS = frozenset({int, float, str, bytes, bool, type(None)})
_Encoded = tuple[Any, Any, int]  # the results of `dump_call`


def _list_offsets(sizes: list[int]) -> list[int]:
    return [0, *accumulate(-(-size // _ALIGNMENT) * _ALIGNMENT for size in sizes)]


class ParcelFile:
    """A memory file with some buffers."""

    def __init__(self, parts: list[Any]) -> None:
        self._descriptor = Descriptor(open_memory_file())
        _files.add(self)
        number = self._descriptor.fileno()
        self.sizes = [len(part) for part in parts]
        self.location = f"/proc/{os.getpid()}/fd/{number}", os.fstat(number).st_ino
        *offsets, size = _list_offsets(self.sizes)
        if size >= HUGE_BYTES:
            os.ftruncate(number, size)
            with suppress(OSError):  # the address space may be limited
                SharedMapping(number, size).prefault(0, size)
        for part, offset in zip(parts, offsets, strict=True):
            view, done = memoryview(part), 0
            while done < len(part):
                done += os.pwrite(number, view[done:], offset + done)

    def holds(self, parts: list[Any]) -> bool:
        """Return whether the file has these contents."""
        number = self._descriptor.fileno()
        return self.sizes == [len(part) for part in parts] and all(
            os.pread(number, len(block := bytes(part[at : at + _BLOCK_BYTES])), offset + at)
            == block
            for part, offset in zip(parts, _list_offsets(self.sizes), strict=False)
            for at in range(0, len(part), _BLOCK_BYTES)
        )

    def read(self) -> list[memoryview]:
        """Return private views of the buffers."""
        return _map_parts(self._descriptor.fileno(), self.sizes)

    def close(self) -> None:
        """Release this process's share of the file."""
        self._descriptor.close()


_files: WeakSet[ParcelFile] = WeakSet()


def _close_inherited_files() -> None:
    for file in list(_files):
        file.close()


call_in_child(_close_inherited_files)


class ParcelFiles:
    """The files of one pool's parcels.

    A loop that submits lambdas repeats their large globals, so equal parcels in a row share a file.

    Attributes:
        bytes_written: The size of all files so far.
    """

    def __init__(self) -> None:
        self.bytes_written = 0
        self._open: WeakSet[ParcelFile] = WeakSet()
        self._latest: Callable[[], ParcelFile | None] = lambda: None

    def store(self, parts: list[Any]) -> ParcelFile | None:
        """Return a file with the buffers, or None if this process cannot create one."""
        with suppress(OSError):
            if (file := self._latest()) is None or not file.holds(parts):
                self._open.add(file := ParcelFile(parts))
                self._latest = weakref.ref(file)
                self.bytes_written += sum(file.sizes)
            return file
        return None

    def close(self) -> None:
        """Close all files, because the pool has ended."""
        for file in list(self._open):
            file.close()


def _override(first: Any, second: Any, value: Any) -> Any:
    return second(value) if (reduction := first(value)) is NotImplemented else reduction


class Part:
    """One pickle of `dump_part`, which refers to shared memory as a call does.

    Attributes:
        message: The stream, and the buffers of its arrays.
        pickle_buffers: Its other buffers, if they were asked for.
        held: What to retain until the pickle is loaded.
    """

    def __init__(self, value: Any, reducer: Any, memo: Any = None, *, is_first: bool = False):
        self._reducer, self.memo, self._is_first = reducer, memo, is_first
        self.pickle_buffers: list[Any] = []
        self.message, self.held, self.held_bytes = dump_call(value, self._dump)

    def _dump(self, value: Any, refer: Any, _is_result: bool, check: Any, lent: Any) -> Any:
        override = self._reducer or refer
        if self._reducer and refer:
            override = partial(_override, refer, self._reducer)
        if self._is_first:
            check = partial(_collect_buffer, self.pickle_buffers, check)
        message, self.memo = dump_part(value, override, check, lent, self.memo)
        return message


def _collect_buffer(buffers: list[Any], check: Any, buffer: pickle.PickleBuffer) -> bool:
    if check is not None:
        check(buffer)
    if len(view := buffer.raw()) < BUFFER_BYTES_MIN:
        return True
    buffers.append(view)
    return False


def dump_definitions(value: Any, reducer: Reducer) -> Part:
    """Pickle a value that may have functions and classes that the workers lack."""

    def can_pickle(value: Any) -> bool:
        with suppress(Exception):
            return bool(Part(value, reducer.copy(), is_first=True))
        return False

    while True:
        try:
            return Part(value, reducer, is_first=True)
        except UsageError:
            raise
        except Exception as error:
            if not reducer.omit_unsendable(error, can_pickle):
                raise


def _is_of_numpy_or_pandas(value: Any) -> bool:
    return str(type(value).__module__).partition(".")[0] in ("numpy", "pandas")


class Parcel(BaseParcel):
    """Stands for a callable in the requests of a job.

    Args:
        function: The callable.
        repeated: Objects within the items. The calls refer to them, and do not pickle them again.
        reducer: Reduces the definitions that the workers lack.

    Attributes:
        stream_bytes: The size of the part that each call must unpickle.
        is_large: Whether the parcel is worth a file.
        is_single_use: Whether the pickle names a descriptor, so that each call needs a new one.
    """

    def __init__(self, function: Any, repeated: list[Any], reducer: Reducer) -> None:
        self.function, self._repeated, self.reducer = function, repeated, reducer
        part = dump_definitions((function, repeated), reducer)
        self._memo, self._held, self._array_count = part.memo, part.held, len(part.message) - 1
        self._parts = [*part.message, *part.pickle_buffers]  # the stream comes first
        self._file: ParcelFile | None = None
        self.stream_bytes = len(self._parts[0])
        self.is_large = sum(map(len, self._parts)) >= LARGE_BYTES
        self.is_single_use = is_single_use(self._parts[0])
        self._uses, self._reduces_items = iter([True]), False
        self._objects: dict[int, tuple[int, Any]] | None = None  # a readable copy of the memo
        self._bound: tuple[bool, _Encoded, bool] | None = None

    def list_types(self) -> set[type]:
        """Return the types of the objects in the pickle."""
        return {type(value) for _, value in self._memo.copy().values()}

    def seal(self, files: ParcelFiles, *, is_lazy: bool, reduces_items: bool) -> Parcel:
        """Copy the buffers, which still belong to the program's objects, and return the parcel.

        Args:
            files: Stores a large parcel.
            is_lazy: Whether the parcel's objects may change before an item refers to them.
            reduces_items: Whether the items may have definitions that the workers lack by name.
        """
        self._files, self._is_lazy, self._reduces_items = files, is_lazy, reduces_items
        if is_lazy and not self._has_state():
            self._memo = None
        stream, *buffers = self._parts
        in_head = self.is_single_use or len(stream) < HEAD_STREAM_BYTES
        if self.is_large:
            self._file = files.store(buffers if in_head else self._parts)
        self._stream = stream if in_head or self._file is None else None
        self._parts = [] if self._file else [bytearray(one) for one in buffers]
        return self

    def bind(self, args: Any, kwargs: Any) -> Parcel:
        """Prepare the parcel for a single call, and return it.

        The memo is several times the size of the stream, so a waiting call retains no large one.
        """
        if not self._has_state():
            self._memo = None
        elif self.stream_bytes >= HEAD_STREAM_BYTES and not self.is_single_use:
            with suppress(pickle.PicklingError, AttributeError, TypeError, RuntimeError):
                self._bound = self._dump_items((CALL, args, kwargs or None))
                self._memo = None  # after an error, `dump` raises it again as the call's outcome
        return self

    def dump(self, request: tuple[Any, ...]) -> _Encoded:
        """Return the results of `dump_call` for a request whose function is this parcel."""
        mode, _, args, kwargs = request
        is_used = self.is_single_use and not next(self._uses, False)
        if is_used or (self._is_lazy and self._overlaps(args)):
            parcel = Parcel(self.function, self._repeated, self.reducer)
            parcel.is_declined = self.is_declined
            parcel.is_large &= is_used  # unlike files, messages count against the bytes sent ahead
            parcel.seal(self._files, is_lazy=False, reduces_items=self._reduces_items)
            return parcel.dump(request)
        items = self._bound or self._dump_items((mode, args, kwargs))
        form, (message, held, held_bytes), is_by_value = items
        stream, *buffers = [message] if type(message) is bytes else message
        file, copied = self._file, self._parts
        if file is not None and self.is_declined:
            copied, file = file.read(), None
        place = None if file is None else (file.location, file.sizes)
        parcel_form = self._stream, place, len(copied), self._array_count
        head = pickle.dumps((PARCEL, load_call, (*parcel_form, form, stream, is_by_value), None))
        return [head, *copied, *buffers] if copied or buffers else head, (self, held), held_bytes

    def _has_state(self) -> bool:
        return bool(self._repeated) or is_mutable((self.function, *self.reducer.carried.values()))

    def _overlaps(self, items: Any) -> bool:
        """Return whether the pickle has a mutable object that is also within the items.

        Objects of numpy and pandas do not count, because each row of a frame shares its index.
        """
        if self._memo is None or not (parts := list_within(items, object)):
            return False
        objects = self._objects = self._objects or self._memo.copy()
        shared = [one for one in parts if id(one) in objects and type(one) is not tuple]
        return any(is_mutable(one, _is_of_numpy_or_pandas) for one in shared)

    def _dump_items(self, call: tuple[Any, ...]) -> tuple[bool, _Encoded, bool]:
        """Return whether the pickle continues the parcel's, that pickle, and if any is by value."""
        _, args, kwargs = call
        has_keywords = kwargs and type(kwargs) is not int  # which is the chunk size of a bundle
        is_plain = not has_keywords and type(args) is tuple and _ATOMS.issuperset(map(type, args))
        memo = None if self._is_lazy else self._memo
        if is_plain or (memo is None and not self._reduces_items):
            with suppress(pickle.PicklingError, AttributeError):  # an item has no name
                return False, dump_call(call), self.reducer.has_sent
        elif not self._reduces_items:
            with suppress(pickle.PicklingError, AttributeError):
                part = Part(call, None, memo)
                return True, (part.message, part.held, part.held_bytes), self.reducer.has_sent
        part = Part(call, self.reducer.copy(), memo)
        return memo is not None, (part.message, part.held, part.held_bytes), True


# ---- in a worker ---------------------------------------------------------------------------------


def _map_parts(descriptor: int, sizes: list[int]) -> list[memoryview]:
    offsets = _list_offsets(sizes)
    view = memoryview(SharedMapping(descriptor, max(offsets[-1], 1), 0, False))
    return [view[offset : offset + size] for offset, size in zip(offsets, sizes, strict=False)]


def _open_parts(location: tuple[str, int], sizes: list[int]) -> list[memoryview] | None:
    link, inode = location
    with suppress(OSError):
        number = reopen_descriptor(link, os.O_RDONLY, lambda path: os.stat(path).st_ino == inode)
        if number is not None:
            try:
                return _map_parts(number, sizes)
            finally:
                os.close(number)
    return None


def load_call(head: tuple[Any, ...], buffers: list[Any]) -> tuple[Any, Receipt | None]:
    """Return the request, or None if its file is out of reach, and its definitions by value."""
    stream, place, copied_count, array_count, is_continued, item_stream, is_by_value = head
    parts = buffers[:copied_count] if place is None else _open_parts(*place)
    if parts is None:
        return None, None
    if stream is None:
        stream = parts.pop(0)
    receipt = Receipt() if is_by_value else None
    messages = [[stream, *parts[:array_count]], [item_stream, *buffers[copied_count:]]]
    values = load_parts(messages[: 1 + is_continued], parts[array_count:])
    mode, args, kwargs = values[1] if is_continued else decode(messages[1])
    return (mode, values[0][0], args, kwargs), receipt


def load_initializer(message: list[Any], pickle_buffers: list[Any]) -> Initializer:
    """Return an initializer that was sent by value."""
    return Initializer(load_parts([message], pickle_buffers)[0])
