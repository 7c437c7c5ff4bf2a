"""A cluster whose nodes start when a test first needs them.

Three node processes cost 25 times as much as the rest of a cluster. A test that stores data from
one process needs none: it writes the same three segments and the same replicas itself. The nodes
start before any other method of the cluster runs, before a replicated region opens, and before the
test starts a process. A test that kills or races processes thus always has its nodes.
"""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import threading
from multiprocessing.process import BaseProcess
from unittest import mock

import dsm_native as dsm

DATA_METHODS = {"name", "closed", "close", "default", "region", "regions", "cache", "array"}
DATA_METHODS |= {"arrays", "transaction", "transact", "check", "queue", "channel", "counter"}
DATA_METHODS |= {"atomic", "lock", "semaphore", "barrier", "event", "condition", "checkpoint"}
DATA_METHODS |= {"recovery"}  # `check` reads it
NODE_STATE = {"_get_scheduler", "_prepare_replicated", "_supervisor"}
PROCESS_STARTS = (os, "fork"), (subprocess.Popen, "__init__"), (BaseProcess, "start")

_waiting = {}  # the supervisor of each cluster without nodes
_patches = contextlib.ExitStack()
_lock = threading.RLock()


class DeferredCluster(dsm.Cluster):
    """It becomes a plain `Cluster` when its nodes start, or when it closes."""

    def __init__(self, **settings):
        self.__class__ = dsm.Cluster
        self._start_nodes = functools.partial(_waiting.__setitem__, self)
        self.__init__(**settings)
        del self._start_nodes
        self.__class__ = DeferredCluster
        if len(_waiting) == 1:
            for owner, name in PROCESS_STARTS:
                wrapper = start_all_before(getattr(owner, name))
                _patches.enter_context(mock.patch.object(owner, name, wrapper))

    def __getattribute__(self, name):
        if name in NODE_STATE or not (name.startswith("_") or name in DATA_METHODS):
            start_nodes(self)
        return object.__getattribute__(self, name)

    def _shut_down(self, is_exit=False):
        with _lock:
            stop_waiting(self)
        dsm.Cluster._shut_down(self, is_exit)


def stop_waiting(cluster):
    """Make a cluster plain, and restore the standard library if no other cluster is deferred."""
    _waiting.pop(cluster, None)
    cluster.__class__ = dsm.Cluster
    if not _waiting:
        _patches.close()


def start_nodes(cluster):
    """Start the nodes unless they run. Every thread that calls this waits until they are ready."""
    with _lock:
        if (supervisor := _waiting.pop(cluster, None)) is not None:
            try:
                cluster._start_nodes(supervisor)
            finally:
                stop_waiting(cluster)


def start_all_before(function):
    """Return a wrapper that first starts the nodes of every deferred cluster."""

    @functools.wraps(function)
    def wrapper(*arguments, **keywords):
        with _lock:
            for cluster in list(_waiting):
                start_nodes(cluster)
        return function(*arguments, **keywords)

    return wrapper
