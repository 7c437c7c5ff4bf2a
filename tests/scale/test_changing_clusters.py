"""A `HostsPool` follows a Dask cluster that grows, shrinks or shares its hosts between jobs."""

from __future__ import annotations

import itertools
import os
import socket
import time
from functools import partial
from unittest import mock

import pytest
from dask_hosts import LOOPBACK, end, start_host, start_scheduler
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native._store import attached
from dsm_native.scale import HostsExecutor, HostsPool
from dsm_native.scale import _dask_attempts as dask_attempts
from dsm_native.scale._pool_code import identify_function

distributed = pytest.importorskip("distributed")


@pytest.fixture
def dask(name):
    """A cluster without workers, which starts them in this process."""
    options = {"threads_per_worker": 1, "processes": False, "silence_logs": 50, **LOOPBACK}
    with distributed.LocalCluster(n_workers=0, **options) as cluster:
        yield cluster
    while opened := attached.find(name):  # the workers leave it open
        opened.close()
    end(name)


@pytest.fixture
def create_pool(dask, name):
    with distributed.Client(dask, set_as_default=False) as client:
        yield partial(HostsPool, client, cluster=name, nodes=1, linger=0)


def hold(folder, number):
    """Record each start of a call. The first call waits for the file "open"."""
    with open(folder / "starts", "a") as file:
        print(number, file=file)
    while not (number or (folder / "open").exists()):
        time.sleep(0.01)
    return number


def retire_first_worker(dask, folder):
    eventually((folder / "starts").exists, "the first call starts")
    (address,) = dask.scheduler.workers
    dask.scale(2)
    dask.sync(dask.scheduler.retire_workers, workers=[address], close_workers=True)


def test_endless_map_of_short_calls_grows_an_adaptive_cluster(dask, create_pool):
    dask.adapt(minimum=0, maximum=3, interval="100ms")
    with create_pool() as pool:
        results = pool.imap(time.sleep, itertools.repeat(0.01))
        eventually(lambda: len(dask.scheduler.workers) == 3, "the cluster grows", timeout_s=90)
        assert next(results) is None
    eventually(lambda: not dask.scheduler.tasks, "the scheduler forgets the backlog")


def close_first_worker(dask, folder):
    eventually((folder / "starts").exists, "the first call starts")
    (worker,) = dask.workers.values()
    dask.scale(2)
    dask.loop.add_callback(worker.close)
    eventually(lambda: worker.status.name == "closing", "the worker closes")


@pytest.mark.parametrize("retire", [retire_first_worker, close_first_worker])
def test_retiring_worker_delivers_its_calls_without_a_retry(dask, create_pool, tmp_path, retire):
    dask.scale(1)
    with create_pool(retries=0) as pool:
        results = pool.map_async(partial(hold, tmp_path), range(20))
        retire(dask, tmp_path)
        (tmp_path / "open").touch()
        assert results.get(TIMEOUT_S) == list(range(20))
    assert sorted(map(int, (tmp_path / "starts").read_text().split())) == list(range(20))


def test_single_calls_that_wait_for_a_node_survive_a_retirement(dask, create_pool, tmp_path):
    dask.new_spec["options"]["nthreads"] = 6
    dask.scale(1)
    with create_pool(retries=0) as pool:
        results = [pool.apply_async(hold, [tmp_path, 0])]
        eventually((tmp_path / "starts").exists, "the first call starts")
        results += [pool.apply_async(hold, [tmp_path, number]) for number in range(1, 6)]
        (worker,) = dask.workers.values()
        attempts = worker.plugins["dsm_attempts"].attempts
        eventually(lambda: len(attempts) == 6, "all calls arrive")
        close_first_worker(dask, tmp_path)
        eventually(lambda: len(attempts) == 1, "the worker hands the waiting calls over")
        (tmp_path / "open").touch()
        assert [result.get(TIMEOUT_S) for result in results] == list(range(6))
    assert sorted(map(int, (tmp_path / "starts").read_text().split())) == list(range(6))


