"""Programs and libraries behave with `dsm_native.mp` as they do with the standard library."""

import concurrent.futures
import gc
import importlib
import itertools
import multiprocessing.pool
import queue
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pool_calls as calls
import pytest
from campaigns import choose_seed, length
from processes import TIMEOUT_S, await_exit, environment, eventually, run

import dsm_native as dsm
from dsm_native import mp

FORK = mp.get_context("fork")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("part", range(length(1, 4)))
def test_generated_programs_print_the_same(part):
    count = length(33, 500)
    words = [sys.executable, Path(__file__).with_name("programs.py")]
    words += [str((choose_seed() + part) * count), str(count)]
    variables = environment(PYTHONWARNINGS="")
    ended = subprocess.run(words, env=variables, capture_output=True, text=True, check=False)
    assert ended.stdout + ended.stderr == f"0 of {count} programs differ\n"


# ---- names ---------------------------------------------------------------------------------------


def test_only_pools_queues_pipes_managers_and_contexts_are_replaced():
    names = multiprocessing.__all__
    replaced = {name for name in names if getattr(mp, name) != getattr(multiprocessing, name)}
    assert replaced == {"Pool", "Queue", "JoinableQueue", "Pipe", "Manager", "get_context"}
    assert {*mp.__all__} == {*names, "ProcessPoolExecutor"}
    assert mp.pool.AsyncResult is multiprocessing.pool.AsyncResult
    assert mp.context.BaseContext is multiprocessing.context.BaseContext
    assert not hasattr(mp, "missing")
    for name in ("connection", "managers", "shared_memory", "dummy.connection", "synchronize"):
        ours = importlib.import_module(f"dsm_native.mp.{name}")
        assert ours is sys.modules[f"multiprocessing.{name}"]


def test_objects_are_instances_of_the_standard_classes(pool):
    assert isinstance(FORK, multiprocessing.context.ForkContext)
    assert isinstance(pool, multiprocessing.pool.Pool)
    assert isinstance(pool.apply_async(int), multiprocessing.pool.AsyncResult)
    assert isinstance(pool.map_async(int, []), multiprocessing.pool.MapResult)
    assert isinstance(pool.imap_unordered(int, []), multiprocessing.pool.IMapUnorderedIterator)
    assert issubclass(mp.ProcessPoolExecutor, concurrent.futures.ProcessPoolExecutor)


def test_pool_imports_no_cluster_and_the_rest_of_the_package_still_works(name):
    ended = run(f"""
import operator, sys, dsm_native.mp as mp
assert mp.get_start_method(allow_none=True) is None
with mp.Pool(1) as pool:
    assert pool.map(abs, [-1]) == [1]
    assert not {{"dsm_native._cluster", "dsm_native._tasks.shipping", "numpy"}} & {{*sys.modules}}
    import dsm_native as dsm
    with dsm.open({name!r}) as cluster:
        pool.apply(operator.setitem, (cluster.region("r"), "key", 5))
        assert cluster.region("r")["key"] == 5
from dsm_native import *
""")
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.parametrize("create", [FORK.Pool, mp.ProcessPoolExecutor])
@pytest.mark.parametrize("keyword", ["retries", "task_timeout", "memory_limit"])
def test_invalid_limit_is_refused(create, keyword):
    with pytest.raises(dsm.UsageError, match=keyword):
        create(1, **{keyword: -1})


# ---- order and threads ---------------------------------------------------------------------------


def test_slow_item_does_not_hold_up_the_later_ones(pool, tmp_path):
    first, last = tmp_path / "first", tmp_path / "last"
    results = pool.imap(calls.block_if_path, itertools.chain([first], range(5000), [last]))
    eventually(lambda: first.exists() and last.exists(), "the other worker reaches the end")
    first.unlink()
    last.unlink()
    assert list(results) == [None, *range(5000), None]


def test_input_of_imap_may_wait_for_its_results(pool):
    inputs = queue.SimpleQueue()
    results = pool.imap(abs, iter(inputs.get, None))
    for number in range(50):
        inputs.put(-number)
        assert results.next(TIMEOUT_S) == number
    inputs.put(None)
    assert list(results) == []


def test_callback_can_submit_and_terminate(pool):
    ended = threading.Event()

    def count_down(number):
        if number:
            pool.apply_async(abs, [number - 1], callback=count_down)
        else:
            pool.terminate()
            ended.set()

    count_down(100)
    assert ended.wait(TIMEOUT_S)
    pool.join()


def test_threads_share_a_pool(pool):
    def use(number):
        items, seen = [str(number) * size for size in (1, 10, 3000, 30_000)] * 3, []
        assert pool.map(calls.echo, items) == items
        assert list(pool.imap(calls.echo, (item for item in items))) == items
        pool.apply_async(abs, [number], callback=seen.append).get(TIMEOUT_S)
        return seen[0]

    count = length(200, 5000)
    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        assert list(threads.map(use, range(count))) == list(range(count))


def test_collected_executor_finishes_its_calls_and_ends_its_workers():
    executor = FORK.ProcessPoolExecutor(2)
    results, workers = executor.map(abs, range(50)), list(executor._processes)
    del executor
    gc.collect()
    assert list(results) == list(range(50))
    await_exit(*workers)


def test_connection_can_be_an_argument(pool):
    reader, writer = mp.Pipe(False)
    with reader, writer:
        pool.apply(writer.send, ["hello"])
        assert reader.recv() == "hello"
    mp.resource_sharer.stop()


# ---- libraries -----------------------------------------------------------------------------------


def test_emcee_samples_the_same_chain(pool):
    emcee = pytest.importorskip("emcee")

    def sample(pool):
        np.random.seed(1)
        sampler = emcee.EnsembleSampler(8, 2, calls.log_probability, pool=pool)
        sampler.run_mcmc(np.random.randn(8, 2), 30)
        return sampler.get_chain()

    assert np.array_equal(sample(pool), sample(None))


def test_scipy_finds_the_same_minimum(pool):
    evolve = pytest.importorskip("scipy.optimize").differential_evolution
    options = {"bounds": [(-3, 3)] * 2, "seed": 1, "maxiter": 10, "updating": "deferred"}
    ours, serial = (evolve(calls.misfit, workers=one, **options) for one in (pool.map, 1))
    assert np.array_equal(ours.x, serial.x)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_workers_share_the_lock_of_tqdm(method):
    pytest.importorskip("tqdm")
    source = f"""
import dsm_native.mp as mp
from pool_calls import has_tqdm_lock
from tqdm import tqdm
mp.set_start_method({method!r})
if {method != "fork"}:
    tqdm.set_lock(mp.RLock())  # its default lock cannot be pickled
options = dict(initializer=tqdm.set_lock, initargs=(tqdm.get_lock(),))
with mp.Pool(1, **options) as pool, mp.ProcessPoolExecutor(1, **options) as executor:
    with tqdm.get_lock():
        print(pool.apply(has_tqdm_lock), executor.submit(has_tqdm_lock).result())
    print(pool.apply(has_tqdm_lock))
"""
    assert run(source, cwd=Path(__file__).parent).stdout == "False False\nTrue\n"
