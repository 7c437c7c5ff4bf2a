"""A checkpoint is a consistent snapshot of transactions, completed writes and causality."""

from __future__ import annotations

import io
import multiprocessing
import threading
import time

import numpy as np
import pytest
from campaigns import length
from processes import eventually

import dsm_native as dsm

context = multiprocessing.get_context("forkserver")
ACCOUNTS = 40
ROUNDS = 8


def transfer_forever(region, seed, stop=None):
    """Run until stopped or killed. A victim shares no event, because its lock would stay held."""
    draw = np.random.default_rng(seed)
    while stop is None or not stop.is_set():
        source, target = (int(i) for i in draw.choice(ACCOUNTS, 2, replace=False))
        amount = int(draw.integers(1, 9))

        def move(tx, source=source, target=target, amount=amount):
            # The note's size changes, so that extents of all kinds are replaced.
            for account, sign in ((source, -amount), (target, amount)):
                balance, note = tx.region(region)[account]
                tx.region(region)[account] = (balance + sign, note[: amount * 40] or b"n" * 4000)

        region.transact(move, retries=10_000)


def count_forever(region, number, stop):
    """Effects after causes, over stripes: a link is put after the one that it names."""
    step = 0
    while not stop.is_set():
        step += 1
        region.put(("link", number, step), step)
        region.put(("latest", number), step)
        region.put(("large", number), step.to_bytes(8, "little") * 12_000)
        time.sleep(0.001)  # bounds the data that a slow machine must save


@pytest.fixture
def writers(name):
    """A cluster with two processes that write, until the end."""
    stop = context.Event()
    with dsm.Cluster(nodes=2, stripes=32, name=name) as cluster:
        bank, chain = cluster.region("bank"), cluster.region("chain")
        for account in range(ACCOUNTS):
            bank[account] = (100, b"n" * 4000)
        processes = [
            context.Process(target=transfer_forever, args=(bank, 1, stop)),
            context.Process(target=count_forever, args=(chain, 2, stop)),
        ]
        for process in processes:
            process.start()
        eventually(lambda: ("large", 2) in chain, "the first step is complete", 60)
        yield cluster
        stop.set()
        for process in processes:
            process.join(30)
            assert process.exitcode == 0
        assert cluster.check().clean


def assert_consistent_cut(source):
    with dsm.restore(source, nodes=1) as cluster:
        bank, chain = cluster.region("bank"), cluster.region("chain")
        assert sum(balance for balance, _ in bank.values()) == 100 * ACCOUNTS
        latest = chain[("latest", 2)]
        links = sorted(step for kind, _, *rest in chain if kind == "link" for step in rest)
        assert links == list(range(1, len(links) + 1)), "no cause is missing"
        assert latest <= len(links) <= latest + 1
        large = int.from_bytes(chain[("large", 2)][:8], "little")
        assert chain[("large", 2)] == large.to_bytes(8, "little") * 12_000
        assert latest - 1 <= large <= latest
        assert cluster.check().clean


def test_every_checkpoint_is_a_consistent_snapshot(writers, tmp_path):
    streams = []
    for number in range(ROUNDS):
        writers.checkpoint(tmp_path / "directory", full=number % 3 == 0)
        file = io.BytesIO()
        writers.checkpoint(file)
        streams.append(file)
        if number % 2:
            assert_consistent_cut(tmp_path / "directory")
    for file in streams[::2]:
        file.seek(0)
        assert_consistent_cut(file)


@pytest.mark.long
def test_snapshot_is_consistent_while_writers_are_killed(name):
    """Transfers whose process is killed at random, while checkpoints are taken in a row."""
    with dsm.Cluster(nodes=2, stripes=32, name=name) as cluster:
        bank = cluster.region("bank")
        for account in range(ACCOUNTS):
            bank[account] = (100, b"n" * 4000)
        files = []
        for attempt in range(0, 10, length(3, 1)):
            child = context.Process(target=transfer_forever, args=(bank, attempt))
            child.start()
            before = {account: bank.get_versioned(account)[1] for account in range(ACCOUNTS)}
            eventually(
                lambda before=before: any(bank.get_versioned(a)[1] != before[a] for a in before),
                "money moves",
            )
            killer = threading.Timer(0.002 * attempt, child.kill)
            killer.start()
            for _ in range(3):
                files.append(io.BytesIO())
                cluster.checkpoint(files[-1])
            killer.join()
            child.join()
        assert cluster.check().clean
    for file in files[::3]:
        file.seek(0)
        with dsm.restore(file, nodes=1) as restored:
            balances = [balance for balance, _ in restored.region("bank").values()]
            assert (len(balances), sum(balances)) == (ACCOUNTS, 100 * ACCOUNTS)


