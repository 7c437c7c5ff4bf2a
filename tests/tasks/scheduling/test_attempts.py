"""A timeout or an interrupt ends only its own attempt, and `max_workers` counts running tasks."""

import os
import signal
import sys
from functools import partial

import pytest
from children import Child
from logged_calls import crash, guard, hold, nap, note, pids_of
from processes import TIMEOUT_S, await_exit, eventually, node_pids, run, stop

import dsm_native as dsm

SHORT, LONG = {"task_timeout": 0.2, "retries": 0}, {"task_timeout": 600, "retries": 0}


@pytest.fixture
def log(tmp_path):
    return str(tmp_path / "log")


def await_start(log, label):
    eventually(lambda: pids_of(log, label), f"{label} starts")
    return pids_of(log, label)[0]


def await_nodes(cluster):
    """Return the nodes' pids. A deputy answers while a node has a task of an earlier test."""

    def ask():
        pids[:] = [cluster.submit(os.getpid, node=it).result() for it in range(cluster.node_count)]
        return {*pids} <= {*node_pids(cluster.name)}

    pids = []
    eventually(ask, "the nodes answer")
    return pids


@pytest.mark.parametrize("is_bundle", [False, True])
def test_task_that_returns_just_before_its_kill_has_no_result(single, log, monkeypatch, is_bundle):
    def withhold_kill(_node):
        note(log, "release", "late")

    await_nodes(single)
    monkeypatch.setattr(single._get_scheduler().processes, "kill", withhold_kill)
    pool = single.executor(**SHORT)
    if is_bundle:
        read = pool.map(partial(hold, log), ["late"]).__next__
    else:
        read = pool.submit(hold, log, "late").result
    following = single.submit(nap, log, "next", retries=0)
    with pytest.raises(dsm.TaskTimeoutError):
        read()
    assert following.result(TIMEOUT_S) == ("next", None)
    (late,), (other,) = pids_of(log, "late", "end"), pids_of(log, "next")
    assert late != other


def test_abandoned_task_that_returns_a_value_has_no_result(single, log):
    def return_when_interrupted():
        try:
            note(log, "start", "task")
            signal.pause()
        except KeyboardInterrupt:
            return "half"

    future = single.submit(return_when_interrupted)
    await_start(log, "task")
    single._get_scheduler().abandon(future)  # as Ctrl-C in `result` does
    assert isinstance(future.exception(TIMEOUT_S), KeyboardInterrupt)


@pytest.mark.parametrize("retries", [0, 1])
def test_task_catches_the_timeout_of_its_subtask(single, log, retries):
    pids = await_nodes(single)
    _, error = single.submit(guard, log, "a", hold, (), SHORT | {"retries": retries}).result()
    assert isinstance(error, dsm.TaskTimeoutError)
    assert len(pids_of(log, "a.0")) == 1 + retries
    assert pids_of(log, "a") == pids == await_nodes(single)
    await_exit(*pids_of(log, "a.0"))


def test_crash_two_levels_down_names_its_signal_and_spares_both_parents(single, log):
    _, (_, error) = single.submit(
        guard, log, "a", guard, (crash, (), {"retries": 1}), LONG
    ).result()
    assert type(error) is dsm.WorkerLostError
    assert "SIGKILL" in str(error)
    assert [len(pids_of(log, label)) for label in ("a", "a.0", "a.0.0")] == [1, 1, 2]


def test_nested_map_with_a_timeout_loses_only_the_item_that_crashes(single, log):
    def item(number):
        if number == 700:
            crash(log, number)
        return bytes(1 << 20) if number == 3 else (number, dsm.current().node_id)

    def parent():
        return dsm.current().map(item, range(5000), return_exceptions=True, **LONG)

    results = single.submit(parent, retries=0).result()
    assert isinstance(results.pop(700), dsm.WorkerLostError)
    assert results.pop(3) == bytes(1 << 20)
    assert results == [(number, 0) for number in range(5000) if number not in (3, 700)]


