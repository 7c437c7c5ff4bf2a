"""Writes and logs in a client on behalf of nodes and residents.

Another process cannot open a client's output if that is a socket, such as the journal, or if the
client has changed its user. A thread of each submitter listens on an abstract Unix socket, which
leaves nothing behind after a kill. Both sides check their peer's credentials.

A connection carries one message: a line with the stream and its identity, and then the data. The
sender waits for the reply, so a task's output precedes its result, unless the client is stopped.

A file that does not append has a position, which all writers must share. A worker therefore borrows
the client's own descriptor. The thread lends it without the GIL (lending.pyx).
"""

from __future__ import annotations

import _socket
import contextlib
import errno
import os
import posix
import select
import struct
from collections.abc import Iterator

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.lifetime.unit import find_unit
from dsm_native._base.per_process import PerHandle, PerProcess
from dsm_native._base.threads import Thread, guarded, importing, unpatched
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.forks import call_in_child
from dsm_native._native.lifetime.proc import Stat, read_start
from dsm_native._native.tasks.lending import accept_message, copy_descriptor

LOG = 0  # the stream for errors on the logger, beside the descriptors 1 and 2
TIMEOUT_S, RETRY_S = 1.0, 0.01
BACKLOG = 4096  # `SOMAXCONN` is only 128 in a Python that was built against an old glibc
_CREDENTIALS = struct.Struct("iI4x")  # the pid and the user
_DESCRIPTOR = struct.Struct("i")


def identify_file(info: os.stat_result) -> str:
    """Return a string that is equal for all descriptors of one file, pipe or socket."""
    return f"{info.st_dev}.{info.st_ino}"


def identify_stream(number: int) -> str:
    """Identify a descriptor's file. The journal of a unit stays the same across its restarts."""
    try:
        identity = identify_file(os.fstat(number))
    except OSError:
        return "closed"
    is_journal = identity == os.environ.get("JOURNAL_STREAM", "").replace(":", ".")
    return f"journal.{find_unit()}" if is_journal else identity


def log_error(text: str) -> None:
    """Log an error in this process."""
    with importing:
        import logging  # slow to import

    logging.getLogger("dsm_native").error("%s", text)


def _stat_control(cluster: str) -> os.stat_result:
    return posix.stat(f"{FOLDER}/{control_of(cluster)}")


def _find_address(cluster: str, pid: int) -> str:
    return f"\0dsm-relay-{identify_file(_stat_control(cluster))}-{pid}"


def _read_peer(connection: _socket.socket) -> tuple[int, ...]:
    option = _socket.SOL_SOCKET, _socket.SO_PEERCRED, _CREDENTIALS.size
    return _CREDENTIALS.unpack(connection.getsockopt(*option))


def _send_whole(connection: _socket.socket, pid: int, message: bytes) -> None:
    """Wait for a busy client while it is alive, as the writer of a full pipe does."""
    rest = memoryview(message)
    while rest:
        try:
            rest = rest[connection.send(rest, _socket.MSG_NOSIGNAL) :]
        except TimeoutError:
            if read_start(pid) is None:
                raise


