"""Maps run in bundles, and yet kills, timeouts, errors and progress refer to single items."""

from __future__ import annotations

import itertools
import os
import queue
import random
import re
import signal
import threading
import time
from collections import Counter
from functools import partial

import joblib
import pytest
from bundle_items import (
    COUNT,
    TIMEOUT_S,
    VICTIM,
    Box,
    Fatal,
    echo,
    fail_at,
    hang_or_die,
    meet,
    mutate_box,
)
from campaigns import choose_seed
from members import await_idle_nodes
from processes import eventually, run, started

import dsm_native as dsm
import dsm_native.joblib_backend


def runs_in(log):
    return Counter(map(int, log.read_text().split()))


def map_with(kind, cluster, function, items, **settings):
    """Return the list of results from one of the interfaces that use bundles."""
    if kind == "cluster":
        return cluster.map(function, items, **settings)
    if kind == "executor":
        with cluster.executor(**settings) as executor:
            return list(executor.map(function, items))
    if kind == "joblib":
        with joblib.parallel_config("dsm_native", cluster=cluster, **settings):
            return joblib.Parallel(-1, batch_size=500)(map(joblib.delayed(function), items))
    with dsm.Pool(cluster=cluster, **settings) as pool:
        return list(getattr(pool, kind)(function, items))


KINDS = ["cluster", "executor", "map", "imap", "joblib"]
STEPS = ["unpickling the item", "in the function", "pickling the result", "after the reply"]


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("kind", "step"),
    [
        *itertools.product(["cluster", "map"], STEPS),
        *itertools.product(["executor", "imap", "joblib"], ["in the function"]),
    ],
)
def test_a_kill_repeats_only_the_running_item(shared, tmp_path, kind, step):
    log, items = tmp_path / "log", list(range(COUNT))
    items[VICTIM] = Fatal(VICTIM, str(log), step, os.getpid())
    results = map_with(kind, shared, partial(echo, str(log)), items, retries=1)
    assert [getattr(one, "number", one) for one in results] == list(range(COUNT))
    eventually((tmp_path / "log.killed").exists, "the worker was killed")
    repeated = [VICTIM] if step in ("in the function", "pickling the result") else []
    assert runs_in(log) == Counter([*range(COUNT), *repeated])


def test_random_kills_lose_no_result_and_repeat_one_item_each(cluster, tmp_path):
    chance, log, kills = random.Random(choose_seed()), tmp_path / "log", 0
    await_idle_nodes(cluster, partial(echo, str(tmp_path / "warm"), 0))
    pids = [node.pid for node in cluster.nodes]
    with cluster.executor(retries=9) as executor:
        results = executor.map(partial(echo, str(log)), range(20_000))
        moments = chance.sample(range(10_000), len(pids))
        for number, result in enumerate(results):
            assert result == number
            if number in moments:
                os.kill(pids[kills], signal.SIGKILL)
                kills += 1
    assert number == 19_999
    assert 20_000 <= runs_in(log).total() <= 20_000 + kills


def test_return_exceptions_puts_each_failure_in_the_place_of_its_item(shared):
    items = [*range(COUNT), threading.Lock()]
    found = shared.map(hang_or_die, items, return_exceptions=True, retries=0, task_timeout=2)
    errors = {at: type(one) for at, one in enumerate(found) if isinstance(one, Exception)}
    assert errors == {
        7: ZeroDivisionError,
        VICTIM: dsm.TaskTimeoutError,
        VICTIM + 5: dsm.WorkerLostError,
        COUNT: TypeError,
    }
    assert isinstance(found[VICTIM], TimeoutError)
    assert f"task {VICTIM} of hang_or_die()" in str(found[VICTIM])
    assert found[VICTIM + 1 : VICTIM + 5] == [0] * 4


def test_a_timeout_of_a_pool_counts_for_one_item_and_not_for_its_chunk(shared):
    with dsm.Pool(cluster=shared, task_timeout=1) as pool:
        results = pool.imap(time.sleep, [0.02] * 60 + [TIMEOUT_S, 0], 62)
        assert list(itertools.islice(results, 60)) == [None] * 60
        with pytest.raises(dsm.TaskTimeoutError, match=r"task 60 of sleep\(\)"):
            next(results)
        assert list(results) == [None]
    with pytest.raises(dsm.UsageError, match="task_timeout"):
        dsm.Pool(task_timeout=0)


