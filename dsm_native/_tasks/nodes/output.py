"""Forwards the output of tasks to their submitter, on a node without an owner.

The submitter's standard output or error is opened for each line and closed again, because the node
outlives the submitter and the reader of a pipe must see its end. A failed write is logged once.
A redirected file is written through the submitter's own descriptor, so that both share a position.

Output that cannot be opened goes through the submitter's relay (relay.py). After the submitter has
exited, any client that has the same output takes its place, such as the next worker of a server.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import itertools
import os
import posix
import select
import stat
import sys
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.forks import call_in_child
from dsm_native._store import attached
from dsm_native._tasks.nodes import relay
from dsm_native._tasks.nodes.capture import Capture, is_captured
from dsm_native._tasks.shipping.script import served
from dsm_native.exceptions import DSMError

CAPTURED = "captured"  # the identity of a stream that leads to a worker
BORROWED_MAX = 32

_streams: dict[int, str] = {}  # the identities of the current submitter's descriptors
_handles: list[Handle] = []  # in a keeper, which has no current cluster
_captures: list[Capture] = []  # at most one
_wrappers: list[io.TextIOWrapper] = []  # those that `forward` has installed
_notified: set[int] = set()  # the submitters that know of lost output
_substitutes = {1: 0, 2: 0}  # the client that last wrote for a dead submitter
_borrowed: dict[tuple[int, int, str], _BorrowedFile] = {}  # by pid, number and identity


def describe_streams() -> str:
    """Return the identities of this process's output, for `serve_streams`."""
    return ",".join(CAPTURED if is_captured(one) else relay.identify_stream(one) for one in (1, 2))


def serve_streams(description: str) -> None:
    """Adopt the result of a submitter's `describe_streams`."""
    _streams[1], _, _streams[2] = description.partition(",")
    _capture_descriptors()


@functools.lru_cache(maxsize=1024)
def _borrow_ahead(pid: int, *_identities: str) -> None:
    """Borrow a new submitter's files now. It cannot lend them after Ctrl-Z or `close`."""
    for number in (1, 2):
        with contextlib.suppress(OSError):
            if stat.S_ISREG((info := posix.stat(f"/proc/{pid}/fd/{number}")).st_mode):
                _write_at_position(_find_handle(), pid, number, info, b"")


def list_descriptors() -> list[int]:
    """Return this process's descriptors of standard output and error, and those of its clients."""
    return [1, 2, *(file.fileno() for file in _borrowed.copy().values())]


def _close_stale_files() -> None:
    """Close the borrowed files that are no longer the output of their clients."""
    for (pid, number, identity), file in _borrowed.copy().items():
        file.is_recent = False
        with contextlib.suppress(OSError):
            if relay.identify_file(posix.stat(f"/proc/{pid}/fd/{number}")) == identity:
                continue
        _borrowed.pop((pid, number, identity), None)


def _find_handle() -> Handle | None:
    own = attached.own()
    return own._handle if own is not None else next(iter(_handles), None)


def _capture_descriptors() -> None:
    """Capture the descriptors once this worker forwards its output and has a submitter."""
    if _wrappers and _streams and not (_handles or _captures):
        with contextlib.suppress(OSError, RuntimeError):  # no descriptor or thread is available
            _captures.append(Capture(_deliver_captured, _close_stale_files))
    for capture in _captures:
        capture.pipes.send_last_words_to(served().process)
        _borrow_ahead(served().process, _streams[1], _streams[2])


def _list_clients(handle: Handle) -> Iterator[int]:
    with contextlib.suppress(DSMError):
        for entry in handle.participants():
            if entry["alive"] and entry["kind"] != "node" and entry["pid"] != os.getpid():
                yield entry["pid"]


class _BorrowedFile(io.FileIO):
    """A client's descriptor, which is closed when the last thread has finished with it."""

    is_recent = False  # if not, the client may have opened the file again at the same position

    def __del__(self) -> None:
        self.close()


class _Forwarded(io.FileIO):
    def seekable(self) -> bool:
        return False  # FileIO would cache the answer, and the descriptor later becomes a pipe

    def write(self, data: Any) -> int:
        for capture in _captures:
            capture.flush()  # that output is older
        _deliver(self.fileno(), bytes(data))
        return memoryview(data).nbytes


def _deliver(number: int, data: bytes) -> None:
    handle, identity = _find_handle(), _streams.get(number)
    if not _write_as(handle, served().process, number, "", data) and identity and handle:
        for pid in itertools.chain([_substitutes[number]], _list_clients(handle)):
            if pid and _write_as(handle, pid, number, identity, data):
                _substitutes[number] = pid
                break


def _deliver_captured(number: int, data: bytes) -> None:
    """Deliver output, unless a task has started the submitter. It could then circle forever."""
    if _streams.get(number, CAPTURED) != CAPTURED:
        _deliver(number, data)


