"""Pieces: buffers of a pickle, which all waiting calls with the same contents share.

A large piece is in a memory file, which a worker opens through /proc and maps copy-on-write for
each call. No process writes that file again, and the kernel frees it with the piece and the last
mapping, so a task may retain its copy. A process has few such files. Any other piece stays in its
memory, and is copied into each call. Any thread may use a piece, and a race only repeats work.
"""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from itertools import accumulate
from typing import Any

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._base.threads import importing
from dsm_native._native.forks import call_in_child
from dsm_native._native.huge_pages import SharedMapping
from dsm_native._native.mp.spool import open_memory_file
from dsm_native._native.weak_set import WeakSet
from dsm_native.mp._descriptors import Descriptor

FILES_MAX = 32
FILE_BYTES_MIN = 32 << 10  # a smaller piece is copied faster than it is opened
MAPPED_BYTES_MIN = 512 << 10  # a worker copies a smaller file faster than it maps it again
HUGE_BYTES = 8 << 20  # a larger file gets huge pages, which each call maps with few page faults
COPIES_MAX = 8  # of small files that a worker retains
_ALIGNMENT = 64

Place = tuple[str, int, list[int], int]  # a file's link, its inode, the sizes and the digest


def _list_offsets(sizes: list[int]) -> list[int]:
    return [0, *accumulate(-(-size // _ALIGNMENT) * _ALIGNMENT for size in sizes)]


class _File:
    """A memory file with some buffers."""

    def __init__(self, buffers: list[Any], digest: int) -> None:
        self.descriptor = Descriptor(open_memory_file())
        _files.add(self)
        number, sizes = self.descriptor.fileno(), [*map(len, buffers)]
        self.place: Place = (
            f"/proc/{os.getpid()}/fd/{number}",
            os.fstat(number).st_ino,
            sizes,
            digest,
        )
        *offsets, size = _list_offsets(sizes)
        if size >= HUGE_BYTES:
            os.ftruncate(number, size)
            with suppress(OSError):  # the address space may be limited
                SharedMapping(number, size).prefault(0, size)
        for buffer, offset in zip(buffers, offsets, strict=True):
            view, done = memoryview(buffer), 0
            while done < len(buffer):
                done += os.pwrite(number, view[done:], offset + done)

    def close(self) -> None:
        self.descriptor.close()
        _files.discard(self)


_files: WeakSet[_File] = WeakSet()


def _close_inherited_files() -> None:
    for file in list(_files):
        file.close()


call_in_child(_close_inherited_files)


class Piece:
    """A copy of some buffers."""

    def __init__(self, store: PieceStore, buffers: list[Any], digest: int, is_large: bool) -> None:
        self._store, self.digest = store, digest
        self._wants_file = is_large and sum(map(len, buffers)) >= FILE_BYTES_MIN
        file = store.create_file(buffers, digest) if self._wants_file else None
        # A worker would receive `bytes` as such, and its arrays would be read-only.
        self._contents: _File | list[bytearray] = file or [*map(bytearray, buffers)]

    def describe(self, is_declined: bool, copied: list[Any]) -> Place | int:
        """Return the piece's file, or else add its buffers to `copied` and return their number."""
        contents = self._contents
        if isinstance(contents, list) and self._wants_file and not is_declined:
            contents = self._contents = self._store.create_file(contents, self.digest) or contents
        if isinstance(contents, list):
            buffers = [memoryview(one) for one in contents]
        elif is_declined:
            buffers = _map_buffers(contents.descriptor.fileno(), contents.place[2])
        else:
            return contents.place
        copied += buffers
        return len(buffers)


class PieceStore:
    """The pieces of one pool.

    Attributes:
        bytes_written: The size of all files so far.
    """

    def __init__(self) -> None:
        self.bytes_written = 0
        self._open: WeakSet[_File] = WeakSet()
        self._pieces: weakref.WeakValueDictionary[int, Piece] = weakref.WeakValueDictionary()

    def store(self, buffers: list[Any], is_large: bool) -> Piece:
        """Return a piece with the contents of the buffers. Only a large template's gets a file."""
        digest = hash((is_large, *map(_compute_digest, buffers)))
        if (piece := self._pieces.get(digest)) is None:
            piece = self._pieces[digest] = Piece(self, buffers, digest, is_large)
        return piece

    def create_file(self, buffers: list[Any], digest: int) -> _File | None:
        """Return a file with the buffers, or None if this process cannot have another."""
        if len(_files) < FILES_MAX:
            with suppress(OSError):
                self._open.add(file := _File(buffers, digest))
                self.bytes_written += sum(map(len, buffers))
                return file
        return None

    def close(self) -> None:
        """Close all files, because the pool has ended."""
        for file in list(self._open):
            file.close()


def _compute_digest(buffer: Any) -> int:
    """Return a 64-bit hash that is valid in this process."""
    if len(buffer) < MAPPED_BYTES_MIN:
        return hash(bytes(buffer))
    with importing:
        from dsm_native._native.tasks.payload import checksum  # faster, but slow to import

    return checksum(buffer)


# ---- in a worker ---------------------------------------------------------------------------------

_copies: dict[Any, list[bytes]] = {}  # the latest small files; the oldest is first


def _map_buffers(descriptor: int, sizes: list[int]) -> list[memoryview]:
    offsets = _list_offsets(sizes)
    view = memoryview(SharedMapping(descriptor, max(offsets[-1], 1), 0, False))
    return [view[offset : offset + size] for offset, size in zip(offsets, sizes, strict=False)]


def _open_buffers(link: str, inode: int, sizes: list[int]) -> list[memoryview] | None:
    with suppress(OSError):
        number = reopen_descriptor(link, os.O_RDONLY, lambda path: os.stat(path).st_ino == inode)
        if number is not None:
            try:
                return _map_buffers(number, sizes)
            finally:
                os.close(number)
    return None


def read_file(place: Place) -> list[Any] | None:
    """Return private, writable copies of a file's buffers, or None if it is out of reach."""
    link, inode, sizes, digest = place
    if (copy := _copies.get(digest)) is None:
        buffers = _open_buffers(link, inode, sizes)
        if buffers is None or sum(sizes) >= MAPPED_BYTES_MIN:
            return buffers
        if len(_copies) >= COPIES_MAX:
            del _copies[next(iter(_copies))]
        copy = _copies[digest] = [*map(bytes, buffers)]
    return [*map(bytearray, copy)]
