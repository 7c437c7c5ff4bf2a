"""Processes that are stopped with SIGSTOP while they hold a lock."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from processes import expect_line, started, stop

import dsm_native as dsm

HOLDER = """
import dsm_native as dsm, select, sys
cluster = dsm.attach(sys.argv[1])
value = bytes(32 << 20)
print("ready", flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    cluster["held"] = value
sys.stdin.read()
"""


@contextmanager
def stopped_holder(cluster: dsm.Cluster) -> Iterator[subprocess.Popen[str]]:
    """One within a put, with the stripe of "held"; killed at the end.

    The holder continues on SIGCONT, and idles once it has read a line.
    """
    with started(HOLDER, cluster.name) as holder:
        expect_line(holder, "ready")
        stop_inside(holder.pid, lambda: cluster.default.put("held", b"probe", timeout=0.05))
        yield holder


def stop_inside(pid: int, probe: Callable[[], object]) -> str:
    """Stop the process while it holds the lock that the probe needs. Return the probe's error."""
    for _ in range(2000):  # some operations hold their lock for a few percent of their time
        stop(pid)
        try:
            probe()
        except dsm.LockTimeoutError as error:
            if f"pid {pid}" in str(error):  # and not a scrubber that was kept from running
                return str(error)
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.003)
    pytest.fail("the process was never stopped while it held the lock")
