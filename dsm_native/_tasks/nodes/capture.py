"""Captures what subprocesses and compiled code write to a worker's descriptors 1 and 2.

The worker outlives its submitters, so neither it nor its subprocesses may hold their streams. Both
descriptors are pipes instead. One thread empties them (output_pipes.pxi), and another delivers the
bytes. Any thread may call `flush`. A forked child writes to its parent's pipes.

A subprocess with its own session can outlive the worker, and a pipe without a reader would kill it.
A shell therefore takes over the pipes. It starts at the first sign of a subprocess.
"""

from __future__ import annotations

import contextlib
import os
import resource
import select
import stat
import sys
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable

from dsm_native._base.threads import Thread, unpatched
from dsm_native._native import steady_time as time

SHELL_NAME = "dsm-output"  # by which PID 1 reaps it in a sandbox without marks (orphans.py)
IDLE_MS = 1000
SPAWN_S = 0.0001  # a shorter task has started no subprocess
_OWN_CHILDREN = os.WEXITED | os.WNOHANG | os.WNOWAIT | 0x20000000  # the last is __WNOTHREAD
_MODE = stat.S_IFIFO | stat.S_ISVTX | 0o600  # identifies the pipes of all workers
# It continues in the background, because a task may wait for all children of the worker.
_DISCARD = (
    f"exec 3<&1 4<&2 5<&0 >/dev/null 2>&1; cd /; printf {SHELL_NAME} >/proc/self/comm; "
    "(read line <&5; cat <&3 & cat <&4; wait) &"
)
_SETSID = "import posix, sys; posix.setsid(); posix.execve('/bin/sh', sys.argv[1:], {})"


def is_captured(descriptor: int) -> bool:
    """Return whether a descriptor leads to the pipe of any worker."""
    with contextlib.suppress(OSError):
        return os.fstat(descriptor).st_mode == _MODE
    return False


def _has_started_process() -> bool:
    """Return whether this thread has a child, or this process had one. Others start the nodes."""
    try:
        os.waitid(os.P_ALL, 0, _OWN_CHILDREN)
    except OSError:
        return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt > 0
    return True


def _list_main_thread_children() -> list[int]:
    with (
        contextlib.suppress(OSError),
        open(f"/proc/self/task/{os.getpid()}/children", "rb") as file,
    ):
        return [*map(int, file.read().split())]
    return []


class Capture:
    """Replaces this process's descriptors 1 and 2.

    Args:
        deliver: Called with the number of a descriptor and its output.
        on_idle: Called every second while there is no output.
    """

    def __init__(self, deliver: Callable[[int, bytes], None], on_idle: Callable[[], None]) -> None:
        from dsm_native._native.tasks.worker_endpoint import OutputPipes  # only workers need it

        self._deliver, self._on_idle = deliver, on_idle
        self._delivering = unpatched("_thread", "RLock")()
        self.lifeline: list[int] = []  # the shell waits until it is closed
        self.checked_at = 0.0  # no subprocess had been started by then
        pairs = os.pipe(), os.pipe()
        self._ends = [reading for reading, _ in pairs]
        self._files = dict(enumerate(map(os.fstat, self._ends), 1))  # until `hand_over`
        self._doorbell, ringer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.pipes = OutputPipes(self._ends, ringer)
        for end in self._ends:
            os.set_blocking(end, False)
        Thread(self.pipes.read_forever, name="dsm output reader").start()
        Thread(self._deliver_forever, name="dsm output").start()
        for number, (reading, writing) in enumerate(pairs, 1):
            with contextlib.suppress(OSError):  # a sandbox may refuse it
                os.fchmod(reading, stat.S_IMODE(_MODE))
            os.dup2(writing, number)
            os.close(writing)

    def flush(self) -> None:
        """Deliver all output that has been written so far."""
        if self.pipes.has_output():
            with self._delivering:
                for number, data in enumerate(self.pipes.take(), 1):
                    if data:
                        self._deliver(number, data)
                        self._start_successor()
                self.pipes.confirm()
        elif not self.lifeline and (now := time.monotonic()) - self.checked_at > SPAWN_S:
            self.checked_at = now
            if _has_started_process():
                self._start_successor()

    def _deliver_forever(self) -> None:
        poller = unpatched("select", "poll")()
        poller.register(self._doorbell, select.POLLIN)
        while True:
            try:
                if poller.poll(IDLE_MS):
                    os.read(self._doorbell, 1 << 16)
                    self.flush()
                else:
                    self._on_idle()
                    if _list_main_thread_children() or _has_started_process():
                        self._start_successor()
            except MemoryError:  # the running task has used up its memory limit
                pass
            except OSError:  # a task has closed all descriptors
                return

    def _start_successor(self) -> None:
        if self.lifeline:
            return
        with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
            waiting, lifeline = os.pipe()
            self.lifeline.append(lifeline)
            opened.callback(os.close, waiting)
            actions = [(os.POSIX_SPAWN_DUP2, waiting, 0)]
            for number, end in enumerate(self._ends, 1):
                blocking = os.open(f"/proc/self/fd/{end}", os.O_RDONLY | os.O_NONBLOCK)
                opened.callback(os.close, blocking)
                os.set_blocking(blocking, True)
                actions.append((os.POSIX_SPAWN_DUP2, blocking, number))
            spawn, words = unpatched("os", "posix_spawn"), ["sh", "-c", _DISCARD]
            try:
                pid = spawn("/bin/sh", words, {}, file_actions=actions, setsid=True)
            except NotImplementedError:  # Python was built against an old glibc, as by conda-forge
                words = [sys.executable, "-ISBc", _SETSID, *words]
                pid = spawn(words[0], words, os.environ, file_actions=actions)
            unpatched("os", "waitpid")(pid, 0)

    def hand_over(self) -> None:
        """Before an exit, give the pipes another reader if a subprocess still has them."""
        self._files.clear()
        poller = unpatched("select", "poll")()
        with contextlib.suppress(OSError), open(os.devnull, "wb") as nowhere:
            for number, end in enumerate(self._ends, 1):
                os.dup2(nowhere.fileno(), number)
                poller.register(end, select.POLLHUP)
        if len(poller.poll(0)) < len(self._ends):
            self._start_successor()

    def close_in_child(self) -> None:
        """Close the descriptors that only the parent may hold."""
        for descriptor in *self._ends, *self.lifeline:
            with contextlib.suppress(OSError):
                os.close(descriptor)
