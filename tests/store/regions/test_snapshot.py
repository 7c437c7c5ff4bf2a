"""`Region.snapshot` returns one instant of a region, whatever its writers and other readers do."""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from campaigns import choose_seed
from children import child
from processes import eventually, stop
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native._native.checkpoints.checkpoint import Cut

ACCOUNTS, EACH = 2000, 100


def transfer_forever(bank, seed):
    """Move money, and close and reopen accounts, so that keys also come and go."""
    chance = random.Random(seed)

    def transfer(transaction):
        payer, payee = chance.sample(range(2 * ACCOUNTS), 2)
        transaction.add(payee, transaction.pop(payer, 0) if chance.random() < 0.5 else 0)
        transaction.add(payer, -1), transaction.add(payee, 1)

    while True:
        bank.transact(transfer, retries=10_000)


def audit_forever(bank, audits):
    while True:
        audits.add("right" if sum(bank.snapshot().values()) == ACCOUNTS * EACH else "wrong")


def kill(process):
    os.kill(process.pid, signal.SIGKILL)
    process.join()


@contextlib.contextmanager
def reader_within_snapshot(cluster):
    """Yield a process that has set a snapshot point and does not scan."""
    ready = cluster.event("ready")

    def hold():
        cut = Cut(cluster._handle)
        cut.begin()
        cut.open(cut.arrays_sum)
        ready.set()
        signal.pause()

    with child(hold) as process:
        assert ready.wait(60)
        yield process


def test_snapshot_has_every_kind_of_key_and_value(region, shared):
    sizes = 0, 5, 4096, 5000, 70_000, 600_000, 9_000_000
    items = {("bytes", size): os.urandom(size) for size in sizes}
    items |= {
        "é": "ü" * 200_000,
        b"": None,
        1.5: [1, {"a": 2}],
        True: 1 << 70,
        None: 0.5,
        -7: False,
    }
    assert region.snapshot() == {}
    shared.default["other"] = 1
    region.update(items, deleted=1, array=np.arange(100_000))
    del region["deleted"]
    found = region.snapshot()
    array = found.pop("array")
    assert type(found) is dict
    assert found == items
    array += 1  # a private copy
    assert (region["array"] == array - 1).all()


def test_prefix_selects_the_keys_of_a_listing(region):
    region.update(dict.fromkeys(["a", "ab", "b", b"ab", ("a", 1), ("ab", 1), (), 1], 0))
    for prefix in "", "a", "abc", b"a", (), ("a",):
        assert region.snapshot(prefix) == dict(region.items(prefix=prefix))
    with pytest.raises(dsm.UsageError, match="prefix must be"):
        region.snapshot(prefix=1)


@pytest.mark.parametrize("settings", [{"ttl": 60}, {"consistency": "causal"}, {"protocol": "raft"}])
def test_other_kinds_of_region_refuse_a_snapshot(shared, label, settings):
    with pytest.raises(dsm.UsageError, match="only a strong region"):
        shared.region(label, **settings).snapshot()


@pytest.mark.parametrize("stripes", [1, 64])
def test_ledger_has_its_total_while_writers_and_readers_are_killed(name, stripes):
    seed = choose_seed()
    print(f"DSM_KILL_SEED={seed}")
    with dsm.open(name, stripes=stripes) as cluster:
        bank, audits = cluster.region("bank"), cluster.region("audits")
        bank.update(dict.fromkeys(range(ACCOUNTS), EACH))
        for number in range(8):
            with (
                child(transfer_forever, bank, seed + number) as writer,
                child(audit_forever, bank, audits) as reader,
            ):
                first, count = bank.snapshot(), audits.get("right", 0)
                eventually(lambda first=first: bank.snapshot() != first, "the ledger changes")
                eventually(lambda count=count: audits.get("right", 0) > count, "an audit ends")
                for victim in (writer, reader)[:: 1 if number % 2 else -1]:
                    kill(victim)
                    for _ in range(5):
                        assert sum(bank.snapshot().values()) == ACCOUNTS * EACH
        assert "wrong" not in audits
        assert bank.snapshot() == dict(bank.items())
        assert cluster.check().clean


