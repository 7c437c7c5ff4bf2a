"""Ctrl-C during an import at first use, or during a start, leaves a pool that works."""

import pytest
from processes import run

# Each step is interrupted at its first acquisition of a lock, before its `try`.
SCRIPT = """
import _imp, os, sys, threading, warnings
import dsm_native as dsm, dsm_native.mp as mp
warnings.simplefilter("ignore")
sys.unraisablehook, pid, retained, landed = lambda _: None, os.getpid(), [], 0
IS_ACQUISITION = {
    "global": lambda frame, event, call: event == "c_return" and call is _imp.acquire_lock,
    "callback": lambda frame, event, call: (
        frame.f_code.co_name == "cb" and event == "c_return" and call is _imp.acquire_lock
    ),
    "module": lambda frame, event, _: (
        event == "return" and frame.f_code.co_qualname == "_ModuleLock.acquire"
    ),
    "logging": lambda frame, event, _: (  # also after a fork, where a signal is likely to wait
        event == "call" and frame.f_code.co_name == "_releaseLock"
    ),
}[sys.argv[1]]

def interrupt(frame, event, call):
    global landed
    if os.getpid() == pid and IS_ACQUISITION(frame, event, call):
        landed += 1
        raise KeyboardInterrupt

def import_and_fork():
    import logging
    logging.getLogger("thread")
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)

def attempt(step):
    sys.setprofile(interrupt)
    try:
        return step()
    except KeyboardInterrupt as error:
        retained.append(error)  # as the prompt does; its frames refer to the module's lock
    finally:
        sys.setprofile(None)
        owners = [getattr(one(), "owner", None) for one in [*module_locks.values()]]
        assert threading.get_ident() not in owners and not _imp.lock_held()
    return step()

module_locks = sys.modules["importlib._bootstrap"]._module_locks
if sys.argv[1] == "logging":
    import logging
context = mp.get_context("fork")
pool = attempt(lambda: context.Pool(1))
attempt(lambda: context.Pool(1, int, task_timeout=60)).terminate()
assert attempt(lambda: pool.map(lambda one: one, [1], progress=id)) == [1]
for step in pool.report, context.Queue, context.Pipe, lambda: mp.PoolReport, lambda: dsm.freeze:
    attempt(step)
(thread := threading.Thread(target=import_and_fork, daemon=True)).start()
thread.join(40)
assert landed and not thread.is_alive()
try:
    pool.apply(os._exit, [1])
except dsm.WorkerLostError:
    print(pool.apply(abs, [-7]))
pool.terminate()
"""


@pytest.mark.parametrize("lock", ["global", "callback", "module", "logging"])
def test_pool_replaces_a_worker_after_interrupted_imports(lock):
    if lock == "logging" and not hasattr(__import__("logging"), "_releaseLock"):
        pytest.skip("this Python's logging cannot leak its lock")
    ended = run(SCRIPT, lock)
    assert (ended.returncode, ended.stdout) == (0, "7\n"), ended.stderr


INTERRUPTED_START = """
import os, sys
import dsm_native.mp as mp
pid = os.getpid()
def interrupt(frame, event, _):
    if os.getpid() == pid and (event, frame.f_code.co_qualname) == ("return", sys.argv[1]):
        raise KeyboardInterrupt
with mp.get_context("fork").ProcessPoolExecutor(1) as executor:
    sys.setprofile(interrupt)
    try:
        executor.submit(int)
    except KeyboardInterrupt:
        print(executor.submit(abs, -7).result(40), len(mp.active_children()))
"""


@pytest.mark.parametrize("function", ["Thread.start", "Supervisor._start"])
def test_executor_works_after_an_interrupted_start(function):
    ended = run(INTERRUPTED_START, function)
    assert (ended.returncode, ended.stdout) == (0, "7 1\n"), ended.stderr


REPEATED_IMPORT = """
import os, signal
import dsm_native.mp
register = os.register_at_fork
def interrupt(**handlers):  # at the end of the binding's import
    if "_for_each" in repr(handlers):
        os.register_at_fork = register
        raise KeyboardInterrupt
    register(**handlers)
os.register_at_fork = interrupt
try:
    import dsm_native._native.cluster.handle
except KeyboardInterrupt:
    import dsm_native._native.cluster.handle
    signal.alarm(40)
    if os.fork() == 0:
        os._exit(0)
    print(os.wait()[1])
"""


def test_fork_works_after_the_import_of_a_binding_was_repeated():
    ended = run(REPEATED_IMPORT)
    assert (ended.returncode, ended.stdout) == (0, "0\n"), ended.stderr
