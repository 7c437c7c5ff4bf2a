"""The data of `mp.Manager` is in a memory file, which every process with a proxy can open."""

import collections
import contextlib
import json
import os
import pickle
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from processes import (
    await_exit,
    await_removal,
    environment,
    eventually,
    run,
    segments_of,
    started,
    stop,
)
from small_shm import MIB, namespaces_refusal, run_in_small_memory, run_in_small_shm

import dsm_native as dsm
from dsm_native import mp
from dsm_native._native.cluster.members import clear

CREATOR = """
import pickle, sys, dsm_native.mp as mp
manager = mp.Manager()
items, tasks = manager.list([1]), manager.Queue()
tasks.put("first")
print(manager._cluster.name, pickle.dumps((items, tasks)).hex())
sys.stdin.readline()
"""
USER = """
import pickle, sys
items, tasks = pickle.loads(bytes.fromhex(sys.argv[1]))
items.append(bytes(1 << 20))
tasks.put("second")
print(items[0], len(items), tasks.get(), tasks.get())
"""


def list_store_files(pid):
    labels = []
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                labels.append(os.readlink(link))
    return [label for label in labels if label.startswith("/memfd:dsm-store-")]


def list_holders(label):
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    return [pid for pid in pids if label in list_store_files(pid)]


def remove_abandoned(name):
    """Do not wait for the guard's grace period."""
    eventually(lambda: not segments_of(name) or clear(name), "no process uses the cluster")


@contextlib.contextmanager
def start_creator():
    """Yield the creator, the guard's pid, the cluster's name and the pickle of two proxies."""
    with started(CREATOR) as creator:
        name, proxies = creator.stdout.readline().split()
        (label,) = list_store_files(creator.pid)
        eventually(lambda: len(list_holders(label)) == 2, "the creator and its guard hold the file")
        (guard,) = {*list_holders(label)} - {creator.pid}
        yield creator, guard, name, proxies
    if creator.returncode:
        remove_abandoned(name)
    await_removal(name)
    eventually(lambda: not list_holders(label), "the file is freed")


def finish(creator):
    print(file=creator.stdin, flush=True)
    assert creator.wait() == 0


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_tasks_store_more_than_dev_shm_holds(method):
    source = f"""
import dsm_native.mp as mp
context = mp.get_context({method!r})
with context.Pool(2) as pool, context.Manager() as manager:
    items, table, tasks = manager.list(), manager.dict(), manager.Queue()
    pool.map(items.append, [bytes([n]) * 1_000_000 for n in range(12)])
    pool.starmap(table.__setitem__, [(n, bytes([n]) * 1_000_000) for n in range(12)])
    pool.map(tasks.put, [bytes([n]) * 1_000_000 for n in range(12)])
    pool.close()
    pool.join()
    space, value = manager.Namespace(), manager.Value("i", bytes(12_000_000))
    space.frame = bytes(12_000_000)
    for found in items[:], table.values(), [tasks.get() for _ in range(12)]:
        assert sorted(found) == [bytes([n]) * 1_000_000 for n in range(12)]
    print(space.frame == value.value == bytes(12_000_000))
"""
    assert run_in_small_shm(source, 8 * MIB) == "True\n"


def test_small_queue_items_and_locks_take_no_space_in_dev_shm():
    source = """
import os, dsm_native.mp as mp
with mp.Manager() as manager:
    tasks, free = manager.Queue(), os.statvfs("/dev/shm").f_bavail
    locks = [manager.Lock() for _ in range(3000)]
    for number in range(50_000):
        tasks.put(number)
    assert free - os.statvfs("/dev/shm").f_bavail < 128
    full = manager._cluster.stats()["shm_bytes"]
    print([tasks.get() for _ in range(50_000)] == [*range(50_000)])
    assert manager._cluster.stats()["shm_bytes"] < full - 2_000_000
"""
    assert run_in_small_shm(source, 8 * MIB) == "True\n"


def test_small_queue_item_takes_about_as_much_memory_as_its_object():
    with mp.Manager() as manager:
        tasks, before = manager.Queue(), manager._cluster.stats()["memory"]["queues"]
        for number in range(50_000):
            tasks.put(number)
        assert manager._cluster.stats()["memory"]["queues"] - before < 50_000 * 100


def test_queue_delivers_and_counts_items_of_every_length():
    lengths = [*range(300), *range(300, 7600, 97), *range(7600, 7750)]
    draw, pending = random.Random(0), collections.deque()
    with mp.Manager() as manager:
        tasks = manager.Queue()
        for length in draw.sample(lengths, len(lengths)):
            pending.append(draw.randbytes(length))
            tasks.put(pending[-1])
            if draw.random() < 0.4:
                assert tasks.get_nowait() == pending.popleft()
            assert tasks.qsize() == len(pending)
        manager._cluster.check()
        assert [tasks.get_nowait() for _ in pending] == list(pending)
        assert tasks.empty()


