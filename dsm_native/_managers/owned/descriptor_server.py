"""A process that holds the descriptors in a manager's values, so that their senders may exit.

    python -I -S descriptor_server.py LISTENING_DESCRIPTOR CONTROL_SEGMENT

A connection carries one request, which is a letter and a ticket's name, and one reply. The server
serves only its own user. It exits on request, or when the cluster's control segment is gone.
"""

import contextlib
import os
import resource
import socket
import struct
import sys
import threading

STORE, COPY, TAKE, STOP = b"s", b"c", b"t", b"x"
DONE, REFUSED = b"+", b"-"
SPARE_DESCRIPTORS = 16  # for connections
POLL_S = 1.0


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the process at the other end has this process's user id."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return bool(struct.unpack("iII", credentials)[1] == os.geteuid())


def _answer(connection: socket.socket, held: dict[bytes, int], capacity: int) -> None:
    with connection, contextlib.suppress(OSError):  # the client may be killed
        if not is_same_user(connection):
            return
        request, unneeded, _, _ = socket.recv_fds(connection, 64, 1)
        action, name = request[:1], request[1:]
        try:
            if action == STOP:
                os._exit(0)
            if action == STORE and unneeded and len(held) < capacity:
                held[name] = unneeded.pop()
                connection.send(DONE)
            elif (descriptor := held.get(name)) is not None:
                if action == TAKE:
                    unneeded.append(held.pop(name))
                socket.send_fds(connection, [DONE], [descriptor])
            else:
                connection.send(REFUSED)
        finally:
            for descriptor in unneeded:
                os.close(descriptor)


def _serve(listener: socket.socket, control: str) -> None:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    held: dict[bytes, int] = {}
    listener.settimeout(POLL_S)
    while os.path.exists(control):
        with contextlib.suppress(OSError):
            arguments = listener.accept()[0], held, limit - SPARE_DESCRIPTORS
            threading.Thread(target=_answer, args=arguments, daemon=True).start()


if __name__ == "__main__" and os.fork() == 0:
    _serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
