"""`HashTable` among processes and threads. conformance/test_runners.py has each way to pass one."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm
from dsm_native import mp

PARTS = 30


def check_script(source):
    ended = run(source)
    assert (ended.stderr, ended.returncode) == ("", 0)


def create_part(number):
    return np.random.default_rng(number).zipf(1.1, 20_000)


def count_part(tables, number):
    """Each attempt has another order, and two of three are killed at a random time."""
    numbers, texts, visited = tables
    keys = np.random.default_rng(os.getpid()).permutation(create_part(number))
    words = keys.astype(str).tolist()
    rng = random.Random(os.getpid())
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    if rng.random() < 2 / 3:
        signal.setitimer(signal.ITIMER_REAL, rng.uniform(1e-5, 3e-3))
    numbers.add(keys, once=number)
    texts.add(words, 2, once=number)
    added = keys[visited.claim(keys, once=number)]
    signal.setitimer(signal.ITIMER_REAL, 0)
    return added, os.getpid()


def test_totals_stay_exact_under_random_kills():
    tables = numbers, texts, visited = dsm.HashTable(int), dsm.HashTable(str), dsm.HashTable(int)
    with mp.get_context("fork").Pool(3, retries=100, maxtasksperchild=1) as pool:
        results = pool.starmap(count_part, [(tables, number) for number in range(PARTS)], 1)
    keys, counts = np.unique([create_part(number) for number in range(PARTS)], return_counts=True)
    assert len(numbers) == len(texts) == len(visited) == len(keys)
    np.testing.assert_array_equal(numbers.get(keys), counts)
    np.testing.assert_array_equal(texts.get(keys.astype(str)), 2 * counts)
    np.testing.assert_array_equal(np.sort(np.concatenate([added for added, _ in results])), keys)


def test_concurrent_calls_with_one_name_apply_once_and_agree():
    counts, visited, keys = dsm.HashTable(int), dsm.HashTable(int), np.arange(400_000) % 300_000

    def repeat(_):
        counts.add(keys, once="a")
        counts.add(keys[:1000])
        return visited.claim(keys, once="a")

    with ThreadPoolExecutor(4) as executor:
        for answer in executor.map(repeat, range(4)):
            np.testing.assert_array_equal(answer, np.arange(400_000) < 300_000)
    expected = np.bincount(keys) + 4 * (np.arange(300_000) < 1000)
    np.testing.assert_array_equal(counts.get(np.arange(300_000)), expected)


def test_clear_beside_writers_leaves_whole_calls_with_once():
    table, keys, is_done = dsm.HashTable(int), np.arange(50_000), threading.Event()

    def write():
        for number in range(30):
            table.add(keys, once=number)
        is_done.set()

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write)
        while not is_done.is_set() and not writer.done():
            table.clear()
            table.most_common(1)
        writer.result()
    assert len(set(table.get(keys))) == 1


def add_many(table):
    table.add(np.arange(100_000))


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_process_gets_the_table_by_reference(method):
    table = dsm.HashTable(int)
    add_many(table)
    process = multiprocessing.get_context(method).Process(target=add_many, args=(table,))
    process.start()
    process.join(TIMEOUT_S)
    assert (process.exitcode, table[99_999]) == (0, 2)


def test_joblib_gets_the_table_by_reference():
    pytest.importorskip("joblib")
    check_script("""
import dsm_native as dsm, joblib
table = dsm.HashTable(str)
joblib.Parallel(2)(joblib.delayed(lambda key: table.add([key]))(key) for key in "abab")
assert table.most_common() == [("a", 2), ("b", 2)]
""")


def test_other_transports_send_read_only_copies():
    table = dsm.HashTable(int)
    with (
        multiprocessing.get_context("fork").Pool(1) as pool,
        pytest.raises(dsm.UsageError, match="read-only"),
    ):
        pool.apply(add_many, (table,))
    table.add([1])
    queue = mp.Queue()
    queue.put(table)
    assert repr(queue.get()) == "<read-only HashTable of 1 int64 keys to int64>"


def test_table_is_freed_with_its_last_user():
    with mp.get_context("fork").Pool(1) as pool:
        table, pid = dsm.HashTable(int), pool.apply(os.getpid)
        path = table._extent.file.path
        for _ in range(3):
            pool.apply(add_many, (table,))
        del table
        maps = [Path(f"/proc/{one}/maps") for one in (pid, "self")]
        eventually(lambda: all(path not in one.read_text() for one in maps), "the release")


def test_worker_releases_dropped_tables_before_it_opens_another():
    def list_tables(_table):
        lines = Path("/proc/self/maps").read_text().splitlines()
        return {line.split()[5] for line in lines if "dsm-array-growing" in line}

    with mp.get_context("fork").Pool(1) as pool:
        inherited = pool.apply(list_tables, (None,))
        for _ in range(8):
            table = dsm.HashTable(int)
            pool.apply(len, (table,))
            assert len(pool.apply(list_tables, (table,)) - inherited) <= 3


class Writer:
    def __init__(self, target):
        self.target = target


def test_named_actor_knows_shared_memory_by_its_identity(name):
    with dsm.open(name, nodes=1) as cluster:
        for label, first, second in (
            ("table", table := dsm.HashTable(int), dsm.HashTable(int)),
            ("array", array := dsm.zeros(1), dsm.zeros(1)),
        ):
            cluster.actor(Writer, args=(first,), name=label)
            with pytest.raises(dsm.UsageError, match="other arguments"):
                cluster.actor(Writer, args=(second,), name=label)
            table.add([1]) if first is table else array.fill(1)
            cluster.stop_actor(cluster.actor(Writer, args=(first,), name=label))


@pytest.mark.parametrize("limit", ["RLIMIT_AS", "RLIMIT_FSIZE"])
def test_table_that_cannot_grow_raises_and_stays_usable(limit):
    check_script(f"""
import resource, psutil, numpy as np, dsm_native as dsm
table, keys = dsm.HashTable(int), np.arange(50_000)
used = psutil.Process().memory_info().vms * ("{limit}" == "RLIMIT_AS")
resource.setrlimit(resource.{limit}, (used + (24 << 20), resource.RLIM_INFINITY))
for number in range(1000):
    try:
        table.add(keys + number * len(keys), once=number)
    except dsm.StoreFullError:
        break
assert 5 < number < 100, number
resource.setrlimit(resource.RLIMIT_AS, (resource.RLIM_INFINITY,) * 2)
table.add(keys)
assert (table.get(keys) == 2).all()
for old in range(number):
    table.delete(keys + old * len(keys))
table.add(keys + number * len(keys), once=number)
for name in range(2000):  # these need small blocks, and only pages are free
    table.add([], once=-1 - name)
assert len(table) == len(keys) and table.most_common(1)[0][1] == 1
""")


def test_ctrl_c_ends_the_wait_for_a_stopped_writer():
    check_script("""
import os, signal, numpy as np, dsm_native as dsm
table, keys = dsm.HashTable(int), np.arange(100_000)
if not (writer := os.fork()):
    while True:
        table.add(keys)
signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    while True:
        os.kill(writer, signal.SIGCONT)
        before = table[0] if 0 in table else 0
        while table.get([0])[0] == before:
            pass
        os.kill(writer, signal.SIGSTOP)
        os.waitpid(writer, os.WUNTRACED)
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        len(table)
        signal.setitimer(signal.ITIMER_REAL, 0)
except KeyboardInterrupt:
    pass
finally:
    os.kill(writer, signal.SIGKILL)
table.add(keys)
assert len(table) == len(keys)
""")
