"""`HostsPool` has the meaning of `mp.Pool`, on two hosts that each have their own /dev/shm."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import itertools
import math
import multiprocessing
import os
import queue
import signal
import threading
import time
from functools import partial
from multiprocessing.pool import MaybeEncodingError
from types import SimpleNamespace

import numpy as np
import pytest
from cluster_pools import check_keywords_of_maps, check_stop_iteration_drops_no_result
from dask_hosts import separate_hosts
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native import mp
from dsm_native.scale import HostsPool
from dsm_native.scale._batch_sizes import BatchSizes, Capacity
from dsm_native.scale._host_batches import BatchReply
from dsm_native.scale._messages import Batch


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with separate_hosts(tmp_path_factory.mktemp("hosts")) as started:
        yield started


@pytest.fixture
def create_pool(hosts):
    return partial(HostsPool, hosts.client, nodes=1, linger=0)


@pytest.fixture
def pool(create_pool):
    with create_pool() as opened:
        yield opened


@pytest.fixture(params=["mp", "hosts"])
def any_pool(request, create_pool):
    with mp.get_context("spawn").Pool(1) if request.param == "mp" else create_pool() as opened:
        yield opened


def read_outcomes(results):
    outcomes = []
    while True:
        try:
            outcomes.append(next(results))
        except StopIteration:
            return outcomes
        except Exception as error:
            outcomes.append(type(error))


def test_both_pools_give_the_same_results(any_pool):
    assert any_pool.apply(int, ["ff"], {"base": 16}) == 255
    assert any_pool.map(abs, range(-3000, 0)) == list(range(3000, 0, -1))
    assert any_pool.map(abs, []) == list(any_pool.imap(abs, [])) == []
    assert any_pool.starmap(max, [(1, 2), [4, 3], "ab"], 2) == [2, 4, "b"]
    assert any_pool.starmap_async(max, [(1, 2), "ab"]).get(TIMEOUT_S) == [2, "b"]
    assert sorted(any_pool.imap_unordered(abs, range(500), 7)) == list(range(500))
    # Each chunk has its own copy of the callable and of its items.
    assert list(any_pool.imap([1, 2, 3].pop, [0] * 50)) == [1] * 50
    assert any_pool.map([1, 2, 3].pop, [0] * 50, 2) == [1, 2] * 25
    assert any_pool.map(list.pop, [[1, 2]] * 50, 2) == [2, 1] * 25
    reused = {}
    source = (reused.update(number=number) or reused for number in range(500))
    assert list(any_pool.imap(dict, source)) == [{"number": number} for number in range(500)]


def test_both_pools_confine_an_error_to_its_chunk(any_pool):
    items = itertools.chain(["1"] * 500, ["x", "2", threading.Lock(), "3"], map({}.pop, [0]))
    expected = [1] * 500 + [ValueError, 2, TypeError, 3, KeyError]
    assert read_outcomes(any_pool.imap(int, items)) == expected
    assert read_outcomes(any_pool.imap(int, "123x56", 2)) == [1, 2, ValueError]
    assert read_outcomes(any_pool.imap(threading.Semaphore, [1])) == [MaybeEncodingError]
    with pytest.raises(ValueError, match="'x'"):
        any_pool.map(int, "1" + "x" * 5000)
    called = []
    any_pool.map_async(int, "12", None, called.append).wait(TIMEOUT_S)
    unread = any_pool.imap(abs, range(50), buffersize=2)
    failed = any_pool.apply_async(int, "x", error_callback=lambda it: called.append(type(it)))
    with pytest.raises(ValueError, match="still running"):
        any_pool.join()
    any_pool.close()
    any_pool.join()
    assert (called, failed.successful(), sum(unread)) == ([[1, 2], ValueError], False, 1225)
    with pytest.raises(ValueError, match="not running"):
        any_pool.imap(abs, [])


@pytest.mark.parametrize("size", [None, 1, 3])
def test_each_failure_takes_only_the_place_of_its_item(pool, size):
    check_keywords_of_maps(pool, size)
    check_stop_iteration_drops_no_result(pool, size)


def test_wrong_arguments_name_the_right_call(hosts):
    with pytest.raises(dsm.UsageError, match=r"HostsPool\(Client"):
        HostsPool(8)
    with pytest.raises(dsm.UsageError, match=r"HostsPool\(Client"):
        HostsPool()
    with pytest.raises(dsm.UsageError, match=r"processes.*HostsPool\(client.*nodes=N"):
        HostsPool(processes=4)
    with pytest.raises(TypeError, match="nodes=N"):
        HostsPool(hosts.client, 8)
    with pytest.raises(dsm.UsageError, match="processes.*nodes=N"):
        HostsPool(hosts.client, processes=8)
    with pytest.raises(dsm.UsageError, match="nodes"):
        HostsPool(hosts.client, nodes=0)


def test_report_counts_the_calls_of_its_pool_also_after_the_end(any_pool):
    assert any_pool.report().calls == 0
    any_pool.map(bytes, [bytes([at]) * 1000 for at in range(40)], 4)
    any_pool.apply(time.sleep, [0.05])
    any_pool.close()
    any_pool.join()
    report = any_pool.report()
    assert (report.calls, report.chunks, report.deaths, report.retries) == (41, 11, 0, 0)
    assert min(report.bytes_sent, report.bytes_received) >= 40_000
    assert sum(worker.calls for worker in report.workers) == 41
    assert report.slowest.seconds >= 0.05
    assert "calls: 41" in str(report)


def test_report_counts_killed_nodes_and_their_retries(create_pool):
    with create_pool(retries=1) as pool, pytest.raises(dsm.WorkerLostError):
        pool.map(signal.raise_signal, [signal.SIGKILL])
    report = pool.report()
    assert (report.calls, report.retries) == (2, report.deaths - 1)
    assert report.deaths in (1, 2)  # the second process may still have been exiting


def test_stacks_show_where_a_call_is_stuck(pool, tmp_path):
    def read_fifo():
        return (tmp_path / "fifo").read_text()

    assert pool.stacks() == "no worker is running"
    os.mkfifo(tmp_path / "fifo")
    result = pool.apply_async(read_fifo)
    with open(tmp_path / "fifo", "w") as fifo:
        eventually(lambda: '"fifo").read_text()' in pool.stacks(), "the stack has the line")
        assert "read_fifo for " in pool.stacks()
        fifo.write("done")
    assert result.get(TIMEOUT_S) == "done"
    assert pool.stacks().endswith(": waiting")


def test_map_sends_a_large_constant_once_per_chunk(pool):
    for constant in ("x" * 9000, (bytes(9000),), frozenset(range(900)), dsm.freeze([1] * 900)):
        results = pool.starmap(lambda it, _: it, [(constant, at) for at in range(80)])
        assert results == [constant] * 80
        assert len(set(map(id, results))) <= 8


def test_each_call_sees_the_etcd_revision_of_its_submitter(pool, monkeypatch):
    seen = {}
    monkeypatch.setattr("dsm_native.scale._session.observed_revisions", lambda: [*seen.items()])

    def read(item):
        from dsm_native._etcd.application import _received_revisions

        return item, _received_revisions["unopened"]

    items = [*range(500), "text", [1, 2], (3,), bytes(99_000)]
    for revision in 5, 6:
        seen["unopened"] = revision
        assert list(pool.imap(read, items)) == [(item, revision) for item in items]


def test_first_batches_have_a_chunk_for_each_node():
    engine = SimpleNamespace(count_slots=lambda: {"a": 2, "b": 2})
    (capacity := Capacity(engine, nodes=6)).refresh()
    sizes = BatchSizes(capacity)
    assert (sizes.window, sizes.size) == (4, 3)


def test_batches_grow_if_their_chunks_ran_side_by_side():
    engine = SimpleNamespace(count_slots=lambda: {"a": 1}, has_central_scheduler=True)
    (capacity := Capacity(engine, nodes=8)).refresh()
    sizes, reply = BatchSizes(capacity), BatchReply([0] * 8, 0.1, 10**8, width=8)
    reply.worker = reply.host = "a"
    sizes.adapt(reply)
    assert sizes.size > 16


def test_short_calls_take_two_batches_per_host_and_long_ones_all_slots():
    def reply_from_all(seconds):
        for worker in slots:
            reply = BatchReply([0], seconds, int(seconds * 1e9), width=8)
            reply.worker, reply.host = worker, worker[0]
            sizes.adapt(reply)

    slots = {f"{host}{number}": 1 for host in "ab" for number in range(8)}
    engine = SimpleNamespace(count_slots=slots.copy, has_central_scheduler=True)
    (capacity := Capacity(engine, nodes=1)).refresh()
    sizes, running = BatchSizes(capacity), []
    reply_from_all(0.001)
    while len(running) < sizes.window:
        running.append((sizes.follow(running), math.inf))
    assert sorted(host.workers[0] for host, _ in running) == ["a0", "a0", "b0", "b0"]
    sizes.follow([(running[0][0], 0.0), *running[1:]])  # one batch is overdue
    assert sizes.window == 5
    reply_from_all(10)
    assert (sizes.follow([]), sizes.window, sizes.size) == (None, 16, 1)


def test_each_encoding_of_items_and_results_preserves_the_value(pool, hosts):
    point = dataclasses.make_dataclass("Point", ["x"])
    values = [None, 1 << 80, "", "\ud800", b"", (1,), [b"x"], {"calls": []}, {3}, np.float32(1)]
    values += [point(1), [point(2)] * 9000, "x" * 99_000, bytes(99_000), dsm.freeze([1]), abs]
    results = list(pool.imap(lambda it: it, values * 3))
    assert [(type(it), it) for it in results] == [(type(it), it) for it in values * 3]
    arrays = pool.map(lambda it: np.add(it, 1, out=it), [np.zeros(3), np.zeros(99_000)])
    assert all(array.all() and array.flags.writeable for array in arrays)
    with pytest.raises(dsm.UsageError, match="dependencies"):
        pool.map(repr, [hosts.create_future()])


def test_functions_and_items_see_the_globals_of_the_initializer(create_pool):
    script = {"__name__": "__main__", "rate": None}
    exec("def load(it):\n global rate\n rate = it", script)
    exec("class Item:\n def read(self): return rate", script)
    exec("def use(item): return rate, item.read()", script)
    with create_pool(script["load"], [7]) as pool:
        for size in (1, 2000):
            items = [script["Item"]() for _ in range(2000)]
            assert set(pool.imap(script["use"], items, size)) == {(7, 7)}


def test_input_may_wait_for_earlier_results(pool):
    inbox = queue.SimpleQueue()
    results = pool.imap(abs, itertools.chain(range(3000), iter(inbox.get, None)))
    assert [results.next(TIMEOUT_S) for _ in range(3000)] == list(range(3000))
    with pytest.raises(multiprocessing.TimeoutError):
        results.next(0.01)
    for number in range(3):
        inbox.put(-number)
        assert results.next(TIMEOUT_S) == number
    inbox.put(None)
    assert list(results) == []


def test_buffersize_bounds_the_chunks_that_are_taken(pool):
    taken = []
    source = (taken.append(number) or number for number in itertools.count())
    for read in itertools.islice(pool.imap(abs, source, buffersize=10), 60):
        assert len(taken) <= read + 1 + 10


def test_endless_input_pauses_while_its_results_are_unread(pool):
    results = pool.imap(bytes, itertools.repeat(1 << 20))
    stream = results._stream
    eventually(lambda: stream._is_full() and not stream._batch_count, "the stream pauses")
    assert stream._arrived < 100
    assert sum(map(len, itertools.islice(results, 100))) == 100 << 20
    pool.terminate()
    with pytest.raises(ValueError, match="not running"):
        list(results)


def test_dask_retains_no_large_batch_in_its_logs(pool, hosts):
    if not hasattr(hosts.client, "scheduler"):
        pytest.skip("the test inspects Dask's scheduler")
    assert sum(pool.imap(len, map(bytes, [99_000] * 20))) == 20 * 99_000
    logged = [one.entries for one in gc.get_objects() if type(one) is Batch]
    assert all(len(calls) < 99_000 for calls in logged if type(calls) is bytes)


def test_slow_calls_after_quick_ones_spread_and_run_once(pool, tmp_path):
    def work(number):
        if number >= 5000:
            (tmp_path / str(number)).touch(exist_ok=False)
            (tmp_path / f"host{os.stat('/dev/shm').st_dev}").touch()
            if len(list(tmp_path.glob("host*"))) < 2:
                time.sleep(0.2)
        return number

    assert list(pool.imap(work, range(5200))) == list(range(5200))
    assert len(list(tmp_path.glob("host*"))) == 2


def test_crashing_call_in_a_batch_starts_once_and_fails_alone(pool, tmp_path):
    def work(number):
        if number == 2500:
            (tmp_path / os.urandom(8).hex()).touch()
            time.sleep(0.5)  # so that its host returns the rest of the batch
            os.kill(os.getpid(), signal.SIGKILL)
        return number

    expected = [*range(2500), dsm.WorkerLostError, *range(2501, 3000)]
    assert read_outcomes(pool.imap(work, range(3000))) == expected
    assert len(os.listdir(tmp_path)) == 1


def test_task_timeout_covers_one_call_of_a_chunk(create_pool):
    with create_pool(task_timeout=3, retries=0) as pool:
        assert pool.map([1, 2].pop, [0] * 9, 2) == [1, 2] * 4 + [1]
        assert read_outcomes(pool.imap(int, "12x4", 2)) == [1, 2, ValueError]
        outcomes = read_outcomes(pool.imap(time.sleep, [0.1] * 32 + [0, 1000, 0], 32))
    assert outcomes == [None] * 32 + [dsm.TaskTimeoutError]


def test_terminate_frees_the_hosts_and_spares_the_calls_of_other_pools(create_pool, tmp_path):
    def wait(name):
        (tmp_path / name).touch()
        while (tmp_path / name).exists():
            time.sleep(0.01)
        return name

    with create_pool() as other:
        spared = other.apply_async(wait, ["spared"])
        eventually((tmp_path / "spared").exists, "the first call starts")
        with create_pool() as pool:
            for _ in range(2):
                pool.apply_async(wait, ["ended"])
            eventually((tmp_path / "ended").exists, "the other host is busy too")
        assert other.apply_async(abs, [-1]).get(TIMEOUT_S) == 1
        (tmp_path / "spared").unlink()
        assert (spared.get(TIMEOUT_S), other.report().deaths) == ("spared", 0)


def test_stream_with_retries_survives_a_killed_host(create_pool, hosts, tmp_path, caplog):
    victim, reached, killed = hosts.names[0], tmp_path / "reached", tmp_path / "killed"

    def work(number):
        while number > 2000 and os.environ["DSM_HOST"] == victim and not killed.exists():
            reached.touch()
            time.sleep(0.01)
        return -number

    pool = create_pool(retries=1)
    results, read = pool.imap(work, itertools.count()), []

    def is_reached():
        with contextlib.suppress(multiprocessing.TimeoutError):
            while True:
                read.append(results.next(0))
        return reached.exists()

    eventually(is_reached, "the host runs a batch", timeout_s=90)
    hosts.kill(victim)
    killed.touch()
    read += itertools.islice(results, 600_000)  # more than was under way
    pool.terminate()
    assert read == list(range(0, -len(read), -1))
    assert "lost, so its calls" in caplog.text
