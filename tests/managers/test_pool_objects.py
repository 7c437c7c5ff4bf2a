"""The objects of `multiprocessing` and other captured values in the calls of a `dsm.Pool`."""

from __future__ import annotations

import gc
import multiprocessing
import os
import subprocess
import sys
import tempfile
from functools import partial

import pytest
from processes import ROOT, environment

import dsm_native as dsm

SPAWN = multiprocessing.get_context("spawn")


def printed(tmp_path, source):
    script = tmp_path / "script.py"
    script.write_text(source)
    done = subprocess.run(
        [sys.executable, script, tmp_path / "log"],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


INHERITS = """
import dsm_native as dsm
from multiprocessing import get_context
spawn = get_context("spawn")
lock, total, squares = spawn.Lock(), spawn.Value("i", 0, lock=False), spawn.RawArray("d", 4)
def begin(given):
    global told
    told = given
def work(number):
    with lock:
        total.value += number
    squares[number] = number * number
    told.put(number)
queue = spawn.Queue()
with dsm.Cluster(1) as cluster, dsm.Pool(1, begin, (queue,), 2, cluster=cluster) as pool:
    pool.map(work, range(4), 1)
    print(sorted(queue.get(timeout=30) for _ in range(4)))
child = get_context("fork").Process(target=lock.acquire)
child.start()
child.join()
print(total.value, squares[:], lock.acquire(False))
"""


def test_workers_inherit_by_initargs_and_globals_and_so_do_their_successors(tmp_path):
    assert printed(tmp_path, INHERITS) == ["[0, 1, 2, 3]", "6 [0.0, 1.0, 4.0, 9.0] False"]


def test_inherited_objects_are_kept_alive_for_their_task(shared, label):
    gate = shared.event(label)
    before = shared.submit(gate.wait, node=0)
    future = shared.submit(partial(getattr, SPAWN.Value("i", 7), "value"), node=0)
    gc.collect()
    others = [SPAWN.Value("i", 8) for _ in range(4)]  # one of them would reuse the memory
    gate.set()
    assert (before.result(), future.result(), others[0].value) == (True, 7, 8)


def test_a_lock_without_a_name_is_refused_with_a_way_that_works(shared):
    lock = multiprocessing.get_context("fork").Lock()
    with pytest.raises(dsm.UsageError, match="spawn"):
        shared.executor(initializer=id, initargs=(lock,)).submit(int)


OPENS_MEMORY = """
import dsm_native as dsm
from multiprocessing import resource_tracker, shared_memory
def work(name):
    from multiprocessing import resource_tracker
    memory = shared_memory.SharedMemory(name)
    memory.buf[0] = 7
    memory.close()
    return resource_tracker._resource_tracker._pid in (None, parents)
memory = shared_memory.SharedMemory(create=True, size=1)
parents = resource_tracker._resource_tracker._pid
with dsm.Cluster(1) as cluster, dsm.Pool(cluster=cluster) as pool:
    print(pool.apply(work, (memory.name,)), memory.buf[0])
memory.close()
memory.unlink()
"""


def test_no_tracker_of_a_worker_deletes_shared_memory_that_it_has_opened(tmp_path):
    assert printed(tmp_path, OPENS_MEMORY) == ["True 7"]


@pytest.mark.parametrize("method", ["map", "imap", "imap_unordered"])
def test_captured_values_are_pickled_once_for_all_chunks(shared, method):
    pickles = []

    class Table:
        def __reduce__(self):
            pickles.append(None)
            return dict, ()

    table = Table()
    with dsm.Pool(cluster=shared) as pool:
        assert sum(getattr(pool, method)(lambda _: bool(table), range(20), 1)) == 0
    assert len(pickles) == 1


def test_named_temporary_file_is_refused_and_not_deleted(shared):
    with tempfile.NamedTemporaryFile("w+") as file, dsm.Pool(cluster=shared) as pool:
        with pytest.raises(TypeError, match="pass its name"):
            pool.apply(str, (file,))
        assert os.path.exists(file.name)
