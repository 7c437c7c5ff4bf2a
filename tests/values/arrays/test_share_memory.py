"""The memory of `share` and `zeros` follows the live arrays, in all processes."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import random
import signal
import sys
import tracemalloc

import numpy as np
import pytest
import share_calls as calls
from cluster_pools import cluster_pool
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native import mp
from dsm_native._native.mp.call_queue import dump_call
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native._values.arrays import memory_files
from dsm_native._values.arrays.shared_views import count_new_bytes

SIZE = 1 << 21


def create_filled(value, size=SIZE):
    return dsm.share(np.full(size, value, "u1"))


def count_stored(neighbor):
    """Count the arrays of `SIZE` bytes that have memory in an array's file."""
    return os.fstat(neighbor.base.file.descriptor.number).st_blocks * 512 // SIZE


@pytest.fixture
def neighbor(monkeypatch):
    """An array whose file also gets the next arrays of its size."""
    monkeypatch.setattr(memory_files, "UNPACKED_FILES", 0)
    monkeypatch.setattr(memory_files._allocator.get(), "_files", {})
    return create_filled(1)


def test_dropped_arrays_are_freed_and_their_neighbors_stay(neighbor):
    views = [create_filled(number)[5:] for number in range(20)][::10]
    assert count_stored(neighbor) == 3
    assert [(view.min(), view.max()) for view in views] == [(0, 0), (10, 10)]


def test_reference_to_a_freed_array_raises(neighbor):
    with pytest.raises(dsm.UsageError, match="its sender"):
        pickle.loads(pickled(create_filled(2), shared=[]))


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_array_outlives_its_creators_view_until_the_child_is_killed(neighbor, method):
    context = multiprocessing.get_context(method)
    own_end, other_end = context.Pipe()
    child = context.Process(target=calls.report_minimum, args=(create_filled(7), other_end))
    child.start()
    try:
        own_end.send(None)
        assert own_end.poll(TIMEOUT_S)
        assert (own_end.recv(), count_stored(neighbor)) == (7, 2)
    finally:
        os.kill(child.pid, signal.SIGKILL)
        child.join()
    eventually(lambda: dsm.zeros(1).size and count_stored(neighbor) == 1, "an allocation frees it")


def test_worker_reuses_its_mapping_until_the_array_is_dropped(neighbor):
    with mp.Pool(1) as pool:
        array = create_filled(2)
        uses = [pool.apply(calls.count_mapping_uses, (array,)) for _ in range(5)]
        assert (uses[-1] >= 4) == ("t" not in sys.abiflags)
        del array
        eventually(lambda: count_stored(neighbor) == 1, "the idle worker frees it")


def test_each_array_is_found_by_its_addresses(monkeypatch):
    monkeypatch.setattr(memory_files, "SINGLE_EXTENTS", 40)
    monkeypatch.setattr(memory_files, "EXTENTS_STEP", 10)
    generator, arrays = random.Random(1), {}
    for _ in range(1000):
        value = generator.randrange(256)
        arrays[value] = create_filled(value, int(2 ** generator.uniform(0, 19)))
    for value, array in arrays.items():
        assert (array == value).all()
        for view in array, array[-1:]:
            assert memory_files.find_extent(view.ctypes.data) is array.base
    assert memory_files.find_extent(np.ones(SIZE).ctypes.data) is None


def test_later_chunks_of_small_shared_arrays_copy_no_elements():
    table = dsm.zeros((200, 2000))
    dump_call([*table])
    tracemalloc.start()
    dump_call([*table])
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < table.nbytes // 4


def test_memory_counts_once_while_calls_retain_it():
    extent = create_filled(1).base
    first, second = [extent], [extent]
    assert (count_new_bytes(first), count_new_bytes(second)) == (SIZE, 0)
    del first, second
    assert count_new_bytes([extent]) == SIZE


@pytest.mark.parametrize("create", [cluster_pool, mp.Pool])
def test_lazy_map_reads_a_bounded_number_of_shared_frames_ahead(create):
    finished, leads = dsm.zeros(50), []

    def decode():
        for number in range(len(finished)):
            leads.append(number - finished.sum())
            yield dsm.zeros(2 * SIZE, "u1"), finished[number:]

    with create(1) as pool:
        list(pool.imap(calls.mark_slowly, decode()))
    assert max(leads) < 16


HIDDEN = """
import ctypes, operator, os, pickle, socket, dsm_native as dsm
from dsm_native import mp
from dsm_native._tasks.shipping.pickling import pickled
libc = ctypes.CDLL(None)  # the state after setuid(): no capabilities, and not dumpable
assert libc.capset((ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()) == 0
assert libc.prctl(4, 0, 0, 0, 0) == 0
socket.setdefaulttimeout(1e-6)
for create in mp.get_context("fork").Pool, lambda count: dsm.Pool(cluster=dsm.Cluster(count)):
    with create(1) as pool:
        array = dsm.zeros(1 << 17)
        pool.apply(operator.iadd, (array[:1], 1))
        try:
            pool.apply(pickle.loads, (pickled(dsm.zeros(1 << 17), shared=[]),))
        except dsm.UsageError:
            print(array[0], libc.prctl(3, 0, 0, 0, 0))
"""


def test_process_with_hidden_descriptors_passes_arrays_and_stays_hidden():
    ended = run(HIDDEN)
    assert (ended.stderr, ended.stdout) == ("", "1.0 0\n" * 2)
