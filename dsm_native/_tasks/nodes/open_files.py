"""Flushes and closes the files that a worker has left open, or names them in a warning."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from dsm_native._base.log import warn
from dsm_native._tasks.nodes import output

NAMED_FILES_MAX = 10  # in a warning
BUFFERED_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)
_ARCHIVES = {  # only `close` completes these; an earlier one may write into a later one
    "zipfile": "ZipFile",
    "gzip": "GzipFile",
    "bz2": "BZ2File",
    "lzma": "LZMAFile",
    "compression.zstd": "ZstdFile",
}
_LAYERS = ("buffer", "raw", "fileobj", "fp", "_fp")  # the attributes with the file below a file


@contextlib.contextmanager
def _logging_disk_errors() -> Iterator[None]:
    """Log a failure of the disk. Other errors mean that the file is closed or has no reader."""
    try:
        yield
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _DISK_ERRORS:
            if sys.is_finalizing():  # no logger is left
                os.write(
                    2, f"dsm_native: an exiting worker cannot close a file: {error}\n".encode()
                )
            else:
                _warn(os.getpid(), f"cannot write ({error.strerror})")


def get_descriptor(file: Any) -> int:
    """Return the descriptor of a file or archive, or -1 if it is closed or in memory."""
    with contextlib.suppress(Exception):
        return int(getattr(file, "fp", file).fileno())
    return -1


def is_wrapped(file: Any) -> bool:
    """Return whether a file, or a layer below it, has a class from outside the standard library."""
    with contextlib.suppress(Exception):
        while str(type(file).__module__).partition(".")[0] in sys.stdlib_module_names:
            if not (below := [getattr(file, name) for name in _LAYERS if hasattr(file, name)]):
                return False
            file = below[0]
    return True


def list_archive_types() -> tuple[type, ...]:
    """Return the archive classes whose modules are imported."""
    loaded = (getattr(sys.modules.get(module), name, None) for module, name in _ARCHIVES.items())
    return tuple(one for one in loaded if isinstance(one, type))


def is_unfinished(archive: Any) -> bool:
    """Return whether a file or archive is open for writing."""
    with contextlib.suppress(Exception):  # its constructor has failed
        if hasattr(type(archive), "writable"):
            return not archive.closed and archive.writable()
        return archive.fp is not None and archive.mode != "r"
    return False


def flush_files(files: Iterable[Any]) -> None:
    """Flush the buffered files among the objects."""
    for file in files:
        with _logging_disk_errors():
            if issubclass(type(file), BUFFERED_TYPES):
                file.flush()


def close_files(files: list[Any], archive_types: tuple[type, ...]) -> None:
    """Close the files, the outer layers first. Those of descriptors 1 and 2 are only flushed."""

    def find_layer(file: Any) -> int:
        kind = type(file)
        if issubclass(kind, io.TextIOWrapper):
            return -3
        if issubclass(kind, BUFFERED_TYPES):  # it can be above an archive or below one
            return -2 if issubclass(type(file.raw), archive_types) else len(archive_types)
        if issubclass(kind, io.RawIOBase):
            return len(archive_types) + 1
        return next((at for at, one in enumerate(archive_types) if issubclass(kind, one)), -1)

    for file in sorted(filter(is_unfinished, files), key=find_layer):
        with _logging_disk_errors():
            is_standard = type(file) not in archive_types and get_descriptor(file) in (1, 2)
            (file.flush if is_standard else file.close)()


def _list_written_paths(pid: int) -> list[str]:
    """Return the user's files that a process has open for writing, apart from its output."""
    from dsm_native._tasks.nodes.grace import READS, WRITES, list_files  # most nodes never need it

    files = list_files(pid, WRITES) + list_files(pid, READS | WRITES)
    paths = {path for _, path, _ in files if os.path.isfile(path)}
    streams = output.list_descriptors() if pid == os.getpid() else [1, 2]
    paths -= {path for number, path, _ in files if number in streams}
    paths -= {os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2)}  # if borrowed
    return sorted(path for path in paths if not path.startswith("/dev/shm/dsm-"))


def describe_written_files(pid: int) -> str:
    """Return the paths that a process writes to as an addition to a warning, or ""."""
    paths = list(map(repr, _list_written_paths(pid)))
    if len(paths) > NAMED_FILES_MAX:
        paths[NAMED_FILES_MAX:] = [f"and {len(paths) - NAMED_FILES_MAX} more"]
    return f" ({', '.join(paths)})" if paths else ""


def _warn(pid: int, cause: str) -> None:
    warn(
        "worker %d %s, so files that its tasks left open may be incomplete%s; close them in a task",
        pid,
        cause,
        describe_written_files(pid),
        once=("incomplete files", pid),
    )


def warn_if_incomplete(pid: int, *, is_certain: bool = False) -> None:
    """Log a warning if a worker that is killed now may lose output."""
    if is_certain or _list_written_paths(pid):
        _warn(pid, "ran out of time while it exited")
