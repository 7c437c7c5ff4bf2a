"""A wait for a key ends on any process's change, never spuriously, and never hangs."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from processes import (
    REPEAT_DROPPED_INTERRUPTS,
    TESTS,
    environment,
    eventually,
    expect_line,
    run,
    started,
)

import dsm_native as dsm
from dsm_native._native.waiting import version_of, wait_version


def later(action):
    thread = threading.Thread(target=lambda: (time.sleep(0.05), action()))
    thread.start()
    return thread


CHANGES = {
    "put": lambda region: region.put("a", "new"),
    "put_many": lambda region: region.put_many({"a": "new"}),
    "transaction": lambda region: region.transact(lambda tx: tx.put("a", "new")),
    "large": lambda region: region.put("a", "new"),
}


@pytest.mark.parametrize("kind", CHANGES)
def test_a_change_wakes(region, kind):
    version = region.put("a", "old" * (3000 if kind == "large" else 1))
    thread = later(lambda: CHANGES[kind](region))
    value, seen = region.wait("a", newer_than=version, timeout=10)
    thread.join()
    assert (value, seen > version) == ("new", True)


def test_wait_sees_creation_deletion_and_an_earlier_change(region):
    thread = later(lambda: region.put("a", 1))
    value, version = region.wait("a", newer_than=0, timeout=10)
    thread.join()
    assert (value, version) == (1, region.get_versioned("a")[1])
    assert region.wait("a", newer_than=0) == (1, version)
    thread = later(lambda: region.delete("a"))
    assert region.wait("a", newer_than=version, timeout=10) == (None, 0)
    thread.join()
    assert region.wait("a", newer_than=version) == (None, 0)


def test_without_a_version_the_next_change_is_waited_for(region):
    first = region.put("a", 0)
    with ThreadPoolExecutor(1) as other:
        waiting = other.submit(region.wait, "a", timeout=20)
        eventually(lambda: region.add("a") and waiting.done(), "a change after its first look")
    assert waiting.result()[1] > first


def test_wait_times_out_and_ignores_other_keys_of_the_stripe(region):
    version = region.put("a", 1)
    stop = threading.Event()

    def write_others():
        while not stop.is_set():
            region.update(dict.fromkeys(range(100), 0))

    thread = threading.Thread(target=write_others)
    thread.start()
    start = time.monotonic()
    with pytest.raises(dsm.WaitTimeoutError, match="no version above"):
        region.wait("a", newer_than=version, timeout=0.2)
    assert 0.19 < time.monotonic() - start < 10
    stop.set()
    thread.join()
    with pytest.raises(TimeoutError):
        region.wait("a", timeout=0)
    for wrong in (-1, 1.5, "x"):
        with pytest.raises(dsm.UsageError):
            region.wait("a", newer_than=wrong)


PING_PONG = """
import ctypes, sys, dsm_native as dsm
from concurrent.futures import ThreadPoolExecutor
region, preloaded = dsm.attach(sys.argv[1]).default, ctypes.CDLL(None)

def answer(heard, said):
    preloaded.choose_thread()
    version, values = 0, []
    for _ in range(300):
        value, version = region.wait(heard, newer_than=version)
        region[said] = value + 1
        values.append(value)
    return values, preloaded.count_waits()

region["ping"] = 0
with ThreadPoolExecutor(2) as pool:
    values, waits = zip(*pool.map(answer, ["ping", "pong"], ["pong", "ping"]))
assert values == (list(range(0, 600, 2)), list(range(1, 600, 2)))
assert sum(waits) > 0, "the library intercepted no wait"
"""


KILLED_LOADER = """
import ctypes, os, sys, threading, time
import dsm_native as dsm
library, cache = ctypes.CDLL(None), dsm.attach(sys.argv[1]).cache("loads")
reader, writer = os.pipe()
if (loader := os.fork()) == 0:
    cache.get_or_load("key", lambda _: (os.write(writer, b"."), time.sleep(60), os._exit(1)))
os.read(reader, 1)

def kill_loader():
    while not library.count_waits():
        time.sleep(0.001)
    os.kill(loader, 9)

threading.Thread(target=kill_loader).start()
library.choose_thread()
assert cache.get_or_load("key", lambda _: "second") == "second" == cache["key"]
"""


@pytest.mark.parametrize("program", [PING_PONG, KILLED_LOADER], ids=["writes", "death of a loader"])
def test_waiter_is_woken_without_polling(cluster, tmp_path, program):
    library, source = tmp_path / "endless_waits.so", TESTS / "store/regions/endless_waits.c"
    subprocess.run(["gcc", "-shared", "-fPIC", source, "-ldl", "-o", library], check=True)
    variables = environment() | {"LD_PRELOAD": str(library)}
    command = [sys.executable, "-c", program, cluster.name]
    subprocess.run(command, env=variables, check=True, timeout=50)


WRITER = """
import dsm_native as dsm, sys
region = dsm.attach(sys.argv[1]).default
for line in sys.stdin:
    region.put("a", int(line))
