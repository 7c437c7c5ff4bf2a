"""`dsm_native.mp` reports likely mistakes, and tolerates unusual standard streams."""

import pytest
from processes import run

from dsm_native import mp


def read_log(source):
    ended = run(f"import dsm_native.mp\nmp = dsm_native.mp.get_context('fork')\n{source}")
    assert ended.returncode == 0, ended.stderr
    return ended.stderr


def test_dropped_managers_cause_no_warning():
    assert read_log("[mp.Manager().list().clear() for _ in range(6)]") == ""


def test_absent_private_members_of_queues_and_managers_are_explained():
    with mp.Manager() as manager:
        owners = {"_writer": mp.Queue(), "_process": manager, "_token": manager.dict()}
        for name, owner in {**owners, "_manager": manager.Queue(1e3)}.items():
            with pytest.raises(AttributeError, match="private member"):
                getattr(owner, name)


def test_shallow_copy_of_a_proxy_shares_the_object():
    source = "import copy; items = mp.Manager().list(); copy.copy(items).append(1); assert items"
    assert read_log(source) == ""


@pytest.mark.parametrize("stream", ["stderr", "stdout"])
def test_worker_is_replaced_although_its_death_cannot_be_logged(stream):
    source = f"""
import logging, os, sys
sys.{stream} = open("/dev/full", "w")
logging.basicConfig(stream=sys.{stream})
logging.raiseExceptions = False
with mp.Pool(1) as pool:
    pool.apply_async(os._exit, [1]).wait()
    assert pool.apply(abs, [-1]) == 1
"""
    assert read_log(source) == ""


def test_write_to_a_closed_standard_output_misses_queues_and_arrays():
    source = """
import ctypes, os
os.close(1)
(queue := mp.Queue()).put(1)
array = dsm_native.zeros(1000)
ctypes.CDLL(None).write(1, b"x" * 999, 999)
assert queue.get(timeout=20) == 1 and not array.any()
"""
    assert read_log(source) == ""


def test_exception_that_the_parent_handles_ends_no_manager_of_its_child():
    source = """
from dsm_native._managers.owned import owner
def use(event):
    while event._owner.check() == owner.RUNNING:
        event.wait(0.01)
try:
    raise KeyError
except KeyError:
    mp.Process(target=lambda: mp.Process(target=use, args=[mp.Manager().Event()]).start()).start()
"""
    assert "ManagerClosedError" not in read_log(source)


def test_replacement_prints_although_another_thread_was_printing_at_its_fork():
    source = """
import io, os, sys, threading
parent, entered, forked = os.getpid(), threading.Event(), threading.Event()
class Slow(io.FileIO):
    def write(self, data):
        if os.getpid() == parent:
            entered.set()
            forked.wait()
        return super().write(data)
def start_printing():
    threading.Thread(target=print, args=["thread"], daemon=False).start()
    entered.wait()
sys.stdout = io.TextIOWrapper(io.BufferedWriter(Slow(2, "w", False)), line_buffering=True)
with mp.Pool(1, retries=0) as pool:
    os.register_at_fork(before=start_printing, after_in_parent=forked.set)
    pool.apply_async(os._exit, [1]).wait()
    pool.apply_async(print, ["worker"]).get(20)
"""
    lines = read_log(source).splitlines()
    assert lines.count("thread") == lines.count("worker") == 1


def test_replacement_neither_waits_for_stdin_nor_repeats_output():
    source = """
import io, os, sys, threading
entered, done = threading.Event(), threading.Event()
class Slow(io.FileIO):
    def readinto(self, buffer):
        entered.set()
        done.wait(20)
        return 0
sys.stdout.detach()
sys.stdin = io.TextIOWrapper(io.BufferedReader(Slow(os.devnull)))
sys.stdout = open(2, "w", 1 << 20, closefd=False)
def measure_buffer():
    return sys.getsizeof(sys.stdout.buffer)
with mp.Pool(1, retries=0) as pool:
    threading.Thread(target=sys.stdin.readline).start()
    entered.wait()
    os.register_at_fork(before=lambda: print("parent"))
    pool.apply_async(os._exit, [1]).wait()
    pool.apply_async(print, [], {"flush": True}).get(20)
    assert pool.apply(measure_buffer) == measure_buffer()
    done.set()
"""
    assert read_log(source).splitlines().count("parent") == 1
