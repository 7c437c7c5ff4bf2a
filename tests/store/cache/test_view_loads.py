"""Only the caller that loads a value has a private copy of it. The others view it in place."""

from __future__ import annotations

import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._store.cache import loading

SIZE = 4 << 20
VALUES = {"bytes": bytes(SIZE), "array": np.ones(SIZE, "u1"), "model": {"w": np.ones(SIZE, "u1")}}


@pytest.fixture
def traced():
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize("kind", VALUES)
def test_waiters_copy_nothing(cluster, monkeypatch, traced, kind):
    waiters, await_change, loads = set(), loading.await_change, []

    def wait(*arguments):
        waiters.add(threading.get_ident())
        await_change(*arguments)

    def load(key):
        loads.append(key)
        eventually(lambda: len(waiters) == 2, "the others wait")
        return VALUES[key]

    monkeypatch.setattr(loading, "await_change", wait)
    cache = cluster.cache("models", load=load, load_timeout=600)
    with ThreadPoolExecutor(3) as threads:
        # Without the GIL, a new thread allocates a counter for each function of the process.
        list(threads.map(threading.Barrier(3).wait, [60] * 3))
        tracemalloc.clear_traces()
        views = [*threads.map(cache.view, [kind] * 3)]
    assert tracemalloc.get_traced_memory()[1] < SIZE
    assert loads == [kind]
    assert [len(view["w"] if kind == "model" else view) for view in views] == [SIZE] * 3


def test_stale_value_is_a_writable_copy_during_and_after_a_failed_refresh(cluster):
    views = []

    def load(key):
        views.append(cache.view(key))
        raise OSError("the store is down")

    cache = cluster.cache("models", load=load, fresh=0.001, ttl=3600)
    cache["key"] = VALUES["array"]
    eventually(lambda: not cache._is_settled("key"), "it is stale")
    with pytest.warns(RuntimeWarning, match="could not refresh"):
        views.append(cache.view("key"))
    for view in views:
        view += 1
    assert [int(view[0]) for view in views] == [2, 2]


def test_view_of_a_key_that_the_backing_store_lacks_raises(cluster):
    cache = cluster.cache("models", load={}.__getitem__)
    for _ in range(2):
        with pytest.raises(dsm.KeyNotFoundError):
            cache.view("key")
