"""A closing cluster takes its final checkpoint despite interrupts and other calls of `close`."""

import contextlib
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import TIMEOUT_S, eventually, run, segments_of

import dsm_native as dsm
from dsm_native._store.checkpoints import timer
from dsm_native._store.checkpoints.final import SaveLock


@pytest.fixture(params=["Cluster", "open"])
def saving(request, name, tmp_path):
    """Yield a cluster with one write, and check that it has ended and saved that write."""
    settings = {"nodes": 1, "stripes": 16, "checkpoint_path": tmp_path, "checkpoint_interval": 3600}
    if request.param == "open":
        settings["restore"] = True
    with getattr(dsm, request.param)(name=name, **settings) as cluster:
        cluster["last"] = 1
        yield cluster
        assert not segments_of(name)
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert saved.find("default", "last").value == 1


def before_first_write(monkeypatch, action):
    write, actions = timer.write_generation, [action]

    def write_generation(*arguments):
        if actions:
            actions.pop()()
        return write(*arguments)

    monkeypatch.setattr(timer, "write_generation", write_generation)


def test_second_close_waits_for_the_checkpoint_of_the_first(saving, monkeypatch):
    second, closes = threading.Thread(target=saving.close), []

    def is_waiting_or_done():
        frame = sys._current_frames().get(second.ident)
        callers = [one.f_code.co_qualname for one, _ in traceback.walk_stack(frame)]
        return frame is None or "SaveLock.__enter__" in callers

    def close_again():
        second.start()
        eventually(is_waiting_or_done, "the second close waits")
        closes.append(saving._handle.closed)

    before_first_write(monkeypatch, close_again)
    with ThreadPoolExecutor(1) as first:
        first.submit(saving.close).result(TIMEOUT_S)
    second.join()
    assert closes == [False]


def test_signal_handler_that_closes_and_exits_during_the_checkpoint(saving, monkeypatch):
    before_first_write(monkeypatch, lambda: (saving.close(), sys.exit(3)))
    with pytest.raises(SystemExit, match="3"):
        saving.close()


@pytest.mark.sampled(1)
def test_backing_store_may_wait_for_another_thread_that_closes(saving, name, tmp_path):
    saved = {}

    def save(*_):
        with ThreadPoolExecutor(1) as other:
            other.submit(saving.close).exception(TIMEOUT_S)

    saving.cache("pages", save=save, write="back", flush_delay=3600)["key"] = 1
    with contextlib.suppress(dsm.ClosedError):  # the flush cannot record its success
        saving.close()
    # The value is in the cluster, or in the checkpoint of a cluster that restores itself.
    restoring = {"checkpoint_path": tmp_path, "checkpoint_interval": 3600, "restore": True}
    with dsm.open(name, **({} if segments_of(name) else restoring)) as held:
        held.cache("pages", save=saved.__setitem__, write="back").flush()
    assert saved == {"key": 1}


DAEMON = """
import atexit, sys, threading, dsm_native as dsm
from dsm_native._store.checkpoints import timer
cluster = dsm.open(sys.argv[1], stripes=16, checkpoint_path=sys.argv[2], checkpoint_interval=3600)
cluster["last"] = 1
write, began, exits = timer.write_generation, threading.Event(), threading.Event()
timer.write_generation = lambda *arguments: (began.set(), exits.wait(), write(*arguments))[-1]
threading.Thread(target=cluster.close, daemon=True).start()
began.wait()
atexit.register(exits.set)
"""


def test_exit_waits_for_the_checkpoint_of_a_daemon_thread(name, tmp_path):
    found = run(DAEMON, name, str(tmp_path))
    assert (found.returncode, found.stderr, segments_of(name)) == (0, "", [])
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert saved.find("default", "last").value == 1


def test_holder_can_take_the_lock_again_after_an_interrupt():
    def take_twice():
        lock.__enter__()  # Ctrl-C just after this skips the release
        with lock:
            states.append(lock.is_holder_suspended)
        states.append(lock.is_holder_suspended)

    lock, states = SaveLock(), []
    threading.Thread(target=take_twice, daemon=True).start()
    eventually(lambda: states == [True, False], "the lock is taken again and released")