def test_a_timeout_of_joblib_counts_for_one_call_and_names_it(shared):
    await_idle_nodes(shared, partial(hang_or_die, 0))
    with joblib.parallel_config("dsm_native", cluster=shared, task_timeout=1.5, retries=0):
        parallel = joblib.Parallel(n_jobs=2, batch_size=100)
        assert parallel(map(joblib.delayed(time.sleep), [0.02] * 100)) == [None] * 100
        with pytest.raises(dsm.TaskTimeoutError, match=rf"task {VICTIM} of hang_or_die\(\)"):
            parallel(map(joblib.delayed(hang_or_die), [0] * VICTIM + [VICTIM]))


@pytest.mark.parametrize("kind", KINDS)
def test_idle_nodes_take_the_unstarted_end_of_a_bundle(shared, tmp_path, kind):
    items = [(number,) for number in range(VICTIM + 200)]
    assert map_with(kind, shared, partial(meet, str(tmp_path)), items) == items


def test_max_workers_shares_a_bundle_among_its_nodes(shared, tmp_path):
    items = [(number,) for number in range(VICTIM + 200)]
    assert map_with("executor", shared, partial(meet, str(tmp_path)), items, max_workers=3) == items


def test_a_failure_in_a_pool_map_ends_its_chunk_and_the_first_one_is_raised(shared, tmp_path):
    log = tmp_path / "log"
    with dsm.Pool(cluster=shared) as pool, pytest.raises(LookupError, match="^1500\n"):
        pool.map(partial(fail_at, str(log), range(1500, 9000)), range(10_000), 1000)
    runs = runs_in(log)
    assert runs.keys() >= {*range(1501), *range(2000, 9000, 1000), *range(9000, 10_000)}
    assert runs.total() < 3000


@pytest.mark.parametrize("chunksize", [1, 50])
def test_imap_raises_for_single_items_and_continues(shared, chunksize):
    items = [-1] * 200
    items[120], items[130] = "text", threading.Lock()
    with dsm.Pool(cluster=shared) as pool:
        results, failed = pool.imap(abs, items, chunksize), []
        for number in range(200):
            try:
                assert next(results) == 1
            except TypeError:
                failed.append(number)
        assert (failed, list(results)) == ([120, 130], [])


@pytest.mark.parametrize("kind", ["cluster", "executor", "imap"])
def test_items_are_serialized_when_consumed_and_share_nothing(shared, kind):
    def refilled(box):
        for number in range(COUNT):
            box.content[0] = number
            yield box

    found = map_with(kind, shared, mutate_box, refilled(Box([0])))
    assert found == [Box([number, None]) for number in range(COUNT)]


def test_items_of_every_form_mix_in_one_map(shared):
    forms = [0, -(1 << 70), 2.5, None, True, "é\udc80", b"x" * 5000, [1, {"a": (2,)}], {3}, Box([])]
    items = [*forms, "y" * 40_000, list(range(9000)), Box, mutate_box] * 60
    for kind in KINDS:
        assert map_with(kind, shared, lambda item: item, items) == items


def test_an_input_that_waits_for_each_result_does_not_stall(shared):
    pending = queue.SimpleQueue()
    for number in range(3):
        pending.put(number)
    with dsm.Pool(cluster=shared) as pool:
        found = []
        for number in pool.imap_unordered(abs, iter(pending.get, None)):
            found.append(number)
            pending.put(number + 3 if number < 300 else None)
    assert len(found) == len(set(found)) > 100


def test_an_endless_imap_retains_no_results(shared):
    with dsm.Pool(cluster=shared) as pool:
        results = pool.imap(abs, itertools.count())
        assert list(itertools.islice(results, 20_000)) == list(range(20_000))
        assert results._map.created <= 20_000 + 1024


def test_several_iterables_end_with_the_shortest(shared):
    assert shared.map(pow, range(COUNT), itertools.repeat(2)) == [n * n for n in range(COUNT)]
    large = b"x" * 50_000
    assert shared.map(max, [b"a", b"z"], [large] * 3, [b"b"] * 2) == [large, b"z"]


def test_progress_counts_each_item(shared):
    steps = []
    shared.map(abs, range(COUNT), progress=steps.append)
    assert steps == [1] * COUNT


