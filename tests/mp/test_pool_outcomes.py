"""The maps of `mp.Pool` name failed items, return exceptions, and report their progress."""

import os
import signal
import sys
import threading
import time
from functools import partial

import pool_calls as calls
import pytest
import troubled_calls as troubled
from cluster_pools import check_stop_iteration_drops_no_result
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")
MAPS = {
    "map": lambda pool, function, items, **options: pool.map(function, items, **options),
    "starmap": lambda pool, function, items, **options: pool.starmap(
        function, zip(items), **options
    ),
    "imap": lambda pool, function, items, **options: list(
        pool.imap(function, (item for item in items), **options)
    ),
    "bounded imap": lambda pool, function, items, **options: list(
        pool.imap(function, items, buffersize=2, **options)
    ),
}
EACH_MAP = pytest.mark.parametrize("run_map", MAPS.values(), ids=MAPS)


def log_and_act(log, number):
    with log.open("a") as file:
        file.write(f"{number} ")
    if number in (3, 4, 19):
        os.kill(os.getpid(), signal.SIGKILL)
    if number == 8:
        sys.exit(5)
    return threading.Lock() if number == 11 else 1 // (number - 6)


def read_log(log):
    return sorted(map(int, log.read_text().split()))


@EACH_MAP
@pytest.mark.parametrize("chunksize", [1, 5, 50])
def test_each_failure_takes_only_its_items_place(pool, run_map, chunksize, tmp_path):
    items, steps = [*range(20)], []
    items[13], items[16] = threading.Lock(), calls.Unloadable()
    function = partial(log_and_act, tmp_path / "log")
    options = {"chunksize": chunksize, "return_exceptions": True, "progress": steps.append}
    results = run_map(pool, function, items, **options)
    errors = {at: type(one).__name__ for at, one in enumerate(results) if type(one) is not int}
    assert errors == {
        **dict.fromkeys([3, 4, 8, 19], "WorkerLostError"),
        **{6: "ZeroDivisionError", 11: "MaybeEncodingError", 13: "TypeError", 16: "ValueError"},
    }
    assert all(results[at] == 1 // (at - 6) for at in set(range(20)) - set(errors))
    assert all(f"item {at} " in results[at].__notes__[-1] for at in (6, 11, 13, 16))
    assert "on item 4;" in str(results[4])
    assert read_log(tmp_path / "log") == sorted(set(range(20)) - {13, 16})
    assert steps == [1] * 20


def test_retry_of_a_map_that_returns_exceptions_repeats_only_the_lost_items(tmp_path):
    with FORK.Pool(1, retries=1) as pool:
        function = partial(log_and_act, tmp_path / "log")
        results = pool.map(function, range(10), 10, return_exceptions=True)
    assert [at for at, one in enumerate(results) if type(one) is not int] == [3, 4, 6, 8]
    assert read_log(tmp_path / "log") == sorted([*range(10), 3, 4])


def test_unordered_map_yields_each_outcome_once(pool):
    results = pool.imap_unordered(int, ["1", "x", "3", "4", "y"], 2, return_exceptions=True)
    assert sorted(0 if type(one) is ValueError else one for one in results) == [0, 0, 1, 3, 4]


def test_errors_of_the_input_and_the_callable_are_raised_and_not_returned(pool):
    results = pool.imap(abs, (1 // number for number in (1, 0)), return_exceptions=True)
    assert next(results) == 1
    with pytest.raises(ZeroDivisionError):
        next(results)
    with pytest.raises(TypeError, match="pickle"):
        pool.map(partial(max, threading.Lock()), [1], return_exceptions=True)


def test_result_is_published_before_the_next_item_starts(pool, tmp_path):
    results = pool.imap(calls.block_if_path, [1, tmp_path / "gate"], 2, return_exceptions=True)
    assert results.next(TIMEOUT_S) == 1


@pytest.mark.parametrize("create", [FORK.Pool, FORK.ProcessPoolExecutor])
def test_chunk_that_cannot_be_pickled_names_its_items(create):
    with create(2) as pool, pytest.raises(TypeError) as caught:
        list(pool.map(id, [1] * 37 + [threading.Lock()] + [2] * 9, chunksize=7))
    assert caught.value.__notes__ == ["raised for one of items 35 to 41 of the map, counted from 0"]


def die_or_block(folder, number):
    if number == 1:
        eventually((folder / "0").exists, "the other worker is busy")
        os.kill(os.getpid(), signal.SIGKILL)
    calls.block(folder / str(number))


def test_death_ends_a_map_at_once_and_drops_its_waiting_items(pool, tmp_path):
    with pytest.raises(dsm.WorkerLostError, match=r"retries=0.*SIGKILL.*item 1; pass retries=1"):
        pool.map(partial(die_or_block, tmp_path), range(2000), 1)

    def open_gates():  # the replacement may have taken one more item
        for gate in tmp_path.glob("[0-9]"):
            gate.unlink()
        return not pool._cache

    eventually(open_gates, "the map's other items are dropped")
    assert pool.report().calls < 10


def test_sys_exit_fails_its_call_without_a_retry():
    with FORK.Pool(1, retries=3) as pool:
        with pytest.raises(dsm.WorkerLostError, match=r"sys\.exit.*status 5"):
            pool.apply(sys.exit, [5])
        assert (pool.apply(abs, [-1]), pool.report().calls) == (1, 2)


def test_progress_counts_the_items_behind_a_slow_one(pool, tmp_path):
    gate, steps = tmp_path / "gate", []

    def open_gate_at_the_end(step):
        steps.append(step)
        if len(steps) == 9:
            eventually(gate.exists, "the first item starts")
            gate.unlink()

    for run_map in MAPS["map"], MAPS["imap"]:
        steps.clear()
        run_map(pool, calls.block_if_path, [gate, *range(9)], progress=open_gate_at_the_end)
        assert steps == [1] * 10


def test_exception_of_progress_cancels_the_map(pool):
    with pytest.raises(ZeroDivisionError):
        pool.map(time.sleep, [0.01] * 100_000, 1, progress=lambda _: 1 / 0)
    eventually(lambda: not pool._cache, "the other items are dropped")


@EACH_MAP
def test_bar_shows_the_total_at_the_end(pool, run_map, capsys):
    assert run_map(pool, abs, range(30), progress=True) == list(range(30))
    shown = capsys.readouterr().err
    assert "30/30" in shown
    assert shown.endswith("\n")


@pytest.mark.sampled(1)
def test_timeout_takes_only_its_items_place():
    with FORK.Pool(1, task_timeout=2.5) as pool:
        results = pool.map(troubled.hang_at_seven, [6, 7, 8], 3, return_exceptions=True)
    assert list(map(type, results)) == [type(None), dsm.TaskTimeoutError, type(None)]


@pytest.mark.parametrize("size", [None, 1, 2, 50])
def test_stop_iteration_of_a_task_drops_no_result(size):
    with FORK.Pool(2) as pool:
        check_stop_iteration_drops_no_result(pool, size)
