"""Helpers that start scripts, wait for them and find their leftovers.

The names of test clusters have a prefix for each run, so the files of other programs in /dev/shm
are neither counted nor touched.
"""

from __future__ import annotations

import gc
import itertools
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from dsm_native._base import stale_segments
from dsm_native._native.waiting import pidfd_open

TESTS = Path(__file__).resolve().parent
ROOT = TESTS.parent
PREFIX = f"t{os.getpid()}."
PATIENCE_S = 20.0
_serial = itertools.count(1)

# The start of a script that waits for Ctrl-C. Python drops an interrupt that arrives in a finalizer
# or a weakref callback, so the script sends it again, as a user would.
REPEAT_DROPPED_INTERRUPTS = """
import os, signal, sys, threading

def repeat_interrupt(dropped):
    if dropped.exc_type is KeyboardInterrupt:
        threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
    else:
        sys.__unraisablehook__(dropped)

sys.unraisablehook = repeat_interrupt
"""


def fresh_name() -> str:
    """A cluster name that this session never used before."""
    return f"{PREFIX}{next(_serial)}"


def segments_of(name: str) -> list[str]:
    """Segments whose names begin with the cluster name (or name prefix)."""
    return [found for found in stale_segments.segments() if found.split("-", 2)[2].startswith(name)]


def node_pids(name: str) -> list[int]:
    """Processes of nodes of clusters whose names begin so, zombies left out."""
    found = []
    for process in psutil.process_iter(["cmdline", "status"]):
        line = process.info["cmdline"] or []
        if "dsm_native.node" in line and process.info["status"] != psutil.STATUS_ZOMBIE:
            found += [process.pid for word in line if word.startswith(name)][:1]
    return found


def eventually(condition: Callable[[], object], what: str, patience_s: float = PATIENCE_S) -> None:
    """Waits until the condition holds; fails with `what` when it does not in time."""
    deadline = time.monotonic() + patience_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {patience_s:g} s: {what}"
        time.sleep(0.01)


def stop(*pids: int) -> None:
    """SIGSTOP, and waits until it has had its effect, which is when the process next runs."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    for process in map(psutil.Process, pids):
        eventually(lambda one=process: one.status() == psutil.STATUS_STOPPED, f"{process} stops")


def await_exit(*pids: int) -> None:
    """Wait until the processes have exited. `node_pids` omits them while they still hold locks."""
    for pid in pids:
        with suppress(ProcessLookupError), open(pidfd_open(pid), "rb", 0) as process:
            poll = select.poll()
            poll.register(process, select.POLLIN)
            assert poll.poll(PATIENCE_S * 1000), f"process {pid} does not exit"


def kill_nodes(name: str) -> None:
    """Kill all nodes of an ownerless cluster. They are stopped first, so none replaces another."""
    while pids := node_pids(name):
        for number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), pids):
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        await_exit(*pids)


def free_port() -> int:
    """Return a loopback port that is reserved for a minute, for a server that sets SO_REUSEADDR.

    A closed connection leaves the port in TIME_WAIT, so the kernel assigns it to no other socket.
    """
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with socket.create_connection(address):
            server.accept()[0].close()
    return address[1]


def gone(name: str, patience_s: float = PATIENCE_S) -> None:
    """Waits until neither segments nor nodes of that name are left."""
    eventually(lambda: not segments_of(name), f"segments {segments_of(name)} vanish", patience_s)
    eventually(lambda: not node_pids(name), f"nodes {node_pids(name)} end", patience_s)


def collected(name: str) -> None:
    """Waits until a cluster that was dropped has ended.

    One collection is not enough: it may come while a thread of the cluster is in its round.
    """

    def has_ended() -> bool:
        gc.collect()
        return not segments_of(name)

    eventually(has_ended, f"cluster {name} is collected")
    gone(name)


def environment(**more: str) -> dict[str, str]:
    """Ours, with this package importable and the test's own variables."""
    # From 3.12 Python warns of any fork beside a thread. The service thread takes no lock that a
    # child could find taken: forking is what some of these scripts are for.
    quiet = "ignore:This process:DeprecationWarning"
    return {
        **os.environ,
        "PYTHONPATH": f"{ROOT}:{TESTS}",
        "PYTHONUNBUFFERED": "1",
        "PYTHONWARNINGS": quiet,
        **more,
    }


def run(source: str, *arguments: str, **options: object) -> subprocess.CompletedProcess[str]:
    """Runs a script to its end by `python -c`; the test looks at its status and output."""
    return subprocess.run(
        [sys.executable, "-c", source, *arguments],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        **options,  # type: ignore[call-overload]
    )


@contextmanager
def started(source: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """A script that runs beside the test, with pipes; killed at the end if it still runs."""
    process = subprocess.Popen(
        [sys.executable, "-c", source, *arguments],
        env=environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGCONT)
            process.kill()
        process.communicate()


def said(process: subprocess.Popen[str], expected: str) -> None:
    """Reads the script's next line, which must be the expected one."""
    assert process.stdout is not None
    line = process.stdout.readline().strip()
    assert line == expected, f"expected {expected!r}, the script said {line!r}"