def test_the_bar_of_an_unknown_length_is_full_only_at_the_end(shared, capsys):
    shared.map(abs, (number for number in range(COUNT)), progress=True)
    shown = capsys.readouterr().err
    assert re.findall(r"\d+/\d+", shown) == [f"{COUNT}/{COUNT}"]
    assert re.match(r"\r\d+ tasks", shown)


SCRIPT_CLASSES = """
import dataclasses, enum, dsm_native as dsm

class Color(enum.Enum):
    RED = 1

@dataclasses.dataclass
class Row:
    number: int
    color: Color

def helper(row):
    return Row(row.number + 1, row.color)

rows = [Row(number, Color.RED) for number in range(3001)]
with dsm.Cluster(nodes=2) as cluster, dsm.Pool(cluster=cluster) as pool:
    for method in (cluster.map, pool.map, pool.imap):
        print(list(method(lambda row: helper(row), rows[:-1])) == rows[1:])
"""


def test_instances_of_the_script_s_classes_return_as_such():
    result = run(SCRIPT_CLASSES)
    assert (result.stdout.split(), result.stderr) == (["True"] * 3, "")


UNUSUAL_ITEMS = """
import dataclasses, datetime, dsm_native as dsm

@dataclasses.dataclass
class Row:
    number: int
    extra: object = None

class Late(Row):
    def __getstate__(self):
        return {"number": -self.number, "extra": None}

def triple(number):
    return 3 * number

def describe(row):
    extra = row.extra
    if isinstance(extra, list):
        extra = extra[0] is row, extra[1] is extra[2]
    elif callable(extra):
        extra = extra(2)
    return type(row)(row.number, extra)

rows = [Row(number) for number in range(400)]
rows[50].extra, rows[100].extra, rows[150].extra = triple, Row, Ellipsis
rows[200].extra = [rows[200], *[Row(0)] * 2]
rows[250].extra = datetime.datetime(2030, 1, 2, tzinfo=datetime.UTC)
rows[300].extra, rows[301].extra = "x" * 5000, ("same" * 10,) * 200
expected = [*map(describe, rows), Late(7), Late(8)]
rows += [Late(7), Late(8)]
with dsm.Cluster(2) as cluster, dsm.Pool(cluster=cluster) as pool:
    print(pool.map(describe, rows, 20) == list(pool.imap(describe, rows)) == expected)
"""


def test_unusual_items_among_instances_of_a_known_class_are_pickled_as_usual():
    result = run(UNUSUAL_ITEMS)
    assert (result.stdout.split(), result.stderr) == (["True"], "")


STOPS_IN_A_MAP = """
import os, signal, sys, dsm_native as dsm

with dsm.attach(sys.argv[1]).executor(retries=1) as executor:
    results = executor.map(lambda number: str(number) * 500, range(20_000))
    for number, text in enumerate(results):
        assert text == str(number) * 500
        if number == 1000:
            os.kill(os.getpid(), signal.SIGSTOP)
sys.exit(number != 19_999)
"""


def test_a_stopped_caller_blocks_no_node_and_loses_nothing_to_a_kill(cluster):
    with started(STOPS_IN_A_MAP, cluster.name) as client:
        os.waitpid(client.pid, os.WUNTRACED)  # its bundles now fill the rings
        pids = [cluster.submit(os.getpid, node=node).result(TIMEOUT_S) for node in range(3)]
        os.kill(pids[0], signal.SIGKILL)
        client.send_signal(signal.SIGCONT)
        assert client.wait(TIMEOUT_S) == 0


def test_collector_that_takes_the_results_of_a_bundle_wakes_the_caller(tmp_path, monkeypatch):
    gate = tmp_path / "gate"

    def pass_gate(item):
        while not gate.exists():
            time.sleep(0.001)
        return item

    class LateListener:
        """Leaves all replies to the collector, like a caller that is preempted before it sleeps."""

        def __getattr__(self, name):
            return getattr(wakeup, name)

        def listen_first(self, _handle, changes, *_):
            gate.touch()
            eventually(lambda: wakeup.changes() != changes, "the collector wakes the caller")

    with dsm.Cluster(1) as cluster, monkeypatch.context() as patch:
        assert cluster.map(abs, [-1]) == [1]
        pump = cluster._get_scheduler()._result_pump
        wakeup = pump._wakeup
        patch.setattr(pump, "_wakeup", LateListener())
        assert cluster.map(pass_gate, [7]) == [7]
