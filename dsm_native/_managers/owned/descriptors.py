"""Hands the descriptors in a manager's values to its descriptor server, and retrieves them.

The standard reducers offer a descriptor once, and only while its sender lives. A stored value can
be read many times. The first process that stores a descriptor starts the server.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import subprocess
from multiprocessing import resource_sharer
from multiprocessing.connection import Connection
from posix import urandom
from typing import Any, NamedTuple

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._managers.owned import descriptor_server as server
from dsm_native._tasks.nodes.launch import interpreter, require_interpreter

SHARER_DESCRIPTORS = 6  # both ends of a connection, their duplicates, the result, the next accept


class Ticket(NamedTuple):
    """Replaces the result of `reduction.DupFd` in a stored value."""

    manager: int
    request: bytes

    def detach(self) -> int:
        """Return a descriptor that the caller owns."""
        (descriptor,) = _ask(self.manager, self.request, [])
        os.set_inheritable(descriptor, False)
        return descriptor


def _build_address(manager: int) -> str:
    return f"\0dsm_native.descriptors{manager}"


def _ask(manager: int, request: bytes, descriptors: list[int]) -> list[int]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(None)
        connection.connect(_build_address(manager))
        if not server.is_same_user(connection):
            raise PermissionError("cannot pass a descriptor through the manager of another user")
        socket.send_fds(connection, [request], descriptors)
        reply, received, flags, _ = socket.recv_fds(connection, 1, 1)
    if not reply:
        raise BrokenPipeError("cannot pass a descriptor through the manager: it has shut down")
    if reply != server.DONE or flags & socket.MSG_CTRUNC:
        raise OSError(
            errno.EMFILE,
            "cannot pass a descriptor through the manager: too many open files; raise `ulimit -n`",
        )
    return received


def _start_server(cluster_name: str, manager: int) -> None:
    require_interpreter("pass a descriptor through the manager")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        try:
            listener.bind(_build_address(manager))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:  # another process is starting it
                return
            raise
        listener.listen()
        control, null = f"{FOLDER}/{control_of(cluster_name)}", subprocess.DEVNULL
        subprocess.run(
            [interpreter(), "-I", "-S", server.__file__, str(listener.fileno()), control],
            stdin=null, stdout=null, stderr=null,
            pass_fds=[listener.fileno()], start_new_session=True, check=True,
        )  # fmt: skip


def _check_spare_descriptors() -> None:
    """Raise OSError in a process whose `resource_sharer` would retry its `accept` forever."""
    with contextlib.ExitStack() as opened:
        for _ in range(SHARER_DESCRIPTORS):
            opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))


def list_reducers(cluster_name: str, manager: int, tickets: list[Ticket] | None) -> dict[type, Any]:
    """Return a dispatch table. If `tickets` is a list, it collects tickets that are valid once."""

    def hand_over(descriptor: int) -> Ticket:
        name = urandom(16)
        while True:
            try:
                _ask(manager, server.STORE + name, [descriptor])
                break
            except ConnectionRefusedError:
                _start_server(cluster_name, manager)
        if tickets is None:
            return Ticket(manager, server.COPY + name)
        tickets.append(Ticket(manager, server.TAKE + name))
        return tickets[-1]

    def reduce_offer(offer: resource_sharer.DupFd) -> tuple[Any, ...]:
        _check_spare_descriptors()
        descriptor = offer.detach()
        try:
            return Ticket, tuple(hand_over(descriptor))
        finally:
            os.close(descriptor)

    def reduce_connection(one: Connection) -> tuple[Any, ...]:
        # The standard reducer would start a thread to offer the descriptor.
        return _rebuild_connection, (hand_over(one.fileno()), one.readable, one.writable)

    return {resource_sharer.DupFd: reduce_offer, Connection: reduce_connection}


def _rebuild_connection(ticket: Ticket, readable: bool, writable: bool) -> Connection:
    return Connection(ticket.detach(), readable, writable)


def stop(manager: int) -> None:
    """End the manager's descriptor server, if it has one."""
    with contextlib.suppress(OSError):
        _ask(manager, server.STOP, [])
