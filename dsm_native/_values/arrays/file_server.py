"""Passes memory files over a Unix socket, for a sender whose descriptors /proc hides.

Linux hides them after a change of user, to protect what the process has learned as root. That
protection stays in effect. The server has a random, abstract address, and passes a file only to
root or its own user, and only if the request has the file's random path.

A request is one datagram, which carries a socket for the reply. No client can therefore block the
server's thread, and the server's exit ends the wait of each client.
"""

from __future__ import annotations

import _socket  # gevent does not patch it
import contextlib
import errno
import os
import socket
import struct
from contextlib import closing
from posix import urandom
from typing import Any

from dsm_native._base.threads import Thread
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.forks import call_in_child
from dsm_native._values.arrays.memory_files import files, get_live

_NUMBER, _CREDENTIALS = struct.Struct("i"), struct.Struct("iII")
_PATH_BYTES_MAX = 256
_CONTROL_BYTES = socket.CMSG_SPACE(_CREDENTIALS.size) + socket.CMSG_SPACE(_NUMBER.size)

_servers: list[tuple[bytes, _socket.socket, OwnedDescriptor]] = []  # racing threads each add one


def _close_inherited() -> None:
    while _servers:
        _servers.pop()[1].detach()


call_in_child(_close_inherited)


def start_server() -> bytes:
    """Start this process's server unless it is running, and return its address."""
    if not _servers or not _servers[-1][2].is_open():
        address = b"\0dsm-arrays-" + urandom(12).hex().encode()
        server = _socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            server.setblocking(True)
            server.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            server.bind(address)
            Thread(_serve, (server,), name="dsm array files").start()
        except (OSError, RuntimeError):
            server.close()
            raise
        _servers.append((address, server, OwnedDescriptor(server.fileno())))
    return _servers[-1][0]


def request_file(address: bytes, path: str) -> OwnedDescriptor:
    """Get a file from a server. Raise FileNotFoundError or ConnectionError if either is gone."""
    own_end, other_end = _socket.socketpair()
    with closing(own_end):
        with (
            closing(other_end),
            closing(_socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as client,
        ):
            client.setblocking(True)
            identity = _CREDENTIALS.pack(os.getpid(), os.geteuid(), os.getegid())
            control = [(socket.SOL_SOCKET, socket.SCM_CREDENTIALS, identity)]
            client.sendmsg([path.encode()], control + _enclose(other_end.fileno()), 0, address)
        own_end.setblocking(True)
        reply, descriptors, _ = _receive(own_end)
    if not descriptors:
        code = (reply[0] or errno.EMFILE) if reply else errno.ENOENT
        raise OSError(code, os.strerror(code))
    return descriptors[0]


def _enclose(number: int) -> list[Any]:
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, _NUMBER.pack(number))]


def _receive(source: _socket.socket) -> tuple[bytes, list[OwnedDescriptor], int | None]:
    """Return a message, its descriptors and its sender's user."""
    data, control, _, _ = source.recvmsg(_PATH_BYTES_MAX, _CONTROL_BYTES, socket.MSG_CMSG_CLOEXEC)
    descriptors, user = [], None
    for _, kind, body in control:
        if kind == socket.SCM_RIGHTS:
            descriptors += [OwnedDescriptor(number) for (number,) in _NUMBER.iter_unpack(body)]
        elif kind == socket.SCM_CREDENTIALS:
            user = _CREDENTIALS.unpack(body)[1]
    return data, descriptors, user


def _serve(server: _socket.socket) -> None:
    with contextlib.suppress(OSError):  # the program has closed all descriptors
        while True:
            _answer(*_receive(server))
    server.detach()


def _answer(path: bytes, descriptors: list[OwnedDescriptor], user: int | None) -> None:
    file, code = get_live(files, os.fsdecode(path)), 0
    if user not in (0, os.geteuid()):
        code = errno.EACCES
    elif file is None or not file.descriptor.is_open():
        code = errno.ENOENT
    with contextlib.suppress(OSError, IndexError):  # the client has exited, or sent no socket
        client = _socket.socket(fileno=descriptors[0].number)
        try:
            client.setblocking(False)
            control = [] if code else _enclose(file.descriptor.number)
            client.sendmsg([bytes([code])], control, socket.MSG_NOSIGNAL | socket.MSG_DONTWAIT)
        finally:
            client.detach()