def test_call_that_outlasts_a_retirement_never_runs_twice_without_retries(
    dask, create_pool, tmp_path, monkeypatch
):
    monkeypatch.setattr(dask_attempts, "HANDOVER_S", 0.1)
    monkeypatch.setattr(dask_attempts, "SILENCE_S", 0.5)
    dask.scale(1)
    with create_pool(retries=0) as pool:
        result = pool.apply_async(hold, [tmp_path, 0])
        retire_first_worker(dask, tmp_path)
        with pytest.raises(dsm.WorkerLostError, match="retirement.*hold"):
            result.get(TIMEOUT_S)
    assert (tmp_path / "starts").read_text() == "0\n"


def test_other_number_of_nodes_is_refused_with_remedies_that_work(dask, create_pool, name):
    dask.scale(1)
    with create_pool() as pool:
        pool.apply(int)
    with create_pool(nodes=2) as pool:
        with pytest.raises(dsm.UsageError, match=rf"nodes=1, not 2.*cluster=.*dsm stop {name}"):
            pool.apply(int)
        end(name)
        assert pool.map(abs, [-1]) == [1]


def test_each_batch_job_on_a_host_has_its_own_cluster(tmp_path):
    def find_job(_):
        return os.environ["SLURM_JOB_ID"], dsm.current().name

    def enter_job():
        os.environ["SLURM_JOB_ID"] = "2"

    with start_scheduler() as client, start_host(client, tmp_path, SLURM_JOB_ID="1"):
        with HostsPool(client, nodes=1) as pool:
            assert pool.map(find_job, [0]) == [("1", "hosts.1")]
        client.run(enter_job)
        with HostsPool(client, nodes=1, linger=0) as pool:
            assert pool.map(find_job, [0]) == [("2", "hosts.2")]


def test_retiring_worker_leaves_the_unstarted_calls_of_a_batch_to_another(dask, name, tmp_path):
    dask.scale(1)
    with (
        distributed.Client(dask, set_as_default=False) as client,
        HostsExecutor(client, cluster=name, nodes=1, linger=0) as pool,
    ):
        pool._capacity.speeds[identify_function(hold), 1] = 1e-6, 6  # as after a quick map
        results = pool.map(partial(hold, tmp_path), range(6))
        eventually((tmp_path / "starts").exists, "the first call starts")
        (worker,) = dask.workers.values()
        (attempt,) = worker.plugins["dsm_attempts"].attempts.values()
        close_first_worker(dask, tmp_path)
        # The checks continue while the first call runs. Between two, the attempt sees the closing.
        with mock.patch.object(attempt, "check", wraps=attempt.check) as check:
            eventually(lambda: check.call_count >= 2, "the attempt has withdrawn the other calls")
        (tmp_path / "open").touch()
        assert list(results) == list(range(6))
        assert attempt.reply.spans == [(1, True), (5, False)]
    assert (tmp_path / "starts").read_text().split() == [*"012345"]


def test_worker_whose_address_has_a_host_name_runs_batches(dask, create_pool):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    dask.new_spec["options"].update(port=port, contact_address=f"tcp://localhost:{port}")
    dask.scale(1)
    with create_pool() as pool:
        assert pool.map_async(abs, [-1, -2]).get(TIMEOUT_S) == [1, 2]


def test_backlog_is_replaced_before_the_scheduler_fails_it(dask, create_pool):
    dask.scheduler.no_workers_timeout = 3
    dask.scale(1)
    with create_pool() as pool:
        results, seen = pool.imap(time.sleep, itertools.repeat(0.1)), set()

        def is_replaced():
            present = {task.key for task in dask.scheduler.unrunnable.copy()}
            seen.update(present)
            return present and len(seen) >= 3 * len(present)

        eventually(is_replaced, "the placeholders are replaced")
        assert next(results) is None
