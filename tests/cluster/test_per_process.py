"""State per process is new after a fork, and is closed only by the process that created it."""

from __future__ import annotations

import multiprocessing
import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

from processes import TIMEOUT_S

import dsm_native as dsm
from dsm_native._base.per_process import HandleSlot, PerHandle, PerProcess, declare_lock


def run_forked(check):
    child = multiprocessing.get_context("fork").Process(target=check)
    child.start()
    child.join(TIMEOUT_S)
    assert child.exitcode == 0


def test_child_gets_a_free_lock_and_does_not_finalize_the_inherited_one():
    lock = declare_lock()
    inherited = weakref.ref(lock.get())
    lock.get().acquire()

    def check():
        assert lock.peek() is None
        assert not lock.get().locked()
        assert inherited().locked()

    run_forked(check)
    assert lock.peek().locked()


def test_child_with_the_pid_of_an_ancestor_gets_a_new_value():
    value, ancestor = PerProcess(list), os.getpid()
    value.get().append("parent")

    def check():
        original, os.getpid = os.getpid, lambda: ancestor
        found = value.get()
        os.getpid = original
        assert found == []

    run_forked(check)


def test_each_process_closes_its_own_values_once(name):
    closed, parent = [], os.getpid()
    own = PerHandle(lambda handle, label: (label, os.getpid()), close=closed.append)
    inherited, setting = PerHandle(lambda handle: os.getpid(), inherited=True), HandleSlot()

    def check():
        assert (inherited.get(handle), setting.peek(handle)) == (parent, 7)
        own.get(handle, "a")
        cluster.close()
        assert closed == [("a", os.getpid())]

    with dsm.open(name, nodes=1) as cluster:
        handle = cluster._handle
        setting.set(handle, 7)
        inherited.get(handle)
        for label in "aba":
            own.get(handle, label)
        run_forked(check)
    cluster.close()
    assert closed == [("b", parent), ("a", parent)]


def test_racing_threads_share_one_value_and_close_the_other(name):
    closed, barrier = [], threading.Barrier(2)
    value = PerHandle(lambda handle: barrier.wait(TIMEOUT_S), close=closed.append)
    with dsm.open(name, nodes=1) as cluster, ThreadPoolExecutor(2) as threads:
        (winner,) = set(threads.map(value.get, [cluster._handle] * 2))
        assert closed == [1 - winner]
