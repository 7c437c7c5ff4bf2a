"""The memory of deleted named objects is freed, and serves objects of any kind and size."""

from __future__ import annotations

import os
import random

import pytest
from campaigns import choose_seed
from children import Child, forever
from processes import eventually, fresh_name, run

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of

MIB = 1 << 20


@pytest.fixture(scope="module")
def small():
    """A cluster whose atomic arrays may take 128 MiB together."""
    with dsm.open(fresh_name(), segment_bytes=128 * MIB, stripes=16) as cluster:
        yield cluster
        assert cluster.check().clean


def taken_mib(cluster):
    return os.stat(f"{FOLDER}/{control_of(cluster.name)}").st_blocks * 512 / MIB


def array_of(cluster, name, mebibytes):
    return cluster.atomic(name, "int64", (mebibytes * MIB // 8,))


def test_small_objects_between_large_ones_do_not_divide_the_space(small):
    kept = []
    for size in (50, 51, 52, 64):
        array = array_of(small, "growing", size)
        kept.append(small.barrier(f"after {size}", 2))
        assert array.load(-1) == 0
        array.store(1, -1)
        array.delete()
        del array


def test_many_small_objects_and_one_large_one_replace_each_other(small):
    half = array_of(small, "half", 64)
    for _ in range(2):
        pieces = [small.atomic(f"piece {number}", "int64", 1 << 14) for number in range(400)]
        with pytest.raises(dsm.LimitError):
            array_of(small, "whole", 60)
        while pieces:
            pieces.pop().delete()
        array_of(small, "whole", 60).delete()
    half.delete()


def test_unused_names_yield_their_space(small):
    half = array_of(small, "half", 64)
    idle = [small.condition(f"idle {number}") for number in range(600)]  # 8 KiB each
    with pytest.raises(dsm.LimitError):
        array_of(small, "rest", 62)
    del idle
    array_of(small, "rest", 62).delete()
    half.delete()


@pytest.mark.parametrize("acknowledge", [False, True])
def test_a_deleted_queue_frees_its_blocks(small, acknowledge):
    before = taken_mib(small)
    queue = small.queue("jobs", acknowledge=acknowledge)
    queue.delete()
    for number in range(10_000):
        queue.put(number)
    assert queue.get() == 0
    assert taken_mib(small) > before + 2
    del queue
    assert taken_mib(small) < before + 0.1


def test_objects_of_changing_kinds_never_share_memory(small):
    seed = choose_seed()
    print("seed", seed)
    chance, live = random.Random(seed), {}
    for number in range(2, 1500):
        name = f"object {number}"
        kind = chance.choice(["atomic", "semaphore", "queue", "counter"])
        if kind == "atomic":
            new = small.atomic(name, "int64", chance.choice([1, 600, 5000, 140_000]))
            assert (new.exchange(number, 0), new.fetch_or(number, -1) & ~number) == (0, 0)
            live[number] = new, lambda array: array.load(0) & array.load(-1)
        elif kind == "semaphore":
            live[number] = small.semaphore(name, number), lambda semaphore: semaphore.value
        elif kind == "queue":
            live[number] = small.queue(name), lambda queue: queue.get_nowait()
            live[number][0].put(number)
        else:
            live[number] = small.counter(name), lambda counter: counter.get()
            live[number][0].add(number)
        if len(live) > 20:
            chosen = chance.choice(list(live))
            old, read = live.pop(chosen)
            assert read(old) == chosen
            old.delete()
    for old, _ in live.values():
        old.delete()


def test_a_deleted_array_stays_until_its_last_user_is_killed(small):
    def use(send):
        array = array_of(small, "shared", 8)
        array.store(5, 0)
        array.delete()
        array_of(small, "other", 8).delete()
        send(array.load(0))
        forever(send)

    before = taken_mib(small)
    with Child(use) as child:
        assert child.receive() == 5
        assert taken_mib(small) > before + 7
    eventually(lambda: taken_mib(small) < before + 1, "its memory is freed")


def test_an_array_per_forked_job_is_freed(small):
    before = taken_mib(small)
    for _ in range(3):
        array = array_of(small, "job", 8)
        with Child(lambda send: None) as child:
            child.wait()
        array.delete()
        del array
        assert taken_mib(small) < before + 1


ORPHAN = """
import os, sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
array = cluster.atomic("inherited", "int64", 1000)
array.delete()
reader, writer = os.pipe()
if os.fork() == 0:
    os.read(reader, 1)
    array.store(1, 999)
    print(array.load(999), array.shape, flush=True)
    os._exit(0)
cluster.close()
with dsm.attach(sys.argv[1]) as cluster:
    other = cluster.atomic("inherited", "int64", 1024)
    print(other._index == array._index, flush=True)
    os.write(writer, b"x")
    os.wait()
    print(other.load(999))
    other.delete()
"""


def test_a_child_never_writes_into_the_successor_of_an_inherited_object(name):
    with dsm.open(name, stripes=16):  # without other spare records, the successor gets this one
        result = run(ORPHAN, name)
    assert (result.stdout, result.stderr) == ("True\n1 (1000,)\n0\n", "")
