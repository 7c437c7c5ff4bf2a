"""After a quick map, a call carries several chunks. That changes no result and idles no worker."""

import os
import signal
import time
from functools import partial

import numpy as np
import pytest
from processes import eventually

from dsm_native import WorkerLostError, mp

FORK = mp.get_context("fork")
COUNT = 256  # two items in each chunk
STARTS = FORK.RawArray("i", COUNT)


def run(item):
    number, action = item
    if action:
        STARTS[number] += 1
    if action == "raise":
        raise ValueError(number)
    if action == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "wait":  # for the next chunk, which another worker must take from this bundle
        eventually(lambda: STARTS[number + 2], "the next chunk starts")
    if type(action) is float:
        time.sleep(action)
    return number


def create_items(actions):
    return [(number, actions.get(number, "count")) for number in range(COUNT)]


@pytest.fixture
def pool():
    """A pool whose next map of `run` has bundles."""
    STARTS[:] = [0] * COUNT
    with FORK.Pool(2) as opened:

        def send_map():
            before = opened.report().bytes_sent
            opened.map(run, [(0, None)] * COUNT)
            return opened.report().bytes_sent - before

        unbundled = send_map()
        eventually(lambda: send_map() < unbundled / 2, "a map has bundles")
        yield opened


def test_chunks_behind_a_slow_one_go_to_another_worker(pool):
    before = pool.report().chunks
    assert pool.map(run, create_items({100: "wait"})) == [*range(COUNT)]
    assert set(STARTS) == {1}
    assert pool.report().chunks - before == COUNT // 2


def test_each_item_runs_once_wherever_a_bundle_is_cut(pool):
    for turn in range(1, 41):
        pool.map(run, [(0, None)] * COUNT)
        slow = dict.fromkeys(range(turn, COUNT, 29), turn * 5e-5)
        assert pool.map(run, create_items(slow)) == [*range(COUNT)]
        assert set(STARTS) == {turn}


def test_error_ends_only_its_chunk_and_names_its_item(pool):
    with pytest.raises(ValueError, match="36") as caught:
        pool.map(run, create_items({36: "raise"}))
    assert "item 36" in caught.value.__notes__[0]
    assert [number for number in range(COUNT) if STARTS[number] != 1] == [37]


def test_death_names_its_item_and_repeats_none(pool):
    with pytest.raises(WorkerLostError, match="item 41"):
        pool.map(run, create_items({41: "die"}))
    assert max(STARTS) == 1


def increment(array, _):
    array += 1
    return int(array[0])


def test_chunks_that_share_an_array_each_get_a_fresh_one(pool):
    for _ in range(5):
        assert pool.map(partial(increment, np.zeros(1)), range(COUNT)) == [1, 2] * (COUNT // 2)
