"""The program that saves a write-back cache if the owner of its cluster is killed.

An owned cluster ends with its owner unless another process keeps it alive (csrc/node/lifetime.h).
The owner therefore starts this program, which inherits a lock that keeps the cluster alive and
sleeps until the owner exits. Only then does it import the package, unpickle the backing store, save
and leave. An owner that closes the cluster saves by itself and kills the program.

Its arguments are the descriptors of that lock, of the owner's process and of the pickle, followed
by the names of the cluster and the cache.
"""

from __future__ import annotations

import os
import select
import sys


def main(file_lock: str, owner: str, settings: str, cluster_name: str, name: str) -> None:
    """Wait for the owner to exit, then save."""
    poller = select.poll()
    poller.register(int(owner))
    poller.poll()
    import importlib
    import pickle

    with importlib.import_module("dsm_native").attach(cluster_name) as cluster:
        os.close(int(file_lock))  # so that the cluster stops when this process leaves
        with open(int(settings), "rb") as file:
            # Closing saves the dirty entries, and warns about failures.
            cluster.cache(name, **pickle.load(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
