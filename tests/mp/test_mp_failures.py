"""The pools of `dsm_native.mp` under kills, signals, timeouts and scarce resources."""

import contextlib
import gc
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures.process import BrokenProcessPool
from functools import partial

import numpy as np
import pool_calls as calls
import pytest
from campaigns import choose_seed, length
from processes import TIMEOUT_S, await_exit, await_removal, eventually, run, started, stop
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")
METHODS = pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])


def await_pid(path):
    eventually(path.exists, "the call starts")
    return int(path.read_text())


@METHODS
def test_retry_repeats_only_the_chunk_of_that_worker(method, tmp_path):
    log = tmp_path / "log"
    with mp.get_context(method).Pool(2, retries=1) as pool:
        assert pool.map(partial(calls.log_and_die_once, log), range(9), 3) == list(range(9))
    assert "".join(sorted(log.read_text().split())) == "01233445678"


@pytest.mark.long
def test_random_kills_lose_and_corrupt_no_result():
    print("seed", seed := choose_seed())
    dice, deadline = random.Random(seed), time.monotonic() + length(1.0, 60, "DSM_KILL_S")
    items = [dice.randbytes(dice.choice([1, 1, 300, 7000, 40_000, 500_000])) for _ in range(200)]
    kills = []

    def kill():
        while time.monotonic() < deadline or len(kills) < 10:
            time.sleep(dice.random() * 0.01)
            place = dice.choice(pool._supervisor.places)
            if (process := place.process) and pool._supervisor._supervision.is_ready(place.index):
                kills.append(process.kill())

    with FORK.Pool(3, retries=1000) as pool:
        (killer := threading.Thread(target=kill)).start()
        while killer.is_alive():
            results = pool.imap(calls.echo, (item for item in items))
            assert pool.map_async(calls.echo, items, 3).get(TIMEOUT_S) == items
            assert [results.next(TIMEOUT_S) for _ in items] == items
            assert pool.map(calls.echo, items, 7, return_exceptions=True) == items
    assert len(kills) >= 10


def test_stopped_idle_worker_delays_no_call():
    with FORK.Pool(2) as pool:
        stop(stopped := pool.apply(os.getpid))
        assert stopped not in [pool.apply_async(os.getpid).get(TIMEOUT_S) for _ in range(5)]
        os.kill(stopped, signal.SIGKILL)


def test_death_is_noticed_while_a_grandchild_holds_the_sentinel(tmp_path):
    with FORK.Pool(1) as pool:
        with pytest.raises(dsm.WorkerLostError, match="status 7"):
            pool.apply_async(calls.die_and_leave_child, (tmp_path / "gate",)).get(TIMEOUT_S)
        os.kill(await_pid(tmp_path / "gate"), signal.SIGKILL)


def test_call_that_returns_in_two_processes_has_one_result():
    with FORK.Pool(1) as pool:
        assert all(pool.apply(os.fork) for _ in range(5))


def test_lost_call_is_a_broken_pool_error_but_an_executor_with_retries_continues():
    with FORK.ProcessPoolExecutor(1, retries=1) as executor:
        with pytest.raises(BrokenProcessPool, match="SIGKILL"):
            executor.submit(signal.raise_signal, signal.SIGKILL).result(TIMEOUT_S)
        assert executor.submit(abs, -1).result(TIMEOUT_S) == 1


@METHODS
def test_workers_of_a_killed_parent_exit(method):
    source = f"""
import time, dsm_native.mp as mp
pool = mp.get_context({method!r}).Pool(2)
pool.apply(int)
pool.map_async(time.sleep, [0.3] * 500, 1)
print(*(child.pid for child in mp.active_children()))
input()
"""
    with started(source) as parent:
        first, second = map(int, parent.stdout.readline().split())
        with open(f"/proc/{parent.pid}/maps") as mappings:
            assert "/dev/shm" not in mappings.read()
        parent.kill()
        await_exit(first, second)