def test_snapshot_is_one_instant_of_ordered_writes(nodeless):
    """Each pass stores its number in all keys in order, as small or as large values."""
    region, keys = nodeless.default, range(300)

    def write_passes():
        for number in itertools.count(1):
            region.put_many([(key, (number, bytes(80_000 * (key % 50 == 0)))) for key in keys])

    region.update(dict.fromkeys(keys, (0,)))
    with child(write_passes):
        passes = set()
        while len(passes) < 20:
            found = region.snapshot()
            numbers = [found[key][0] for key in keys]
            assert numbers == sorted(numbers, reverse=True)
            assert numbers[0] - numbers[-1] <= 1
            passes.add(numbers[0])


def test_killed_reader_leaves_nothing_behind_in_a_cluster_without_nodes(nodeless):
    region = nodeless.default
    region.update(dict.fromkeys(range(20_000), bytes(500)))

    def measure_control_segment():
        return os.fstat(nodeless._handle.descriptor).st_blocks * 512

    before = measure_control_segment()
    with reader_within_snapshot(nodeless) as reader:
        during = measure_control_segment()
        kill(reader)
    region.update(dict.fromkeys(range(20_000), b"x" * 500))
    assert measure_control_segment() <= during  # the old values would take 11 MB
    eventually(lambda: measure_control_segment() < before + (1 << 20), "the memory returns")
    assert set(region.snapshot().values()) == {b"x" * 500}


def test_snapshot_waits_for_a_checkpoint_beyond_the_lock_timeout(nodeless):
    started, may_finish = threading.Event(), threading.Event()

    class SlowFile(io.BytesIO):
        def write(self, data):
            with pytest.raises(dsm.UsageError, match="this thread is within a checkpoint"):
                nodeless.default.snapshot()
            started.set()
            assert may_finish.wait(60)
            return super().write(data)

    nodeless["a"] = 1
    with ThreadPoolExecutor(2) as threads:
        checkpoint = threads.submit(nodeless.checkpoint, SlowFile())
        assert started.wait(60)
        nodeless._handle.lock_timeout = 0.02
        snapshot = threads.submit(nodeless.default.snapshot)
        with pytest.raises(TimeoutError):
            snapshot.exception(0.2)
        nodeless._handle.lock_timeout = 10
        may_finish.set()
        assert (snapshot.result(), checkpoint.result().objects) == ({"a": 1}, 1)


def test_stopped_reader_blocks_no_writer_and_is_named(nodeless):
    with reader_within_snapshot(nodeless) as reader:
        stop(reader.pid)
        nodeless["a"] = 1
        nodeless._handle.lock_timeout = 0.1
        with pytest.raises(dsm.LockTimeoutError, match=f"pid {reader.pid}"):
            nodeless.default.snapshot()
    nodeless._handle.lock_timeout = 10
    assert nodeless.default.snapshot() == {"a": 1}


def test_checkpoint_after_a_snapshot_has_all_regions(nodeless):
    nodeless["a"] = nodeless.region("other")["b"] = 1
    assert nodeless.default.snapshot() == {"a": 1}
    assert nodeless.checkpoint(io.BytesIO()).objects == 2


@pytest.mark.parametrize("replicas", [1, 2])
def test_corrupt_value_comes_from_its_backup_or_raises(name, replicas):
    with dsm.open(name, stripes=4, faults=True) as cluster:
        region = cluster.region("bank", replication_factor=replicas)
        items = {key: bytes([key]) * 100 for key in range(50)}
        region.update(items)
        cluster.faults.corrupt_object(region, 7)
        if replicas == 1:
            with pytest.raises((dsm.CorruptError, dsm.NoReplicasAvailableError)):
                region.snapshot()
            cluster.check(repair=True)
            with pytest.raises(dsm.NoReplicasAvailableError):
                region.snapshot()
            region[7] = items[7]
        assert region.snapshot() == items


def test_full_store_fails_a_snapshot_only_if_writers_must_save():
    run_in_small_shm("""
import contextlib, itertools, os, dsm_native as dsm
from children import child

def overwrite():
    for key in itertools.cycle(range(50_000)):
        with contextlib.suppress(dsm.StoreFullError):
            region[key] = key

with dsm.Cluster(1, stripes=64) as cluster:
    region, items = cluster.default, {key: key for key in range(50_000)}
    region.update(items)
    with open("/dev/shm/ballast", "wb", 0) as ballast, child(overwrite) as writer:
        with contextlib.suppress(OSError):
            while ballast.write(bytes(1 << 16)):
                pass
        try:
            while True:
                assert region.snapshot() == items
        except dsm.StoreFullError as error:
            assert "snapshot of region 'default'" in str(error)
        writer.kill()
        writer.join()
        assert region.snapshot() == items
    os.unlink("/dev/shm/ballast")
""")
