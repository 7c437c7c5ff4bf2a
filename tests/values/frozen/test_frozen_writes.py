"""A write to a frozen array or tensor stays in its process, and changes no other array."""

from __future__ import annotations

import operator
import pickle
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from forced_writes import add_at
from frozen_calls import identify_array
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


SHADES = 4, 4, 2, 4, 4


def refill(length):
    buffer = np.empty(length)
    return (buffer.fill(shade) or buffer for shade in SHADES)


SAMPLES = {
    "arrays": lambda length: [np.full(length, shade) for shade in SHADES],
    "rows": lambda length: [*np.outer(SHADES, np.ones(length))],
    "scattered": lambda length: [np.full(2 * length, shade)[::2] for shade in SHADES],
    "read-only": lambda length: [np.frombuffer(it.tobytes()) for it in refill(length)],
    "fresh stream": lambda length: (np.full(length, shade) for shade in SHADES),
    "refilled stream": refill,
}


@pytest.mark.parametrize("in_instances", [False, True])
@pytest.mark.parametrize("length", [20, 1000, 20_000])
@pytest.mark.parametrize("kind", SAMPLES)
def test_write_changes_no_equal_array(kind, length, in_instances, tmp_path):
    def create():
        arrays = SAMPLES[kind](length)
        return [*map(wrap, arrays)] if type(arrays) is list else map(wrap, arrays)

    def wrap(array):
        return SimpleNamespace(image=array) if in_instances else array

    is_stream = "stream" in kind
    frozen = dsm.FrozenList(create()) if is_stream else dsm.freeze(create())
    options = {"stream": list if is_stream else None, "allow_pickle": True, "version": "1"}
    file = dsm.open_frozen(tmp_path / "samples", build=create, **options)
    for samples in frozen, pickle.loads(pickle.dumps(frozen)), dsm.freeze([frozen])[0], file:
        for sample, shade in zip(samples, SHADES, strict=True):
            add_at(image := getattr(sample, "image", sample), [0, -1], 1)
            assert (image[0], image[1], image[-1]) == (shade + 1, shade, shade + 1)


def test_write_changes_no_equal_array_in_the_file_of_an_earlier_release():
    first, second = dsm.open_frozen(Path(__file__).parent / "file_format_1/repeated.frozen")
    expected = second.copy()
    add_at(first, [0], 1)
    assert np.array_equal(second, expected)


@pytest.mark.parametrize("is_writable", [False, True])
def test_equal_arrays_go_by_reference_and_a_common_array_stays_one(is_writable):
    common, equal = np.zeros(20_000), np.zeros(20_000)
    common.flags.writeable = is_writable
    frozen = dsm.freeze([SimpleNamespace(image=it) for it in (common, equal, common, common)])
    for samples in frozen, dsm.freeze([frozen])[0]:
        places = [identify_array(sample.image) for sample in samples]
        assert places[0] == places[2] == places[3] != places[1]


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
