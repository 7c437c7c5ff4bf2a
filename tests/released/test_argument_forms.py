"""Forms of arguments and ways of calling that programs use, beside the usual ones."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import typing
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import numpy as np
import pytest
from processes import environment

import dsm_native as dsm


@pytest.mark.parametrize("retries", [False, True, 0.0, 2.0, np.float64(1)], ids=repr)
def test_retries_may_be_a_bool_or_a_whole_float(shared, retries):
    assert shared.submit(abs, -1, retries=retries).result() == 1
    assert shared.map(abs, [-2], retries=retries) == [2]
    assert shared.transact(lambda transaction: 3, retries=retries) == 3
    with shared.executor(retries=retries) as executor:
        assert repr(executor._submitter.settings.retries) == repr(int(retries))


@pytest.mark.parametrize("chunksize", [1.0, 2.0, 1e3, True], ids=repr)
def test_chunksize_may_be_a_whole_float(shared, chunksize):
    with shared.executor() as executor, dsm.Pool(cluster=shared) as pool:
        for map_ in (executor.map, pool.map, pool.imap):
            assert list(map_(abs, [-1, -2, -3], chunksize=chunksize)) == [1, 2, 3]


@pytest.mark.parametrize("form", [1.5, float("nan"), float("inf"), "2", timedelta(1)], ids=repr)
def test_other_forms_of_retries_and_chunksize_are_refused(shared, form):
    with pytest.raises(dsm.UsageError, match="retries"):
        shared.submit(abs, -1, retries=form)
    with shared.executor() as executor, pytest.raises(dsm.UsageError, match="chunksize"):
        executor.map(abs, [-1], chunksize=form)


KINDS = {
    "strong": lambda cluster: cluster.region("strong"),
    "sequential": lambda cluster: cluster.region("sequential", consistency="sequential"),
    "causal": lambda cluster: cluster.region("causal", consistency="causal"),
    "raft": lambda cluster: cluster.region("raft", protocol="raft"),
    "cache": lambda cluster: cluster.cache("cache"),
}


@pytest.mark.parametrize("kind", KINDS)
def test_add_takes_numpy_integers(shared, kind):
    region = KINDS[kind](shared)
    totals = [region.add("n", np.int64(2)), region.add("n", delta=np.uint8(255)), region["n"]]
    assert repr(totals) == "[2, 257, 257]"
    for form in (2.0, True, np.timedelta64(2, "ns")):
        with pytest.raises(dsm.ValueTypeError):
            region.add("n", form)


def test_other_counters_take_numpy_integers(shared):
    two, cache, counter = np.int8(2), shared.cache("counters"), shared.counter("counter")
    cache["n"] = 126
    assert repr(cache.increment("n", two)) == "128"
    assert repr(shared.transact(lambda transaction: transaction.add("n", two))) == "2"
    assert repr([counter.add(two), counter.reset(two), counter.add(delta=two)]) == "[2, 2, 4]"


def seconds_left(cache, key):
    return cache._current(key)[2][1] - cache._now()


def test_flask_takes_timeouts_as_strings(cluster):
    flask, caching = pytest.importorskip("flask"), pytest.importorskip("flask_caching")
    config = {
        "CACHE_TYPE": "dsm_native.flask.Cache",
        "CACHE_DEFAULT_TIMEOUT": "3000",
        "CACHE_OPTIONS": {"cluster": cluster.name},
    }
    cache = caching.Cache(flask.Flask(__name__), config=config).cache
    assert cache.set("default", 1)
    assert cache.set("set", 1, timeout="300")
    assert cache.add("add", 1, timeout="300.5")
    assert cache.set_many({"many": 1}, timeout="300") == ["many"]
    assert 2900 < seconds_left(cache._cache, "default") <= 3000
    assert all(200 < seconds_left(cache._cache, key) <= 301 for key in ("set", "add", "many"))
    with pytest.raises(dsm.UsageError, match="timeout"):
        cache.set("set", 1, timeout="soon")


def test_rate_limits_take_the_arguments_of_limits_4(cluster):
    storage = pytest.importorskip("dsm_native.limits").Storage(f"dsm://{cluster.name}")
    assert storage.incr("key", 300, elastic_expiry=False, amount=2) == 2
    assert storage.incr("key", 3000, elastic_expiry=False, amount=1) == 3
    assert seconds_left(storage._cache, "key") <= 300
    assert storage.incr("key", 3000, elastic_expiry=True, amount=1) == 4
    assert seconds_left(storage._cache, "key") > 2900
    assert storage.incr("key", 300, 5) == 9


def test_sqlite_store_connects_with_the_signature_of_python_3_15(tmp_path, monkeypatch):
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda path, /, **options: connect(path, **options))
    store = dsm.stores.SQLite(tmp_path / "app.db")
    store["ada"] = 1
    assert store["ada"] == 1


def test_pytest_starts_without_a_warning_after_the_package_is_imported(tmp_path):
    # pytest rewrites the packages that the file list of a plugin's distribution names.
    metadata = tmp_path / "plugin-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[pytest11]\ndsm_native = dsm_native_pytest\n")
    (metadata / "RECORD").write_text("dsm_native/__init__.py,,\n")
    (tmp_path / "dsm_native").symlink_to(dsm.__path__[0])
    (tmp_path / "test_app.py").write_text("def test_nothing(): pass")
    source = "import dsm_native, pytest; exit(pytest.main(['-Werror', 'test_app.py']))"
    result = subprocess.run(
        [sys.executable, "-c", source], cwd=tmp_path, env=environment(),
        capture_output=True, text=True,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr


def test_a_lock_reports_whether_this_thread_owns_it(shared):
    lock = shared.lock("owned")
    with lock, ThreadPoolExecutor(1) as other_thread:
        assert (lock.owned(), other_thread.submit(lock.owned).result()) == (True, False)
    assert not lock.owned()


def test_the_class_region_declares_its_methods(shared):
    double = mock.create_autospec(dsm.Region, instance=True)
    double.put("key", 1, if_version=0)
    assert double.name
    with pytest.raises(TypeError):
        double.put("key")
    assert typing.get_args(dsm.Region[str, int]) == (str, int)
    assert type(shared.default).get is not dsm.Region.get  # the native method still comes first


def test_a_dropped_delivery_is_requeued_with_a_warning(shared):
    queue = shared.queue("dropped", acknowledge=True)
    queue.put("job")
    with pytest.warns(ResourceWarning, match="queue 'dropped' was dropped without ack"):
        queue.take()
    delivery = queue.take(block=False)
    assert (delivery.item, delivery.delivery_count) == ("job", 2)
    delivery.nack()
    with queue.take(block=False) as item:
        assert item == "job"
