"""Reads arrays, tensors, buffers and frozen containers for a fingerprint.

Each counts by its bytes. The exception is a large mapping that equals its file, which counts by the
file's inode, size and time. This module imports no library that the program has not imported.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any

from dsm_native._native.arrays.files import find_address, has_written_pages
from dsm_native._native.frozen.frozen import Image, View, hash_bytes, locate_view, thaw_view
from dsm_native._native.lifetime.proc import list_mappings
from dsm_native._values.fingerprints.program import read_attributes

_MAPPED_BYTES_MIN = 1 << 24  # fewer bytes take less time than the list of the mappings
_CHUNK_ITEMS, _CHUNK_RECORDS = 1 << 16, 1 << 10
_HEADER_BYTES = 64  # of a frozen image

_views: weakref.WeakKeyDictionary[Image, dict[Any, Any]] = weakref.WeakKeyDictionary()


def _identify_file(address: int, size: int, is_writable: bool) -> Any:
    """Return the identity of the file whose bytes are at an address, or None."""
    with suppress(OSError):  # the file has been replaced
        for it in list_mappings(" /") if size >= _MAPPED_BYTES_MIN else ():
            if 0 <= address - it.start < it.size and not it.path.startswith(("/memfd:", "/dev/")):
                is_private = "w" in it.access and not it.access.endswith("s")
                if is_private and (is_writable or has_written_pages(it.start, it.size)):
                    return None
                if (status := os.stat(it.path)).st_ino == it.inode:
                    offset = it.offset + address - it.start
                    return it.inode, offset, status.st_size, status.st_mtime_ns
    return None


def _read_elements(array: Any) -> Any:
    if array.dtype.names:  # the bytes between the fields are undefined
        return [_read_elements(array[name]) for name in array.dtype.names]
    if array.dtype.hasobject:
        return array.ravel().tolist()
    array = array.T if array.flags.f_contiguous else array
    code, flat = 0, array.reshape(-1) if array.flags.c_contiguous else array.flat
    for start in range(0, array.size if array.itemsize else 0, _CHUNK_ITEMS):
        code = hash_bytes(flat[start : start + _CHUNK_ITEMS].view("u1"), code)
    return code


def read_array(array: Any) -> Any:
    """Return the parts of a numpy array."""
    plain, found = sys.modules["numpy"].asarray(array), None
    if plain.base is not None and plain.nbytes >= _MAPPED_BYTES_MIN:
        address = plain.__array_interface__["data"][0]
        found = _identify_file(address, plain.nbytes, plain.flags.writeable)
    elements = (found, plain.strides) if found else _read_elements(plain)
    attributes = {name: it for name, it in read_attributes(array).items() if name != "_mmap"}
    return type(array), plain.dtype, plain.shape, plain.flags.fnc, elements, attributes


def read_tensor(tensor: Any) -> Any:
    """Return the parts of a tensor of PyTorch, whose pickle has an address."""
    torch = sys.modules["torch"]
    if tensor.is_meta:
        return tensor.dtype, (*tensor.shape,)
    if tensor.layout != torch.strided:
        return tensor.__reduce_ex__(2)
    plain = (tensor.dequantize() if tensor.is_quantized else tensor).detach()
    flat = plain.cpu().resolve_conj().resolve_neg().contiguous().view(-1)
    data = flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy()
    elements = _identify_file(flat.data_ptr(), data.nbytes, True) or _read_elements(data)
    gradient = tensor.grad if tensor.is_leaf else None
    return type(tensor), tensor.dtype, (*tensor.shape,), elements, gradient, vars(tensor)


def read_buffer(value: Any) -> Any:
    """Return the parts of an object with the buffer protocol."""
    with memoryview(value) as view:
        found = _identify_file(find_address(view), view.nbytes, not view.readonly)
        elements = found or hash_bytes(view if view.c_contiguous else bytes(view))
        return type(value), view.format, view.shape, elements, read_attributes(value)


def read_view(view: Any, hash_data: Callable[[Any], Any]) -> Any:
    """Return the parts of a frozen container. `hash_data` hashes built-in data."""
    image, *place = locate_view(view)[0][:5]
    if image.path is not None:  # the header has a random seed, so it identifies a file's copies
        return bytes(image.memory[:_HEADER_BYTES]), place
    if not image.is_plain or isinstance(view, set | frozenset):
        return thaw_view(view)
    if (key := (*place,)) not in (known := _views.setdefault(image, {})):
        is_dict, codes = isinstance(view, dict), []
        for items in (iter(view), iter(view.values())) if is_dict else (iter(view),):
            while chunk := [*islice(items, _CHUNK_RECORDS)]:
                codes.append(
                    hash_data([thaw_view(it) if isinstance(it, View) else it for it in chunk])
                )
        known[key] = hash_data((view.__class__, getattr(view, "default_factory", None), codes))
    return known[key]
