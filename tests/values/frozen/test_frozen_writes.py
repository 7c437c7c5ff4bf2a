"""A write to a frozen array or tensor stays in its process."""

from __future__ import annotations

import operator

import numpy as np
import pytest
from forced_writes import add_at
from processes import run

import dsm_native as dsm
from dsm_native import mp


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_write_of_a_task_leaves_the_frozen_array(method):
    arrays = [dsm.freeze(np.zeros(length)) for length in (1, 1000, 1_000_000)]
    arrays.append(dsm.freeze({"counts": np.zeros(100_000)})["counts"])
    with mp.get_context(method).Pool(1) as pool:
        pool.starmap(add_at, [(array, [0, -1], 5) for array in arrays])
    assert not any(array.any() for array in arrays)


def test_write_hides_no_array_that_is_frozen_later():
    arrays = []
    with mp.Pool(1) as pool:
        for number in range(1, 20):
            arrays.append(array := dsm.freeze(np.full(2, number)))
            assert array[0] == pool.apply(operator.getitem, (array, 0)) == number
            add_at(array, [0], 100)
            pool.apply(add_at, (array, [0], 100))


def test_write_of_the_creator_does_not_reach_a_running_worker():
    array = dsm.freeze(np.zeros(100_000))
    with mp.get_context("fork").Pool(1) as pool:
        add_at(array, [0], 5)
        assert pool.apply(np.sum, [array]) == 0


@pytest.mark.long
def test_write_to_a_tensor_reaches_only_later_calls_of_the_writer():
    pytest.importorskip("torch")
    ended = run("""
import concurrent.futures, operator, torch, dsm_native as dsm, dsm_native.mp as mp
torch.set_num_threads(1)
tensor, queue = dsm.freeze(torch.full((100_000,), 8.0)), mp.Queue()
for create in mp.ProcessPoolExecutor, concurrent.futures.ProcessPoolExecutor:
    with create(1) as pool:
        assert pool.submit(operator.itruediv, tensor, 2).result()[0] == 4
queue.put(tensor)
queue.get().zero_()
assert tensor.min() == 8
with mp.Pool(1) as pool:
    tensor[-1] = 9
    assert pool.apply(torch.max, [tensor]) == 9
""")
    assert ended.returncode == 0, ended.stderr