def test_deputy_ends_with_its_node(single, log):
    future = single.submit(guard, log, "a", hold, (), LONG, retries=0)
    deputy = await_start(log, "a.0")
    os.kill(pids_of(log, "a")[0], signal.SIGKILL)
    await_exit(deputy)
    assert isinstance(future.exception(TIMEOUT_S), dsm.WorkerLostError)


def test_timeout_spares_a_subtask_that_an_earlier_task_has_left_running(single, log):
    def leave_subtask():
        dsm.current().submit(hold, log, "left")
        hold(log, "parent")

    single.submit(leave_subtask)
    pid = await_start(log, "left")
    note(log, "release", "parent")
    assert isinstance(single.submit(hold, log, "late", **SHORT).exception(), dsm.TaskTimeoutError)
    note(log, "release", "left")
    eventually(lambda: pids_of(log, "left", "end") == [pid], "the subtask ends")


IN_POOL = """
import time, dsm_native as dsm
def step(seconds):
    time.sleep(seconds)
    return TABLE["key"]
def parent(seconds, limit):
    future = dsm.current().submit(step, seconds, task_timeout=limit, retries=0)
    return type(future.exception() or future.result()).__name__
TABLE = {"key": 1}
with dsm.Cluster(1) as cluster, dsm.Pool(cluster=cluster) as pool:
    print(*pool.starmap(parent, [(600, 0.1), (0, 600)]))
"""


def test_task_of_a_pool_catches_the_timeout_of_its_subtask():
    done = run(IN_POOL)
    assert (done.stdout, done.stderr) == ("TaskTimeoutError int\n", "")


@pytest.mark.parametrize(("host", "guest"), [(LONG, {"retries": 1}), ({}, {})])
def test_subtask_avoids_a_node_where_a_kill_could_cost_it(name, log, host, guest):
    with dsm.Cluster(nodes=2, name=name) as cluster:
        cluster.submit(guard, log, "host", hold, (), {"node": 1}, node=0, **host)
        own = await_start(log, "host.0")  # node 0 now waits, and so looks idle

        def submit_from_node():
            return [dsm.current().submit(os.getpid, **guest).result() for _ in range(5)]

        submitter = cluster.executor()._submitter
        submitter.depth = 1
        assert submitter.submit(submit_from_node, (), {}, 1).result(TIMEOUT_S) == [own] * 5
        note(log, "release", "host.0")


def test_forced_interrupt_costs_another_senders_subtask_no_retry(shared, log):
    host = shared.submit(hold, log, "host", node=0)
    await_start(log, "host")
    parent = shared.submit(guard, log, "a", hold, (), {"node": 0, "retries": 1}, node=1)
    await_start(log, "a.0")
    host.interrupt(force=True)
    eventually(lambda: len(pids_of(log, "a.0")) == 2, "the subtask starts again")
    os.kill(pids_of(log, "a.0")[1], signal.SIGKILL)  # this uses its only retry
    await_exit(pids_of(log, "a.0")[1])
    note(log, "release", "a.0")
    assert parent.result(TIMEOUT_S) == ("a", ("a.0", None))


def test_limited_executors_use_idle_nodes_and_then_stay_there(shared, log):
    pids = await_nodes(shared)
    pools = [shared.executor(max_workers=1) for _ in pids]
    held = [pool.submit(hold, log, number) for number, pool in enumerate(pools)]
    used = [await_start(log, number) for number in range(len(pools))]
    assert sorted(used) == sorted(pids)
    later = [[pool.submit(os.getpid) for _ in range(20)] for pool in pools]
    for number, pid in enumerate(used):
        note(log, "release", number)
        assert held[number].result()
        assert {future.result() for future in later[number]} == {pid}


@pytest.mark.parametrize("first", [0, 2])
def test_limited_executor_takes_the_first_node_that_becomes_idle(shared, log, first):
    held = [shared.submit(hold, log, node, node=node) for node in range(3)]
    pids = [await_start(log, node) for node in range(3)]
    future = shared.executor(max_workers=1).submit(os.getpid)
    note(log, "release", first)
    try:
        assert future.result(TIMEOUT_S) == pids[first]
    finally:
        for node, task in enumerate(held):
            note(log, "release", node)
            task.result()


