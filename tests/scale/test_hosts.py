"""Calls on two hosts behave like those of one cluster's executor, despite kills."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import queue
import signal
import sys
import threading
import time
from concurrent import futures
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
from etcd_members import etcd
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native._native.values.record_codec import loads
from dsm_native.scale import HostsExecutor
from dsm_native.scale._dask_attempts import install_attempts
from dsm_native.scale._host_batches import BatchReply


@pytest.fixture
def pool(hosts):
    with HostsExecutor(hosts.client, linger=0, nodes=2) as opened:
        yield opened


def host(_=None):
    return dsm.current().name


def test_hosts_executor_behaves_like_other_executors(pool, tmp_path):
    assert pool.submit(divmod, 7, 2).result() == (3, 1)
    assert pool.submit(sorted, [1, 3, 2], reverse=True).result() == [3, 2, 1]
    assert list(pool.map(pow, range(5), [2] * 5)) == [0, 1, 4, 9, 16]
    assert list(pool.map(lambda number: -number, range(3000))) == [-n for n in range(3000)]
    assert list(pool.map(abs, (n for n in range(50)), chunksize=7, buffersize=2)) == list(range(50))
    done = []
    assert list(pool.map(abs, range(100), progress=done.append)) == list(range(100))
    assert sum(done) == 100
    with pytest.raises(futures.TimeoutError):
        list(pool.map(eventually, [(tmp_path / "go on").exists], ["it goes on"], timeout=0.01))
    (tmp_path / "go on").touch()
    with pytest.raises(dsm.UsageError):
        HostsExecutor(object())


class Idle:
    """An engine with one slot, whose batches are controlled by the test."""

    client = open_board = None
    has_central_scheduler = can_withdraw = True

    def __init__(self):
        self.board, self.batches = mock.Mock(select=lambda _: []), queue.Queue()

    def submit(self, workers, retries, run, batch):
        future = futures.Future()
        future.entries, future.retries = pickle.loads(batch.entries), retries
        future.limit_s = batch.limit_s
        self.batches.put(future)
        return future

    def take(self):
        return self.batches.get(timeout=TIMEOUT_S)

    def count_slots(self):
        return {"worker": 1}

    def withdraw(self, batch):
        return True

    def is_loss(self, error):
        return False

    def watch_connection(self):
        return bool

    def publish(self, key, pieces):
        self.key = key

    def create_backlog(self):
        return None


def finish(batch, seconds=0.001, width=1):
    reply = BatchReply([1] * len(batch.entries), seconds, int(seconds * 1e9), width)
    reply.readings, reply.worker, reply.host = {}, "worker", "host"
    batch.set_result(reply)


@pytest.fixture
def idle(monkeypatch):
    engine = Idle()
    monkeypatch.setattr("dsm_native.scale._executor.engine_of", lambda _: engine)
    return engine


def test_all_results_are_available_after_shutdown(idle):
    with HostsExecutor(None) as pool:
        future = pool.submit(abs, 1)
        threading.Thread(target=finish, args=[idle.take()]).start()
    assert future.result(0) == 1
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_shutdown_leaves_no_request_to_the_scheduler_under_way(idle, monkeypatch):
    monkeypatch.setattr("dsm_native.scale._parcels.WAIT_S", TIMEOUT_S)
    deleted = []
    idle.client, idle.board.delete = object(), lambda key: deleted.append(time.sleep(0.05) or key)
    with HostsExecutor(None) as pool:
        pool.submit(abs, 1)
        finish(idle.take())
    assert deleted == [idle.key]


def test_unsupported_task_control_is_refused(idle):
    with pytest.raises(dsm.UsageError, match="memory_limit"):
        HostsExecutor(None, memory_limit="1G")
    pool = HostsExecutor(None)
    future = pool.submit(abs, 1)
    with pytest.raises(dsm.UsageError, match="dependencies"):
        pool.submit(abs, future)
    with pytest.raises(dsm.UsageError, match="interrupt"):
        future.interrupt()
    assert future.cancel()


def test_call_that_has_not_started_can_be_cancelled(idle):
    pool = HostsExecutor(None)
    sent = [pool.submit(abs, 1) for _ in range(9)]  # two are in batches
    results = pool.map(abs, range(9))
    assert sent[0].cancel()
    assert sent[-1].cancel()
    pool.shutdown(cancel_futures=True)
    assert futures.wait(sent, 0).done == {one for one in sent if one.cancelled()} == {*sent}
    with pytest.raises(futures.CancelledError):
        next(results)


@pytest.mark.parametrize(("seconds", "size"), [(0.0001, 8), (1, 1)])
def test_only_quick_calls_share_a_batch(idle, seconds, size):
    pool = HostsExecutor(None)
    sent = [pool.submit(abs, 1) for _ in range(11)]
    assert sent[5].cancel()
    finish(idle.take(), seconds)
    assert [len(idle.take().entries) for _ in range(2)] == [1, size]
    pool.abandon()
    pool.shutdown()


def test_waiting_calls_of_several_functions_are_sent_in_their_order(idle):
    with HostsExecutor(None) as pool:
        for number in range(8):
            pool.submit(abs if number < 6 else str, number)
        batches = []
        while len(batches) < 8:
            batches.append(idle.take())
            if len(batches) > 1:  # until then, the later calls wait
                finish(batches[-2], seconds=1)
        finish(batches[-1])
    assert [loads(batch.entries[0])[0] for batch in batches] == [(number,) for number in range(8)]


def test_callback_can_wait_for_a_call_that_is_not_sent_yet(idle):
    seen = []
    with HostsExecutor(None) as pool:
        sent = [pool.submit(abs, 1) for _ in range(4)]
        sent[0].add_done_callback(lambda _: seen.append(sent[-1].result(TIMEOUT_S)))
        sent[1].add_done_callback(seen.append)
        for _ in sent:
            finish(idle.take(), seconds=1)
    assert seen == [1, sent[1]]


def test_map_with_a_chunksize_of_one_uses_all_slots_for_short_calls(idle):
    idle.count_slots = lambda: {"worker": 8}
    with HostsExecutor(None, nodes=8) as pool:
        results = pool.map(abs, range(24), chunksize=1)
        for _ in range(3):
            for batch in [idle.take() for _ in range(8)]:
                finish(batch, seconds=0.1, width=8)
    assert list(results) == [1] * 24


def test_refills_of_a_buffer_share_a_batch_that_occupies_all_nodes(idle, monkeypatch):
    monkeypatch.setattr("dsm_native.scale._batch_sizes.OVERRUN_S", 1000)  # on a busy machine too
    idle.count_slots = lambda: {"worker": 8}
    with HostsExecutor(None, nodes=8) as pool:
        results = pool.map(abs, iter(range(16)), buffersize=8)
        (stream,) = pool._calls.streams
        for batch in [idle.take() for _ in range(8)]:
            finish(batch, seconds=0.1, width=8)
        eventually(lambda: stream._arrived == 8, "all replies are read")
        assert [next(results) for _ in range(8)] == [1] * 8  # each one admits another item
        sizes = []
        while sum(sizes) < 8:
            sizes.append(len((batch := idle.take()).entries))
            finish(batch, seconds=0.1, width=8)
        assert len(sizes) <= 4  # only the two lanes' first batches can be small
        assert list(results) == [1] * 8


def test_host_soon_returns_a_batch_whose_size_trusts_an_earlier_map(idle):
    batches = []
    with HostsExecutor(None) as pool:
        for _ in range(2):
            results, count = pool.map(abs, range(9)), 0
            while count < 9:
                batches.append(batch := idle.take())
                count += len(batch.entries)
                finish(batch, seconds=1e-5)
            assert list(results) == [1] * 9
    *earlier, last = batches
    assert len(last.entries) == 9
    assert last.limit_s < min(batch.limit_s for batch in earlier) / 4


def test_calls_of_a_lost_batch_use_one_retry_each(idle):
    pool = HostsExecutor(None, retries=1)
    sent = [pool.submit(abs, 1) for _ in range(9)]
    finish(idle.take())
    second = idle.take()
    for _ in range(2):
        batch = idle.take()
        assert (len(batch.entries), batch.retries, second.retries) == (7, 0, 1)
        batch.set_exception(dsm.WorkerLostError())
    finish(second)
    pool.shutdown()
    assert [type(one.exception()) for one in sent[2:]] == [dsm.WorkerLostError] * 7


def test_many_calls_of_several_functions_get_their_own_outcomes(pool):
    def halve(number, *, by=2):
        return number // by

    sent = [
        (pool.submit(abs, -n), pool.submit(halve, n, by=n % 50), pool.submit(lambda n=n % 3: [n]))
        for n in range(120)
    ]
    for n, (first, second, third) in enumerate(sent):
        assert (first.result(), third.result()) == (n, [n % 3])
        if n % 50:
            assert second.result() == n // (n % 50)
        else:
            assert type(second.exception()) is ZeroDivisionError
            assert not hasattr(second.exception(), "__notes__")


def test_blocked_call_holds_up_no_other_call_of_its_batch(pool, tmp_path, caplog, monkeypatch):
    def work(number):
        (tmp_path / str(number)).touch(exist_ok=False)
        logging.getLogger("work").warning("%d", number)
        if number == 150:
            eventually((tmp_path / "go on").exists, "the test goes on", timeout_s=60)
        return bytes(100_000 if number == 149 else 1)

    monkeypatch.setattr("dsm_native.scale._call_queue.CALLS_S", 1000)  # on a busy machine too
    pool.submit(int).result()
    sent = [pool.submit(work, number) for number in range(200)]
    blocked = sent.pop(150)
    assert not futures.wait(sent, 30).not_done
    assert sum(len(one.result()) for one in sent) == 100_198
    assert {*map(str, range(200))} - {*caplog.messages} <= {"150"}
    eventually((tmp_path / "150").exists, "the blocked call starts")
    assert not blocked.cancel()
    (tmp_path / "go on").touch()
    assert blocked.result() == b"\0"
    assert sum(record.name == "work" for record in caplog.records) == 200


def test_shutdown_returns_when_its_calls_are_abandoned(idle):
    pool = HostsExecutor(None)
    pool.map(abs, [1], chunksize=1)
    ending = threading.Thread(target=pool.shutdown, daemon=True)
    ending.start()
    ending.join(0.1)  # usually enough for it to start waiting
    assert ending.is_alive()
    pool.abandon()
    ending.join(20)
    assert not ending.is_alive()


def test_ctrl_c_ends_the_block(idle):
    with pytest.raises(KeyboardInterrupt), HostsExecutor(None) as pool:  # noqa: PT012
        future = pool.submit(abs, 1)
        raise KeyboardInterrupt
    assert future.cancelled()


ENDING = """
import pathlib, signal, sys, time
from dsm_native.scale import HostsExecutor
def save(number, folder=sys.argv[1]):
    time.sleep(0.05)
    pathlib.Path(folder, str(number)).touch()
