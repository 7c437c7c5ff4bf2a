"""When the pools of `dsm_native.mp` retry a call and replace a worker, and when they do not."""

import os
import signal
import sys
import tempfile
import time
from concurrent.futures.process import BrokenProcessPool

import pool_calls as calls
import pytest
import troubled_calls as troubled
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")


@pytest.mark.parametrize("is_busy", [False, True])
def test_any_death_breaks_an_executor_without_retries(is_busy):
    with FORK.ProcessPoolExecutor(2) as executor:
        pid = executor.submit(os.getpid).result()
        futures = [executor.submit(time.sleep, 1000) for _ in range(9 * is_busy)]
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: executor._broken, "the executor breaks")
        with pytest.raises(BrokenProcessPool, match="SIGKILL"):
            executor.submit(int)
    assert all(isinstance(future.exception(), BrokenProcessPool) for future in futures)
    assert (executor.report().deaths, executor.report().retries) == (1, 0)


def test_retired_worker_does_not_break_an_executor_without_retries():
    with mp.ProcessPoolExecutor(1, max_tasks_per_child=1) as executor:
        assert list(executor.map(abs, [-1, -2])) == [1, 2]


def take_lock_and_die(_, lock=FORK.Lock()):  # noqa: B008 - forked workers inherit it
    lock.acquire()
    os.kill(os.getpid(), signal.SIGKILL)


def test_executor_breaks_when_a_worker_dies_with_a_lock():
    with (
        FORK.ProcessPoolExecutor(2) as executor,
        pytest.raises(BrokenProcessPool, match=r"take_lock_and_die.*SIGKILL.*retries="),
    ):
        list(executor.map(take_lock_and_die, range(4), timeout=TIMEOUT_S))


def test_results_that_precede_a_death_are_delivered():
    with FORK.ProcessPoolExecutor(1) as executor:
        results = executor.map(troubled.crash_at_seven, range(8))
        assert [next(results) for _ in range(7)] == [None] * 7
        with pytest.raises(BrokenProcessPool, match=r"(?s)item 7.*SIGSEGV.*string_at"):
            next(results)


def test_timeout_does_not_break_an_executor():
    with FORK.ProcessPoolExecutor(1, task_timeout=0.2) as executor:
        error = executor.submit(time.sleep, 1000).exception(TIMEOUT_S)
        assert (type(error), executor._broken) == (dsm.TaskTimeoutError, False)


def limit_sleep(monkeypatch, seconds):
    for name, value in {"STUCK_SECONDS": seconds, "STUCK_FACTOR": 0, "POLL_SECONDS": 0.02}.items():
        monkeypatch.setattr(f"dsm_native.mp._supervisor.{name}", value)


def test_shutdown_ends_although_a_replacement_never_becomes_ready(tmp_path, monkeypatch):
    limit_sleep(monkeypatch, 0)
    setup = troubled.start_only_once, [tmp_path / "marker"]
    with FORK.ProcessPoolExecutor(1, None, *setup, retries=1) as executor:
        future = executor.submit(os._exit, 1)
        eventually(lambda: "time.sleep(1000)" in executor.stacks(), "the replacement waits")
    assert isinstance(future.exception(), BrokenProcessPool)


def plan_starts(*steps, context=FORK):
    return troubled.start_as_planned, (context.Value("i"), steps)


def test_shutdown_ends_if_a_replacement_took_the_resource_of_a_later_worker(tmp_path):
    context = mp.get_context("spawn")
    setup = plan_starts("work", "work", "block", context=context)
    with context.ProcessPoolExecutor(2, None, *setup, retries=1) as executor:
        executor.submit(troubled.die_once, tmp_path / "marker", int).result()
        executor.submit(calls.block, gate := tmp_path / "gate")
        future = executor.submit(int)
        eventually(gate.exists, "the replacement is busy")
        gate.unlink()
    assert future.result() == 0


def test_shutdown_waits_for_a_busy_replacement_that_a_call_needs(tmp_path, monkeypatch):
    limit_sleep(monkeypatch, 0.1)
    with FORK.ProcessPoolExecutor(1, None, *plan_starts("work", "compute"), retries=1) as executor:
        future = executor.submit(troubled.die_once, tmp_path / "marker", int)
    assert future.result() == 0


def test_shutdown_without_waiting_fails_no_call_of_a_slow_replacement(tmp_path, monkeypatch):
    limit_sleep(monkeypatch, 0)
    with FORK.ProcessPoolExecutor(1, None, *plan_starts("work", "connect"), retries=1) as executor:
        future = executor.submit(troubled.die_once, tmp_path / "marker", int)
        executor.shutdown(wait=False)
        assert future.result() == 0


def test_shutdown_waits_for_a_slow_first_start_although_another_worker_died(monkeypatch):
    limit_sleep(monkeypatch, 0)
    with FORK.ProcessPoolExecutor(2, None, *plan_starts("die", "connect"), retries=1) as executor:
        future = executor.submit(int)
    assert future.result() == 0


def test_shutdown_waits_for_the_successor_of_a_retired_replacement(tmp_path, monkeypatch):
    limit_sleep(monkeypatch, 0)
    context = mp.get_context("spawn")
    setup = plan_starts("work", "work", "connect", context=context)
    with context.ProcessPoolExecutor(1, None, *setup, max_tasks_per_child=1, retries=1) as executor:
        executor.submit(troubled.die_once, tmp_path / "marker", int).result()
        future = executor.submit(int)
    assert future.result() == 0


