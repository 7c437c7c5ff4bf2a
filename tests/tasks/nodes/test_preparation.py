"""Nodes inherit the same state from their parent as children of `multiprocessing` do."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys

import cloudpickle
from processes import environment, run

import dsm_native as dsm
from dsm_native._base import cgroups, validation
from dsm_native._base.workers.thread_limits import THREADS
from dsm_native._tasks.nodes.preparation import current_environment

# Each line shows the state of a spawned child and of a node, which must be equal.
LOOKING = """
import multiprocessing, os, sys
import dsm_native as dsm
def look(_):
    import multiprocessing, os, sys
    with multiprocessing.Pool(1) as pool:
        pooled = pool.map(abs, [-1])
    return {
        "key": bytes(multiprocessing.current_process().authkey), "pool": pooled,
        "method": multiprocessing.get_start_method(),
        "daemon": multiprocessing.current_process().daemon,
        "arguments": sys.argv, "path": sys.path, "folder": os.getcwd(),
        "variable": os.environ["NEW"],
        "python path": os.environ.get("PYTHONPATH"),
        "warnings": sys.warnoptions, "x": sys._xoptions,
        "optimize": sys.flags.optimize, "input": sys.stdin.read(),
    }
if __name__ == "__main__":
    from concurrent.futures import ProcessPoolExecutor
    multiprocessing.set_start_method("spawn")
    os.environ["NEW"] = "new"
    with ProcessPoolExecutor(1) as pool, dsm.Cluster(nodes=1, stripes=64) as cluster:
        child, node = pool.submit(look, 0).result(), cluster.submit(look, 0).result()
    print({name: (child[name], node[name]) for name in child if child[name] != node[name]})
"""


def test_nodes_inherit_the_same_state_as_spawned_children(tmp_path):
    script = tmp_path / "looking.py"
    script.write_text(LOOKING)
    options = ["-O", "-W", "ignore::UserWarning", "-X", "faulthandler"]
    done = subprocess.run(
        [sys.executable, *options, script, "an argument"],
        env=environment(), cwd=tmp_path, capture_output=True, text=True, timeout=60,
    )  # fmt: skip
    assert done.stdout == "{}\n", done.stderr


def test_modules_are_found_as_they_are_here(cluster, tmp_path, monkeypatch):
    assert cluster.map(abs, [-1]) == [1]
    monkeypatch.chdir(tmp_path)
    for number, entry in enumerate(["", "relative", str(tmp_path / "absolute")]):
        (tmp_path / entry).mkdir(exist_ok=True)
        module = tmp_path / entry / f"found{number}.py"
        module.write_text("def double(n): return 2 * n")
        monkeypatch.syspath_prepend(entry)
        double = __import__(module.stem).double
        assert cluster.map(double, [1, 2]) == [2, 4]
        assert cluster.submit(double, 3).result() == 6


def _note(shared, key):
    shared[key] = key
    return shared


def _send_greeting(connection):
    connection.send("said")


def test_shared_objects_of_multiprocessing_are_shared_with_tasks(cluster):
    cluster.submit(_note, {}, 0).result()  # known before there is a manager
    with multiprocessing.Manager() as manager:
        shared = manager.dict()
        cluster.submit(_note, shared, 1).result()[2] = 2
        cluster.map(lambda key: _note(shared, key), [3, 4])
        assert dict(shared) == {1: 1, 2: 2, 3: 3, 4: 4}
    assert not cloudpickle.list_registry_pickle_by_value()  # or plain values went by it, slowly
    here, there = multiprocessing.Pipe()
    cluster.submit(_send_greeting, there).result()
    assert here.poll(20)
    assert here.recv() == "said"


POOLS = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
import dsm_native as dsm
class Number:
    def __init__(self, value): self.value = value
def double(number): return Number(2 * number.value)
def pooled(method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        return [number.value for number in pool.map(double, [Number(1), Number(2)])]
if __name__ == "__main__":
    with dsm.Cluster(nodes=1, stripes=64) as cluster:
        print(cluster.map(pooled, ["fork", "spawn"]))
"""


def test_task_may_run_script_functions_in_a_pool(tmp_path):
    script = tmp_path / "pools.py"
    script.write_text(POOLS)
    done = subprocess.run(
        [sys.executable, script], env=environment(), capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "[[2, 4], [2, 4]]\n", done.stderr


def test_numeric_libraries_share_the_cpus(name, monkeypatch):
    """If each node used one thread per CPU, the cluster would be much slower than one process."""

    def threads(_):
        return [os.environ.get(f"{library}_NUM_THREADS") for library in ("OMP", "OPENBLAS")]

    for variable in THREADS:
        monkeypatch.delenv(variable, raising=False)
    with dsm.Cluster(nodes=2, name=name, stripes=64) as cluster:
        share = str(max(1, validation.processors() // 2))
        assert cluster.map(threads, range(2)) == [[share, share]] * 2
    monkeypatch.setenv("OMP_NUM_THREADS", "3")  # OpenBLAS obeys it only without its own variable
    with dsm.Cluster(nodes=2, name=name, stripes=64) as cluster:
        assert cluster.map(threads, range(2)) == [["3", None]] * 2
    with dsm.Cluster(nodes=1, name=name, stripes=64, threads_per_node=2) as cluster:
        assert cluster.map(threads, range(1)) == [["2", "2"]]
    with dsm.open(name, stripes=64, threads_per_node=5) as cluster:
        assert cluster.map(threads, range(1)) == [["5", "5"]]
        cluster.restart_nodes()
        assert cluster.map(threads, range(1)) == [["5", "5"]]


def test_node_count_defaults_to_the_usable_cpus(name, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {4, 5, 6, 7, 8})
    for quota, count in [(None, 5), (9, 5), (3, 3)]:
        monkeypatch.setattr(cgroups, "cpu_quota", lambda quota=quota: quota)
        with dsm.open(name, stripes=64) as cluster:
            assert cluster.node_count == count


def test_the_working_directory_may_be_gone(tmp_path):
    script = """
import os, sys, dsm_native as dsm
os.chdir(sys.argv[1]); os.rmdir(sys.argv[1])
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    print(cluster.map(abs, [-1]))
"""
    done = run(script, str(tmp_path))
    assert (done.stdout, done.stderr) == ("[1]\n", "")


def test_settings_can_be_read_while_another_thread_imports_multiprocessing(monkeypatch):
    monkeypatch.setitem(sys.modules, "multiprocessing", type(sys)("multiprocessing"))
    assert current_environment().processes is None
