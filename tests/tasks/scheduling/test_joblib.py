"""joblib on a cluster's nodes: order, errors, large arrays, killed workers, nested calls."""

from __future__ import annotations

import importlib
import os
import signal

import joblib
import numpy as np
import pytest
from joblib import Parallel, delayed
from members import await_idle_nodes
from processes import eventually, run
from threadpoolctl import threadpool_info

import dsm_native as dsm
import dsm_native.joblib_backend
from dsm_native._base.workers.thread_limits import THREADS

marks = []


def mark(value):
    marks.append(value)


def marked():
    return marks[-1]


@pytest.fixture
def configured(shared):
    await_idle_nodes(shared)
    with joblib.parallel_config("dsm_native", n_jobs=-1, cluster=shared):
        yield shared


def test_results_in_order_on_all_nodes(configured):
    assert Parallel()(delayed(pow)(n, 2) for n in range(500)) == [n * n for n in range(500)]
    pids = set(Parallel(n_jobs=2)(delayed(os.getpid)() for _ in range(200)))
    assert pids <= {node.pid for node in configured.nodes}
    assert os.getpid() not in pids
    factor = 3
    tripled = Parallel()(delayed(lambda x: x * factor)(n) for n in range(9))
    assert tripled == [3 * n for n in range(9)]


def test_generators_and_errors(configured):
    results = Parallel(return_as="generator")(delayed(abs)(-n) for n in range(50))
    assert list(results) == list(range(50))
    with pytest.raises(ZeroDivisionError):
        Parallel()(delayed(divmod)(1, n - 5) for n in range(10))
    assert Parallel()(delayed(abs)(-n) for n in range(5)) == list(range(5))


def test_large_arrays_are_seen_in_place(configured):
    array = np.arange(100_000.0)
    assert Parallel()(delayed(np.sum)(array) for _ in range(20)) == [array.sum()] * 20
    eventually(lambda: not list(configured._scheduler.payloads.region), "no payload is left")


def test_call_of_a_killed_worker_runs_again_with_retries(configured):
    def once(n):
        if n == 7 and dsm.current().region("joblib").add("kills") == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return n

    with joblib.parallel_config("dsm_native", n_jobs=-1, cluster=configured, retries=1):
        assert Parallel()(delayed(once)(n) for n in range(60)) == list(range(60))
    assert configured.region("joblib")["kills"] == 2


def test_nested_calls(configured):
    def outer(n):
        return sum(Parallel(n_jobs=2)(delayed(abs)(-m) for m in range(n)))

    assert Parallel()(delayed(outer)(n) for n in range(6)) == [0, 0, 1, 3, 6, 10]


def test_task_uses_the_cluster_of_its_node(shared):
    def outer(n):
        importlib.import_module("dsm_native.joblib_backend")  # offers the backend there
        return Parallel(-1, backend="dsm_native")(delayed(abs)(-m) for m in range(n))

    assert shared.map(outer, [1, 3]) == [[0], [0, 1, 2]]


def test_the_cluster_is_found_or_must_be_named(shared):
    with joblib.parallel_config("dsm_native"):
        assert Parallel(2)(delayed(abs)(-n) for n in range(3)) == [0, 1, 2]
    with dsm.Cluster(nodes=1, stripes=64), pytest.raises(dsm.UsageError, match="select one with"):
        Parallel(2, backend="dsm_native")(delayed(abs)(-n) for n in range(3))


WITHOUT_CLUSTER = """
import os, joblib, dsm_native as dsm, dsm_native.joblib_backend
def find_pids(jobs):
    return set(joblib.Parallel(jobs)(joblib.delayed(os.getpid)() for _ in range(50)))
with joblib.parallel_config("dsm_native"):
    print(find_pids(None) == {os.getpid()}, dsm._store.attached.clusters())
    first = find_pids(2)
with joblib.parallel_config("dsm_native"):
    print(os.getpid() in first, len(first | find_pids(2)) <= 2, end=" ")
    print(dsm._store.attached.default_candidates())
"""


def test_backend_starts_and_reuses_its_own_nodes_only_for_parallel_calls():
    done = run(WITHOUT_CLUSTER)
    assert (done.stdout, done.stderr) == ("True []\nFalse True []\n", "")


def test_n_jobs_sets_the_number_of_jobs(configured):
    inside, pair = configured.region("joblib"), configured.barrier("pair", 2, timeout=60)

    def work():
        now = inside.add("inside")
        pair.wait()
        inside.add("inside", -1)
        return now

    assert max(Parallel(n_jobs=2, batch_size=1)(delayed(work)() for _ in range(50))) == 2
    assert Parallel(n_jobs=1)(delayed(os.getpid)() for _ in range(2)) == [os.getpid()] * 2
    jobs = [joblib.effective_n_jobs(n_jobs) for n_jobs in (-1, -2, 2, 9)]
    assert jobs == [3, 2, 2, 9]


def test_settings_of_the_executor(configured):
    with joblib.parallel_config("dsm_native", cluster=configured, initializer=mark, initargs=(7,)):
        assert Parallel(-1)(delayed(marked)() for _ in range(6)) == [7] * 6
    pytest.importorskip("joblib", "1.5")  # from then on, Parallel passes options to its backend
    assert Parallel(initializer=mark, initargs=(8,))(delayed(marked)() for _ in range(6)) == [8] * 6


def numeric_threads():
    return [found["num_threads"] for found in threadpool_info()], os.environ["OMP_NUM_THREADS"]


