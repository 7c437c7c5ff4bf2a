"""The permits of a process that ends, in semaphores that limit access or that signal."""

from __future__ import annotations

import multiprocessing

import pytest
from children import Child, forever
from processes import run

import dsm_native as dsm
import dsm_native.mp as mp

FORK = multiprocessing.get_context("fork")
HOLDER = """
import sys, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
view = cluster.default.view("large") if "view" in sys.argv else None
for name in ("unbounded", "bounded"):
    assert cluster.semaphore(sys.argv[2] + name).acquire(False)
"""


@pytest.mark.parametrize("ending", ["script", "view", "process"])
def test_normal_exit_returns_only_the_permits_of_a_bounded_semaphore(shared, label, ending):
    unbounded = shared.semaphore(label + "unbounded", 2)
    bounded = shared.semaphore(label + "bounded", 1, bounded=True)
    if ending == "process":
        process = FORK.Process(target=lambda: (unbounded.acquire(), bounded.acquire()))
        process.start()
        process.join()
    else:
        shared["large"] = bytes(1 << 20)
        assert run(HOLDER, shared.name, label, ending).returncode == 0
    assert bounded.acquire(timeout=20)
    assert [unbounded.acquire(timeout=0.1), unbounded.acquire(timeout=0.1)] == [True, False]


@pytest.mark.parametrize("is_signal_first", [False, True])
def test_kill_returns_no_permit_once_the_semaphore_signals(shared, label, is_signal_first):
    free = shared.semaphore(label, 3)
    marker = shared.semaphore(label + "marker", 1)  # it shows when the process is reaped

    def produce(send):
        send([free.acquire(), free.acquire(), marker.acquire()])
        forever(send)

    if is_signal_first:
        free.release()
    with Child(produce) as child:
        child.receive()
        if not is_signal_first:
            free.release()
        child.kill()
        assert marker.acquire(timeout=20)
    assert [free.acquire(timeout=0.1) for _ in range(3)] == [True, True, False]


def test_only_the_available_permits_limit_a_semaphore_that_signals(nodeless):
    filled, most = nodeless.semaphore("filled", 0), (1 << 24) - 1
    with dsm.attach(nodeless.name) as other:
        consumer = other.semaphore("filled")
        filled.release(most)
        for _ in range(100):
            assert consumer.acquire(False)
            filled.release()
        with pytest.raises(dsm.CounterOverflowError):
            filled.release()
    assert filled.value == most
    assert nodeless.check().clean


def test_changed_limit_applies_to_consumed_permits(nodeless):
    gate = nodeless.semaphore("gate", 3)
    with dsm.attach(nodeless.name) as other:
        assert all(other.semaphore("gate").acquire(False) for _ in range(3))
    assert (nodeless.semaphore("gate", 1).value, nodeless.check().clean) == (0, True)
    gate.release(3)
    assert (gate.value, nodeless.semaphore("gate", 3).value) == (1, 3)


BLOCK = """
import asyncio, os, sys, threading, time, dsm_native as dsm
cluster = dsm.attach(sys.argv[1])
semaphore, ending = cluster.semaphore(sys.argv[2]), sys.argv[3]
view = cluster.default.view("large") if ending == "view" else None
entered = threading.Event()

def block():
    with semaphore:
        entered.set()
        time.sleep(600)

async def awaited_block():
    async with semaphore:
        entered.set()
        await asyncio.sleep(600)

target = (lambda: asyncio.run(awaited_block())) if ending == "awaited" else block
threading.Thread(target=target, daemon=True).start()
entered.wait()
assert semaphore.acquire(False)
if ending == "kill":
    os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize(
    ("ending", "signals"), [("exit", 0), ("view", 0), ("awaited", 0), ("exit", 1), ("kill", 1)]
)
def test_permit_of_a_block_returns_however_its_process_ends(shared, label, ending, signals):
    semaphore = shared.semaphore(label, 2 - signals)
    if signals:
        semaphore.release()
    shared["large"] = bytes(1 << 20)
    assert run(BLOCK, shared.name, label, ending).returncode == (-9 if ending == "kill" else 0)
    assert [semaphore.acquire(timeout=20), semaphore.acquire(timeout=0.1)] == [True, False]
    assert shared.check().clean


def test_block_may_release_its_permit_for_a_while(nodeless):
    semaphore = nodeless.semaphore("gate", 1, bounded=True)
    with semaphore:
        semaphore.release()
        assert semaphore.acquire(False)
    with pytest.raises(dsm.UsageError):
        semaphore.release()
    assert (semaphore.value, nodeless.check().clean) == (1, True)


def test_first_signal_leaves_the_permit_of_a_block_in_use(nodeless):
    semaphore = nodeless.semaphore("gate", 2)
    with dsm.attach(nodeless.name) as other:
        theirs = other.semaphore("gate")
        assert [theirs.__enter__(), theirs.acquire(False)] == [True, True]
        semaphore.release(3)
        assert (semaphore.value, nodeless.check().clean) == (3, True)
    assert semaphore.value == 4


def test_permit_of_a_block_returns_to_the_semaphore_of_a_manager():
    with mp.Manager() as manager:
        semaphore = manager.Semaphore(2)
        process = FORK.Process(target=lambda: (semaphore.__enter__(), semaphore.acquire()))
        process.start()
        process.join()
        assert [semaphore.acquire(timeout=20), semaphore.acquire(False)] == [True, False]
