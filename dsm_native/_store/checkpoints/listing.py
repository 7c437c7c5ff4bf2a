"""Lists the checkpoints of a directory, including those that have lost their manifest.

A writer removes old manifests, so a slow copy of its directory often has none for its newest files.
Each file names its base, which is enough to find a complete chain.
"""

from __future__ import annotations

import contextlib
import os
import re
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import IO, NamedTuple

from dsm_native._native.checkpoints.frames import (
    FRAME_HEAD_BYTES,
    FRAME_PAYLOAD_MAX,
    frame_bytes_padded,
    frame_head,
)
from dsm_native._store.checkpoints.directory import (
    CHECKPOINT_FILE,
    MANIFEST,
    ChainFile,
    Manifest,
    valid_manifests,
)
from dsm_native._store.checkpoints.frames import END, FrameReader, begin_of
from dsm_native.exceptions import CorruptError, NewerFormatError

_DATA_FILE = re.compile(r"(\d{8,})\.(?:full|delta)")
_FIRST_WRITE = {"00000001.full", "00000001.json.new"}  # the remains of a killed first checkpoint


class Listed(NamedTuple):
    """One checkpoint of a directory. Its files are not verified yet.

    Attributes:
        path: Its manifest, or else its newest file.
        found: The manifest that it lacks, or None if it has one.
        is_behind: Whether the directory has parts of later checkpoints that were committed.
    """

    number: int
    path: str
    found: Manifest | None = None
    is_behind: bool = False


class _CompleteFile(NamedTuple):
    entry: ChainFile
    base: str
    cluster: str
    stripes: int


def list_files(path: str) -> set[str]:
    """Return the names of the manifests and checkpoint files. A missing directory has none."""
    try:
        return set(filter(CHECKPOINT_FILE.fullmatch, os.listdir(path)))
    except (FileNotFoundError, NotADirectoryError):
        return set()


def is_empty(path: str) -> bool:
    """Return whether no checkpoint was ever completed in the directory."""
    names = list_files(path)
    return not names or (names <= _FIRST_WRITE and not list_checkpoints(path))


def list_checkpoints(path: str) -> list[Listed]:
    """Return a directory's checkpoints, newest first."""
    names = list_files(path)
    committed = {int(match[1]) for match in map(MANIFEST.fullmatch, names) if match}
    files = {match[0]: int(match[1]) for match in map(_DATA_FILE.fullmatch, names) if match}
    last = max(committed, default=0)
    if last == 1 or last - 1 in committed:  # as a writer leaves it, whose next file is uncommitted
        is_copy = max(files.values(), default=0) > last + 1
        files = {name: number for name, number in files.items() if is_copy or number <= last}
    newest = max(files.values(), default=0)
    listed = [
        Listed(number, os.path.join(path, f"{number:08d}.json"), None, number < newest)
        for number in committed
    ]
    with contextlib.suppress(OSError, NewerFormatError):  # opening the manifest reports those
        named = {entry.name for manifest in valid_manifests(path) for entry in manifest.files}
        named.update(name for name, number in files.items() if number in committed)
        if files.keys() - named:
            listed += _find_chains(path, files, named)
    return sorted(listed, key=lambda one: -one.number)


def _find_chains(path: str, numbers: dict[str, int], named: set[str]) -> list[Listed]:
    """Return the complete chains whose newest file is not in `named`."""
    chains: dict[str, tuple[ChainFile, ...]] = {"": ()}  # by the identity of their newest file
    found = []
    for name in sorted(numbers, key=numbers.__getitem__):
        if (file := _read_complete(path, name)) and file.base in chains:
            chain = chains[file.entry.file] = (*chains[file.base], file.entry)
            if name not in named:
                manifest = Manifest(numbers[name], file.cluster, file.stripes, chain)
                found.append(Listed(manifest.number, os.path.join(path, name), manifest))
    return found


def _read_complete(path: str, name: str) -> _CompleteFile | None:
    """Describe a file that starts and ends as a checkpoint does."""
    errors = CorruptError, FileNotFoundError, IsADirectoryError
    with contextlib.suppress(*errors), open(os.path.join(path, name), "rb") as file:
        reader = FrameReader(file.read, name)
        header, size = begin_of(reader), os.fstat(file.fileno()).st_size
        if _has_end(file, size, reader.file):
            entry = ChainFile(name, size, f"{reader.file:016x}", 0)  # no delta is based on it
            return _CompleteFile(entry, header["before"], header["cluster"], header["stripes"])
    return None


def _has_end(file: IO[bytes], size: int, identity: int) -> bool:
    start = file.seek(max(0, size - frame_bytes_padded(FRAME_PAYLOAD_MAX)))
    tail = memoryview(file.read(size - start))
    for offset in range(len(tail) - FRAME_HEAD_BYTES, -1, -FRAME_HEAD_BYTES):
        if head := frame_head(tail[offset : offset + FRAME_HEAD_BYTES], start + offset, identity):
            return bool(head[0] == END and offset + frame_bytes_padded(head[1]) == len(tail))
    return False