def test_numeric_libraries_use_as_many_threads_as_joblib_says(configured, monkeypatch):
    for name in THREADS:
        monkeypatch.delenv(name, raising=False)
    usual = configured.submit(numeric_threads, node=0).result()
    with joblib.parallel_config("dsm_native", cluster=configured, inner_max_num_threads=3):
        found = Parallel(n_jobs=2)(delayed(numeric_threads)() for _ in range(6))
    assert {(*counts, told) for counts, told in found} == {(*[3] * len(usual[0]), "3")}
    assert configured.submit(numeric_threads, node=0).result() == usual
    (_, told), *_ = Parallel(n_jobs=2)(delayed(numeric_threads)() for _ in range(2))
    assert told == str(max(joblib.cpu_count() // 2, 1))  # the jobs share the CPUs


def test_more_jobs_than_nodes_run_at_once(cluster, monkeypatch):
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.IDLE_S", 0)
    together = cluster.barrier("together", 5, timeout=90)

    def work():
        together.wait()
        return np.full(600_000, os.getpid())

    with joblib.parallel_config("dsm_native", cluster=cluster):
        found = Parallel(n_jobs=5, batch_size=1)(delayed(work)() for _ in range(5))
        eventually(lambda: len(cluster.nodes) == 3, "the added nodes have left")
        with pytest.raises(ZeroDivisionError):
            Parallel(n_jobs=4)(delayed(divmod)(1, 0) for _ in range(5))
    eventually(lambda: len(cluster.nodes) == 3, "they leave after an error too")
    assert len({pids[-1] for pids in found}) == 5


def test_added_nodes_serve_later_calls_until_the_cluster_is_closed(name, monkeypatch):
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.IDLE_S", 3600)
    monkeypatch.setattr("dsm_native._cluster.settings.default_node_count", lambda: 2)
    with dsm.open(name, stripes=16) as cluster:  # it has no process yet
        together = cluster.barrier("together", 3, timeout=90)

        def meet():
            together.wait()
            return os.getpid()

        with dsm.attach(name) as other, joblib.parallel_config("dsm_native", cluster=other):
            first, second = (
                set(Parallel(n_jobs=3, batch_size=1)(delayed(meet)() for _ in range(3)))
                for _ in range(2)
            )
            assert (first, len(first), cluster.node_count) == (second, 3, 3)
            assert joblib.effective_n_jobs(-1) == 2
        assert cluster.node_count == 2


def test_added_node_does_not_allow_the_removal_of_the_last_one(tmp_path, monkeypatch):
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.IDLE_S", 3600)
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.REMOVAL_WAIT_S", 90)
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        with joblib.parallel_config("dsm_native", cluster=cluster):
            assert Parallel(n_jobs=2)(map(delayed(abs), [-1, -2])) == [1, 2]
        with pytest.raises(dsm.UsageError, match="remove"):
            cluster.remove_node(0)
        cluster.checkpoint(tmp_path)
    assert dsm.verify(tmp_path).ok


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "count_nodes",
    [
        lambda cluster, executor: cluster.node_count,
        lambda cluster, executor: len(cluster.nodes),
        lambda cluster, executor: cluster.add_node(),
        lambda cluster, executor: len(cluster.region("likes", consistency="eventual").members),
        lambda cluster, executor: executor.submit(lambda: dsm.current().node_count).result(),
    ],
    ids=["node_count", "nodes", "add_node", "region", "task"],
)
def test_other_calls_do_not_see_the_nodes_of_a_finished_call(monkeypatch, count_nodes):
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.IDLE_S", 3600)
    monkeypatch.setattr("dsm_native._base.lifetime.spare_nodes.REMOVAL_WAIT_S", 90)
    with dsm.Cluster(1, stripes=16) as cluster, cluster.executor() as executor:
        with joblib.parallel_config("dsm_native", cluster=cluster):
            assert Parallel(n_jobs=2)(map(delayed(abs), [-1, -2])) == [1, 2]
        assert count_nodes(cluster, executor) == 1


def test_max_nbytes_selects_the_arguments_that_are_memmaps(configured, tmp_path):
    def arrived(**settings):
        look = delayed(lambda array: (type(array), array.flags.writeable))
        arrays = np.frombuffer(bytes(80)), np.frombuffer(bytes(2 << 20))
        return Parallel(temp_folder=str(tmp_path), **settings)(map(look, arrays))

    own = (np.ndarray, True)
    assert arrived() == arrived(max_nbytes=None) == arrived(max_nbytes="3M") == [own, own]
    assert arrived(max_nbytes="1K") == [own, (np.memmap, False)]
    assert arrived(mmap_mode="c") == [own, (np.memmap, True)]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("mode", ["r", "c"])
@pytest.mark.parametrize("max_nbytes", ["1M", 8])
def test_views_of_a_memmap_arrive_with_their_elements(configured, tmp_path, mode, max_nbytes):
    np.arange(25.0).tofile(tmp_path / "data")
    data = np.memmap(tmp_path / "data", "f8", mode, offset=8, shape=(6, 4))
    if mode == "c":
        data[0] = -1
    views = [data, data.T, data[::-1], data[4:0:-2, ::-3].T, np.asarray(data).T[1:]]
    received = Parallel(max_nbytes=max_nbytes)(map(delayed(np.ndarray.tolist), views))
    assert received == [view.tolist() for view in views]


def test_tasks_write_into_a_memmap(configured, tmp_path):
    output = np.memmap(tmp_path / "output", int, "w+", shape=(4, 2))
    Parallel()(delayed(np.copyto)(output[row], row) for row in range(4))
    assert output.tolist() == [[row, row] for row in range(4)]
    Parallel()(delayed(np.copyto)(column, np.arange(4)) for column in output.T[:, ::-1])
    assert output.tolist() == [[row, row] for row in (3, 2, 1, 0)]
