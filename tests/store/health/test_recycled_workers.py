"""A worker that exits on purpose is not reported as dead, and a killed one is."""

from __future__ import annotations

import pytest
from processes import run

SERVER = """
import ctypes, os, pickle, signal, sys, time, dsm_native as dsm
cluster = dsm.Cluster(1, name=sys.argv[1]) if sys.argv[2] == "owned" else dsm.open(sys.argv[1])
jobs = cluster.region("jobs")
libc = ctypes.CDLL(None)

def run_job(leave):
    if (pid := os.fork()) == 0:
        jobs.add("done")
        assert pickle.loads(pickle.dumps(os._exit)) is os._exit
        leave()
    os.waitpid(pid, 0)
    return pid

def close_first():
    cluster.close()
    os.kill(os.getpid(), signal.SIGKILL)

# As RQ, Celery and uWSGI leave.
for leave in lambda: os._exit(0), lambda: os._exit(155), lambda: libc.exit(0), close_first:
    run_job(leave)
killed = run_job(lambda: os.kill(os.getpid(), signal.SIGKILL))
while len(cluster.stats()["participants"]) > (2 if sys.argv[2] == "owned" else 1):
    time.sleep(0.01)
print(jobs["done"], [failure.pid for failure in cluster.failures()] == [killed])
cluster.close()
"""


@pytest.mark.parametrize("kind", ["owned", "opened"])
def test_only_the_killed_worker_is_a_failure(name, kind):
    result = run(SERVER, name, kind)
    assert (result.stdout, result.stderr) == ("5 True\n", "")