"""


def test_another_process_wakes(nodeless):
    version = nodeless.default.put("a", 0)
    with started(WRITER, nodeless.name) as writer:
        for number in (1, 2, 3):
            writer.stdin.write(f"{number}\n")
            writer.stdin.flush()
            value, version = nodeless.default.wait("a", newer_than=version, timeout=20)
            assert value == number


COUNTED_SLEEPS = """
import resource, sys
import dsm_native as dsm
region = dsm.attach(sys.argv[1]).default
for timeout in (0.01, 1):  # the first wait imports modules
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    try:
        region.wait("never", newer_than=0, timeout=timeout)
    except dsm.WaitTimeoutError:
        sleeps = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before
print(sleeps)
"""


def test_idle_wait_wakes_once_per_time_slice(nodeless):
    """A second has 20 slices. A wait that spins never sleeps."""
    with started(COUNTED_SLEEPS, nodeless.name) as waiter:
        assert 0 < int(waiter.stdout.readline()) <= 30


def test_close_and_stop_end_a_wait(name):
    cluster = dsm.Cluster(nodes=1, name=name)
    thread = later(cluster.close)
    with pytest.raises(dsm.ClosedError):
        cluster.default.wait("a", newer_than=0, timeout=10)
    thread.join()


WAITING = """
import dsm_native as dsm, sys
region = dsm.attach(sys.argv[1]).default
try:
    print("waiting", flush=True)
    region.wait("never", newer_than=0)
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""


def test_control_c_ends_a_wait(nodeless):
    with started(REPEAT_DROPPED_INTERRUPTS + WAITING, nodeless.name) as waiter:
        expect_line(waiter, "waiting")
        eventually(lambda: psutil.Process(waiter.pid).status() == "sleeping", "it waits")
        waiter.send_signal(signal.SIGINT)
        expect_line(waiter, "interrupted")


KILLED = """
import dsm_native as dsm, os, signal, sys
region = dsm.attach(sys.argv[1]).default
value = bytes(24 << 20)
print("ready", flush=True)
while True:
    region.put("held", value)
"""


def test_change_completed_by_another_process_wakes_waiters(cluster):
    """The writer is most likely killed within its put.

    The repair of the stripe then wakes the waiter.
    """
    with started(KILLED, cluster.name) as writer:
        expect_line(writer, "ready")
        eventually(lambda: version_of(cluster.default, "held"), "the first put")
        for _ in range(5):
            seen = version_of(cluster.default, "held")
            assert wait_version(cluster.default, "held", seen, 20.0) > seen
        writer.kill()
        writer.wait()
    seen = version_of(cluster.default, "held")
    thread = later(lambda: cluster.default.put("held", b""))
    assert cluster.default.wait("held", newer_than=seen, timeout=20)[1] > seen
    thread.join()


def test_await(region):
    async def both():
        waiting = asyncio.create_task(region.wait_async("a", newer_than=0, timeout=10))
        ticks = 0
        while ticks < 5:
            await asyncio.sleep(0.01)
            ticks += 1
        region["a"] = 5
        value, _version = await waiting
        with pytest.raises(dsm.WaitTimeoutError):
            await region.wait_async("b", newer_than=0, timeout=0.1)
        cancelled = asyncio.create_task(region.wait_async("b", newer_than=0))
        await asyncio.sleep(0.02)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        return value

    assert asyncio.run(both()) == 5


def test_apply(region):
    assert region.apply("n", lambda value: value + 1, default=0)[0] == 1
    value, version = region.apply("n", lambda value: value * 10)
    assert (value, version) == (10, region.get_versioned("n")[1])
    with pytest.raises(dsm.KeyNotFoundError):
        region.apply("absent", lambda value: value)
    with pytest.raises(ZeroDivisionError):
        region.apply("n", lambda value: value / 0)
    assert region["n"] == 10


def test_apply_loses_nothing(region):
    region["list"] = []

    def work(name):
        for number in range(50):
            region.apply("list", lambda value, item=(name, number): [*value, item])

    threads = [threading.Thread(target=work, args=(name,)) for name in "abc"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(region["list"]) == [(name, number) for name in "abc" for number in range(50)]
    for name in "abc":
        assert [number for who, number in region["list"] if who == name] == list(range(50))


def test_waiting_daemon_thread_does_not_disturb_the_exit(name):
    source = (
        "import dsm_native as dsm, sys, threading\n"
        "cluster = dsm.Cluster(nodes=1, name=sys.argv[1])\n"
        "threading.Thread(target=lambda: cluster.default.wait('a'), daemon=True).start()\n"
    )
    result = run(source, name)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
def test_many_async_waiters_do_not_occupy_the_loops_threads(shared, consistency):
    region = shared.region(f"awaited {consistency}", consistency=consistency)

    async def work():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        waits = [asyncio.create_task(region.wait_async("k", newer_than=0)) for _ in range(300)]
        await asyncio.sleep(0)
        for _ in range(20):
            await asyncio.to_thread(len, "a name to look up")
        assert not any(task.done() for task in waits)
        region["k"] = "new"
        assert {value for value, _version in await asyncio.gather(*waits)} == {"new"}

    asyncio.run(asyncio.wait_for(work(), 20))
