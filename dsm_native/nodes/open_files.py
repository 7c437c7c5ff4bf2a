"""Completes the files that tasks have left open when their node exits.

An exiting interpreter does that by freeing the globals of modules. It never frees those of the
script, because the node's threads refer to them.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import io
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any

from dsm_native._base.log import warn
from dsm_native.nodes import output
from dsm_native.shipping import script
from dsm_native.shipping.namespaces import ORIGIN, SENT, Globals

LIMIT_S = 30  # a pipe that no process reads must not prevent the node's replacement
NAMED_FILES_MAX = 10  # in a warning
BUFFERED_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_BUFFERED = set(map(id, BUFFERED_TYPES))
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)
_ARCHIVES = {  # only `close` completes these; an earlier one may write into a later one
    "zipfile": "ZipFile",
    "gzip": "GzipFile",
    "bz2": "BZ2File",
    "lzma": "LZMAFile",
    "compression.zstd": "ZstdFile",
}
_completing = threading.Lock()  # the cluster may stop during the node's removal
_completed = threading.Event()
exemptions: list[Callable[[Any], bool]] = []  # each selects files that the exit must skip


def list_subclasses(*bases: type) -> list[type]:
    """Return the direct and indirect subclasses."""
    kind: type
    waiting, found = [*bases], dict[int, type]()  # by id, because a class may be unhashable
    while waiting:
        for kind in type.__subclasses__(waiting.pop()):
            if id(kind) not in found:
                found[id(kind)] = kind
                waiting.append(kind)
    return [*found.values()]


def _find_instances(kinds: set[int]) -> list[Any]:
    return [one for one in gc.get_objects() if id(type(one)) in kinds]


@contextlib.contextmanager
def _logging_disk_errors() -> Iterator[None]:
    """Log a failure of the disk. Other errors mean that the file is closed or has no reader."""
    try:
        yield
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _DISK_ERRORS:
            _warn(os.getpid(), f"cannot write ({error.strerror})")


def get_descriptor(file: Any) -> int:
    """Return the descriptor of a file or archive, or -1 if it is closed or in memory."""
    with contextlib.suppress(Exception):
        return int(getattr(file, "fp", file).fileno())
    return -1


def _is_spared(file: Any) -> bool:
    return any(is_exempt(file) for is_exempt in exemptions)


def flush_files(files: list[Any]) -> None:
    """Flush the buffered files among the objects."""
    for file in files:
        with _logging_disk_errors():
            if issubclass(type(file), BUFFERED_TYPES) and file.writable() and not _is_spared(file):
                file.flush()


def find_globals() -> tuple[list[Globals], list[Globals]]:
    """Return the script's globals, unless a fork inherited them: unused, and in a thread."""
    stacks = map(traceback.walk_stack, sys._current_frames().values())
    used = {id(frame.f_globals) for stack in stacks for frame, _ in stack}
    top = script.top_level  # a fork has frozen it, so the collector does not list it
    found = [one for one in gc.get_objects() if type(one) is dict and (ORIGIN in one or one is top)]
    return [one for one in found if id(one) not in used], [one for one in found if id(one) in used]


def _has_script_finalizer(value: Any) -> bool:
    return ORIGIN in getattr(getattr(type(value), "__del__", None), "__globals__", ())


def _free_globals(names: Globals, is_deferred: bool) -> None:
    """Delete the globals that the worker has set, newest first. A finalizer may use the others."""
    if type(sent := names.get(SENT)) is dict:
        for name in sorted(names, key=lambda name: _has_script_finalizer(names.get(name)))[::-1]:
            if not name.startswith("__") and names.get(name) is not sent.get(name):
                has_finalizer = hasattr(type(names.pop(name, None)), "__del__")
                if is_deferred and has_finalizer:
                    gc.collect()


def list_archive_types() -> tuple[type, ...]:
    """Return the archive classes whose modules are imported."""
    loaded = (getattr(sys.modules.get(module), name, None) for module, name in _ARCHIVES.items())
    return tuple(filter(None, loaded))


def list_file_objects(*kinds: type) -> list[Any]:
    """Return all buffered files, archives and instances of `kinds`. This visits every object."""
    return _find_instances(_BUFFERED | set(map(id, kinds + list_archive_types())))


def _flush_and_list_archives(unused: list[Globals]) -> list[Any]:
    """Flush all files. Then search those globals for archives, which is slow, if any is open."""
    kinds, files = list_archive_types(), list_file_objects()
    unfinished = [one for one in files if type(one) in kinds and is_unfinished(one)]
    flush_files(files)
    if all(map(_is_spared, unfinished)):
        return []
    from dsm_native.shipping.sharing import list_within_at_exit  # most nodes never need it

    values = [
        one for names in unused for name, one in names.copy().items() if name != "__builtins__"
    ]
    return [one for one in list_within_at_exit(values, kinds) if type(one) in kinds]


