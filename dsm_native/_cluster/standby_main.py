"""The program that saves a write-back cache if the owner of its cluster is killed.

An owned cluster ends with its owner unless another process keeps it alive (csrc/node/lifetime.h).
The owner therefore starts this program, which inherits a lock that keeps the cluster alive and
sleeps until the owner exits. Only then does it import the package, unpickle the backing store, save
and leave. An owner that closes the cluster saves by itself and kills the program. Without
the program, unsaved values hold the cluster until another process opens the cache.

Its arguments are the descriptor of that lock, the owner's pid, its pidfd or -1, the descriptor of
the pickle, and the names of the cluster and the cache.
"""

from __future__ import annotations

import os
import select
import sys
from _io import open  # noqa: A004 - tests replace the built-in name

POLL_MS = 100  # without a pidfd, or while the cluster can pass to another user


def wait_for_parent(pid: int, pidfd: int, control: int) -> None:
    """Sleep until the parent has exited, which gives this process another parent."""
    poller = select.poll()
    if pidfd >= 0:
        poller.register(pidfd)
    while os.getppid() == pid:
        poller.poll(None if pidfd >= 0 and os.geteuid() else POLL_MS)
        if os.geteuid() == 0 and os.fstat(control).st_uid:
            from dsm_native._tasks.nodes.user import switch_user

            switch_user(control)


def main(
    file_lock: str, owner: str, pidfd: str, settings: str, cluster_name: str, name: str
) -> None:
    """Wait for the owner to exit, then save."""
    wait_for_parent(int(owner), int(pidfd), int(file_lock))
    import pickle

    from dsm_native._cluster.cluster import attach

    with attach(cluster_name) as cluster:
        os.close(int(file_lock))  # so that the cluster stops when this process leaves
        with open(int(settings), "rb") as file:
            # Closing saves the dirty entries, and raises if that fails.
            cluster.cache(name, **pickle.load(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
