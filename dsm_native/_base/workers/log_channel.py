"""Carries the encoded log records of workers to one thread of the program.

A worker writes to its own connection to an abstract Unix socket, and gets no reply. A record is
therefore in the kernel before the result of its task exists, and a kill loses none. The thread
moves the records to a backlog, and passes them to the handlers in the order of their times. Only a
full backlog makes a worker wait. Both sides check the user.

A thread that is about to return a result calls `await_records`. It never runs a handler itself, so
Ctrl-C loses no record. A handler may need that very thread, so the wait ends if one record takes
`log_forks.STALL_S`. Only a normal exit waits without a limit.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from posix import urandom
from typing import Any

from dsm_native._base import exit_steps, log_forks, threads
from dsm_native._base.deadline import SLICE_S
from dsm_native._base.per_process import PerProcess
from dsm_native._base.sockets import open_pair, open_socket
from dsm_native._base.workers.log_batches import flush_lines
from dsm_native._native import steady_time as time
from dsm_native._native.polling import is_readable

BACKLOG_BYTES = 64 << 20
GATHER_S = 0.005  # between two reads, unless a thread waits
SOCKET_BYTES = 1 << 20  # the kernel may grant less, and at most twice as much
_READ_BYTES = 64 << 10
_CONNECTIONS_MAX = 4096  # that wait to be accepted
_HEADER = struct.Struct("QQ")  # the monotonic time, and the length of the record
_CREDENTIALS = struct.Struct("4xI4x")  # the user

_servers: set[LogServer] = set()
starting = PerProcess(lambda: threading.RLock())  # held while a server or its thread is created
_sending = PerProcess(lambda: threading.RLock())
_connections: dict[str, socket.socket] = {}  # in a worker: the idle one, by its address


def _is_same_user(connection: socket.socket) -> bool:
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(packed)[0] in (os.geteuid(), 0)


# ---- in the program ------------------------------------------------------------------------------


def run_handlers(step: Callable[..., object], *arguments: object) -> None:
    """Call a function, but not during a fork. Its exceptions are reported."""
    with log_forks.running_handlers():
        threads.guarded(step, *arguments, what="a logging handler")


class LogServer:
    """Receives the records of workers. They wait in the sockets until `start` is called."""

    def __init__(self, deliver: Callable[[bytes], object]) -> None:
        self.address = f"\0dsm-log-{urandom(16).hex()}"
        self._deliver = deliver
        self._thread: threading.Thread | None = None
        self._listener, (self._wakeup, self._waker) = open_socket(), open_pair()
        for one in self._listener, self._wakeup, self._waker:
            one.setblocking(False)
        self._listener.bind(self.address)
        self._listener.listen(_CONNECTIONS_MAX)
        self._epoll = threads.unpatched("select", "epoll")()
        self._epoll.register(self._listener, select.POLLIN)
        self._descriptor: int = self._epoll.fileno()
        self._workers: dict[int, tuple[socket.socket, bytearray]] = {}  # with an incomplete record
        self._requests: deque[Any] = deque()  # a held lock for each waiting thread
        self._backlog: deque[Any] = deque()  # for each read: its records, None, its requests
        self._backlog_bytes = 0
        self._is_busy = self._is_closing = False
        _servers.add(self)

    def start(self) -> None:
        """Start the thread that runs the handlers, unless it runs already."""
        if self._thread is not None:
            return
        with starting.get():
            if self._thread is None and not self._is_closing:
                thread = threading.Thread(target=self._serve, name="dsm-logs", daemon=True)
                threads.start_in_new_context(thread.start)
                self._thread = thread

    def await_records(self, has_limit: bool = True) -> None:
        """Wait until the records that workers have sent so far are handled."""
        # In this order, because the thread is busy from before it reads a record.
        if not (is_readable(self._descriptor) or self._is_busy) or not self._can_wait(has_limit):
            return
        request = threads.unpatched("_thread", "allocate_lock")()
        request.acquire()
        self._requests.append(request)
        self._wake()
        is_green = threads.green()
        while not request.acquire(timeout=0 if is_green else SLICE_S) and self._can_wait(has_limit):
            if is_green:
                threads.sleep(log_forks.POLL_S)

    def _can_wait(self, has_limit: bool) -> bool:
        thread = self._thread
        if thread is None or self not in _servers or thread.ident == threading.get_ident():
            return False
        is_stalled = has_limit and log_forks.is_stalled(thread.ident)
        return not (is_stalled or sys.is_finalizing() or threads.is_in_hub())

    def close(self) -> None:
        """Handle the remaining records, and end the thread. In a forked child, do nothing."""
        self._is_closing = True
        if self._thread is None:
            self._release()
            return
        self._wake()
        while self._can_wait(True):
            self._thread.join(SLICE_S)
        if self not in _servers and self._thread is not threading.current_thread():
            threads.join_unless_in_hub(self._thread, SLICE_S)

    def _wake(self) -> None:
        with contextlib.suppress(OSError):  # it is full or closed
            self._waker.send(b"\0", socket.MSG_NOSIGNAL)

    def _release(self) -> None:
        self._descriptor, self._is_busy = -1, False
        connections = [connection for connection, _ in self._workers.values()]
        for one in self._epoll, self._listener, self._wakeup, self._waker, *connections:
            one.close()
        _servers.discard(self)

    def _serve(self) -> None:
        idle, gathering, is_last = select.poll(), select.poll(), False
        for poller, source in (idle, self._epoll), (idle, self._wakeup), (gathering, self._wakeup):
            poller.register(source.fileno(), select.POLLIN)
        try:
            while not is_last and self in _servers:  # a greenlet continues in a forked child
                if not self._is_closing:
                    idle.poll()
                self._is_busy, is_last = True, self._is_closing
                self._handle_backlog()
                self._is_busy = False
                if not self._is_closing:
                    gathering.poll(GATHER_S * 1000)
        finally:
            self._release()

    def _handle_backlog(self) -> None:
        read_at = self._read()
        while self._backlog and self in _servers:
            entry = self._backlog.popleft()
            if type(entry) is bytes:
                self._backlog_bytes -= len(entry)
                run_handlers(self._deliver, entry)
            elif entry is None:
                run_handlers(flush_lines)
            else:
                entry.release()
            # A process that continues to log must not prolong `close`.
            is_behind = self._backlog and type(self._backlog[0]) is bytes and not self._is_closing
            if is_behind and self._backlog_bytes < BACKLOG_BYTES and time.monotonic() >= read_at:
                read_at = self._read()

    def _read(self) -> float:
        """Add all sent records and then the requests to the backlog. Return when to repeat this."""
        with contextlib.suppress(OSError):
            self._wakeup.recv(_READ_BYTES)
        requests = [self._requests.popleft() for _ in range(len(self._requests))]
        ready = {descriptor for descriptor, _ in self._epoll.poll(0, len(self._workers) + 1)}
        records = [record for one in ready & self._workers.keys() for record in self._receive(one)]
        if self._listener.fileno() in ready:
            records += [record for one in self._accept() for record in self._receive(one)]
        records.sort(key=lambda entry: entry[0])
        self._backlog_bytes += sum(len(record) for _, record in records)
        self._backlog += [*(record for _, record in records), *[None] * bool(records), *requests]
        return time.monotonic() + GATHER_S

    def _accept(self) -> Iterator[int]:
        with contextlib.suppress(OSError):  # none is left, or no descriptor is free
            for _ in range(_CONNECTIONS_MAX):
                connection = self._listener.accept()[0]
                if not _is_same_user(connection):
                    connection.close()
                    continue
                connection.setblocking(False)
                self._workers[connection.fileno()] = connection, bytearray()
                self._epoll.register(connection, select.POLLIN)
                yield connection.fileno()

    def _receive(self, descriptor: int) -> list[tuple[int, bytes]]:
        connection, data = self._workers[descriptor]
        for _ in range(4 * SOCKET_BYTES // _READ_BYTES):  # the worker may continue to write
            try:
                part = connection.recv(_READ_BYTES)
            except BlockingIOError:
                break
            except OSError:
                part = b""
            data += part
            if not part:  # an incomplete record is that of a killed or interrupted worker
                self._epoll.unregister(descriptor)
                self._workers.pop(descriptor)[0].close()
            if len(part) < _READ_BYTES:
                break
        records, start = [], 0
        while (body := start + _HEADER.size) <= len(data):
            sent_ns, length = _HEADER.unpack_from(data, start)
            if body + length > len(data):
                break
            records.append((sent_ns, bytes(data[body : (start := body + length)])))
        del data[:start]
        return records


def _await_all_records() -> None:
    for server in _servers.copy():
        server.await_records(has_limit=not exit_steps.is_exit_normal())


def close_in_child() -> None:
    """After a fork, release the sockets of the parent."""
    for server in _servers.copy():  # or workers would connect to a program that has exited
        server._release()
    _close_connections()


exit_steps.add_step("logs", _await_all_records)


# ---- in a worker ---------------------------------------------------------------------------------


def _connect(address: str) -> socket.socket:
    with contextlib.ExitStack() as closing:
        connection = closing.enter_context(open_socket())
        connection.setblocking(True)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BYTES)
        connection.connect(address)
        if not _is_same_user(connection):
            raise PermissionError("another user has taken the address of the program")
        closing.pop_all()
    return connection


def _close_connections() -> None:
    while _connections:
        _connections.popitem()[1].close()


def send_record(address: str, record: bytes) -> bool:
    """Send a record to a server. Return False if its program has closed that or exited."""
    with _sending.get():
        # A signal handler that logs meanwhile finds no idle connection, and opens another.
        connection = _connections.pop(address, None)
        try:
            connection = connection or _connect(address)
            header = _HEADER.pack(time.monotonic_ns(), len(record))
            connection.sendall(header + record, socket.MSG_NOSIGNAL)
            _close_connections()
            _connections[address], connection = connection, None
        except OSError:
            return False
        finally:
            if connection is not None:  # it may have a part of the record
                connection.close()
    return True
