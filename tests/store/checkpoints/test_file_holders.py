"""A timeout on the lock of a file names the process that holds it."""

from __future__ import annotations

import pytest
from processes import expect_line, started, stop

import dsm_native as dsm

CHECKPOINTER = """import math, sys, time
from dsm_native._store.checkpoints.directory import locked
with locked(sys.argv[1], math.inf):
    print("holding", flush=True)
    time.sleep(600)"""


def test_checkpoint_names_the_process_that_has_locked_its_directory(tmp_path):
    with dsm.Cluster(nodes=1) as cluster, started(CHECKPOINTER, str(tmp_path)) as holder:
        expect_line(holder, "holding")
        with pytest.raises(dsm.LockTimeoutError, match=f"pid {holder.pid} holds the lock$"):
            cluster.checkpoint(tmp_path, timeout=0.01)
        stop(holder.pid)
        with pytest.raises(dsm.LockTimeoutError, match=f"kill -CONT {holder.pid}`$"):
            cluster.checkpoint(tmp_path, timeout=0.01)