def test_placed_tasks_cannot_exceed_max_workers(shared):
    await_nodes(shared)
    for limit in (None, shared.node_count):
        shared.executor(limit).at(node=0)
    with pytest.raises(dsm.UsageError, match="max_workers=1"):
        shared.executor(max_workers=1).at(node=0)


def test_buffered_map_bundles_within_its_bound_and_accepts_futures(shared):
    numbers, pool = iter(range(sys.maxsize)), shared.executor()
    for taken, result in zip(range(5000), pool.map(abs, numbers, buffersize=300), strict=False):
        assert result == taken
        assert sys.maxsize - numbers.__length_hint__() <= taken + 301
        assert not pool._submitter.futures
    for items in ([1, pool.submit(abs, 2), 3], [pool.submit(abs, n) for n in (1, 2, 3)]):
        assert list(pool.map(pow, items, [2] * 3, buffersize=2)) == [1, 4, 9]


@pytest.mark.parametrize(
    "settings", [{}, {"max_tasks_per_child": 10**9}, {"memory_limit": 1 << 30}]
)
def test_buffered_map_gives_each_item_a_current_copy_of_its_callable(shared, settings):
    def count(seen, item):
        seen.append(item)
        return len(seen)

    pool, counts = shared.executor(**settings), []
    assert set(pool.map(partial(count, []), range(300), buffersize=100)) == {1}
    counts.extend(pool.map(partial(count, counts), range(8), buffersize=2))
    assert counts == [1, 1, 1, 2, 3, 4, 5, 6]


def test_late_interrupt_spares_a_task_that_is_not_claimed_yet():
    def signal_before_each_claim():
        runner = dsm.current()._subtasks._endpoint.slow
        admit = runner.admit
        runner.admit = lambda sender: signal.raise_signal(signal.SIGINT) or admit(sender)

    with dsm.Cluster(nodes=1) as cluster:
        cluster.submit(signal_before_each_claim).result()
        with Child(lambda send: send(cluster.submit(abs, -1).result())) as other:
            assert other.receive() == 1
        assert cluster.map(abs, [-2, -3]) == [2, 3]


def test_forked_submitter_never_gets_the_result_of_its_killed_sibling():
    def submit(label, send):
        future = cluster.submit(str, label)
        eventually(lambda: cluster._get_scheduler().channels[0].in_flight, "the task is sent")
        send(cluster._handle.participant)
        send(future.result())

    def is_free(slot):
        return all(one["index"] != slot for one in cluster._handle.participants())

    with dsm.Cluster(nodes=1, detection="relaxed") as cluster:
        [node] = await_nodes(cluster)
        stop(node)
        try:
            with Child(partial(submit, "first")) as first:
                slot = first.receive()
            eventually(partial(is_free, slot), "the slot of the killed process is free")
            with Child(partial(submit, "second")) as second:
                assert second.receive() == slot
                os.kill(node, signal.SIGCONT)
                assert second.receive() == "second"
        finally:
            os.kill(node, signal.SIGCONT)


NO_SPACE = """
import resource, dsm_native as dsm
def produce(fails):
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))  # no file can grow
    if fails:
        raise KeyError("x" * (20 << 20))
    return bytes(20 << 20)
with dsm.Cluster(1, segment_bytes=16 << 20) as cluster:
    errors = [cluster.submit(produce, fails).exception() for fails in (0, 1)]
    errors += cluster.map(produce, [0, 1], return_exceptions=True)
    print(*(type(error).__name__ for error in errors), len(cluster.failures()))
"""


def test_outcome_that_fits_nowhere_still_arrives_as_an_error():
    done = run(NO_SPACE)
    assert done.stdout == "StoreFullError KeyError " * 2 + "0\n", done.stderr