def hold(folder=sys.argv[1]):
    while not pathlib.Path(folder, "released").exists():
        time.sleep(0.01)
def catch_ctrl_c(wait):
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    try: wait()
    except KeyboardInterrupt: pass
pool = HostsExecutor(client, linger=0, nodes=2)
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("ending", "count"),
    [
        ("pool.submit(save, 0); pool.executor().map(save, range(1, 6))", 6),
        ("try: pool.submit(save, 0).result(0)\nexcept TimeoutError: pass", 1),
        ("pool.submit(hold); 1 / 0", 0),
        ("future = pool.submit(hold); catch_ctrl_c(future.result)", 0),
        ("pool.submit(hold); catch_ctrl_c(pool.map(hold, sys.argv[1:]).__next__)", 0),
        ("pool.submit(hold); getattr(client, 'close', client.shutdown)()", 0),
    ],
)
def test_only_a_normal_exit_finishes_the_calls(pool, hosts, tmp_path, ending, count):
    try:
        run(hosts.connection + ENDING + ending, str(tmp_path))
        assert len(os.listdir(tmp_path)) == count
    finally:
        (tmp_path / "released").touch()


def test_only_a_call_that_has_not_started_can_be_withdrawn():
    async def run_steps():
        scheduler = SimpleNamespace(handlers={}, tasks={}, workers={"worker": None})
        install_attempts(scheduler)
        serve = scheduler.handlers["dsm_attempts"]
        assert (await serve("worker", "started"))["step"] == "start"
        withdrawn = [(await serve(run=run))["withdrawn"] for run in ("started", "waiting")]
        assert (withdrawn, (await serve("worker", "waiting"))["step"]) == ([False, True], "cancel")

    asyncio.run(run_steps())


