"""`share` and `zeros`. conformance/test_runners.py has the rule for each way to run a call."""

from __future__ import annotations

import contextlib
import copy
import gc
import os
import pickle
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import share_calls as calls
from cluster_pools import cluster_pool
from processes import TIMEOUT_S, environment, eventually, expect_line, node_pids, run, started

import dsm_native as dsm
from dsm_native import mp
from dsm_native._tasks.shipping.pickling import pickle_for_host, pickled

OWN_FILE = 1 << 17  # elements of an array that shares its file with no other


def count_uses(path, *pids):
    """Count the mappings and descriptors of a file."""
    count = 0
    for pid in pids:
        count += Path(f"/proc/{pid}/maps").read_text().count(path)
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                count += os.readlink(link) == path
    return count


@pytest.mark.parametrize(
    "arguments",
    [
        (3,),
        ((),),
        ((0, 4),),
        ((2, 3), "i2", "F"),
        (2, "M8[s]"),
        (2, str),
        (2, "3f4"),
        (2, "i1,>f8"),
    ],
)
def test_new_arrays_equal_those_of_numpy(arguments):
    expected = np.zeros(*arguments)
    for array in dsm.zeros(*arguments), dsm.share(expected):
        assert type(array) is np.ndarray
        assert (array.strides, array.flags.writeable) == (expected.strides, True)
        np.testing.assert_array_equal(array, expected, strict=True)


def test_bad_arguments_raise():
    for arguments in (3, object), (3, "i4,O"), (-1,), ("3",), (3, float, "K"):
        with pytest.raises(dsm.UsageError):
            dsm.zeros(*arguments)
    with pytest.raises(dsm.UsageError, match="dtype object"):
        dsm.share([{}])
    with pytest.raises(dsm.UsageError, match="masked array"):
        dsm.share(np.ma.array([1, 2], mask=[True, False]))
    for size in os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), 1 << 80:
        with pytest.raises(MemoryError, match="available"):
            dsm.zeros(size, "u1")


VIEWS = {
    "all": lambda array: array,
    "reversed": lambda array: array[::-2, ::-3],
    "transposed": lambda array: array.T[3:],
    "no axes": lambda array: array[3, 4, ...],
    "dates": lambda array: array.view("M8[s]")[2],
    "big-endian": lambda array: array.view(">i4")[1:],
    "buffer": lambda array: np.frombuffer(memoryview(array[7])),
    "ctypes": lambda array: np.ctypeslib.as_array(np.ctypeslib.as_ctypes(array[7])),
    "records": lambda array: array.view("f4,i4").view(np.recarray),
    "masked": lambda array: np.ma.array(array[0], mask=np.arange(100) < 50, hard_mask=True),
}


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_task_writes_through_any_view(shared, view):
    array, expected = dsm.zeros((100, 100)), np.zeros((100, 100))
    seen = shared.submit(calls.describe_and_fill, view(array)).result(TIMEOUT_S)
    assert seen == calls.describe_and_fill(view(expected))
    assert array.tobytes() == expected.tobytes()


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_maps_write_to_rows_and_records(create):
    with create(2) as pool:
        for shape in (500, 3), (4, 10_000):
            data, out = dsm.share(np.random.default_rng(1).random(shape)), dsm.zeros(shape)
            pool.starmap(calls.double, zip(data, out, strict=True))
            list(pool.imap(calls.add, out))
            pool.map(calls.add, out, 50)
            assert (out == 2 * data + 1 + 1).all()
        records = dsm.zeros(50, [("x", "i4")])
        pool.map(calls.set_field, records)
        assert (records["x"] == 7).all()
        temporaries = (dsm.share(np.full(OWN_FILE, number)) for number in range(8))
        assert list(pool.imap(np.max, temporaries)) == [*range(8)]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_processes_and_pools_of_each_start_method_write(method):
    ended = run(f"""
import operator, dsm_native as dsm
from dsm_native import mp
context, array = mp.get_context({method!r}), dsm.zeros(4)
process = context.Process(target=operator.iadd, args=(array[:1], 1))
process.start()
process.join()
with context.ProcessPoolExecutor(1, initializer=array[1:2].fill, initargs=(2,)) as executor:
    executor.submit(operator.iadd, array[2:3], 3).result().fill(9)
print(array)
""")
    assert (ended.stderr, ended.stdout) == ("", "[1. 2. 3. 0.]\n")


