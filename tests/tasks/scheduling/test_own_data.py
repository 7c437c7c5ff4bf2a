"""The receiver of an argument or a result may modify it, whatever its size."""

from __future__ import annotations

import os
import signal
from functools import partial
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pandas as pd
import pytest
from processes import eventually

import dsm_native as dsm

# The sizes select the three paths: inside the record, copied from shared memory, and mapped with
# copy-on-write.
LENGTHS = [10, 5_000, 600_000]
RECORD = np.dtype([("a", "f8"), ("b", "i4")])


def doubled(array):
    array *= 2
    return array


@pytest.mark.parametrize("length", LENGTHS)
def test_each_task_changes_an_array_of_its_own(shared, length):
    array = np.arange(length * 1.0)
    futures = [shared.submit(doubled, array) for _ in range(4)]
    array[:] = -1  # each task got the contents at its submission
    results = [future.result() for future in futures]
    for result in results:
        assert np.array_equal(result, np.arange(length) * 2)
        result += 1
        assert result[0] == 1
    assert array[0] == -1


def read_only_value(kind, length):
    """Read-only as many libraries hand them out."""
    array = np.arange(length * 1.0)
    array.flags.writeable = False
    return {
        "in a list": lambda: [array, {"again": array}],
        "fortran": lambda: np.asfortranarray(array.reshape(5, -1)),
        "records": lambda: np.zeros(length, RECORD),
        "frame": lambda: pd.DataFrame({"a": array, "when": array.astype("M8[s]")}),
        "of a frame": lambda: pd.DataFrame({"a": array}).to_numpy(),
        "none": lambda: array[:0].reshape(0, 3),
    }[kind]()


def change(value):
    """Modify the argument, as a program would, and return its contents."""
    match value:
        case [array, {"again": again}]:
            assert array is again
            array += 1
            return array.sum()
        case pd.DataFrame():
            value.iloc[0, 0] = 7.0
            value["a"] += 1
            return value["a"].sum()
        case np.ndarray() if value.dtype == RECORD:
            value["b"] += 1
            return value["b"].sum()
    value += 1
    return value.sum()


@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("kind", ["in a list", "fortran", "records", "frame", "of a frame", "none"])
def test_arguments_and_results_are_writable(shared, kind, length):
    result = shared.submit(read_only_value, kind, length).result()
    sent = shared.submit(change, result).result()
    assert sent == change(result)  # so the task did not change ours
    region = shared.region("own")
    region["k"] = read_only_value(kind, length)
    assert change(region["k"]) == sent


def test_result_stays_intact_under_memory_pressure(name):
    with dsm.Cluster(nodes=1, name=name, stripes=64) as cluster:
        length = LENGTHS[-1]
        kept = [cluster.submit(np.full, length, 1.0 * number).result() for number in (1, 2, 3)]
        kept[0][:1000] += 1  # the others' pages are still shared
        for number in range(20):
            assert cluster.submit(np.full, length, -1.0 * number).result()[-1] == -number
        os.kill(cluster.nodes[0].pid, signal.SIGKILL)
        assert cluster.submit(np.full, length, 9.0).result()[0] == 9
    assert (kept[0][0], kept[0][-1], kept[1].sum(), kept[2].sum()) == (2, 1, 2 * length, 3 * length)


def test_forked_child_has_a_private_copy_of_the_result(shared):
    array = shared.submit(np.ones, LENGTHS[-1]).result()
    child = os.fork()
    if child == 0:
        array += 1
        os._exit(0 if (array == 2).all() else 1)
    array += 4
    assert os.waitpid(child, 0)[1] == 0
    assert (array == 5).all()


def test_a_kept_result_pins_no_shared_memory(shared):
    def pins():
        participants = shared.stats()["participants"]
        return sum(entry["pins"] for entry in participants if entry["kind"] != "node")

    array = shared.submit(np.ones, LENGTHS[-1]).result()
    part = array[5:10]
    part += 1
    del array
    eventually(lambda: pins() == 0, "the stored result is released")
    assert part[0] == 2


def test_changes_of_a_task_to_its_callable_are_private(shared):
    class Tally:
        ever = 0

        def __init__(self):
            self.seen = np.zeros(1)

        def __call__(self, *_):
            self.seen += 1
            Tally.ever += 1
            return self.seen[0], Tally.ever

    for function in (Tally(), Tally().__call__, partial(Tally.__call__, Tally())):
        found = [shared.submit(function, 0, node=0).result() for _ in range(3)]
        assert found == [(1, 1), (1, 2), (1, 3)]  # the class is the worker's, as a module's is
        assert [shared.map(function, [0])[0][0] for _ in range(5)] == [1] * 5
        with shared.executor(initializer=int) as pool:
            assert [next(pool.map(function, [0], [0]))[0] for _ in range(5)] == [1] * 5
            assert [pool.submit(function).result()[0] for _ in range(5)] == [1] * 5


class Tensor(list):
    """Like PyTorch's tensor, it has a `multiprocessing` reducer that differs from its pickle."""

    __module__ = "torch_like"


def test_a_tensor_is_not_shared_with_the_task(shared, monkeypatch):
    monkeypatch.setitem(ForkingPickler._extra_reducers, Tensor, lambda _: (str, ("shared",)))
    tensor = Tensor([1, 2])
    assert shared.submit(lambda: list(tensor)).result() == [1, 2]
