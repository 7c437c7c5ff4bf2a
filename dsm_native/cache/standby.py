"""Saves what a cache has not written back, when the owner of its cluster is killed.

An owned cluster ends with its owner unless somebody else keeps it (csrc/node/lifetime.h). So the
owner of a cache that writes back starts this file as a program, which inherits a lock that keeps
the cluster, and sleeps until the owner ends. Only then it imports the package, takes the storage
from its pickle, saves, and leaves. An owner that closes saves by itself, and kills it.

Arguments: descriptors of that lock, of the owner's process and of the pickle; cluster and cache.
"""

from __future__ import annotations

import os
import select
import sys


def main(file_lock: str, owner: str, settings: str, cluster_name: str, name: str) -> None:
    """The program."""
    poller = select.poll()
    poller.register(int(owner))
    poller.poll()
    import importlib
    import pickle

    with importlib.import_module("dsm_native").attach(cluster_name) as cluster:
        os.close(int(file_lock))  # so that the cluster ends when we leave
        with open(int(settings), "rb") as file:
            cluster.cache(name, **pickle.load(file))  # leaving saves, and warns of what is left


if __name__ == "__main__":
    main(*sys.argv[1:])
