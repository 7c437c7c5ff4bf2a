"""Sends a manager's store file (csrc/mem/store_file.h) to processes that /proc denies access.

The guard imports this file without the package, and runs `serve` in a thread. It has inherited the
file and a listening socket as the two descriptors after that of the control segment.
"""

import os
import stat
import sys
import time

RETRY_S = 0.1


def has_listener(control: int) -> bool:
    """Return whether this process has inherited the socket."""
    try:
        return stat.S_ISSOCK(os.fstat(control + 2).st_mode)
    except OSError:
        return False


def serve(control: int) -> None:
    """Send the file to each peer that may open the control segment: root and its owner."""
    import _socket as socket  # the module `socket` would add megabytes to the guard

    listener = socket.socket(fileno=control + 2)
    os.set_inheritable(control + 2, False)
    rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, (control + 1).to_bytes(4, sys.byteorder)
    while True:
        try:
            connection = socket.socket(fileno=listener._accept()[0])  # type: ignore[attr-defined]
        except OSError:
            time.sleep(RETRY_S)
            continue
        try:
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            if int.from_bytes(credentials[4:8], sys.byteorder) in (0, os.fstat(control).st_uid):
                connection.sendmsg([b"+"], [rights], socket.MSG_NOSIGNAL)
        except OSError:  # the peer has exited
            continue
        finally:
            connection.close()