def test_shutdown_ends_although_a_replacement_polls_for_its_resource(monkeypatch):
    limit_sleep(monkeypatch, 0.5)
    with FORK.ProcessPoolExecutor(1, None, *plan_starts("work", "poll"), retries=1) as executor:
        future = executor.submit(os._exit, 1)
    assert "still starting" in str(future.exception())


@pytest.mark.parametrize("healthy", [0, 1])
def test_shutdown_ends_after_a_death_in_the_initializer(healthy, monkeypatch):
    limit_sleep(monkeypatch, 0)
    setup = plan_starts(*["work"] * healthy, "die", "block")
    with FORK.ProcessPoolExecutor(healthy + 1, None, *setup, retries=1) as executor:
        future = executor.submit(int)
        eventually(lambda: "time.sleep(1000)" in executor.stacks(), "the replacement waits")
    assert isinstance(future.exception(), type(None) if healthy else BrokenProcessPool)


def test_join_ends_if_one_replacement_blocks_and_the_other_keeps_dying(monkeypatch):
    limit_sleep(monkeypatch, 1)
    monkeypatch.setattr("dsm_native.mp._supervisor.RESTART_SECONDS", 0.01)
    with FORK.Pool(2, *plan_starts("work", "work", "block", "die"), retries=2) as pool:
        eventually(lambda: pool.stacks().count(": waiting") == 2, "both workers are ready")
        result = pool.apply_async(os._exit, [1])
        pool.close()
        pool.join()
        with pytest.raises(dsm.WorkerLostError, match="still starting"):
            result.get(TIMEOUT_S)


@pytest.mark.parametrize("handler", [signal.SIG_DFL, lambda *_: sys.exit(), lambda *_: os._exit(1)])
def test_ctrl_c_causes_no_retry_with_any_handler(handler, tmp_path):
    with FORK.Pool(1, signal.signal, (signal.SIGINT, handler), retries=1) as pool:
        with pytest.raises(dsm.WorkerLostError, match="Ctrl-C"):
            pool.apply(troubled.log_and_interrupt, [tmp_path / "log"])
        assert pool.apply(troubled.die_once, (tmp_path / "marker", int)) == 0
    assert (tmp_path / "log").read_text() == "started\n"


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_signal_to_the_group_ends_an_executor_with_a_long_compiled_call(name):
    ended = run(f"""
import os, signal, sys, dsm_native.mp as mp
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
setup = signal.signal, (signal.SIGTERM, signal.SIG_DFL)
try:
    with mp.ProcessPoolExecutor(2, mp.get_context("fork"), *setup) as executor:
        future = executor.submit(sum, range(1 << 60))
        while "running sum" not in (text := executor.stacks()) or "starting" in text:
            pass
        for process in [*mp.active_children(), mp.current_process()]:
            os.kill(process.pid, signal.{name})
        future.result()
finally:
    print(future.done())
""")
    assert ended.stdout == "True\n", ended.stderr


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_arguments_live_until_their_call_ends(tmp_path):
    with FORK.Pool(1) as pool:
        pool.apply_async(calls.block, [gate := tmp_path / "gate"])
        result = pool.apply_async(troubled.has_folder, [tempfile.TemporaryDirectory(dir=tmp_path)])
        eventually(gate.exists, "the first call starts")
        gate.unlink()
        assert result.get(TIMEOUT_S)
        eventually(lambda: not os.listdir(tmp_path), "the argument is freed")


@pytest.mark.parametrize("size", [1, 40_000])
def test_call_with_a_connection_can_be_retried(size, tmp_path):
    reader, writer = mp.Pipe(False)
    with reader, writer, FORK.Pool(1, retries=1) as pool:
        pool.apply(troubled.die_once, (tmp_path / "marker", writer.send, "x" * size))
        assert reader.recv() == "x" * size
    mp.resource_sharer.stop()


def test_retry_gets_the_arguments_of_the_first_attempt(tmp_path):
    with FORK.Pool(1, retries=1) as pool:
        result = pool.apply_async(troubled.die_once, (tmp_path / "marker", len, items := [1]))
        items.append(2)
        assert result.get(TIMEOUT_S) == 1


def test_pool_regains_its_size_when_its_initializer_works_again(tmp_path, monkeypatch):
    monkeypatch.setattr("dsm_native.mp._supervisor.RESTART_SECONDS", 0.01)
    with FORK.Pool(2, troubled.start_first_or_when_open, [tmp_path]) as pool:
        eventually(lambda: pool.report().deaths > 10, "many starts fail")
        (tmp_path / "open").touch()
        pool.map_async(calls.block, gates := [tmp_path / "a", tmp_path / "b"], 1)
        eventually(lambda: all(gate.exists() for gate in gates), "both workers run")


@pytest.mark.parametrize("kind", ["Pool", "ProcessPoolExecutor"])
def test_death_without_free_descriptors_gives_an_error_and_the_pool_recovers(kind):
    ended = run(f"""
import os, resource, dsm_native.mp as mp
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
with mp.get_context("fork").{kind}(1, retries=1) as pool:
    list(pool.map(abs, [1]))
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        list(pool.map(os._exit, [1]))
    except Exception as error:
        print("Too many open files" in str(error))
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    print(list(pool.map(abs, [-1])))
""")
    assert ended.stdout == "True\n[1]\n", ended.stderr