def test_checkpoint_has_earlier_writes_and_no_later_ones(writers):
    """A thread reports its latest put when the checkpoint is called and when it returns."""
    region = writers.region("times")
    said = [0]
    ended = threading.Event()

    def keep_putting():
        while not ended.is_set():
            step = said[0] + 1
            for part in range(6):
                region.put((part, step % 5), step)
            said[0] = step

    thread = threading.Thread(target=keep_putting)
    thread.start()
    try:
        for _ in range(ROUNDS):
            before = said[0]
            file = io.BytesIO()
            writers.checkpoint(file)
            after = said[0]
            file.seek(0)
            with dsm.restore(file, nodes=1) as cluster:
                found = cluster.region("times")
                for part in range(6):
                    steps = [found[key] for key in found if key[0] == part]
                    latest = max(steps, default=0)
                    assert before <= latest <= after + 1, (before, latest, after)
    finally:
        ended.set()
        thread.join()


def test_arrays_belong_to_the_same_snapshot(name, tmp_path):
    """A block fills the array with one number, and then a key records it.

    The key is never ahead.
    """
    with dsm.Cluster(nodes=2, stripes=16, name=name) as cluster:
        grid = cluster.array("grid", (512, 512), "i4", tile_rows=32)
        cluster["number"] = 0
        ended = threading.Event()
        waits = []

        def keep_writing():
            number = 0
            while not ended.is_set():
                number += 1
                started = time.perf_counter()
                with grid.writing() as block:
                    block[:] = number
                waits.append(time.perf_counter() - started)
                cluster["number"] = number

        thread = threading.Thread(target=keep_writing)
        thread.start()
        try:
            for number in range(ROUNDS):
                cluster.checkpoint(tmp_path, full=number == 5)
                with dsm.restore(tmp_path, nodes=1) as restored:
                    content = restored.array("grid").snapshot()
                    assert content.min() == content.max()
                    assert restored["number"] <= content.min() <= restored["number"] + 1
        finally:
            ended.set()
            thread.join()
        assert len(waits) > ROUNDS


def test_raw_writes_are_written_again(tmp_path):
    """np.asarray changes no version, so every checkpoint writes that array completely."""
    with dsm.Cluster(nodes=1, stripes=4) as cluster:
        grid = cluster.array("grid", 100_000, "f8")
        raw = np.asarray(grid)
        for number in range(3):
            raw[number] = number + 1
            cluster.checkpoint(tmp_path)
            with dsm.restore(tmp_path) as restored:
                assert np.array_equal(restored.array("grid").snapshot(), raw)


def test_torn_tiles_are_reported(tmp_path):
    with dsm.Cluster(nodes=1, stripes=4) as cluster:
        grid = cluster.array("grid", 100, "f8", undo=False)
        child = context.Process(target=die_within, args=(grid,))
        child.start()
        child.join()
        with pytest.raises(dsm.TornWriteError):
            cluster.checkpoint(tmp_path)
        grid.accept()
        assert cluster.checkpoint(tmp_path).arrays == 1


def die_within(grid):
    import os
    import signal

    with grid.writing() as block:
        block[:50] = 1
        os.kill(os.getpid(), signal.SIGKILL)


def test_open_block_of_the_calling_thread_is_reported(tmp_path):
    with dsm.Cluster(nodes=1, stripes=4) as cluster:
        grid = cluster.array("grid", 100, "f8")
        with grid.writing() as block:
            block[:] = 3
            with pytest.raises(dsm.UsageError, match="block"):
                cluster.checkpoint(tmp_path)
        cluster.checkpoint(tmp_path)


def test_nodes_are_added_and_removed_during_checkpoints(writers, tmp_path):
    """Stripes move and segments come and go while the scan runs and writers preserve values."""
    ended = threading.Event()
    failures = []

    def change_nodes():
        try:
            while not ended.is_set():
                writers.remove_node(writers.add_node())
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=change_nodes)
    thread.start()
    try:
        for number in range(ROUNDS):
            writers.checkpoint(tmp_path, full=number == 4)
            if number % 2:
                assert_consistent_cut(tmp_path)
    finally:
        ended.set()
        thread.join()
    assert not failures
    assert_consistent_cut(tmp_path)