def is_unfinished(archive: Any) -> bool:
    """Return whether a file or archive is open for writing."""
    with contextlib.suppress(Exception):  # its constructor has failed
        if isinstance(archive, io.IOBase):
            return not archive.closed and archive.writable()
        return archive.fp is not None and archive.mode != "r"
    return False


def is_writable(archive: Any) -> bool:
    """Return whether a file or archive is open for writing to a descriptor."""
    return is_unfinished(archive) and get_descriptor(archive) >= 0


def close_archives(archives: list[Any]) -> None:
    """Close the archives, the outer ones first, and flush the files below them."""
    if archives:
        kinds = list_archive_types()
        if derived := set(map(id, list_subclasses(*BUFFERED_TYPES))):  # as in fsspec
            below = {get_descriptor(one) for one in archives if not _is_spared(one)}
            for file in _find_instances(derived):
                with _logging_disk_errors():
                    if get_descriptor(file) in below:
                        file.flush()
        for archive in sorted(archives, key=lambda one: kinds.index(type(one))):
            with _logging_disk_errors():
                if not _is_spared(archive):  # closing an earlier one may have written to it
                    archive.close()
        flush_files(_find_instances(_BUFFERED))


def complete_files() -> None:
    """Complete the files, or warn. At an exit, imported modules close their own archives later."""
    is_removal = threading.get_native_id() != os.getpid()
    # Without the GIL, an object that another thread drops waits for its creator or a collection.
    is_deferred = is_removal and "t" in sys.abiflags
    with _completing:
        (unused, used), archives = find_globals(), []
        if is_deferred:
            archives = _flush_and_list_archives(unused)
        elif any(SENT in names for names in unused):  # their finalizers may use up the time
            flush_files(_find_instances(_BUFFERED))
        for names in unused:
            _free_globals(names, is_deferred)
        if is_removal:
            gc.collect()  # `os._exit` follows, so the interpreter will not do it
        close_archives(archives + _flush_and_list_archives(unused))
        if is_removal:
            kinds = set(map(id, list_archive_types()))
            if left := list(filter(is_writable, _find_instances(kinds) if kinds else ())):
                _warn(os.getpid(), "was removed and runs no exit handlers")
                close_archives(left)
        elif used and any(map(is_writable, _flush_and_list_archives(used))):
            _warn(os.getpid(), "exits while a thread that a task has started is still running")
        _completed.set()


def close_own_files() -> None:
    """Close the files and log handlers that a forked worker has opened, the outer layers first."""
    import logging  # slow to import, but a pool has done so

    kinds: Any = (io.IOBase.__base__, logging.Handler, *list_archive_types())
    opened = [one for one in gc.get_objects() if issubclass(type(one), kinds)]  # none is frozen
    layers: dict[type, int]
    layers = {io.TextIOWrapper: 1, io.BufferedWriter: 4, io.BufferedRandom: 4, io.FileIO: 5}
    zip_file: Any = getattr(sys.modules.get("zipfile"), "ZipFile", ())

    def find_layer(one: Any) -> int:
        if isinstance(one, io.RawIOBase) and type(one).__module__ == "gzip":
            return 5  # from Python 3.12, a GzipFile writes through such a stream
        other = 3 if isinstance(one, zip_file) else 2 * isinstance(one, io.IOBase)
        return layers.get(type(one), other)

    buffers = [one for one in opened if type(one) is io.BufferedWriter]
    flush_files([one for one in buffers if isinstance(one.raw, io.BufferedIOBase)])  # on archives
    for one in sorted(opened, key=find_layer):
        with _logging_disk_errors():
            if isinstance(one, zip_file):
                one.close()
            elif isinstance(one, logging.Handler) or one.writable():
                one.flush()
                if one not in (sys.stdout, sys.stderr):
                    one.close()


def _list_written_paths(pid: int) -> list[str]:
    """Return the user's files that a process has open for writing, apart from its output."""
    from dsm_native.nodes.grace import READS, WRITES, list_files  # most nodes never need it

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


def warn_if_incomplete(pid: int = 0) -> None:
    """Log a warning if a worker that is ended now may lose output. The default is this process."""
    if not pid and _completed.is_set():
        return
    if (not pid and _completing.locked()) or _list_written_paths(pid or os.getpid()):
        _warn(pid or os.getpid(), "ran out of time while it exited")


def complete_at_exit(pid: int) -> None:
    """Run after the exit handlers of tasks. A fork of the node `pid` must not write its buffers."""
    if pid == os.getpid():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(LIMIT_S)
        complete_files()
        signal.alarm(0)
