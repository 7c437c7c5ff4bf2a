"""Blocks, snapshots and the raw memory of a shared array, beside numpy on private memory."""

import numpy as np
import pytest

import dsm_native as dsm
from dsm_native._native.arrays.pages import copy_pages

SHAPE = (1024, 1024)  # 8 MiB of f8, 32 tiles
ROW = slice(100, 101)
PAGE = 4096
GROUP = "a row of 8 KiB"


@pytest.fixture(scope="module", params=[1, 2], ids=["replication 1", "replication 2"])
def array(request):
    with dsm.Cluster(nodes=2, replication_factor=2) as cluster:
        made = cluster.array("bench", SHAPE, replication_factor=request.param)
        made.fill(1.0)
        yield made


@pytest.mark.benchmark(group=GROUP)
def test_writing(benchmark, array):
    def write():
        with array.writing(ROW) as block:
            block += 1.0

    benchmark(write)
    assert array.snapshot(ROW).min() == array.snapshot(ROW).max() > 1


@pytest.mark.benchmark(group=GROUP)
def test_reading(benchmark, array):
    def read():
        with array.reading(ROW) as block:
            return float(block[0, 0])

    assert benchmark(read) >= 1


@pytest.mark.benchmark(group=GROUP)
def test_snapshot(benchmark, array):
    assert benchmark(array.snapshot, ROW).shape == (1, 1024)


@pytest.mark.benchmark(group=GROUP)
def test_private_numpy(benchmark):
    private = np.ones(SHAPE)

    def write():
        private[ROW] += 1.0

    benchmark(write)
    assert private[ROW].min() > 1


@pytest.mark.benchmark(group=GROUP)
def test_writing_with_a_notifier(benchmark, array):
    def write():
        with array.writing(ROW) as block:
            block += 1.0

    with array.notifier() as changed:
        benchmark(write)
        assert changed.value > 0


def copy_pages_in_python(target: np.ndarray, source: np.ndarray) -> None:
    left, right = memoryview(target).cast("B"), memoryview(source).cast("B")
    for start in range(0, len(left), PAGE):
        page = slice(start, start + PAGE)
        if left[page].tobytes() != right[page].tobytes():
            left[page] = right[page]


COPIERS = {"dsm_native": copy_pages, "np.copyto": np.copyto, "Python": copy_pages_in_python}


@pytest.mark.parametrize("step", [100, 1], ids=["1 page in 100", "every page"])
@pytest.mark.parametrize("copier", COPIERS)
def test_page_copy(benchmark, copier, step):
    benchmark.group = f"page copy of 8 MiB, {100 // step}% of the pages changed"
    target = np.arange(SHAPE[0] * SHAPE[1], dtype="u8")
    source = target.copy()

    def change():
        source[:: step * PAGE // 8] += np.uint64(1)
        return (target, source), {}

    benchmark.pedantic(COPIERS[copier], setup=change, rounds=50, warmup_rounds=2)
    assert (target == source).all()
