"""Opens the files of a checkpoint while other processes may write to its directory.

If a manifest is removed before its files are opened, `SweptError` makes the reader use the current
manifests. Open files can be read to the end. A missing file of an existing manifest is corruption.
"""

from __future__ import annotations

import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any

from dsm_native._base.log import warn
from dsm_native._native import steady_time as time
from dsm_native._store.checkpoints.directory import ChainFile, path_of, read_manifest
from dsm_native._store.checkpoints.frames import FrameReader, begin_of
from dsm_native._store.checkpoints.listing import Listed, list_checkpoints
from dsm_native.exceptions import CorruptError, DSMError, NewerFormatError, UsageError

BUFFER_BYTES = 16 << 10  # a larger frame bypasses the buffer, which saves a copy


class SweptError(Exception):
    """The manifest was removed because newer checkpoints replaced it."""


def open_chain(stack: ExitStack, listed: Listed) -> list[tuple[IO[bytes], str, ChainFile]]:
    """Open a checkpoint's files on the stack. Return (file, path, entry) for each, newest first."""
    files: list[tuple[IO[bytes], str, ChainFile]] = []
    try:
        entries = (listed.found or read_manifest(listed.path)).files
        for entry in reversed(entries):
            name = os.path.join(os.path.dirname(listed.path), entry.name)
            file = open(name, "rb", buffering=BUFFER_BYTES)  # noqa: SIM115
            stack.callback(file.close)
            files.append((file, name, entry))
            size = os.fstat(file.fileno()).st_size
            if size != entry.bytes:
                raise CorruptError(
                    f"corrupt checkpoint file {name}: it has {size:,} bytes, but the manifest "
                    f"lists {entry.bytes:,}, so it differs at offset {min(size, entry.bytes):,}; "
                    "use an earlier checkpoint or a backup"
                )
    except (FileNotFoundError, IsADirectoryError) as error:
        if listed.found or not os.path.lexists(listed.path):
            raise SweptError(listed.path) from None
        cause = "a directory" if isinstance(error, IsADirectoryError) else "missing"
        raise CorruptError(
            f"cannot read checkpoint file {error.filename} at offset 0: it is {cause}; use an "
            "earlier checkpoint or a backup"
        ) from None
    return files


def open_latest(
    stack: ExitStack, path: str, skip: int = 0
) -> list[tuple[IO[bytes], str, ChainFile | None]]:
    """Open a single file, or a directory's newest checkpoint after skipping `skip` of them."""
    if not os.path.isdir(path):
        return [(stack.enter_context(open(path, "rb", buffering=BUFFER_BYTES)), path, None)]
    while True:
        found = list_checkpoints(path)[skip:]
        if not found:
            raise UsageError(
                f"{path!r} holds no {'earlier ' if skip else ''}checkpoint; "
                "pass a directory that Cluster.checkpoint has written to"
            )
        try:
            files = open_chain(stack, found[0])
        except SweptError:
            continue
        if found[0].found or (found[0].is_behind and not skip):
            _report_copy(path, begin_of(reader_of(*files[0])))
            files[0][0].seek(0)
        return [*files]


def describe_time(header: dict[str, Any]) -> str:
    """Return the local time of a checkpoint's state."""
    with suppress(KeyError, OSError, OverflowError, TypeError, ValueError):
        return time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(header["taken_at"]))
    return "an unknown time"


def _report_copy(path: str, header: dict[str, Any]) -> None:
    warn(
        "%s lacks some files, as a copy of a running service does, so its last complete checkpoint "
        "is used, with the state of %s",
        path, describe_time(header), once=(path, describe_time(header)),
    )  # fmt: skip


def find_intact(path: str) -> dict[str, Any]:
    """Return the header of the newest checkpoint whose frames all verify, or an empty dict."""
    for listed in list_checkpoints(path):
        with suppress(CorruptError, SweptError), ExitStack() as stack:
            readers = [reader_of(*file) for file in open_chain(stack, listed)]
            headers = list(map(begin_of, readers))
            for reader in readers:
                deque(reader.all(), maxlen=0)
            return headers[0]
    return {}


def numbers_of(path: str) -> list[int]:
    """Return the checkpoint numbers in a directory, newest first, or [0] for a file."""
    if not os.path.isdir(path):
        return [0]
    return [listed.number for listed in list_checkpoints(path)]


def open_numbered(
    stack: ExitStack, path: str, number: int
) -> list[tuple[IO[bytes], str, ChainFile | None]]:
    """Open a directory's checkpoint by number. For a single file, the number is ignored."""
    if not os.path.isdir(path):
        return open_latest(stack, path)
    for listed in list_checkpoints(path):
        if listed.number == number:
            try:
                return [*open_chain(stack, listed)]
            except SweptError:
                break
    raise UsageError(f"{path!r} holds no checkpoint {number}; omit number= to open the latest")


def reader_of(file: IO[bytes], name: str, entry: ChainFile | None) -> FrameReader:
    """Return a reader that checks the file's identity against its manifest entry."""
    known = 0 if entry is None else int(entry.file, 16)
    return FrameReader(file.read, name, file=known, alone=True)


@contextmanager
def opened(source: Any, skip: int = 0) -> Iterator[list[FrameReader]]:
    """Yield readers for a checkpoint's files, newest first, after skipping `skip` checkpoints."""
    if hasattr(source, "read"):
        yield [FrameReader(source.read, getattr(source, "name", None) or repr(source))]
        return
    with ExitStack() as stack:
        yield [reader_of(*file) for file in open_latest(stack, path_of(source), skip)]


@contextmanager
def each_opened(source: Any) -> Iterator[list[list[FrameReader] | DSMError | OSError]]:
    """Yield a list with the readers, or the error from opening them, for every checkpoint."""
    if hasattr(source, "read") or not os.path.isdir(path_of(source)):
        with opened(source) as readers:
            yield [readers]
        return
    found: list[list[FrameReader] | DSMError | OSError] = []
    with ExitStack() as stack:
        # A writer may replace all listed checkpoints before one is opened.
        while not found and (checkpoints := list_checkpoints(path_of(source))):
            for listed in checkpoints:
                try:
                    found.append([reader_of(*file) for file in open_chain(stack, listed)])
                except (CorruptError, NewerFormatError, OSError) as error:
                    found.append(error)
                except SweptError:
                    continue
        yield found
