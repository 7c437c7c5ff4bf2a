"""Sees to the end of an opened cluster whose participants were all killed.

A program of its own, run by its path and without the package: it imports next to nothing, and
sleeps in the kernel until nobody keeps the cluster (csrc/node/lifetime.h). Then it gives the next
to come some time, and has what is left removed. It has no part in the cluster's life: if it is
killed, the next to open the cluster starts another one, and any start of a cluster removes what is
over.

Servers are stopped by a SIGTERM to all of their processes, of which some end by it at once, as if
killed. It reaches this one, too, and means that nobody will come.

Arguments: the descriptor of the control segment, seconds to wait after kills, then the command that
removes the cluster. The linger time is read from the segment, because it can change.
"""

import fcntl
import os
import struct
import sys
import time

FIRST_BYTE = 1 << 48  # csrc/os/os_linux_file_lock.c; file lock 0 is that of keeping
F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW = 36, 37, 38  # which not every Python's fcntl has
LINGER_OFFSET, ENDS_OFFSET = 232, 240  # docs/segment-format.md
SEALED_BITS = 44
LOOK_S = 0.25


def file_lock(descriptor: int, command: int, kind: int) -> int:
    """File lock 0, by an open file description lock; for F_OFD_GETLK, what is in the way."""
    asked = struct.pack("hhqqi4x", kind, os.SEEK_SET, FIRST_BYTE, 1, 0)
    return int(struct.unpack("hhqqi4x", fcntl.fcntl(descriptor, command, asked))[0])


class Guard:
    """Of the cluster whose control segment the descriptor is."""

    def __init__(self, descriptor: int, patience: float) -> None:
        self.descriptor = descriptor
        self.patience = patience

    def seconds_at(self, offset: int) -> float:
        """Read a checksummed word of milliseconds. The value for "forever" is centuries."""
        word = int.from_bytes(os.pread(self.descriptor, 8, offset), "little")
        return (word & (1 << SEALED_BITS) - 1) / 1000

    def terminate(self, *_: object) -> None:
        """Handle SIGTERM, which all processes of a server get."""
        if self.seconds_at(LINGER_OFFSET):
            sys.exit()
        self.patience = 0.0

    def gone(self) -> bool:
        """Whether the cluster has ended."""
        return os.fstat(self.descriptor).st_nlink == 0

    def deserted(self) -> bool:
        """Whether nobody comes in time: that which the last to leave has noted, or our own."""
        began = time.monotonic()
        while (
            file_lock(self.descriptor, F_OFD_GETLK, fcntl.F_WRLCK) == fcntl.F_UNLCK
            and not self.gone()
        ):
            ends, linger = self.seconds_at(ENDS_OFFSET), self.seconds_at(LINGER_OFFSET)
            patience = max(linger, self.patience)
            if time.monotonic() >= (ends if ends and patience else began + patience):
                return True
            time.sleep(LOOK_S)
        return False

    def watch(self, remove: list[str]) -> None:
        """Until the cluster has ended."""
        while not self.gone():
            file_lock(self.descriptor, F_OFD_SETLKW, fcntl.F_WRLCK)
            file_lock(self.descriptor, F_OFD_SETLK, fcntl.F_UNLCK)
            if self.deserted():
                os.spawnv(os.P_WAIT, remove[0], remove)
            time.sleep(LOOK_S)


if __name__ == "__main__":
    os.chdir("/")
    guard = Guard(int(sys.argv[1]), float(sys.argv[2]))
    import signal  # only the guard process needs it

    signal.signal(signal.SIGTERM, guard.terminate)
    guard.watch(sys.argv[3:])