@pytest.mark.sweep
@pytest.mark.sampled(1)
@METHODS
def test_manager_of_a_killed_parent_is_freed_after_its_last_child(method, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(f"""
import os, signal, dsm_native.mp as mp

def outlive(shared, attached):
    attached.set()
    mp.parent_process().join()
    print(shared["key"], flush=True)
    os.kill(os.getpid(), signal.SIGKILL)

if __name__ == "__main__":
    manager = mp.Manager()
    print(manager._cluster.name, flush=True)
    arguments = manager.dict(key="kept"), manager.Event()
    mp.get_context({method!r}).Process(target=outlive, args=arguments).start()
    arguments[1].wait()
    os.kill(os.getpid(), signal.SIGKILL)
""")
    name, value = run(
        f"import runpy; runpy.run_path({str(script)!r}, None, '__main__')"
    ).stdout.split()
    assert value == "kept"
    await_removal(name)


def test_map_invents_no_results_for_items_that_only_len_counts():
    class Overstated(list):
        def __len__(self):
            return 5

    with FORK.Pool(1) as pool, pytest.raises(ValueError, match="fewer items"):
        pool.map_async(abs, Overstated([1, 2]), 1).get(TIMEOUT_S)


def test_failing_initializer_fails_the_calls_until_it_works(tmp_path, monkeypatch):
    monkeypatch.setattr("dsm_native._base.workers.restart.Restarts.pause", 0)
    with FORK.Pool(2, os.stat, (tmp_path / "needed",)) as pool:
        with pytest.raises(dsm.WorkerLostError, match="initializer"):
            pool.map_async(abs, range(5000), 1).get(TIMEOUT_S)
        (tmp_path / "needed").touch()
        assert pool.map(abs, range(5000), 1) == list(range(5000))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("create", [FORK.Pool, FORK.ProcessPoolExecutor])
def test_timeout_applies_to_each_call_of_a_chunk(create):
    with create(1, task_timeout=2.5) as pool:
        assert len(list(pool.map(time.sleep, [0.1] * 28, chunksize=28))) == 28
        with pytest.raises(dsm.TaskTimeoutError):
            list(pool.map(time.sleep, [0, 1000], chunksize=2))


@pytest.mark.parametrize("allowed", range(3))
@pytest.mark.parametrize("create", [FORK.Pool, FORK.ProcessPoolExecutor])
def test_refused_thread_raises_and_leaves_no_worker(create, allowed, monkeypatch):
    starts, before = [threading.Thread.start] * allowed, set(mp.active_children())

    def start(thread):
        if not starts:
            raise RuntimeError("no more threads")
        starts.pop()(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(RuntimeError, match="no more threads"), create(2) as pool:
        pool.map(abs, [1])
    assert set(mp.active_children()) <= before


def test_memory_limit_fails_only_the_greedy_call():
    with FORK.Pool(1, memory_limit="100MB") as pool:
        with pytest.raises(MemoryError):
            pool.apply(calls.allocate, (1 << 30,))
        assert pool.map(calls.allocate, [1 << 20]) == [1 << 20]


def test_unloadable_call_or_result_and_failing_callback_hang_nothing(monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "excepthook", lambda kind, *_: reported.append(kind))
    with FORK.Pool(1) as pool:
        for call in ((calls.echo, [calls.Unloadable()]), (calls.Unloadable,)):
            with pytest.raises(ValueError, match="no number"):
                pool.apply_async(*call).get(TIMEOUT_S)
        assert pool.apply_async(int, callback=lambda zero: 1 / zero).get(TIMEOUT_S) == 0
    assert reported == [ZeroDivisionError]


@contextlib.contextmanager
def signal_during(stage, handler):
    calls.Signaling.pending = stage, os.getpid(), threading.get_ident()
    previous = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, previous)


def call_until_signaled(pool, results):
    while calls.Signaling.pending:  # a background thread may do the step instead
        results.append(pool.apply_async(calls.pause_and_echo, [calls.Signaling()]))
        results[-1].wait()


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, SystemExit])
@pytest.mark.parametrize("stage", ["dump", "load"])
def test_exception_of_a_signal_handler_reaches_the_caller_and_fails_no_call(stage, error):
    def interrupt():
        raise error

    results = []
    with FORK.Pool(1) as pool, signal_during(stage, interrupt):
        with pytest.raises(error):
            call_until_signaled(pool, results)
        assert pool.apply(abs, [-1]) == 1
        pool.close()
        pool.join()
    assert all(result.successful() for result in results)


@pytest.mark.parametrize("stage", ["dump", "load"])
def test_signal_handler_can_use_close_and_join_the_pool(stage):
    def finish():
        assert pool.apply(abs, [-1]) == 1
        pool.close()
        pool.join()

    results = []
    with FORK.Pool(1) as pool, signal_during(stage, finish):
        call_until_signaled(pool, results)
    assert results[-1].successful()


def test_forked_child_cannot_disturb_its_parents_pool():
    def misuse():
        with pytest.raises(dsm.ForkedError), pool:
            pool.apply(int)

    with FORK.Pool(1) as pool:
        (child := FORK.Process(target=misuse)).start()
        child.join()
        assert (child.exitcode, pool.apply(int)) == (0, 0)


def test_idle_pool_returns_its_memory():
    gc.collect()
    before = calls.measure_memory_files()
    with FORK.Pool(2) as pool:
        assert pool.apply(np.negative, [np.ones(4 << 20)]).sum() == -4 << 20
        eventually(lambda: calls.measure_memory_files() < before + (1 << 20), "memory is returned")


def test_replacement_does_not_overwrite_unread_results(tmp_path):
    items, gate = [bytes([number]) * 20_000 for number in range(4)], threading.Event()
    with FORK.Pool(1, maxtasksperchild=1) as pool:
        pool.apply_async(int, callback=lambda _: gate.wait())
        results = pool.imap(calls.echo, items)
        pool.apply_async((tmp_path / "last").touch)
        eventually((tmp_path / "last").exists, "all calls run")
        gate.set()
        assert list(results) == items