def test_errors_come_with_their_trace(pool):
    class WrongError(Exception):
        pass

    def fail(number):
        if number == 3:
            raise WrongError(number)
        return number

    with pytest.raises(WrongError) as caught:
        pool.submit(fail, 3).result()
    assert "in fail" in str(caught.value.__cause__)
    results = pool.map(fail, range(5))
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(WrongError, match="item 3 of the map"):
        next(results)
    with pytest.raises((TypeError, AttributeError)):
        pool.submit(abs, threading.Lock())


def test_calls_find_their_hosts(pool, hosts):
    hosts.wait_for_all()  # another test may have killed one
    assert set(pool.map(host, range(60), chunksize=1)) == set(hosts.names)
    for name, at in zip(sorted(hosts.names), pool.hosts, strict=True):
        assert pool.at(host=at).submit(host).result() == name
    assert len({pool.at(near="matrix").submit(host).result() for _ in range(5)}) == 1
    assert len({pool.at(near=key).submit(host).result() for key in range(20)}) == 2
    with pytest.raises(dsm.UsageError):
        pool.at(host="nowhere")
    for dropped in ({"near": "matrix"}, {"region": {}}):
        with pytest.raises(dsm.UsageError, match="either host="):
            pool.at(host=pool.hosts[0], **dropped)