GLOBAL = """
import multiprocessing, sys, dsm_native as dsm

class Job:
    def run(self):
        OUT[0] += 1

def run_in_child():
    child = multiprocessing.get_context("spawn").Process(target=Job().run)
    child.start()
    child.join()

with dsm.Cluster(1, name=sys.argv[1]) as cluster:
    jobs = cluster.queue("jobs")
    for task in [lambda: jobs.get().run()] * 2 + [run_in_child]:
        OUT = dsm.zeros(1 << 17)
        jobs.put(Job())
        cluster.submit(task).result()
        print(OUT[0])
"""


def test_class_that_arrives_without_a_task_writes_to_its_global(name):
    words = [sys.executable, "-c", GLOBAL, name]
    ended = subprocess.run(words, env=environment(), capture_output=True, text=True, check=False)
    assert (ended.stderr, ended.stdout) == ("", "1.0\n" * 3)


def test_stored_values_are_copies(region):
    array = dsm.zeros(10_000)
    region["bare"], region["nested"], data = array, [array[:3]], pickle.dumps(array)
    private = copy.deepcopy(array)
    array += 1
    for stored in region.view("bare"), region["nested"][0], pickle.loads(data), private:
        assert not stored.any()


def test_other_hosts_get_only_read_only_arrays():
    array = dsm.share([1, 2])
    with pytest.raises(dsm.UsageError, match="another host"):
        pickle_for_host(lambda: array)
    array.flags.writeable = False
    received = pickle.loads(pickle_for_host(array))
    assert (received.tolist(), np.shares_memory(received, array)) == ([1, 2], False)


@pytest.mark.parametrize("function", [calls.add_in_nested_task, calls.add_in_process])
def test_task_passes_a_view_on(shared, function):
    array = dsm.zeros(2)
    shared.submit(function, array).result(TIMEOUT_S)
    assert array.tolist() == [0, 1]


def test_retried_task_writes_again_and_the_memory_is_freed(cluster):
    array = dsm.zeros(OWN_FILE)
    cluster.executor(retries=1).submit(calls.add_and_crash_once, array).result(TIMEOUT_S)
    assert (array == 2).all()
    path = array.base.file.path
    assert count_uses(path, os.getpid()) == 2
    del array
    eventually(lambda: not count_uses(path, os.getpid(), *node_pids(cluster.name)), "it is freed")


def test_memory_of_a_killed_sender_is_freed(cluster):
    source = """
import sys, dsm_native as dsm
array = dsm.zeros(1000)
dsm.attach(sys.argv[1]).submit(sum, array).result()
print("sent", array.base.file.path, sep="\\n", flush=True)
__import__("signal").pause()
"""
    with started(source, cluster.name) as sender:
        expect_line(sender, "sent")
        path = sender.stdout.readline().strip()
        assert count_uses(path, sender.pid) == 2
        sender.kill()
    eventually(lambda: not count_uses(path, *node_pids(cluster.name)), "it is freed")


def test_stale_reference_opens_no_other_array():
    gc.collect()
    data = pickled(dsm.zeros(OWN_FILE), shared=[])
    _with_the_same_descriptor = dsm.zeros(OWN_FILE)
    with pytest.raises(dsm.UsageError, match="its sender"):
        pickle.loads(data)


def test_thousands_of_arrays_need_few_descriptors(shared):
    before = len(os.listdir("/proc/self/fd"))
    arrays = [dsm.share(np.full(1 + number, number)) for number in range(4000)]
    assert len(os.listdir("/proc/self/fd")) - before < 50
    shared.map(calls.add, arrays)
    assert all((array == len(array)).all() for array in arrays)


def test_forked_child_shares_old_arrays_and_no_new_ones():
    def child():
        dsm.zeros(2).fill(9)
        old.fill(1)

    old, process = dsm.zeros(2), mp.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert (old.tolist(), dsm.zeros(2).tolist()) == ([1, 1], [0, 0])


@pytest.mark.long
def test_numba_torch_and_pandas_use_the_memory(shared):
    numba, torch, pandas = map(pytest.importorskip, ("numba", "torch", "pandas"))
    array = dsm.zeros((3, 2))
    shared.submit(numba.njit(lambda row: row.fill(1)), array[0]).result(3 * TIMEOUT_S)
    shared.submit(calls.add, torch.from_numpy(array)[:, 1]).result(3 * TIMEOUT_S)
    frame = pandas.DataFrame(array, copy=False)
    shared.submit(lambda: frame.iloc.__setitem__((2, 0), 5)).result(3 * TIMEOUT_S)
    assert array.tolist() == [[1, 2], [0, 1], [5, 1]]


def test_global_on_the_raw_memory_of_a_named_array_is_read_only(shared):
    raw = np.asarray(shared.array("grid", (4, 10_000)))
    with pytest.raises(ValueError, match="read-only"):
        shared.map(lambda number: raw.fill(number), [1])
