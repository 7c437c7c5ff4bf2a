"""The clusters of the data tests have all replicas at once, and their nodes when they need them."""

from __future__ import annotations

import multiprocessing
import os
import subprocess

import pytest
from deferred_nodes import DeferredCluster
from processes import node_pids, segments_of

import dsm_native as dsm


def start_child(method):
    child = multiprocessing.get_context(method).Process(target=int)
    child.start()
    child.join()


USES = {
    "task": lambda cluster: cluster.submit(int).result(),
    "nodes": lambda cluster: cluster.nodes,
    "replicated region": lambda cluster: cluster.region("other", consistency="eventual"),
    "fork": lambda _: os.waitpid(os.fork() or os._exit(0), 0),
    "spawn": lambda _: start_child("spawn"),
    "program": lambda _: subprocess.run(["true"], check=True),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_nodes_start_only_for_a_use_that_may_need_them(use, name):
    fork = os.fork
    with DeferredCluster(nodes=2, name=name, stripes=16) as cluster:
        cluster["key"] = 1
        cluster.queue("queue").put(2)
        assert (node_pids(name), len(segments_of(name))) == ([], 3)
        use(cluster)
        assert (len(node_pids(name)), type(cluster), os.fork) == (2, dsm.Cluster, fork)
        assert cluster.submit(cluster.default.get, "key").result() == 1


def test_closing_starts_no_node_and_restores_the_standard_library(name, monkeypatch):
    fork = os.fork
    with DeferredCluster(nodes=2, name=name, stripes=16):
        monkeypatch.delattr(dsm.Cluster, "_start_nodes")
    assert os.fork is fork
