"""Scripts as people write them for `multiprocessing`, with one import changed."""

from __future__ import annotations

import gc
import multiprocessing
import subprocess
import sys
from functools import partial

import pytest
from processes import ROOT, environment

import dsm_native as dsm
import dsm_native.multiprocessing as ours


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


def test_module_exports_every_name_of_multiprocessing():
    assert all(hasattr(ours, name) for name in multiprocessing.__all__)
    assert (ours.Pool, ours.Manager) == (dsm.Pool, dsm.Manager)


INHERITS = """
from dsm_native.multiprocessing import *
lock, total, squares = Lock(), Value("i", 0, lock=False), RawArray("d", 4)
def begin(given):
    global told
    told = given
def work(number):
    with lock:
        total.value += number
    squares[number] = number * number
    told.put(number)
queue = Queue()
with Pool(1, begin, (queue,), maxtasksperchild=2) as pool:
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
    future = shared.submit(partial(getattr, ours.Value("i", 7), "value"), node=0)
    gc.collect()
    others = [ours.Value("i", 8) for _ in range(4)]  # one of them would reuse the memory
    gate.set()
    assert (before.result(), future.result(), others[0].value) == (True, 7, 8)


def test_a_lock_without_a_name_is_refused_with_a_way_that_works(shared):
    lock = multiprocessing.get_context("fork").Lock()
    with pytest.raises(dsm.UsageError, match=r"dsm_native\.multiprocessing"):
        shared.executor(initializer=id, initargs=(lock,)).submit(int)


LOOPS = """
from dsm_native.multiprocessing import Pool, Queue
def serve(asked, answered):
    while True:
        answered.put(2 * asked.get())
asked, answered = Queue(), Queue()
pool = Pool(1, serve, (asked, answered))
asked.put(4)
print(answered.get(timeout=30))
"""


def test_an_initializer_runs_without_any_call_and_does_not_hold_up_the_end(tmp_path):
    assert printed(tmp_path, LOOPS) == ["8"]


LOGS = """
import logging, sys
from dsm_native.multiprocessing import Pool, current_process
logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(processName)s %(message)s")
log = logging.getLogger(__name__)
log.addHandler(logging.FileHandler(sys.argv[1], "w"))
log.info("first")
def work():
    log.info("second")
    log.debug("never")
    return current_process()._identity
with Pool(1) as pool:
    print(pool.apply(work), open(sys.argv[1]).read().split())
"""


def test_workers_write_to_the_log_of_the_script(tmp_path):
    expected = ["(1,) ['first', 'second']", "MainProcess first", "PoolWorker-1 second"]
    assert sorted(printed(tmp_path, LOGS)) == expected


OPENS_MEMORY = """
from dsm_native.multiprocessing import Pool, resource_tracker, shared_memory
def work(name):
    from multiprocessing import resource_tracker
    memory = shared_memory.SharedMemory(name)
    memory.buf[0] = 7
    memory.close()
    return resource_tracker._resource_tracker._pid in (None, parents)
memory = shared_memory.SharedMemory(create=True, size=1)
parents = resource_tracker._resource_tracker._pid
with Pool(1) as pool:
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
