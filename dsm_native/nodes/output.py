"""Forwards the output of tasks to their submitter, on a node without an owner.

The submitter's standard output or error is opened for each line and closed again, because the node
outlives the submitter and the reader of a pipe must see its end. Unwritable output is dropped.
A submitter appends to a redirected file, so that it does not overwrite the lines of its tasks.

Output that cannot be opened goes through the submitter's relay (relay.py). After the submitter has
exited, any client that has the same output takes its place, such as the next worker of a server.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import io
import itertools
import os
import stat
import sys
from collections.abc import Iterator
from typing import Any

from dsm_native import attached
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import DSMError
from dsm_native.nodes import relay
from dsm_native.shipping.script import served

_streams: dict[int, str] = {}  # the identities of the current submitter's descriptors
_handles: list[Handle] = []  # in a keeper, which has no current cluster


def describe_streams() -> str:
    """Return the identities of this process's output, for `serve_streams`."""
    return f"{relay.identify_stream(1)},{relay.identify_stream(2)}"


def serve_streams(description: str) -> None:
    """Adopt the result of a submitter's `describe_streams`."""
    _streams[1], _, _streams[2] = description.partition(",")


def _list_clients(handle: Handle) -> Iterator[int]:
    with contextlib.suppress(DSMError):
        for entry in handle.participants():
            if entry["alive"] and entry["kind"] != "node" and entry["pid"] != os.getpid():
                yield entry["pid"]


class _Forwarded(io.FileIO):
    _substitute = 0  # the client that last wrote for a dead submitter

    def write(self, data: Any) -> int:
        own, identity = attached.own(), _streams.get(self.fileno())
        handle = own._handle if own is not None else next(iter(_handles), None)
        is_written = self._write_as(handle, served().process, "", data)
        if not is_written and identity and handle is not None:
            for pid in itertools.chain([self._substitute], _list_clients(handle)):
                if pid and self._write_as(handle, pid, identity, data):
                    self._substitute = pid
                    break
        return memoryview(data).nbytes

    def _write_as(self, handle: Handle | None, pid: int, identity: str, data: Any) -> bool:
        """Write to a process's stream. Return False if it is gone or lacks the identity."""
        number = self.fileno()
        path = f"/proc/{pid}/fd/{number}"
        try:
            info = os.stat(path)
            if identity not in ("", relay.identify_file(info)) and not stat.S_ISSOCK(info.st_mode):
                return False
            if stat.S_ISREG(info.st_mode) and not _appends(f"/proc/{pid}/fdinfo/{number}"):
                return False
            # Without O_NONBLOCK it would wait for a reader of a named pipe.
            descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK)
        except OSError as error:
            if handle is None or (error.errno == errno.ENXIO and stat.S_ISFIFO(info.st_mode)):
                return False
            return relay.send(handle.name, pid, number, identity, bytes(data))
        with contextlib.suppress(OSError), open(descriptor, "wb") as file:
            os.set_blocking(descriptor, True)
            file.write(data)
        return True


def log_in_client(handle: Handle, text: str) -> None:
    """Log an error in the current submitter, or else in another client, or else here."""
    data = text.encode(errors="backslashreplace")
    clients = itertools.chain([served().process], _list_clients(handle))
    if not any(relay.send(handle.name, pid, relay.LOG, "", data) for pid in clients):
        relay.log_error(text)


def _appends(info: str) -> bool:
    """Return whether a descriptor appends. If not, its owner would overwrite forwarded output."""
    with open(info) as file:
        return bool(int(file.read().partition("flags:")[2].split()[0], 8) & os.O_APPEND)


def share_output(handle: Handle) -> None:
    """Let workers write to this process's output. A file then appends, as with `>>`."""
    for number in (1, 2):
        with contextlib.suppress(OSError):  # it is closed
            info = os.fstat(number)
            is_hidden = os.stat("/proc/self/fd").st_uid != os.geteuid()
            if stat.S_ISSOCK(info.st_mode) or is_hidden or info.st_uid != os.geteuid() != 0:
                relay.start_relay(handle)
            if stat.S_ISREG(info.st_mode) and os.lseek(number, 0, os.SEEK_CUR) >= info.st_size:
                flags = fcntl.fcntl(number, fcntl.F_GETFL)
                fcntl.fcntl(number, fcntl.F_SETFL, flags | os.O_APPEND)


def forward(*handles: Handle) -> None:
    """Start forwarding `sys.stdout` and `sys.stderr`. Writes to descriptors are not forwarded."""
    _handles[:] = handles
    sys.stdout, sys.stderr = (
        io.TextIOWrapper(
            io.BufferedWriter(_Forwarded(number, "w", closefd=False)),
            errors="backslashreplace",
            line_buffering=True,
        )
        for number in (1, 2)
    )
