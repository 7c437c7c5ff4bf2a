"""Programs that a task starts exit with its worker, and the output of tasks is delivered."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest
from processes import TIMEOUT_S, environment, eventually

import dsm_native as dsm

LONG = "echo $$ > {0}.new; mv {0}.new {0}; exec sleep 600"  # the shell's number stays


def start(path, **options):
    subprocess.Popen(["sh", "-c", LONG.format(path)], **options)
    while not path.exists():
        time.sleep(0.01)


def run_programs(where):
    """Starts a daemon, and a program for which it waits, as it were in C: no interrupt ends it."""
    start(where / "daemon", start_new_session=True)
    os.system(LONG.format(where / "program"))


def is_running(path):
    """Return whether the process whose pid is in the file is running."""
    try:
        return psutil.Process(int(path.read_text())).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def timed_out(cluster, where):
    cluster.submit(start, where / "daemon", start_new_session=True).result()  # with no time limit
    cluster.submit(start, where / "program").result()
    with cluster.executor(task_timeout=0.2, retries=0) as pool:
        lost = pool.submit(os.wait).exception(TIMEOUT_S)
    assert isinstance(lost, dsm.WorkerLostError)


def abandoned(cluster, where):
    with cluster.executor() as pool:
        results = pool.map(lambda where: where and run_programs(where), [None, where])
        next(results)
        eventually((where / "program").exists, "it runs")
        results.close()


def closed(cluster, where):
    cluster.submit(run_programs, where)
    eventually((where / "program").exists, "it runs")
    cluster._close(waits=False)


@pytest.mark.parametrize(
    ("make", "end"),
    [
        (dsm.Cluster, timed_out),
        (dsm.Cluster, abandoned),
        (dsm.Cluster, closed),
        (dsm.open, timed_out),  # its nodes have no parent among the clients
    ],
)
def test_a_program_ends_with_the_worker_of_its_task(name, tmp_path, make, end):
    with make(name=name, nodes=1, stripes=64) as cluster:
        end(cluster, tmp_path)
        eventually(lambda: not is_running(tmp_path / "program"), "the program ends")
    assert is_running(tmp_path / "daemon")
    os.kill(int((tmp_path / "daemon").read_text()), signal.SIGKILL)


PRINTS = """
import dsm_native as dsm, sys, time

def say(text, then=None):
    print(text)
    if then:
        dsm.current().default["said"] = True
        time.sleep(600)

with dsm.Cluster(nodes=3, stripes=64) as cluster:
    cluster.submit(say, "by a node that was removed", node=2).result()
    cluster.remove_node(2)
    running = cluster.submit(say, "by a task that " + sys.argv[1], "sleeps")
    if len(sys.argv[1]) < 100:
        cluster.default.wait("said", newer_than=0)
    else:
        while not running.running():
            time.sleep(0.01)
    cluster._close(waits=False)
"""


def started(what):
    """The script, printing into a pipe as in `python job.py | less`."""
    return subprocess.Popen(
        [sys.executable, "-c", PRINTS, what],
        env=environment(PYTHONUNBUFFERED=""),
        stdout=subprocess.PIPE,
        text=True,
    )


def test_output_of_tasks_arrives_when_their_node_exits():
    printed, _ = started("runs").communicate(timeout=60)
    assert sorted(printed.splitlines()) == ["by a node that was removed", "by a task that runs"]


def test_process_that_does_not_read_task_output_blocks_no_other():
    with started("fills the pipe" * 8000) as script:
        assert script.wait(60) == 0
