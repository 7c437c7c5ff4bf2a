"""A `dsm.Pool` with a cluster of its own, and the checks that it shares with `HostsPool`."""

from __future__ import annotations

import contextlib
import os
import signal
import threading

import pytest

import dsm_native as dsm


@contextlib.contextmanager
def cluster_pool(count, *args, **settings):
    with (
        dsm.Cluster(count, stripes=64) as cluster,
        dsm.Pool(count, *args, cluster=cluster, **settings) as pool,
    ):
        yield pool


def check_keywords_of_maps(pool, size):
    """Check `progress`, `return_exceptions` and the note of a failed item in all four maps."""

    def parse(text):
        return os.kill(os.getpid(), signal.SIGKILL) if text == "crash" else int(text)

    def describe(outcomes):
        return [type(one).__name__ if isinstance(one, Exception) else one for one in outcomes]

    counts, items = [], ["0", "x", "2", "3", threading.Lock(), "5", "6"]
    expected = [0, "ValueError", 2, 3, "TypeError", 5, 6]
    options = {"progress": counts.append, "return_exceptions": True}
    crashed = pool.map(parse, ["crash", *items], size, **options)
    assert describe(crashed) == ["WorkerLostError", *expected]
    assert "item 2 " in crashed[2].__notes__[-1]
    assert describe(pool.starmap(parse, zip(items), size, **options)) == expected
    assert describe(pool.imap(parse, iter(items), size or 1, **options)) == expected
    unordered = describe(pool.imap_unordered(parse, items, size or 1, **options))
    assert sorted(unordered, key=str) == sorted(expected, key=str)
    assert counts == [1] * (1 + 4 * len(items))
    with pytest.raises(ValueError, match="item 4 of the map"):
        pool.map(parse, "0123x5", size, progress=True)
    with pytest.raises(dsm.ArgumentTypeError, match="progress"):
        pool.imap(parse, "0", progress="yes")


def check_stop_iteration_drops_no_result(pool, size):
    """Check that a task's StopIteration fails all four maps, or takes only its item's place."""

    def first(row):
        return next(iter(row))

    rows, note = ["a", "b", "", "d", "e"], "item 2 of the map"
    with pytest.raises(StopIteration, match=note):
        pool.map(first, rows, size)
    with pytest.raises(StopIteration, match=note):
        pool.starmap(first, zip(rows), size)
    for stream in pool.imap, pool.imap_unordered:
        with pytest.raises(RuntimeError, match=note) as raised:
            list(stream(first, rows, size or 1))
        assert type(raised.value.__cause__) is StopIteration
    outcomes = pool.imap(first, rows, size or 1, return_exceptions=True)
    assert [*map(type, outcomes)] == [str, str, StopIteration, str, str]