def test_initializers_and_timeouts(pool):
    def prepare(word):
        os.environ["PREPARED"] = word

    with pool.executor(initializer=prepare, initargs=("yes",), task_timeout=1) as prepared:
        assert prepared.submit(os.getenv, "PREPARED").result() == "yes"
        with pytest.raises(dsm.TaskTimeoutError):
            prepared.submit(time.sleep, 60).result()
        assert prepared.submit(os.getenv, "PREPARED").result() == "yes"


def test_hosts_get_the_initializer_as_it_was_when_the_executor_was_created(pool):
    script = {"__name__": "__main__"}
    exec("def load(rows):\n global ROWS; ROWS = rows", script)
    with pool.executor(initializer=script["load"], initargs=(rows := [],)) as prepared:
        rows.append(1)
        assert prepared.submit(eval("lambda: ROWS", script)).result() == []


def test_each_executor_runs_its_initializer(hosts):
    def prepare(word):
        os.environ["PREPARED"] = word

    for word in "aba":
        settings = {"initializer": prepare, "initargs": (word,), "linger": 0, "nodes": 2}
        with HostsExecutor(hosts.client, **settings) as prepared:
            at = prepared.at(host=prepared.hosts[0])
            assert {at.submit(os.getenv, "PREPARED").result() for _ in range(3)} == {word}


def test_calls_and_results_carry_the_etcd_session(pool):
    with etcd(1) as members, dsm.open(f"{members.address}/seen", host="unused") as shop:

        def change(url):
            with dsm.open(url) as there:
                before = there.session().token()
                there["key"] = 2
                return before, there.session().token()

        shop["key"] = 1
        before = shop.session().token()
        assert pool.submit(change, shop.url).result() == (before, shop.session().token())


def test_calls_read_instances_of_the_scripts_classes_from_etcd(pool, monkeypatch):
    def define(name, **members):
        kind = type(name, (), {"__module__": "__main__", **members})
        monkeypatch.setattr(sys.modules["__main__"], name, kind, raising=False)
        return kind

    def store(_):  # it does not refer to the class
        with dsm.open(url, lock_timeout=60) as there:
            there["last"] = job = there.queue("jobs").get_nowait()
        return job.version

    define("Unused", lock=threading.Lock())
    with etcd(1) as members:
        url = f"{members.address}/classes?allow_pickle=true"
        with dsm.open(url, lock_timeout=60) as shop:
            for version in range(2):
                kind = define("Job", version=version)
                for _ in range(3):
                    shop.queue("jobs").put(kind())
                assert [pool.submit(store, 0).result(), *pool.map(store, [0, 0])] == [version] * 3
                assert type(shop["last"]) is kind