def _is_stopped(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return Stat(pid).state == "T"
    return False


@contextlib.contextmanager
def _connect(cluster: str, pid: int, may_wait: bool = False) -> Iterator[_socket.socket]:
    with contextlib.suppress(PermissionError):
        os.kill(pid, 0)  # a fork by C code may still have its socket
    with contextlib.closing(_socket.socket(_socket.AF_UNIX)) as connection:
        connection.settimeout(TIMEOUT_S)
        while True:
            try:
                connection.connect(_find_address(cluster, pid))
                break
            except BlockingIOError:  # the backlog is full
                if not may_wait or read_start(pid) is None:
                    raise
                time.sleep_thread(RETRY_S)
        if _read_peer(connection)[0] != pid:
            raise ConnectionRefusedError
        yield connection


def borrow(cluster: str, pid: int, stream: int) -> int | None:
    """Return a duplicate of a client's descriptor, or None if the client does not lend it."""
    if _is_stopped(pid):
        return copy_descriptor(pid, stream)
    with contextlib.suppress(OSError), _connect(cluster, pid) as connection:
        connection.send(bytes([stream]), _socket.MSG_NOSIGNAL)
        space = _socket.CMSG_LEN(_DESCRIPTOR.size)
        for _, _, rights in connection.recvmsg(1, space, _socket.MSG_CMSG_CLOEXEC)[1]:
            return int(_DESCRIPTOR.unpack(rights)[0])
    return None


def send(cluster: str, pid: int, stream: int, identity: str, data: bytes) -> bool:
    """Have a client write the data. Return False if it has no relay or another file.

    Args:
        identity: The file that the stream must lead to, or "" for any.
    """
    try:
        with _connect(cluster, pid, may_wait=stream != LOG) as connection:
            message = f"{stream}{identity}\n".encode() + data
            if stream == LOG:  # a supervising process must not wait
                connection.sendall(message)
            else:
                _send_whole(connection, pid, message)
            connection.shutdown(_socket.SHUT_WR)
            return _is_stopped(pid) or bool(connection.recv(1))
    except OSError as error:
        return isinstance(error, TimeoutError)  # a busy client reads the message later


def _bind(listener: _socket.socket, address: str) -> None:
    """Wait briefly for the address. A new fork may not yet have closed an earlier listener."""
    for _ in range(round(TIMEOUT_S / RETRY_S)):
        try:
            return listener.bind(address)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        time.sleep_thread(RETRY_S)
    return listener.bind(address)


class _Relay:
    """The listening socket and its thread, for all of a process's handles of one cluster."""

    def __init__(self, cluster: str, address: str) -> None:
        self._cluster, self.address, self.users = cluster, address, 0
        self._listener = listener = _socket.socket(_socket.AF_UNIX)
        with contextlib.ExitStack() as failing:
            failing.callback(listener.close)
            self._identity = identify_stream(listener.fileno())
            listener.setblocking(True)
            _bind(listener, address)
            listener.listen(BACKLOG)
            self._thread = Thread(self._run, (listener,), name="dsm relay", writes=False)
            self._thread.start()
            failing.pop_all()

    def close_listener(self) -> None:
        """Close the descriptor, unless the program has closed it and reused its number."""
        if identify_stream(descriptor := self._listener.detach()) == self._identity:
            _socket.close(descriptor)

    def _run(self, listener: _socket.socket) -> None:
        with contextlib.ExitStack() as ending:
            ending.callback(self.close_listener)
            while True:
                try:
                    descriptor = accept_message(listener.fileno())
                except InterruptedError:
                    continue
                except OSError as error:
                    if error.errno in (errno.EINVAL, errno.EBADF, errno.ENOTSOCK):  # it was closed
                        return
                    time.sleep_thread(TIMEOUT_S)  # no descriptor is free
                    continue
                connection = _socket.socket(fileno=descriptor)
                with contextlib.suppress(OSError, ValueError), contextlib.closing(connection):
                    self._serve(connection)

    def _serve(self, connection: _socket.socket) -> None:
        user = _read_peer(connection)[1]
        if user not in (0, os.geteuid()) and user != _stat_control(self._cluster).st_uid:
            return
        connection.settimeout(10 * TIMEOUT_S)
        head, _, data = b"".join(iter(lambda: connection.recv(1 << 16), b"")).partition(b"\n")
        stream, identity = int(head[:1]), head[1:].decode()
        if stream == LOG:
            guarded(log_error, data.decode(), what="a logging handler")
        elif stream in (1, 2) and identity in ("", identify_stream(stream)):
            while data:
                try:
                    data = data[unpatched("os", "write")(stream, data) :]
                except BlockingIOError:
                    select.select([], [stream], [])
        else:
            return
        connection.send(b"\1", _socket.MSG_NOSIGNAL)

    def stop(self) -> None:
        """Serve the waiting messages, and end the thread."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(_socket.SHUT_RDWR)
        self._thread.join(TIMEOUT_S)


_relays: dict[str, _Relay] = {}  # by address
_changing = PerProcess(lambda: unpatched("_thread", "RLock")())


def _acquire_relay(handle: Handle) -> list[_Relay]:
    """Return the relay. There is none if a sandbox refuses it, and messages are then dropped."""
    with contextlib.suppress(OSError, RuntimeError), _changing.get():
        address = _find_address(handle.name, os.getpid())
        relay = _relays[address] = _relays.get(address) or _Relay(handle.name, address)
        relay.users += 1
        return [relay]
    return []


def _release_relay(acquired: list[_Relay]) -> None:
    for relay in acquired:
        with _changing.get():
            relay.users -= 1
            if relay.users:
                return
            _relays.pop(relay.address, None)
        relay.stop()


def _close_in_child() -> None:
    while _relays:  # or the parent could not listen again after it has closed the cluster
        _relays.popitem()[1].close_listener()


call_in_child(_close_in_child)
start_relay = PerHandle(_acquire_relay, close=_release_relay).get
