"""A short script pays only for the modules that it uses, and `close` does not wait for a timer."""

import dataclasses
import pickle
import queue
import subprocess
import sys

import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._native.tasks.worker_channel import Wakeup
from dsm_native._tasks.nodes import guard_steps
from dsm_native._tasks.nodes.lifetimes import request_nodes

SLOW_IMPORTS = {
    "asyncio", "cloudpickle", "concurrent.futures", "dataclasses", "inspect", "logging", "numpy",
    "ast", "datetime", "pickle", "queue", "random", "subprocess", "uuid", "zlib",
    "dsm_native._native.tasks.mailbox", "dsm_native._native.replication.replica_reader",
    "dsm_native._tasks.nodes.guard_steps", "dsm_native._tasks.nodes.preparation",
    "dsm_native._store.arrays.array", "dsm_native._store.cache.cache",
    "dsm_native._store.regions.replicated", "dsm_native._store.sync.queues",
    "dsm_native._tasks.scheduling",
}  # fmt: skip

SCRIPT = """
import sys
before = set(sys.modules)
import dsm_native as dsm
with dsm.open(sys.argv[1]) as cluster:
    assert cluster.region("users")["ada"] == {"id": 1}
print(*set(sys.modules) - before)
"""


def run_python(*arguments):
    return subprocess.run(
        [sys.executable, "-c", *arguments], capture_output=True, text=True, check=True
    ).stdout


def test_reading_one_key_imports_no_slow_module():
    with dsm.Cluster(nodes=1) as cluster:
        cluster.region("users")["ada"] = {"id": 1}
        imported = set(run_python(SCRIPT, cluster.name).split())
    assert "dsm_native._store.regions.region" in imported
    assert not imported & SLOW_IMPORTS


@pytest.mark.parametrize("settings", ["", "detection='fast', recovery='rebuild'"])
def test_creating_a_cluster_imports_no_slow_module(name, settings):
    script = f"""
import sys
before = set(sys.modules)
import dsm_native as dsm
with dsm.open({name!r}, {settings}) as cluster, dsm.open({name!r}, {settings}):
    cluster.region("users")["ada"] = 1
print(*set(sys.modules) - before)
"""
    imported = set(run_python(script).split())
    assert "dsm_native._store.health.presets" in imported
    assert not imported & SLOW_IMPORTS


def test_default_preset_has_the_defaults_of_the_class(name):
    with dsm.open(name) as cluster:
        assert dataclasses.astuple(cluster.detection) == dataclasses.astuple(dsm.Detection())
        with pytest.raises(dsm.UsageError, match=r"=Detection\(heartbeat_ms=100, .*not 'fast'"):
            dsm.open(name, detection="fast")
        dsm.open(name, detection=dsm.Detection(pause_ms=7)).close()  # unused without `accrual`


def test_node_imports_no_module_for_replicated_regions_or_submitters():
    script = "from sys import modules as m; old = {*m}; import dsm_native.node; print(*{*m} - old)"
    imported = set(run_python(script).split())
    assert "dsm_native._store.regions.sessions" in imported
    assert not imported & {
        "asyncio", "concurrent.futures", "numpy", "random",
        "dsm_native._store.regions.consensus", "dsm_native._store.regions.replicated",
    }  # fmt: skip


def test_every_public_name_resolves_in_a_new_process():
    run_python("from dsm_native import *; from dsm_native.exceptions import *; WorkerLostError")


def test_queue_errors_derive_from_those_of_the_standard_library():
    assert dsm.QueueEmptyError.__bases__ == (dsm.DSMError, queue.Empty)
    assert dsm.QueueFullError.__bases__ == (dsm.DSMError, queue.Full)


@pytest.mark.parametrize("name", ["WorkerLostError", "InitializerError", "QueueFullError"])
def test_late_errors_are_pickled_under_their_public_path(name):
    data = pickle.dumps(getattr(dsm, name)("lost"))
    assert b"dsm_native.exceptions" in data
    assert (
        run_python(f"import pickle; print(type(pickle.loads({data!r})).__name__)").strip() == name
    )


def test_guard_exits_without_a_pause_when_its_cluster_has_ended(tmp_path, monkeypatch):
    """It holds a manager's memory until then."""
    path = tmp_path / "control"
    monkeypatch.setattr(guard_steps, "time", None)
    monkeypatch.setattr(guard_steps.Guard, "start_thread", lambda *_: None)
    monkeypatch.setattr(guard_steps.Guard, "deserted", lambda _: path.unlink())
    with path.open("wb") as control:
        guard_steps.Guard(control.fileno(), 0).watch()
    assert not path.exists()


def test_first_node_wakes_a_process_that_has_no_channel_yet(name):
    with dsm.open(name) as cluster:
        wakeup = Wakeup(cluster._handle)
        before = wakeup.changes()
        request_nodes(cluster._handle)
        eventually(lambda: wakeup.changes() != before, "the node has reported its start")


def test_plain_pool_imports_no_slow_module_beyond_those_of_the_standard_pool():
    script = """
import multiprocessing.pool, sys
before = set(sys.modules)
import dsm_native.mp as mp
def square(number): return number * number
with mp.get_context("fork").Pool(1) as pool:
    assert pool.map(square, [2, 3]) == [4, 9]
print(*set(sys.modules) - before)
"""
    imported = set(run_python(script).split())
    assert "dsm_native.mp.pool" in imported
    # Its modules define `TYPE_CHECKING = False`, and import `typing` only under that.
    assert not imported & {*SLOW_IMPORTS, "typing"}
