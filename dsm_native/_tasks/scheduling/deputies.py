"""Child processes of a node, for tasks that cannot share it with its other tasks.

Such a task may be killed, or it has another directory or other variables.

A thread of the node claims the attempt, passes the encoded task to a deputy, and forwards its
replies. The deputy is a client of the cluster, and runs one task at a time. If the sender dooms the
attempt, that thread kills only the deputy. The kernel kills a deputy and its subprocesses when the
node exits.

    to the deputy   (task, sender, the functions that the task needs, by key)
                    [sender, its surroundings, an initializer, its seconds]   see initializers.py
                    True                     the answer to its slot
    to the node     (kind, codec, payload)   a reply
                    True, False              a thread starts or stops waiting for subtasks
                    [key, seconds]           an initializer has run
                    an int                   the deputy's participant slot
                    _DONE, _LEAVING          the task has ended
"""

from __future__ import annotations

import contextlib
import marshal
import os
import select
import signal
import socket
import threading
from collections import deque
from collections.abc import Callable
from itertools import chain, takewhile
from typing import Any

from dsm_native._base.sockets import open_pair
from dsm_native._base.threads import Thread
from dsm_native._base.workers.restart import describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native._native.lifetime import limits
from dsm_native._native.tasks.mailbox import LOST, PICKLE
from dsm_native._native.tasks.worker_endpoint import WorkerEndpoint
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.nodes import launch
from dsm_native._tasks.nodes.open_files import warn_if_incomplete
from dsm_native._tasks.nodes.stacks import WorkerStack
from dsm_native._tasks.nodes.strays import kill_strays
from dsm_native._tasks.nodes.subprocesses import (
    bind_subprocesses,
    inherit_descriptors,
    kill_on_close,
)
from dsm_native._tasks.scheduling.nesting import ORPHAN_GRACE_S, Run, Subtasks
from dsm_native._tasks.scheduling.orphans import has_orphans
from dsm_native.exceptions import ClosedError

POLL_S = 0.02  # between checks of the attempt
IDLE_S = 5.0  # until an unused deputy exits
_MESSAGE_BYTES = 5 << 15  # a task has four records
_DONE, _LEAVING = "done", "leaving"

Origin = tuple[int, int, int, int]


class Link:
    """One end of the socket between a node and a deputy. Each message is sent atomically."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        os.set_inheritable(descriptor, False)
        os.set_blocking(descriptor, True)

    def send(self, message: Any) -> None:
        """Send a value of built-in types. A receiver that has exited is ignored."""
        with contextlib.suppress(ConnectionError):
            os.write(self.descriptor, marshal.dumps(message))

    def has_input(self, timeout: float) -> bool:
        """Wait until `receive` would not block, and return False after `timeout` seconds."""
        poller = select.poll()
        poller.register(self.descriptor, select.POLLIN)
        return bool(poller.poll(timeout * 1000))

    def receive(self) -> Any:
        """Return the next message, or None at the end."""
        with contextlib.suppress(ConnectionError, EOFError):
            return marshal.loads(os.read(self.descriptor, _MESSAGE_BYTES))
        return None


class Deputy:
    """A deputy's process, which serves only `program`. Raises OSError if it cannot start."""

    def __init__(self, endpoint: WorkerEndpoint, program: str) -> None:
        self.program, self.slot, self.idle_since = program, -1, 0.0
        self.stack: WorkerStack | None = None  # once it is ready
        self._descriptors: list[int] = []
        # The definitions of the initializers whose effects it has, by key.
        self.initialized: dict[int, Any] = {}
        _deputies.add(self)
        try:
            ours, theirs = open_pair(socket.SOCK_SEQPACKET)
            with theirs:
                self.link = Link(ours.detach())
                self._descriptors.append(self.link.descriptor)
                self._descriptors += os.pipe()
                self.pid = _start(endpoint, theirs.fileno())
        except OSError:
            self.close_descriptors()
            raise
        kill_on_close(self._descriptors[1:], self.pid)  # its exit then kills its subprocesses

    def close_descriptors(self) -> None:
        """Close this process's descriptors for the deputy."""
        while self._descriptors:
            os.close(self._descriptors.pop())

    def has_exited(self) -> bool:
        """Return whether the process has exited. Its pid stays reserved until `end`."""
        try:
            return bool(os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))
        except ChildProcessError:  # a task has reaped it
            return True

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if not self.has_exited():
            os.kill(self.pid, number)

    def warn_if_running(self) -> None:
        """Name the files that the process still has open when its time to exit is over."""
        if self.slot >= 0 and not self.has_exited():
            warn_if_incomplete(self.pid)

    def end(self) -> str:
        """Ask the process to exit, and describe the exit."""
        self.link.send(None)
        deadline = time.monotonic() + limits.EXIT_S
        while not self.has_exited() and time.monotonic() < deadline:
            time.sleep(POLL_S / 10)
        self.warn_if_running()
        self.send_signal(signal.SIGKILL)
        self.close_descriptors()
        try:
            return describe_exit(os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1]))
        except ChildProcessError:
            return ""
        finally:
            kill_strays()