def test_a_chunk_with_state_runs_in_order_on_one_copy(pool):
    seen = []  # five chunks, so that one of the four nodes gets two
    by_item = pool.map(lambda own: own.append(0) or len(own), [seen] * 30, chunksize=6)
    by_function = pool.map(lambda _: seen.append(0) or len(seen), range(30), chunksize=6)
    assert list(by_item) == list(by_function) == [1, 2, 3, 4, 5, 6] * 5


def test_only_the_items_of_one_map_share_a_copy_of_a_callable_object(pool):
    class Count:
        calls = 0

        def __call__(self, _):
            self.calls += 1
            return self.calls

    # Each pair of a worker and a node has its own copy.
    assert max(pool.map(Count(), range(100))) > 1
    assert [pool.submit(Count(), 0).result() for _ in range(5)] == [1] * 5
    assert [next(pool.map(Count(), [0])) for _ in range(5)] == [1] * 5


@pytest.mark.parametrize(("chunksize", "is_shared"), [(None, True), (10, True), (1, False)])
def test_quick_items_share_a_batch_unless_the_chunksize_is_one(idle, chunksize, is_shared):
    with HostsExecutor(None) as pool:
        results, sizes = pool.map(abs, range(20), chunksize=chunksize), []
        while sum(sizes) < 20:
            sizes.append(len((batch := idle.take()).entries))
            finish(batch)
    assert (max(sizes) > 1, list(results)) == (is_shared, [1] * 20)


@pytest.mark.parametrize("buffersize", [None, 2])
def test_only_later_chunks_of_a_map_share_an_object(pool, buffersize):
    def count(own):
        own.append(0)
        return len(own) + 0 // (len(own) - 5)

    items = ([] if number < 6 else shared for shared in [[]] for number in range(12))
    results = pool.map(count, items, chunksize=3, buffersize=buffersize)
    assert list(results) == [1] * 7 + [2, 3, 1, 2, 3]
    results = pool.map(count, [[] for _ in range(6)] + [[]] * 6, chunksize=6, buffersize=buffersize)
    assert [next(results) for _ in range(10)] == [1] * 7 + [2, 3, 4]
    with pytest.raises(ZeroDivisionError, match="item 10 of the map"):
        next(results)


def test_each_encoding_of_calls_and_results_preserves_the_value(pool):
    values = [
        1,
        1 << 80,
        -0.0,
        True,
        None,
        "\ud800",
        "x" * 200_000,
        b"",
        (1,),
        [1, []],
        {},
        OSError(),
    ]
    assert repr(list(pool.map(lambda one: one, values))) == repr(values)
    rows = list(zip(values, values, strict=True))
    assert repr(list(pool.map(lambda *row: row, values, iter(values)))) == repr(rows)
    assert list(pool.map(abs, range(4000))) == list(range(4000))
    assert list(pool.map(abs)) == list(pool.map(abs, [])) == []

    def refill():
        block = np.empty(20_000)
        for number in range(3):
            block[:] = number
            yield block

    results = list(pool.map(lambda block: block.__iadd__(1), refill()))
    assert [set(block.__imul__(2)) for block in results] == [{2}, {4}, {6}]


def test_engine_futures_are_refused_as_arguments(pool, hosts):
    future = hosts.create_future()
    for call in (
        lambda: pool.submit(abs, future),
        lambda: pool.submit(dict, value=future),
        lambda: pool.map(abs, [future]),
        lambda: pool.map([].append, [future] * 2, chunksize=2),
    ):
        with pytest.raises(dsm.UsageError, match=r"pool\.broadcast"):
            call()


def test_local_handle_on_its_own_host_works_without_a_warning(pool, name, caplog):
    with dsm.Cluster(nodes=1, name=name) as here:  # these hosts share this /dev/shm
        counter = here.counter("done")
        assert pool.submit(lambda: counter.add() and counter).result().get() == 1
    assert "another host" not in caplog.text


