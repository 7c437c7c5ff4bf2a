"""A function's globals on a node: mapped memory, files, and the caches that calls fill."""

from __future__ import annotations

import ctypes
import mmap
import pickle
import random
import sys
from functools import partial
from multiprocessing import shared_memory

import numpy as np
import pytest
from cluster_pools import check_keywords_of_maps, check_stop_iteration_drops_no_result, cluster_pool
from processes import eventually

import dsm_native as dsm
from dsm_native._tasks.shipping.mapped import reduce_array

SCRIPT = """
import os
RATE, model, DATA, OUT = 1, None, None, None

def start():
    global device
    device = "cpu"

def predict(_=None):
    global model
    model = model or (RATE, os.urandom(8), DATA is None)
    return model

def write(at):
    fill(at)

def fill(at):
    OUT[at] = 7

class Writer:
    def __call__(self, at):
        OUT[at] = 7
"""


@pytest.fixture
def script():
    module = type(sys)("__main__")
    exec(SCRIPT, vars(module))
    return module


@pytest.fixture(scope="module")
def node():
    with dsm.Cluster(1, stripes=64) as cluster:
        yield cluster


@pytest.fixture
def memmap(tmp_path):
    return np.memmap(tmp_path / "out", "u1", "w+", shape=(2, 40_000))


VIEWS = {
    "row": lambda it: it[0],
    "reversed": lambda it: it[0, 1::-1],
    "transposed": lambda it: np.asarray(it).T[:2, 0],
    "mmap": lambda it: it.base,
    "memoryview": lambda it: memoryview(it.base),
    "ctypes": lambda it: (ctypes.c_uint8 * 2).from_buffer(it),
}


@pytest.mark.parametrize("view", VIEWS)
def test_writes_to_a_mapped_global_reach_the_file(node, script, memmap, view):
    script.OUT = VIEWS[view](memmap)
    node.submit(script.write, 0).result()
    node.map(lambda writer: writer(1), [script.Writer()])
    assert (memmap[0, :2].tolist(), memmap.sum()) == ([7, 7], 14)


@pytest.mark.long
def test_writes_to_a_mapped_tensor_reach_the_file(node, script, memmap):
    torch = pytest.importorskip("torch")
    mapped = torch.from_file(str(memmap.filename), True, 2, dtype=torch.uint8)
    for at, script.OUT in enumerate([torch.from_numpy(memmap)[0], mapped]):
        node.submit(script.write, at).result()
    assert memmap.sum() == 14


def test_writes_reach_named_shared_memory_and_a_deleted_file(node, script, memmap):
    memory = shared_memory.SharedMemory(create=True, size=2)
    memmap.filename.unlink()
    for script.OUT in np.frombuffer(memory.buf, "u1"), memmap[0]:
        node.submit(script.write, 1).result()
        assert script.OUT[:2].tolist() == [0, 7]
    memory.unlink()


def test_argument_and_private_mapping_stay_copies(node, script, memmap):
    node.submit(lambda it, _: it.fill(1), memmap, script.Writer()).result()
    script.OUT = np.memmap(memmap.filename, "u1", "c")
    node.submit(script.write, 0).result()
    assert not memmap.any()


def test_reference_to_a_read_only_view_is_small(memmap):
    memmap[:, :2] = [[1, 2], [3, 4]]
    view = np.memmap(memmap.filename, "u1", "r", shape=memmap.shape).T[::-1]
    rebuild, arguments = pickle.loads(data := pickle.dumps(reduce_array(view)))
    assert (len(data) < 1000, rebuild(*arguments)[-2:].tolist()) == (True, [[2, 4], [1, 3]])
    assert reduce_array(np.array(view)) is None


def test_global_whose_copy_would_lose_writes_is_refused_and_named(node, script, tmp_path):
    script.OUT = [np.frombuffer(mmap.mmap(-1, 8))]
    with pytest.raises(dsm.UsageError, match=r"(?s)dsm.zeros.*fill\(\) uses the global 'OUT'"):
        node.submit(script.write, 0)
    for mode in "w", "r+", "a+", "wb", "r+b":
        refused = pytest.raises((pickle.PicklingError, TypeError), match="global 'OUT'")
        with open(tmp_path / "log", mode) as script.OUT, refused:
            node.map(script.write, [0])


@pytest.mark.parametrize("has_initializer", [False, True])
@pytest.mark.parametrize(("count", "size"), [(1, 1), (1, 1 << 20), (70, 5000)])
def test_model_loads_once_for_each_setting(node, script, has_initializer, count, size):
    script.DATA, models = [np.zeros(size) for _ in range(count)], []
    with node.executor(initializer=script.start if has_initializer else None) as pool:
        for script.RATE in 1, 2, 3:
            for _ in range(3):
                models.append(pool.submit(script.predict).result())
                pool.submit(partial(len, bytes(size))).result()
                pool._submitter.scheduler.functions.release_large()  # as when it is idle
    assert [rate for rate, *_ in dict.fromkeys(models)] == [1, 2, 3]


def test_global_method_of_a_private_generator_is_refused(node, script):
    exec("def draw(_): return method()", vars(script))
    for script.method in np.random.default_rng(1).normal, random.Random(1).random:
        with pytest.raises(dsm.UsageError, match="generator 'method'"):
            node.map(script.draw, [0])
    for script.method in np.random.rand, random.random:
        assert len(set(node.map(script.draw, range(3)))) == 3


def test_method_of_a_builtin_container_has_its_current_contents(node):
    prices = {}
    lookup = prices.get

    def read():
        return lookup("pear")

    for price in 1, 2:
        prices["pear"] = price
        assert node.submit(read).result() == price


def test_large_function_is_released_with_its_global(node, script):
    stored = node._get_scheduler().payloads.stored
    script.DATA = np.zeros(1 << 22)
    node.submit(script.predict).result()
    assert stored.bytes >= script.DATA.nbytes
    script.DATA = None
    eventually(lambda: stored.bytes < 8 << 22, "the buffer is freed")


@pytest.mark.parametrize("size", [None, 3])
def test_each_failure_in_a_pool_takes_only_the_place_of_its_item(size):
    with cluster_pool(1) as pool:
        check_keywords_of_maps(pool, size)
        check_stop_iteration_drops_no_result(pool, size)
