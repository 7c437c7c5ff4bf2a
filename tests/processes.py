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

from dsm_native._base.lifetime import stale_segments
from dsm_native._native.waiting import pidfd_open, process_alive
from dsm_native._tasks.nodes.status import identify_process

TESTS = Path(__file__).resolve().parent
ROOT = TESTS.parent
# CI runs tests as root, and meanwhile as another user in a PID namespace.
PREFIX = f"{'u' if os.getuid() else 't'}{os.getpid()}."
FREE_THREADED = "t" in sys.abiflags
# Deprecations are errors in the tests, their scripts and their nodes. From 3.12, Python also warns
# when a process with threads forks, which the tests do on purpose.
WARNING_RULES = (
    "error::DeprecationWarning",
    "error::PendingDeprecationWarning",
    "ignore:This process:DeprecationWarning",
    "ignore:pkg_resources:DeprecationWarning",  # the agents of the oldest Ray import it
    # Python 3.15 warns when it formats a traceback of `__mp_main__`, also in the standard pool.
    "ignore:Module globals is missing a __spec__.loader:DeprecationWarning",
)
TIMEOUT_S = 45.0  # only detects a hang; a task that must not finish sleeps for 60 s or more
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
    """Return a cluster name that this test run has not used yet."""
    return f"{PREFIX}{next(_serial)}"


def segments_of(name: str) -> list[str]:
    """Return the segments of all clusters whose names start with `name`."""
    return [found for found in stale_segments.segments() if found.split("-", 2)[2].startswith(name)]


def remove_segments(name: str) -> None:
    """Unlink those segments, as a reboot does."""
    for segment in segments_of(name):
        with suppress(FileNotFoundError):  # other tests sweep the ones without a control segment
            os.unlink(f"{stale_segments.FOLDER}/{segment}")


def node_pids(name: str) -> list[int]:
    """Return the node pids of all clusters whose names start with `name`, without zombies."""
    found = []
    for pid in psutil.pids():  # most tests call this, and `process_iter` is several times slower
        with suppress(OSError, psutil.Error), open(f"/proc/{pid}/cmdline", "rb", 0) as file:
            if b"dsm_native.node" in file.read():  # a zombie's command line is empty
                line = psutil.Process(pid).cmdline()
                if "dsm_native.node" in line and any(word.startswith(name) for word in line):
                    found.append(pid)
    return found


def eventually(condition: Callable[[], object], what: str, timeout_s: float = TIMEOUT_S) -> None:
    """Wait until the condition holds. After the timeout, fail with the message `what`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {what}"
        time.sleep(0.01)


def await_idle(*pids: int) -> None:
    """Wait for half a second in which these processes together use less than 3% of one CPU."""

    def used_s() -> float:
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # each process's CPU clock

    def is_idle() -> bool:
        before = used_s()
        time.sleep(0.5)
        return used_s() - before < 0.03 * 0.5

    eventually(is_idle, "the processes are idle")


def stop(*pids: int) -> None:
    """Send SIGSTOP and wait for its effect, which comes only when the process next runs."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    for process in map(psutil.Process, pids):
        eventually(lambda one=process: one.status() == psutil.STATUS_STOPPED, f"{process} stops")


def await_exit(*pids: int) -> None:
    """Wait until the processes have exited. `node_pids` omits them while they still hold locks."""
    for pid in pids:
        try:
            with open(pidfd_open(pid), "rb", 0) as process:
                poll = select.poll()
                poll.register(process, select.POLLIN)
                assert poll.poll(TIMEOUT_S * 1000), f"process {pid} does not exit"
        except OSError:  # it is gone, or the kernel has no pidfd_open
            identity = identify_process(pid)
            eventually(lambda one=identity: not process_alive(*one), f"process {pid} exits")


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


def await_removal(name: str, timeout_s: float = TIMEOUT_S) -> None:
    """Wait until the cluster has no segments and no nodes left."""
    eventually(lambda: not segments_of(name), f"segments {segments_of(name)} vanish", timeout_s)
    eventually(lambda: not node_pids(name), f"nodes {node_pids(name)} end", timeout_s)


def await_collection(name: str) -> None:
    """Wait until the garbage collector has stopped an unreferenced cluster.

    One collection is not enough, because a background thread may hold a reference at that moment.
    """

    def has_ended() -> bool:
        gc.collect()
        return not segments_of(name)

    eventually(has_ended, f"cluster {name} is collected")
    await_removal(name)


def environment(**more: str) -> dict[str, str]:
    """Return this process's environment, with the package importable and `more` added."""
    return {
        **os.environ,
        "PYTHONPATH": f"{ROOT}:{TESTS}",
        "PYTHONUNBUFFERED": "1",
        "PYTHONWARNINGS": ",".join(WARNING_RULES),
        **more,
    }


def run(
    source: str, *arguments: str, timeout: float = 60, **options: object
) -> subprocess.CompletedProcess[str]:
    """Run a script with `python -c`, and return its exit status and output."""
    return subprocess.run(
        [sys.executable, "-c", source, *arguments],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        **options,  # type: ignore[call-overload]
    )


@contextmanager
def started(source: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start a script with pipes for input and output. It is killed when the block ends."""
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


def expect_line(process: subprocess.Popen[str], expected: str) -> None:
    """Read the script's next line, and assert that it is the expected one."""
    assert process.stdout is not None
    line = process.stdout.readline().strip()
    assert line == expected, f"expected {expected!r}, the script printed {line!r}"
