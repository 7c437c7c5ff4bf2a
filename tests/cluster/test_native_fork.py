"""A child that C code has forked, without Python's fork handlers, works and exits."""

from __future__ import annotations

import pytest
from processes import run

PARENT = """
import ctypes, os, pathlib, sys, time, dsm_native as dsm
cluster = dsm.open(sys.argv[1], 1, stripes=16, data_dir=sys.argv[2], checkpoint_interval=3600)
libc = ctypes.PyDLL(None)

def others_sleep():
    time.sleep(0.01)  # a thread that waits for the GIL sleeps too, so pass the GIL to it
    threads = set(os.listdir("/proc/self/task")) - {str(os.getpid())}
    try:
        stats = [pathlib.Path(f"/proc/self/task/{thread}/stat").read_text() for thread in threads]
    except (FileNotFoundError, ProcessLookupError):  # one has just exited
        return False
    return all(stat.rpartition(") ")[2][0] == "S" for stat in stats)

def fork():
    # CPython's child waits forever for a thread that was running, or that had asked for the GIL.
    sys.setswitchinterval(3600)
    while not others_sleep():
        pass
    pid = libc.fork()
    sys.setswitchinterval(0.005)
    if pid:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
USES = {
    "nothing": "fork()",
    "a counter": "fork(); cluster.counter('requests').add()",
    "key locks": """
def try_lock():
    return cluster.default.lock("key").acquire(blocking=False)
assert try_lock()
fork()
assert not try_lock()
""",
    "tasks": """
jobs = cluster.executor()
jobs.submit(abs, -1).result()
fork()
assert cluster.submit(abs, -2).result() == jobs.submit(abs, -2).result() == 2
""",
    "a cache": """
cache = cluster.cache("pages", ttl=60)
cache["page"] = 1
fork()
assert cache["page"] == 1
""",
}


@pytest.mark.parametrize("use", USES)
def test_child_uses_what_it_has_inherited_and_exits(name, tmp_path, use):
    result = run(PARENT + USES[use], name, str(tmp_path))
    assert (result.returncode, result.stderr) == (0, "")