def test_write_that_exceeds_the_memory_is_logged_even_if_no_result_is_read():
    source = """
import logging, sys, dsm_native.mp as mp
logging.basicConfig(stream=sys.stdout, format="%(message)s")
mp.set_start_method("fork")
with mp.Manager() as manager:
    items, table, tasks = manager.list(), manager.dict(), manager.Queue()
    space, value = manager.Namespace(), manager.Value("i", 0)
    writes = [
        items.append, tasks.put, value.set, lambda large: items.extend([large]),
        lambda large: table.update(key=large), lambda large: setattr(space, "frame", large),
    ]
    def write(index):
        writes[index](bytes(20_000_000))
    with mp.Pool(1, maxtasksperchild=1) as pool:
        results = [pool.apply_async(write, (index,)) for index in range(len(writes))]
        pool.close()
        pool.join()
    assert not any(result.successful() for result in results)
    assert (len(items), len(table), tasks.qsize(), value.value) == (0, 0, 0, 0)
"""
    lines = run_in_small_memory(source, total=1 << 30, available=80 * MIB).splitlines()
    assert len(lines) == 6
    for line in lines:
        assert line.startswith("a write to a managed object failed")
        assert "the limit is the memory of this machine or container" in line


def test_unrelated_process_uses_a_proxy_after_the_guard_was_killed():
    with start_creator() as (creator, guard, _, proxies):
        os.kill(guard, signal.SIGKILL)
        await_exit(guard)
        assert run(USER, proxies).stdout == "1 2 first second\n"
        finish(creator)


def test_process_that_starts_after_the_creator_was_killed_finds_the_data():
    with start_creator() as (creator, guard, _, proxies):
        stop(guard)  # so that its grace period cannot end
        try:
            creator.kill()
            creator.wait()
            dsm.Cluster(nodes=1).close()  # another program removes stale segments as it starts
            result = run(USER, proxies)
            assert result.stdout == "1 2 first second\n", result.stderr
        finally:
            os.kill(guard, signal.SIGCONT)


def test_proxy_reports_a_shutdown_after_all_holders_were_killed():
    with start_creator() as (creator, guard, _, proxies):
        os.kill(guard, signal.SIGKILL)
        creator.kill()
        creator.wait()
        await_exit(guard)
        with pytest.raises(dsm.ClosedError, match="its manager has shut down"):
            pickle.loads(bytes.fromhex(proxies))


def test_other_program_uses_a_proxy_whose_creator_has_closed_its_descriptors():
    source = f"""
import os, pickle, subprocess, sys, dsm_native.mp as mp
manager = mp.Manager()
items, tasks = manager.list([1]), manager.Queue()
tasks.put("first")
proxies = pickle.dumps((items, tasks)).hex()
os.closerange(3, 1024)
subprocess.run([sys.executable, "-c", {USER!r}, proxies])
print(len(items), manager._cluster.name, flush=True)
os._exit(0)
"""
    *output, name = run(source).stdout.split()
    assert output == ["1", "2", "first", "second", "2"]
    remove_abandoned(name)


def test_subprocess_does_not_inherit_the_file():
    with mp.Manager():
        assert list_store_files("self")
        listing = subprocess.check_output(["ls", "-l", "/proc/self/fd"], close_fds=False)
    assert b"dsm-store" not in listing


def test_command_line_counts_the_data():
    with mp.Manager() as manager:
        items, name = manager.list([bytes(8 * MIB)]), manager._cluster.name
        command = [sys.executable, "-m", "dsm_native", "stat", name, "--json"]
        stats = json.loads(subprocess.check_output(command, env=environment()))
        assert stats["shm_bytes"] == sum(stats["memory"].values())
        assert stats["memory"]["manager"] >= len(items[0])
        assert all(Path("/dev/shm", one).exists() for one in manager._cluster.segments())
        manager._cluster.check()
        summary = subprocess.check_output(command[:-1], env=environment()).splitlines()[0]
        assert b" of memory, " in summary


def test_process_in_another_pid_namespace_is_refused():
    if os.geteuid() or namespaces_refusal():
        pytest.skip("needs root and namespaces")
    with start_creator() as (creator, _, _, proxies):
        command = [
            "unshare",
            "--pid",
            "--fork",
            "--mount-proc",
            sys.executable,
            "-c",
            USER,
            proxies,
        ]
        result = subprocess.run(command, env=environment(), capture_output=True, check=False)
        assert b"share one PID namespace" in result.stderr
        assert run(USER, proxies).stdout == "1 2 first second\n"
        finish(creator)


def test_manager_works_in_a_sandbox_without_memory_files():
    source = """
import errno, seccomp, dsm_native.mp as mp
seccomp.refuse(seccomp.Rule("memfd_create", errno.ENOSYS))
with mp.Manager() as manager:
    print(manager.list([bytes(1 << 20)]).pop() == bytes(1 << 20))
"""
    assert run_in_small_shm(source) == "True\n"


def test_queue_reuses_its_blocks_in_a_sandbox_that_cannot_punch_holes():
    source = """
import seccomp, dsm_native.mp as mp
seccomp.refuse(*seccomp.GVISOR)
with mp.Manager() as manager:
    items, tasks = manager.list([bytes(12_000_000)]), manager.Queue()
    for numbers in range(1000), range(1000, 2000):
        for number in numbers:
            tasks.put(number)
        assert [tasks.get() for _ in numbers] == [*numbers]
    manager._cluster.check()
    print(items[0] == bytes(12_000_000))
"""
    assert run_in_small_shm(source, 8 * MIB) == "True\n"
