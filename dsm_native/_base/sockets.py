"""Unix sockets between our own processes. Tests replace `socket.socket` to block the network."""

from __future__ import annotations

import _socket
import socket
from typing import Any

from dsm_native._base.threads import green


class _Socket(_socket.socket):
    """The built-in socket, with the methods of `socket.socket` that the package needs."""

    def __enter__(self) -> _Socket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def accept(self) -> tuple[_Socket, Any]:
        descriptor, address = self._accept()  # type: ignore[attr-defined]
        return _Socket(fileno=descriptor), address


def open_socket(descriptor: int | None = None) -> socket.socket:
    """Wrap a descriptor, or create a stream socket. Under gevent, it yields to other greenlets."""
    kind: Any = socket.socket if green() else _Socket
    opened: socket.socket = kind(socket.AF_UNIX) if descriptor is None else kind(fileno=descriptor)
    return opened


def open_pair(kind: int = socket.SOCK_STREAM) -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets."""
    first, second = _socket.socketpair(socket.AF_UNIX, kind)
    return open_socket(first.detach()), open_socket(second.detach())