def test_results_do_not_pile_up_behind_a_slow_callback():
    before, sizes = calls.measure_memory_files(), []

    def consume(_):
        time.sleep(0.01)
        sizes.append(calls.measure_memory_files() - before)

    with FORK.Pool(1) as pool:
        for _ in range(20):
            last = pool.apply_async(bytes, [3 << 20], callback=consume)
        last.get(TIMEOUT_S)
    assert 3 << 20 < max(sizes) < 10 << 20


@pytest.mark.sampled(1)
@METHODS
def test_manager_and_large_calls_work_in_a_small_dev_shm(method):
    source = f"""
import dsm_native.mp as mp
context, data = mp.get_context({method!r}), b"x" * 70_000_000
with context.ProcessPoolExecutor(1) as executor:
    assert executor.submit(bytes, data).result() == data
with context.Manager() as manager, context.Pool(2) as pool:
    assert pool.apply(bytes, [data]) == data
    pool.map((numbers := manager.list()).append, range(3))
    print(sorted(numbers))
"""
    assert run_in_small_shm(source) == "[0, 1, 2]\n"


def test_call_that_ctrl_c_interrupts_does_not_run_again():
    ended = run("""
import signal, dsm_native.mp as mp
def work():
    print("started", flush=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.raise_signal(signal.SIGINT)
with mp.get_context("fork").Pool(1) as pool:
    pool.apply_async(work, error_callback=lambda error: print(type(error).__name__)).wait()
    print(pool.apply(abs, [-1]))
""")
    assert ended.stdout == "started\nWorkerLostError\n1\n", ended.stderr


@pytest.mark.parametrize("method", ["terminate", "kill"])
def test_program_can_abort_an_executor_by_ending_its_workers(method):
    with FORK.ProcessPoolExecutor(2, retries=1) as executor:
        futures = [executor.submit(time.sleep, TIMEOUT_S) for _ in range(8)]
        eventually(futures[0].running, "the first call is sent")
        processes = executor._processes.values()
        if method == "kill":
            executor.shutdown(wait=False, cancel_futures=True)
        for process in processes:
            getattr(process, method)()
        for future in futures:
            assert future.cancelled() or type(future.exception(TIMEOUT_S)) is BrokenProcessPool


def test_ended_pool_or_executor_holds_no_descriptor():
    """This needs a new process, because a fork also opens descriptors for other tests' managers."""
    ended = run("""
import os, dsm_native.mp as mp
context, before = mp.get_context("fork"), os.listdir("/proc/self/fd")
for count in 0, 1:
    with context.ProcessPoolExecutor(2) as executor:
        assert list(executor.map(abs, [-1] * count)) == [1] * count
    executor.shutdown()
    assert os.listdir("/proc/self/fd") == before
with context.Pool(2) as pool:
    assert len(pool.apply(bytes, [32 << 20])) == 32 << 20
del pool
assert os.listdir("/proc/self/fd") == before
""")
    assert (ended.returncode, ended.stderr) == (0, "")


def test_many_workers_fit_a_file_size_limit():
    ended = run("""
import resource, dsm_native.mp as mp
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 30,) * 2)
context = mp.get_context("fork")
barrier = context.Barrier(10)
def create(size):
    barrier.wait()
    return bytes(size)
with context.Pool(10) as pool:
    assert pool.map(create, [30_000] * 10, 1) == [bytes(30_000)] * 10
""")
    assert (ended.returncode, ended.stderr) == (0, "")


def test_pools_work_and_replace_workers_under_gevent():
    pytest.importorskip("gevent")
    ended = run("""
from gevent import monkey
monkey.patch_all()
import time, dsm_native.mp as mp
def nap(number):
    time.sleep(0.02)
    return number
context = mp.get_context("fork")
with context.ProcessPoolExecutor(2) as executor:
    numbers = executor.map(nap, range(6))
    with context.Pool(1, maxtasksperchild=1) as pool:
        result = pool.map_async(nap, range(3))
        owner = mp.current_process()
        while not result.ready():
            time.sleep(0.001)
            assert mp.current_process() is owner
        print(result.get(), list(pool.imap(nap, numbers)))
""")
    assert (ended.stdout, ended.stderr) == ("[0, 1, 2] [0, 1, 2, 3, 4, 5]\n", "")


def test_many_workers_fit_the_limits_that_suffice_for_the_standard_pool():
    ended = run("""
import resource, dsm_native.mp as mp
for kind, limit in (resource.RLIMIT_NOFILE, 100), (resource.RLIMIT_AS, 2 << 30):
    resource.setrlimit(kind, (limit, limit))
items = [bytes([number]) * 30_000 for number in range(200)]
with mp.get_context("fork").Pool(40) as pool:
    assert pool.map(bytes, items, 1) == items
""")
    assert (ended.returncode, ended.stderr) == (0, "")
