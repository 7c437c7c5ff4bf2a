"""A `dsm.Pool` with a cluster of its own."""

from __future__ import annotations

import contextlib

import dsm_native as dsm


@contextlib.contextmanager
def cluster_pool(count, *args, **settings):
    with (
        dsm.Cluster(count, stripes=64) as cluster,
        dsm.Pool(count, *args, cluster=cluster, **settings) as pool,
    ):
        yield pool