def test_submit_sends_the_current_globals_of_a_function(pool):
    script = {"__name__": "__main__"}
    exec("def read(): return value", script)
    for value in (1, 1, 2, [3], 2):
        script["value"] = value
        assert pool.submit(script["read"]).result() == value


def test_call_that_exits_affects_no_other(pool):
    results = pool.map(lambda code: code and sys.exit(code), [0, 3], chunksize=2, timeout=60)
    assert next(results) == 0
    with pytest.raises(SystemExit):
        next(results)


def test_an_initializer_that_failed_breaks_no_later_executor(pool, tmp_path):
    def call():
        with pool.executor(initializer=os.stat, initargs=(tmp_path / "model",)) as prepared:
            return prepared.at(host=pool.hosts[0]).submit(abs, -1).result()

    with pytest.raises(dsm.InitializerError):
        call()
    (tmp_path / "model").touch()
    assert call() == 1


def test_running_call_is_not_reported_as_cancelled(pool, tmp_path):
    def work():
        (tmp_path / "begun").touch()
        eventually((tmp_path / "go on").exists, "the test goes on", timeout_s=60)

    future = pool.submit(work)
    eventually((tmp_path / "begun").exists, "it has begun", timeout_s=60)
    cancelled = future.cancel()
    pool.shutdown(wait=False, cancel_futures=True)
    (tmp_path / "go on").touch()
    assert not cancelled
    assert future.result() is None


def test_cancelled_call_never_runs(pool, tmp_path):
    def work(number):
        (tmp_path / str(number)).touch()
        eventually((tmp_path / "go on").exists, "the test goes on", timeout_s=60)

    sent = [pool.submit(work, number) for number in range(pool.node_count + 2)]
    cancelled = [future.cancel() for future in sent]
    (tmp_path / "go on").touch()
    pool.shutdown()
    assert cancelled == [not (tmp_path / str(number)).exists() for number in range(len(sent))]


def test_items_of_a_generator_are_sent_together(pool):
    chunks = []
    assert sum(pool.map(abs, (1 for _ in range(200)), progress=chunks.append)) == 200
    assert len(chunks) < 50


def test_a_call_that_kills_its_node(pool, tmp_path):
    def work(number):
        if number == 5 and not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return number

    with pool.executor(retries=1) as again:
        assert list(again.map(work, range(10))) == list(range(10))
    with pytest.raises(dsm.WorkerLostError):
        pool.submit(os.kill, 0, signal.SIGKILL).result()  # its own group of processes


@pytest.mark.parametrize("chunksize", [None, 4])
@pytest.mark.parametrize("create", [int, np.array])
def test_crash_in_a_map_names_its_item_and_function(pool, chunksize, create):
    def work(number, _shared):
        return os.kill(os.getpid(), signal.SIGKILL) if number == 6 else number

    with pytest.raises(dsm.WorkerLostError, match=r"(?s)work on item 6.*item 6 of"):
        list(pool.map(work, range(9), [create(0)] * 9, chunksize=chunksize))


@pytest.mark.parametrize("retries", [0, 1])
def test_a_host_is_killed(pool, hosts, tmp_path, retries):
    """Its calls restart on the other host, unless retries are disabled."""

    def work(number):
        with open(tmp_path / "begun", "a") as file:
            print(dsm.current().name, file=file)
        deadline = time.monotonic() + 30
        while not (tmp_path / "go on").exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        return number

    def started_tasks():
        file = tmp_path / "begun"
        return file.read_text().splitlines() if file.exists() else []

    with pool.executor(retries=retries) as again:
        sent = [again.submit(work, number) for number in range(2)]
        eventually(lambda: len(started_tasks()) == 2, "both have begun", timeout_s=60)
        victim = started_tasks()[0]
        lost = started_tasks().count(victim)
        hosts.kill(victim)
        (tmp_path / "go on").touch()
        came = [future.exception() or future.result() for future in sent]
    if retries:
        assert came == [0, 1]
        assert len(started_tasks()) == 2 + lost
    else:
        assert [type(each) for each in came].count(dsm.WorkerLostError) == lost
        assert len(started_tasks()) == 2


