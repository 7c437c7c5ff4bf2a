"""Remove an opened cluster after all of its participants were killed.

This standalone program runs by path without the package and imports very little. It sleeps in the
kernel until no process keeps the cluster alive (csrc/node/lifetime.h), waits briefly for a new
participant, and then removes the cluster. The cluster does not depend on it. If it is killed, the
next process to open the cluster starts another guard, and starting any cluster removes expired
ones.

Servers are often stopped by sending SIGTERM to all their processes, and some exit immediately as if
killed. The guard receives that signal too, and concludes that no new participant will come.

A guard that runs as root may be the last process that does. It therefore also responds when a
worker has dropped root and requests the cluster's files (csrc/mem/user.h).

If the cluster has a stored schedule (checkpoints/schedule.py), the guard saves it while it has no
client, after SIGTERM, and before it removes it. A cluster that cannot be saved is not removed.

The arguments are the control segment's descriptor, the seconds to wait after kills, the seconds
between checkpoints or 0, a command that runs Python code, and the code to complete such a request,
to save the cluster and to remove it. The linger time is read from the segment, as it can change.
"""

import _thread
import fcntl
import os
import struct
import sys
import time

FIRST_BYTE = 1 << 48  # csrc/os/os_linux_file_lock.c; file lock 0 is that of keeping
F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW = 36, 37, 38  # which not every Python's fcntl has
LINGER_OFFSET, ENDS_OFFSET = 232, 240  # docs/segment-format.md
NEXT_USER_OFFSET = 448
SEALED_BITS = 44
POLL_S = 0.25
RETRY_S = 5.0
DRAIN_S = 10.0  # how long the checkpoint after SIGTERM waits for the clients to exit
FIRST_SAVE_S = 30.0  # after the last client; a sweep may remove the cluster after a minute


def file_lock(descriptor: int, command: int, kind: int) -> int:
    """Apply an open file description lock to file lock 0. F_OFD_GETLK returns the conflict."""
    asked = struct.pack("hhqqi4x", kind, os.SEEK_SET, FIRST_BYTE, 1, 0)
    return int(struct.unpack("hhqqi4x", fcntl.fcntl(descriptor, command, asked))[0])


class Guard:
    """The guard of the cluster whose control segment is open as the given descriptor."""

    def __init__(self, descriptor: int, grace_s: float) -> None:
        self.descriptor = descriptor
        self.grace_s = grace_s
        self.interval_s = 0.0
        self.save_command: list[str] = []

    def save(self) -> bool:
        """Take a checkpoint if the cluster has a schedule. Return False if that fails."""
        if not self.interval_s or self.gone():
            return True
        command = self.save_command
        pid = os.posix_spawn(command[0], command, os.environ, setsigmask=[signal.SIGTERM])
        return os.waitpid(pid, 0)[1] == 0

    def has_clients(self) -> bool:
        """Whether a process keeps the cluster alive."""
        return file_lock(self.descriptor, F_OFD_GETLK, fcntl.F_WRLCK) != fcntl.F_UNLCK

    def seconds_at(self, offset: int) -> float:
        """Read a checksummed word of milliseconds. The value for "forever" is centuries."""
        word = int.from_bytes(os.pread(self.descriptor, 8, offset), "little")
        return (word & (1 << SEALED_BITS) - 1) / 1000

    def terminate(self, *_: object) -> None:
        """Handle SIGTERM, which all processes of a server get."""
        if self.seconds_at(LINGER_OFFSET):
            file_lock(self.descriptor, F_OFD_SETLK, fcntl.F_UNLCK)
            deadline = time.monotonic() + DRAIN_S
            while self.interval_s and self.has_clients() and time.monotonic() < deadline:
                time.sleep(POLL_S)
            sys.exit(not self.save())
        self.grace_s = 0.0

    def gone(self) -> bool:
        """Whether the cluster has ended."""
        return os.fstat(self.descriptor).st_nlink == 0

    def deserted(self) -> bool:
        """Whether no process attaches in the last participant's timeout, or else our own."""
        began = time.monotonic()
        save_at = began + min(self.interval_s, FIRST_SAVE_S)
        while not self.has_clients() and not self.gone():
            ends, linger = self.seconds_at(ENDS_OFFSET), self.seconds_at(LINGER_OFFSET)
            grace_s = max(linger, self.grace_s)
            if time.monotonic() >= (ends if ends and grace_s else began + grace_s):
                return True
            if time.monotonic() >= save_at:
                self.save()
                save_at = time.monotonic() + max(self.interval_s, RETRY_S)
            time.sleep(POLL_S)
        return False

    def serve_user_change(self, command: list[str], starting: _thread.LockType) -> None:
        """Run the command whenever a request is pending, until the files have another owner."""
        starting.release()
        while os.fstat(self.descriptor).st_uid == 0:
            if any(os.pread(self.descriptor, 8, NEXT_USER_OFFSET)):
                os.waitpid(os.posix_spawn(command[0], command, os.environ), 0)
                time.sleep(RETRY_S)
            time.sleep(POLL_S)

    def watch(self, remove: list[str]) -> None:
        """Watch the cluster until it has ended."""
        while not self.gone():
            file_lock(self.descriptor, F_OFD_SETLKW, fcntl.F_WRLCK)
            file_lock(self.descriptor, F_OFD_SETLK, fcntl.F_UNLCK)
            if self.deserted():
                if not self.save():
                    return
                # A brief visit can restart the linger time before the command runs.
                lingers = self.seconds_at(LINGER_OFFSET) and self.seconds_at(ENDS_OFFSET)
                os.spawnv(os.P_WAIT, remove[0], [*remove, "expired"] if lingers else remove)
            time.sleep(POLL_S)


if __name__ == "__main__":
    os.chdir("/")
    guard = Guard(int(sys.argv[1]), float(sys.argv[2]))
    import signal  # only the guard process needs it

    *python, serve_code, save_code, remove_code = sys.argv[4:]
    guard.interval_s, guard.save_command = float(sys.argv[3]), [*python, save_code]
    signal.signal(signal.SIGTERM, guard.terminate)
    if os.geteuid() == 0:
        starting = _thread.allocate_lock()  # see `start_native` in _base/threads.py
        starting.acquire()
        _thread.start_new_thread(guard.serve_user_change, ([*python, serve_code], starting))
        starting.acquire(timeout=RETRY_S)
    guard.watch([*python, remove_code])
