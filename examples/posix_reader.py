"""Maps an array of doubles and sleeps until it changes. This program does not use dsm_native.

Usage: posix_reader.py SEGMENT OFFSET COUNT SEMAPHORE. posix_interop.py starts it.
"""

import sys
from multiprocessing import resource_tracker
from multiprocessing.shared_memory import SharedMemory

import posix_ipc


def open_untracked(name):
    """Open a segment so that Python's resource tracker does not unlink it at exit."""
    if sys.version_info >= (3, 13):
        return SharedMemory(name, track=False)
    memory = SharedMemory(name)
    resource_tracker.unregister(f"/{name}", "shared_memory")
    return memory


def main(segment, offset, count, semaphore):
    memory = open_untracked(segment)
    changed = posix_ipc.Semaphore(semaphore)
    changed.acquire(timeout=60)
    with memory.buf[offset : offset + 8 * count].cast("d") as elements:
        print(f"Python reader: the sum is {sum(elements):g}")
    changed.close()
    memory.close()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