def test_lost_batch_repeats_only_its_unreported_calls(pool, hosts, tmp_path, monkeypatch):
    def work(number):
        with open(tmp_path / str(number), "a") as file:
            print(dsm.current().name, file=file)
        if number == 90:
            eventually((tmp_path / "go on").exists, "the test goes on", timeout_s=60)
        return number

    hosts.wait_for_all()
    monkeypatch.setattr("dsm_native.scale._call_queue.CALLS_S", 1000)
    with pool.executor(retries=1) as again:
        sent = [again.submit(work, number) for number in range(100)]
        assert not futures.wait(sent[:90] + sent[91:], 60).not_done
        eventually(lambda: (tmp_path / "90").exists() and (tmp_path / "90").read_text(), "a start")
        hosts.kill((tmp_path / "90").read_text().strip())
        (tmp_path / "go on").touch()
        assert [one.result() for one in sent] == list(range(100))
    starts = [(tmp_path / str(number)).read_text().count("\n") for number in range(100)]
    assert starts == [1] * 90 + [2] + [1] * 9


def test_joblib(pool):
    joblib = pytest.importorskip("joblib")
    pytest.importorskip("dsm_native.joblib_backend")
    with joblib.parallel_config("dsm_native", n_jobs=-1, cluster=pool):
        found = joblib.Parallel(n_jobs=-1)(joblib.delayed(pow)(n, 2) for n in range(40))
    assert found == [n * n for n in range(40)]


def test_current_cluster_refuses_its_objects_only_while_an_application_is_open(pool):
    def count(is_nested):
        assert isinstance(cluster := dsm.current(), dsm.Cluster)
        return cluster.submit(count, False).result() if is_nested else cluster.counter("n").add()

    with etcd(1) as members, dsm.open(f"{members.address}/orders", host="unused"):
        for is_nested in False, True:
            with pytest.raises(dsm.UsageError, match=r"counter.*'orders'.*\.host"):
                pool.submit(count, is_nested).result()
        with pytest.raises(dsm.UsageError, match="'orders'"):
            pool.submit(lambda: dsm.current()["key"]).result()
    assert pool.submit(count, True).result()


def test_hosts_share_regions_in_etcd(pool):
    with etcd(1) as members, dsm.open(f"{members.address}/shop", host="unused") as shop:
        visits = shop.region("visits", consistency="causal")

        def visit(number):
            visits[number] = dsm.current().name
            return visits.add("count")

        assert max(pool.map(visit, range(40), chunksize=4)) == 40
        assert shop.region("visits")["count"] == 40
        assert len(shop.region("visits")) == 41


def test_a_large_function_outlives_the_host_that_had_it(pool, hosts, tmp_path):
    table = bytes(100_000)

    def work(at):
        (tmp_path / dsm.current().name).touch()
        eventually((tmp_path / "go on").exists, "the test goes on", timeout_s=60)
        return table[at]

    results = pool.executor(retries=1).map(work, [0])
    eventually(lambda: os.listdir(tmp_path), "it has begun", timeout_s=60)
    hosts.kill(*os.listdir(tmp_path))
    (tmp_path / "go on").touch()
    assert list(results) == [0]


def test_tasks_see_the_globals_of_their_initializer(pool):
    script = {"__name__": "__main__", "model": None}
    exec("def load(it):\n global model\n model = it\ndef use(): return model", script)
    with pool.executor(initializer=script["load"], initargs=(7,)) as prepared:
        assert prepared.submit(script["use"]).result() == 7
        assert list(prepared.map(lambda given: given(), [script["use"]] * 3)) == [7] * 3


def test_broadcast_outlives_the_only_host_that_had_it(hosts):
    hosts.wait_for_all()
    with HostsExecutor(hosts.client, linger=0, nodes=2, retries=3) as pool:
        model = pool.broadcast(np.ones(100_000))
        with pytest.raises(dsm.UsageError, match="pass the value itself"):
            pickle.dumps(model)
        victim = pool.submit(host, model).result()
        hosts.kill(victim)

        def has_returned():
            calls = pool.map(lambda _: (dsm.current().name, model.sum()), range(8), chunksize=1)
            return (victim, 100_000) in list(calls)

        eventually(has_returned, "the host has the value again", timeout_s=90)
