"""Decides where the bytes of frozen containers are stored, and how a call refers to them.

An image is in a memory file of `share`, in a frozen file, or in a region that a view has pinned.
Only a tiny one is private, because copying it is cheaper than a reference. Any thread may call
these functions.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import sys
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from dsm_native._native.arrays.files import find_address
from dsm_native._native.frozen import frozen
from dsm_native._native.frozen.frozen import Image, View, locate_view, open_image, open_view
from dsm_native._native.huge_pages import SharedMapping
from dsm_native._native.values.script_names import frozen_names, pickled_names
from dsm_native._native.values.view import PinnedBuffer, offset_of, private
from dsm_native._values.arrays import shared_views
from dsm_native._values.arrays.memory_files import (
    DiskFile,
    Extent,
    allocate_frozen,
    back_range,
    find_extent,
    reducers,
)
from dsm_native._values.arrays.references import Inheritance
from dsm_native._values.frozen.definitions import bind_definitions as bind_definitions
from dsm_native._values.frozen.definitions import collect_definitions, list_script_names
from dsm_native._values.frozen.definitions import find_definitions as find_definitions
from dsm_native._values.frozen.objects import copy_object
from dsm_native._values.frozen.objects import (
    prepare as prepare,  # native code calls these three here
)

PRIVATE_BYTES_MAX = 4096
_COPIED_PART_BYTES_MAX = 1 << 16  # of a part of a stored value, for each call
_SHARED_PARTS_MAX = 64
_COPIED_REPEAT_BYTES_MAX = 1 << 16  # a larger buffer is mapped
_MOVED_BYTES = 1 << 23  # at a time, so that an image never exists twice
_MAPPED_RATIO_MAX = 2048  # of a stored value to a tensor, for which all of that value is mapped
_MAPPINGS_MAX = 16384  # a quarter of the default vm.max_map_count, at which even malloc fails

_mappings: WeakValueDictionary[int, memoryview] = WeakValueDictionary()  # of tensors, by identity
_inherited: WeakKeyDictionary[Any, dict[Any, _Inherited]] = WeakKeyDictionary()  # by child


def place(source: bytes | bytearray | mmap.mmap | memoryview, size: int) -> Image:
    """Return an image with the first bytes of a buffer. A mapping is emptied."""
    frozen_names.update(pickled_names)
    data = memoryview(source)[:size]
    if size <= PRIVATE_BYTES_MAX:
        return open_image(data.tobytes(), True)
    extent, shared, offset = allocate_frozen(size, min(size, _MOVED_BYTES))
    target = shared.view(offset, size)
    for start in range(0, size, _MOVED_BYTES):
        end = min(size, start + _MOVED_BYTES)
        if start:
            back_range(shared, offset + start, end - start)
        target[start:end] = data[start:end]
        if isinstance(source, mmap.mmap):
            source.madvise(mmap.MADV_DONTNEED, start, end - start)
    extent.touch(offset, size)
    shared_views.extend_process_start()
    return _open_in_file(extent, offset, size)


def adopt(data: memoryview) -> Image:
    """Return the image in an unpickled buffer. It stays in place if that can never change."""
    image, owner = open_image(data, False), data.obj
    if data.readonly and (type(owner) is PinnedBuffer or hasattr(owner, "dsm_make_writable")):
        shared_views.expect_references()
        return image
    image.verify()
    return place(image.memory, data.nbytes)


def move_to_file(image: Image) -> Image:
    """Return the image, or its one copy, in a memory file."""
    if find_extent(find_address(image)) is not None:
        return image
    if image.shared_copy is None:
        image.verify()
        image.shared_copy = place(map_stored(image.memory), len(image.memory))
    return image.shared_copy


def map_privately(image: Image, part: memoryview) -> Any:
    """Return a writable buffer with the bytes of `part`, whose writes reach no other buffer."""
    mapping = _try_mapping(image, part) if len(_mappings) < _MAPPINGS_MAX else None
    if mapping is None:
        return bytearray(part)
    _mappings[id(mapping)] = mapping
    return mapping


def _try_mapping(image: Image, part: memoryview) -> memoryview | None:
    address, size = find_address(part), len(part)
    if (place := _locate_in_file(part)) is not None:
        extent, start = place
        skipped = start % mmap.PAGESIZE
        with contextlib.suppress(OSError):  # the process may have too many mappings
            file = extent.file.descriptor.number
            mapping: Any = SharedMapping(file, skipped + size, start - skipped, False)
            mapping.finalizer = extent
            if not extent.file.has_readahead:
                mapping.disable_readahead()
            return memoryview(mapping)[skipped:]
    if not 0 <= (offset := address - find_address(image)) < len(image.memory):
        offset = address - find_address(image.memory)  # it was read before `map_stored`
    part = image.memory[offset:][:size].toreadonly()
    if type(part.obj) is Image:
        return _try_mapping(part.obj, part)
    if type(part.obj) is PinnedBuffer:
        stored = memoryview(part.obj)
        if len(stored) <= _MAPPED_RATIO_MAX * size:
            own = private(stored, 0)
            if type(own.obj) is not bytearray:
                return own[offset_of(part) :][:size]
    return None


def _locate_in_file(part: memoryview) -> tuple[Extent, int] | None:
    """Return the extent of a range, and the offset of the range in the extent's open file."""
    extent = find_extent(address := find_address(part))
    if extent is None or not extent.file.descriptor.is_open():
        return None
    return extent, extent.index * extent.length + address - extent.address