_deputies: WeakSet[Deputy] = WeakSet()


def _close_in_child() -> None:
    for deputy in list(_deputies):  # or a fork would keep them alive after the node's exit
        deputy.close_descriptors()


call_in_child(_close_in_child)


def _start(endpoint: WorkerEndpoint, descriptor: int) -> int:
    """Start a deputy in a process group of its own, and return its pid."""
    words = [*launch.command(), endpoint.handle.name, str(endpoint.node), f"deputy:{descriptor}"]
    variables = {**os.environ, "PYTHONPATH": launch.python_path(launch.module_path())}
    with inherit_descriptors([descriptor]) as actions:
        return os.posix_spawn(words[0], words, variables, file_actions=actions, setpgroup=0)


class Deputies:
    """The deputies of one node. Each thread that calls `run` uses one of them."""

    def __init__(
        self,
        endpoint: WorkerEndpoint,
        subtasks: Subtasks,
        on_crash: Callable[[int], None],
    ) -> None:
        self._on_crash = on_crash  # gets the pid of a busy deputy that has died without SIGTERM
        self._endpoint, self._subtasks = endpoint, subtasks
        self._idle: deque[Deputy] = deque()  # the most recently used one is last
        self._finishing: set[Deputy] = set()  # they have replied, and are not yet idle or ended
        self._lock = threading.Lock()

    def run(self, origin: Origin, entry: Any, key: int) -> None:
        """Run a claimed task, whose function has this key. Report a lost deputy to its sender."""
        endpoint, run, functions = self._endpoint, self._subtasks.current_run(), {}
        while definition := endpoint.defined.get(key):
            functions[key], key = definition, definition[2]  # continue with its initializer
        program = endpoint.slow.find_program(entry[-1])
        try:
            deputy = self._take_idle(program) or Deputy(endpoint, program)
        except OSError as error:
            self._report_loss(origin, -1, 0, f"no process could be started for it: {error}")
            return
        run.deputy = deputy.pid
        self._send_initializers(deputy, functions)
        deputy.link.send((entry, origin[:2], functions))
        try:
            self._release(deputy, origin, run, self._supervise(deputy, origin, run))
        finally:
            self._finishing.discard(deputy)

    def _release(self, deputy: Deputy, origin: Origin, run: Run, last: str | None) -> None:
        """Retain or end a deputy, depending on the last message of its task."""
        for _ in range(run.waits):
            self._endpoint.pause(False)
        run.deputy = run.waits = 0
        if last == _DONE:
            deputy.idle_since = time.monotonic()
            self._idle.append(deputy)
        elif last == _LEAVING:
            deputy.end()
        else:
            if (ending := deputy.end()) != describe_exit(-signal.SIGTERM):
                self._on_crash(deputy.pid)
            stack = deputy.stack.describe() if deputy.stack else ""
            self._report_loss(origin, deputy.slot, deputy.pid, ending, stack)

    def _send_initializers(self, deputy: Deputy, functions: dict[int, Any]) -> None:
        """Send the program's initializers that the deputy lacks, except for the task's own."""
        endpoint = self._endpoint
        for key, (definition, seconds) in endpoint.slow.initializers.copy().items():
            sender = key >> 32
            if (
                key not in functions
                and endpoint.defined.get(key) is definition is not deputy.initialized.get(key)
                and endpoint.slow.find_program(endpoint.surroundings[sender]) == deputy.program
            ):
                deputy.initialized[key] = definition
                deputy.link.send([sender, endpoint.surroundings[sender], definition, seconds])

    def _take_idle(self, program: str) -> Deputy | None:
        with self._lock:
            for deputy in reversed(self._idle.copy()):
                if deputy.program == program and not deputy.has_exited():
                    self._idle.remove(deputy)
                    return deputy
        return None

    def dismiss_idle(self) -> None:
        """End the deputies that have been unused for a while, without waiting for them."""
        with self._lock, contextlib.suppress(RuntimeError):  # no thread can be started now
            while self._idle and time.monotonic() - self._idle[0].idle_since > IDLE_S:
                if has_orphans(self._endpoint.handle, self._idle[0].program):
                    break  # this deputy may be the process that has submitted them
                Thread(self._idle[0].end).start()
                self._idle.popleft()

    def close(self) -> None:
        """Let the idle deputies exit in order, before the node does."""
        deadline = time.monotonic() + limits.EXIT_S
        while self._finishing and time.monotonic() < deadline:
            time.sleep(POLL_S / 10)
        for deputy in self._finishing.copy():
            deputy.warn_if_running()
        with self._lock:
            for deputy in self._idle.copy():  # they share the node's time limit
                deputy.link.send(None)
            while self._idle:
                self._idle.pop().end()

    @staticmethod
    def warn_if_running() -> None:
        """Name the open files of the deputies that the node's exit is about to kill."""
        for deputy in list(_deputies):
            deputy.warn_if_running()

    def _supervise(self, deputy: Deputy, origin: Origin, run: Run) -> str | None:
        """Forward replies and signals. Return the task's last message, or None after an exit."""
        endpoint, interrupted_at = self._endpoint, 0.0
        while True:
            has_exited = deputy.has_exited()  # a fork of it may keep the socket open
            if deputy.link.has_input(0 if has_exited else POLL_S):
                message = deputy.link.receive()
                if message is None or isinstance(message, str):
                    return message
                self._handle(message, deputy, origin, run)
                if type(message) is tuple:  # after the last reply, the sender releases the attempt
                    continue
            elif has_exited:
                return None
            try:
                is_unwanted, is_doomed = endpoint.check_attempt(origin)
                if interrupted_at and time.monotonic() - interrupted_at > ORPHAN_GRACE_S:
                    is_doomed = is_doomed or not endpoint.has_sender(origin)
            except ClosedError:  # the program may close the cluster as soon as it has the reply
                if deputy in self._finishing:
                    if deputy.link.has_input(limits.EXIT_S):
                        continue
                    deputy.warn_if_running()
                raise
            if is_doomed:
                if deputy.stack is not None:
                    deputy.stack.capture()
                deputy.send_signal(signal.SIGKILL)
            elif is_unwanted and not interrupted_at and deputy.slot >= 0:
                interrupted_at = time.monotonic()
                deputy.send_signal(signal.SIGINT)

    def _handle(self, message: Any, deputy: Deputy, origin: Origin, run: Run) -> None:
        if type(message) is tuple:
            self._finishing.add(deputy)
            self._forward(origin, *message)
        elif type(message) is list:
            deputy.initialized[message[0]] = self._endpoint.defined.get(message[0])
            self._endpoint.slow.record_initializer(*message)
        elif type(message) is int:
            deputy.slot, deputy.stack = message, WorkerStack(deputy.pid)
            deputy.link.send(True)
        elif message or run.waits:
            run.waits += 1 if message else -1
            self._endpoint.pause(message)
            self._endpoint.call()

    def _forward(self, origin: Origin, kind: int, codec: int, payload: Any) -> None:
        while (is_sent := self._endpoint.try_answer(origin, kind, codec, payload)) is None:
            time.sleep(POLL_S / 10)
        if not is_sent:
            self._endpoint.slow.discard(codec, payload)

    def _report_loss(
        self, origin: Origin, slot: int, pid: int, ending: str, stack: str = ""
    ) -> None:
        self._forward(origin, LOST, PICKLE, marshal.dumps((slot, pid, ending, stack)))


def serve(link: Link, endpoint: WorkerEndpoint, subtasks: Subtasks) -> None:
    """In a deputy, run the node's tasks until it sends no more."""
    bind_subprocesses()
    link.send(endpoint.handle.participant)
    # No task may crash before the node has opened the report of this process's stack.
    early = [*takewhile(lambda one: type(one) in (list, tuple), iter(link.receive, None))]
    served = None
    for message in chain(early, iter(link.receive, None)):
        if type(message) is list:
            endpoint.slow.due_initializers.append(message)
            continue
        entry, session, functions = message
        if session != served:  # a new sender reuses the keys of its slot's previous user
            endpoint.set_up.clear()
            endpoint.functions.clear()
        for key in endpoint.functions.keys() - functions.keys() - endpoint.set_up.keys():
            del endpoint.functions[key]
        endpoint.defined.clear()
        endpoint.defined.update(functions)
        if endpoint.surroundings.get(session[0]) != entry[-1]:
            endpoint.surroundings[session[0]] = entry[-1]
        served = session
        with contextlib.suppress(KeyboardInterrupt):  # it arrived after the task's reply
            endpoint.run_claimed(entry)
        link.send(_LEAVING if subtasks.leaving else _DONE)
