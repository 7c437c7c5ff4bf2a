"""A named object stays open for the finalizers that are collected together with it."""

from __future__ import annotations

import gc

import dsm_native as dsm


class Job:
    def __init__(self, progress):
        self.progress, self.cycle = progress, self

    def __del__(self):
        self.progress.store(7, 0)


def test_a_finalizer_in_a_cycle_never_writes_into_freed_memory(name):
    with dsm.open(name, stripes=16) as cluster:
        gc.collect()  # so that the objects are finalized in the order of their creation
        progress = cluster.atomic("progress", "int64", 1 << 18)
        index = progress._index
        progress.delete()
        Job(progress)
        del progress
        gc.collect()
        successor = cluster.atomic("successor", "int64", 1 << 18)
        assert (successor._index, successor.load(0)) == (index, 0)