def _write_as(handle: Handle | None, pid: int, number: int, identity: str, data: bytes) -> bool:
    """Write to a process's stream. Return False if it is gone or lacks the identity."""
    path = f"/proc/{pid}/fd/{number}"
    try:
        info = posix.stat(path)
        if identity not in ("", relay.identify_file(info)) and not stat.S_ISSOCK(info.st_mode):
            return False
        if stat.S_ISREG(info.st_mode) and _write_at_position(handle, pid, number, info, data):
            return True
        # Without O_NONBLOCK it would wait for a reader of a named pipe.
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK)
    except OSError as error:
        if handle is None or (error.errno == errno.ENXIO and stat.S_ISFIFO(info.st_mode)):
            return False
        return relay.send(handle.name, pid, number, identity, data)
    with contextlib.suppress(OSError), io.FileIO(descriptor, "w") as file:
        os.set_blocking(descriptor, True)
        _write_lines(file, data, select.PIPE_BUF if stat.S_ISFIFO(info.st_mode) else len(data))
    return True


def _write_lines(file: io.FileIO, data: bytes, atomic_bytes: int) -> None:
    """Write the data so that other writers cannot tear the lines of up to `atomic_bytes`."""
    start = 0
    try:
        while start < len(data):
            end = start + atomic_bytes
            if end < len(data):
                end = data.rfind(b"\n", start, end) + 1 or end
            start += file.write(data[start:end])
    except OSError as error:
        handle, pid = _find_handle(), served().process
        if handle and error.errno != errno.EPIPE and pid not in _notified:
            _notified.add(pid)
            log_in_client(handle, f"cannot write the output of a task, so it is lost: {error}")


def _write_at_position(
    handle: Handle | None, pid: int, number: int, info: os.stat_result, data: bytes
) -> bool:
    """Write to a process's file as that process would. Return False if the caller must append."""
    key = pid, number, relay.identify_file(info)
    file = _borrowed.get(key)
    before = file.tell() if file else 0
    with open(f"/proc/{pid}/fdinfo/{number}") as entry:
        _, position, _, flags, *_ = entry.read().split()
    if int(flags, 8) & os.O_APPEND or handle is None:
        return False
    was_output = key[2] == _streams.get(number)
    if int(flags, 8) & os.O_CLOEXEC and not was_output:
        return True  # the process has closed its output, and another file has taken the number
    if not (file and before <= int(position) <= file.tell()):  # it may have opened the file again
        file = _borrow(handle, *key)
    elif not file.is_recent:
        file = _borrow(handle, *key) or file
    if file is None:  # without a relay, only the file that was the output at the submission is safe
        return not data or relay.send(handle.name, *key, data) or not was_output
    file.is_recent = bool(data)
    _write_lines(file, data, len(data))
    return True


def _borrow(handle: Handle, pid: int, number: int, identity: str) -> _BorrowedFile | None:
    if (descriptor := relay.borrow(handle.name, pid, number)) is None:
        return None
    file = _BorrowedFile(descriptor, "w")
    if relay.identify_file(os.fstat(descriptor)) != identity:
        return None
    if len(_borrowed) >= BORROWED_MAX:
        _borrowed.clear()
    _borrowed[pid, number, identity] = file
    return file


def log_in_client(handle: Handle, text: str) -> None:
    """Log an error in the current submitter, or else in another client, or else here."""
    data = text.encode(errors="backslashreplace")
    clients = itertools.chain([served().process], _list_clients(handle))
    if not any(relay.send(handle.name, pid, relay.LOG, "", data) for pid in clients):
        relay.log_error(text)


def forward(*handles: Handle) -> None:
    """Start forwarding this process's output. A keeper passes its handle, and runs no task."""
    _handles[:] = handles
    sys.stdout, sys.stderr = _wrappers[:] = [
        io.TextIOWrapper(
            io.BufferedWriter(_Forwarded(number, "w", closefd=False)),
            errors="backslashreplace",
            line_buffering=True,
        )
        for number in (1, 2)
    ]
    _capture_descriptors()


def mark_call_start() -> None:
    """Note that no call has run since `flush`. A brief call then needs no search for children."""
    for capture in _captures:
        capture.checked_at = time.monotonic()


def flush() -> None:
    """Deliver the forwarded output, including an unfinished line. This runs after each call."""
    try:
        streams: list[Any] = [sys.__stdout__, *_captures, *_wrappers]
        if [sys.stdout, sys.stderr] != _wrappers:  # a task's own streams may write to the others
            streams[:0] = sys.stdout, sys.stderr
    except MemoryError:  # a task has used up its limit
        return
    for stream in streams:
        try:
            stream.flush()
        except Exception:  # a task has closed or detached it
            continue


def close() -> None:
    """Before an exit, arrange that surviving subprocesses can still write."""
    for capture in _captures:
        capture.hand_over()


def _forget_in_child() -> None:
    _borrowed.clear()
    while _captures:
        _captures.pop().close_in_child()


call_in_child(_forget_in_child)
