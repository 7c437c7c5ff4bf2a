"""Imports at first use harm neither a fork in another thread nor the order of exit handlers."""

from __future__ import annotations

import pickle

import pytest
from processes import run

import dsm_native as dsm

# The thread stops in the middle of the module's import until the main thread is about to fork.
SCRIPT = """
import os, pickle, signal, sys, threading
os.getresuid = lambda: (1, 1, 1)  # root imports more from a private directory
import dsm_native as dsm
module, action = sys.argv[1], lambda: eval(sys.argv[2])
assert module not in sys.modules
is_importing, is_forking = threading.Event(), threading.Event()
def pause(frame, event, argument):
    if frame.f_globals.get("__name__") == module and not is_importing.is_set():
        is_importing.set()
        is_forking.wait()
threading.settrace(pause)
thread = threading.Thread(target=action)
thread.start()
assert is_importing.wait(40)
os.register_at_fork(before=is_forking.set)
if os.fork() == 0:
    signal.alarm(40)
    is_complete = not sys.modules[module].__spec__._initializing
    action()
    print(is_complete)
    os._exit(0)
thread.join()
print(os.wait()[1])
"""
UNPICKLE = f"pickle.loads({pickle.dumps(dsm.FrozenList(range(5000)))!r})"


@pytest.mark.parametrize(
    ("module", "action"),
    [
        ("dsm_native._values.frozen.images", UNPICKLE),
        ("dsm_native._store.cache.cache", "dsm.Cache"),
        ("dsm_native._cluster.cluster", "dsm.Cluster"),
        ("concurrent.futures.thread", "__import__('concurrent.futures.thread')"),
        ("logging", "__import__('logging').getLogger('name')"),
    ],
    ids=lambda text: text[:30],
)
def test_child_inherits_no_half_imported_module(module, action):
    result = run(SCRIPT, module, action)
    lines = [line for line in result.stderr.splitlines() if "multi-threaded" not in line]
    assert (result.stdout, lines) == ("True\n0\n", [])


def test_fork_does_not_wait_for_a_module_of_the_program(tmp_path):
    (tmp_path / "job.py").write_text("""
import os, threading, dsm_native
from dsm_native._base import fork_imports
fork_imports._WAIT_S_MAX = 1000
thread = threading.Thread(target=lambda: os.fork() or os._exit(0))
thread.start()
thread.join()
print(os.wait()[1])
""")
    assert run("import job", cwd=tmp_path).stdout == "0\n"


def test_exit_handler_from_before_the_first_use_can_still_use_its_cluster():
    result = run("""
import atexit, dsm_native as dsm
atexit.register(lambda: print(cluster["key"]))
cluster = dsm.Cluster(nodes=1)
cluster["key"] = "open"
""")
    assert result.stdout + result.stderr == "open\n"


def test_fork_does_not_wait_for_the_search_for_a_missing_standard_module():
    result = run("""
import os, sys, threading, dsm_native
dsm_native._fork_imports._WAIT_S_MAX = 1000
is_searching = threading.Event()
def pause(frame, event, argument):
    if frame.f_code.co_name == "_find_spec":
        is_searching.set()
        threading.Event().wait()
threading.settrace(pause)
threading.Thread(target=__import__, args=["winreg"], daemon=True).start()
assert is_searching.wait(40)
os.fork() or os._exit(0)
print(os.wait()[1])
""")
    assert result.stdout == "0\n"


def test_first_use_of_the_cluster_retains_a_name_that_the_program_has_replaced():
    result = run("import dsm_native as dsm; dsm.attach = 'fake'; dsm.Cluster; print(dsm.attach)")
    assert result.stdout == "fake\n"
