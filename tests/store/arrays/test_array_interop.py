"""Arrays as SharedMemory, and the named semaphores that signal their changes."""

from __future__ import annotations

import contextlib
import os
import pickle
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import numpy as np
import posix_ipc
import pytest
from processes import await_removal, eventually, expect_line, run, started

import dsm_native as dsm
from dsm_native._base.lifetime import stale_segments


def semaphores(name: str) -> list[Path]:
    return list(Path("/dev/shm").glob(f"sem.dsm-*-{name}-*"))


def increment(array: dsm.Array) -> None:
    with array.writing() as block:
        block += 1


@pytest.mark.parametrize("order", ["C", "F"])
def test_shared_memory_is_the_memory_of_the_array(shared, label, order):
    array = shared.array(label, (3, 5), "i2", order=order)
    array.copy_from(np.arange(15).reshape(3, 5))
    where = pickle.loads(pickle.dumps(array.shared_memory()))
    memory = pickle.loads(pickle.dumps(where.open()))
    assert isinstance(memory, SharedMemory)
    elements = np.ndarray(where.shape, where.dtype, memory.buf, where.offset, order=where.order)
    assert (elements == array.snapshot()).all()
    elements[1, 2] = -1
    with contextlib.suppress(ZeroDivisionError), array.writing() as block:
        block[...] = 1 // 0
    assert array.snapshot()[1, 2] == -1  # a rollback keeps what the other program wrote
    with pytest.raises(dsm.UsageError, match="belongs to a cluster"):
        memory.unlink()
    del elements
    memory.close()
    array.delete()
    with pytest.raises(dsm.KeyNotFoundError, match="shared_memory"):
        where.open()


def test_no_resource_tracker_unlinks_an_opened_segment(shared, label):
    where = shared.array(label, 4).shared_memory()
    source = "import pickle, sys; pickle.loads(bytes.fromhex(sys.argv[1])).open()"
    result = run(source, pickle.dumps(where).hex())  # a tracker would hold the pipes until its end
    assert (result.returncode, result.stderr) == (0, "")
    where.open().close()


def test_segments_are_posix_shared_memory(shared):
    names = shared.segments()
    assert len(names) == 4
    for name, magic in zip(names, [b"\0DSMCTRL", *[b"\0DSMNODE"] * 3], strict=True):
        segment = posix_ipc.SharedMemory(name)
        assert os.read(segment.fd, 8) == magic
        segment.close_fd()


def test_each_committed_block_posts_each_notifier_once(shared, label):
    array, other = shared.array(label, 8), shared.array(f"{label}.other", 8)
    with array.notifier() as first, array.notifier() as second:
        assert isinstance(first, posix_ipc.Semaphore)
        increment(other)
        with array.reading():
            pass
        with contextlib.suppress(ZeroDivisionError), array.writing() as block:
            block[...] = 1 // 0
        assert (first.value, second.value) == (0, 0)
        increment(array)
        shared.submit(increment, array).result()
        assert (first.value, second.value) == (2, 2)
        array.resize(16)
        increment(array)
        assert first.value == 4
    increment(array)
    assert first.value == 4
    assert semaphores(shared.name) == []


def test_deleting_the_array_ends_its_notifiers(shared, label):
    array = shared.array(label, 8)
    old = array.notifier()
    array.delete()
    assert (old.semaphore.value, semaphores(shared.name)) == (1, [])
    array = shared.array(label, 8)
    with array.notifier() as changed:
        old.close()
        increment(array)
        assert (old.semaphore.value, changed.value) == (1, 1)


def test_the_limit_counts_open_notifiers_only(shared, label):
    array = shared.array(label, 8)
    notifiers = [array.notifier() for _ in range(64)]
    with pytest.raises(dsm.LimitError, match="notifiers"):
        array.notifier()
    assert f"sem.dsm-{os.getuid()}-{shared.name}-" in Path("/proc/self/maps").read_text()
    notifiers.pop()
    array.notifier().close()
    notifiers.clear()
    assert semaphores(shared.name) == []
    assert f"sem.dsm-{os.getuid()}-{shared.name}-" not in Path("/proc/self/maps").read_text()


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_child_does_not_close_the_notifier(shared, label):
    array = shared.array(label, 8)
    notifier = array.notifier()
    with notifier as changed:
        if (pid := os.fork()) == 0:
            notifier.close()
            os._exit(0)
        os.waitpid(pid, 0)
        increment(array)
        assert changed.value == 1


HOLDER = """
import sys, dsm_native as dsm
cluster = {}
notifier = cluster.array("held", 8).notifier()
print("ready")
sys.stdin.read()
"""


def test_the_notifier_of_a_killed_client_is_removed(shared):
    with started(HOLDER.format("dsm.attach(sys.argv[1])"), shared.name) as holder:
        expect_line(holder, "ready")
        assert len(semaphores(shared.name)) == 1
    eventually(lambda: not semaphores(shared.name), "the semaphore is removed")


def test_notifiers_are_removed_with_the_cluster(name):
    with dsm.Cluster(1, name=name) as cluster:
        notifier = cluster.array("held", 8).notifier()
    assert semaphores(name) == []
    notifier.close()
    with started(HOLDER.format("dsm.Cluster(1, name=sys.argv[1])"), name) as owner:
        expect_line(owner, "ready")
    await_removal(name)
    assert semaphores(name) == []


@pytest.mark.sweep
def test_clean_removes_a_semaphore_without_a_cluster(name):
    orphan = f"/{stale_segments.control_of(name)}-s{0:016x}0-0"
    posix_ipc.Semaphore(orphan, posix_ipc.O_CREX).close()
    dsm.clean()
    assert semaphores(name) == []


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("dtype", ["f8", "M8[s]", "u1,i4"])
def test_copy_from_by_pages_equals_assignment(shared, label, order, dtype):
    array = shared.array(label, (200, 200), dtype, order=order)
    source = np.asarray(np.arange(40_000).reshape(200, 200).astype(dtype), order=order)
    for values in (source, source.T, source[::-1], source[0]):
        array.copy_from(values)
        assert (array.snapshot() == values).all()
    array.copy_from(source)
    array.copy_from(np.asarray(array)[:-1], slice(1, None))  # overlapping
    assert (array.snapshot()[1:] == source[:-1]).all()


def test_a_semaphore_keeps_its_notifier_open(shared, label):
    array = shared.array(label, 8)
    changed = array.notifier().semaphore
    increment(array)
    assert changed.value == 1
    del changed
    assert semaphores(shared.name) == []


def test_a_notifier_that_outlives_its_module_is_collected_silently():
    result = run("""
import sys, dsm_native as dsm
with dsm.Cluster(nodes=1) as cluster:
    notifier = cluster.array("grid", 8).notifier()
module = vars(sys.modules["dsm_native._store.arrays.interop"])
module.update(dict.fromkeys(module))  # as the interpreter does at exit
del notifier
""")
    assert (result.returncode, result.stderr) == (0, "")


def test_only_a_notifier_imports_posix_ipc():
    found = run(
        "import sys, dsm_native as dsm\n"
        "from dsm_native import *\n"
        "with dsm.Cluster(nodes=1, stripes=1) as cluster:\n"
        "    array = cluster.array('a', 4)\n"
        "    array.shared_memory().open().close()\n"
        "    print('posix_ipc' in sys.modules)\n"
        "    array.notifier().close()\n"
        "    print('posix_ipc' in sys.modules)"
    )
    assert found.stdout.split() == ["False", "True"], found.stderr