def map_stored(part: memoryview) -> memoryview:
    """Return a range of a pinned value in a new private mapping, and any other range as it is."""
    if type(part.obj) is not PinnedBuffer:
        return part
    own: memoryview = private(memoryview(part.obj), 0)
    return own[offset_of(part) :][: len(part)]


def read_original(part: memoryview) -> bytes:
    """Return the bytes of a range of `Image.memory`, without the private writes of this process."""
    if (place := _locate_in_file(part)) is None:
        return map_stored(part).tobytes()
    return os.pread(place[0].file.descriptor.number, len(part), place[1])


def open_repeat(image: Image, part: memoryview) -> Any:
    """Return a writable buffer with the original bytes of an array that is stored for several."""
    is_large = len(part) > _COPIED_REPEAT_BYTES_MAX
    if is_large and type(own := map_privately(image, part)) is memoryview:
        return own
    start = find_address(part) - find_address(image)
    return bytearray(read_original(image.memory[start : start + len(part)]))


def sort_matrices(value: Any) -> Any:
    """Return a copy of an object in which `prepare` was applied to every part."""
    return copy_object(value, moves_arrays=False)


def create_pandas_refusal() -> Any:
    """Return an object for which pandas' `to_json` raises. It ignores the errors of most others."""
    from datetime import time

    class Refusal(time):
        def isoformat(self, _timespec: str = "auto") -> str:
            raise TypeError(
                "cannot encode a frozen container with pandas' to_json(): it would write {} "
                "instead; pass default_handler=dsm_native.thaw"
            )

    return Refusal()


def _refer_to_view(view: View) -> Any:
    (image, *place), is_root = locate_view(view)
    if len(image.memory) <= PRIVATE_BYTES_MAX:
        return NotImplemented
    is_stored = image.shared_copy is None and find_extent(find_address(image)) is None
    if is_stored and not is_root and (reduction := _refer_to_part(view, image, tuple(place[:4]))):
        return reduction
    return open_view, (move_to_file(image), *place)


def _refer_to_part(view: View, image: Image, key: tuple[Any, ...]) -> Any:
    """Reduce a part of a stored value, which may be far larger. None means to share all of it.

    A large part is copied to a memory file once. Such copies never add up to more than the value.
    """
    parts = image.shared_parts or {}
    if (part := parts.get(key)) is None:
        reduction = view.__reduce_ex__(4)
        function, (data, *_) = reduction
        if function is not frozen.load_frozen or len(data) <= _COPIED_PART_BYTES_MAX:
            return reduction
        total = len(data) + sum(len(other.memory) for other in parts.values())
        if total > len(image.memory) or len(parts) >= _SHARED_PARTS_MAX:
            image.shared_parts = None
            return None
        part = place(data, len(data))
        image.shared_parts = parts | {key: part}
    return frozen.read_root, (part,)


def _refer_to_image(image: Image) -> Any:
    extent = find_extent(address := find_address(image))
    assert extent is not None
    place = extent, address - extent.address, len(image.memory), image.path
    return _open_in_file, (*place, image.reference.fields) if image.reference else place


def refer_with_definitions(value: View | Image) -> Any:
    """Reduce a view or an image as for a call, and add the script's definitions that it names."""
    if type(value) is not Image:
        is_by_path = locate_view(value)[0][0].reference is not None
        return NotImplemented if is_by_path else _refer_to_view(value)
    if frozen_names and value.script_names is None and value.path is None:
        value.script_names = list_script_names(value.memory)
    # A file is not searched, because it may exceed the memory.
    names = () if value.is_plain else frozen_names if value.path else value.script_names or ()
    return *_refer_to_image(value), collect_definitions(names) or None, None, None, _bind


def _bind(image: Image, definitions: dict[str, Any]) -> None:
    image.definitions = bind_definitions(definitions)


def _open_in_file(
    extent: Extent, offset: int, size: int, path: str | None = None, reference: Any = None
) -> Image:
    is_trusted = type(extent.file) is not DiskFile
    image = open_image(extent.view(offset, size), is_trusted, path, extent.file.has_readahead)
    if reference is not None:
        from dsm_native._values.frozen.path_references import PathReference

        image.reference = PathReference(*reference)
    return image


def refer_for_child(view: View) -> Any:
    """Reduce the view of a frozen file while `multiprocessing` starts a process, or return None.

    The patch of `extend_process_start` does the same, but opening a file does not import it.
    """
    context = sys.modules.get("multiprocessing.context")
    if context is None or (popen := context.get_spawning_popen()) is None:
        return None
    (image, *place), _ = locate_view(view)
    return open_view, (_Inherited.wrap(image, _inherited.setdefault(popen, {}), popen), *place)


class _Inherited:
    """Pickles as an image, an extent or a file. Each has one wrapper, and so one descriptor."""

    def __init__(self, function: Any, arguments: tuple[Any, ...]) -> None:
        self._reduction = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction

    @classmethod
    def wrap(cls, part: Any, known: dict[Any, _Inherited], popen: Any) -> Any:
        if type(part) not in (Image, Extent, DiskFile):
            return part
        if part not in known:
            function, arguments = shared_views.reduce_for_child(Inheritance.find(popen), part)
            known[part] = cls(function, tuple(cls.wrap(it, known, popen) for it in arguments))
        return known[part]


reducers[Image] = _refer_to_image
for _kind in frozen.FrozenDict, frozen.FrozenList, frozen.FrozenSet:
    reducers[_kind] = _refer_to_view
