"""The exit of a node, a deputy or an actor: the steps, and each route's list of them.

A worker releases the program's objects while its cluster still works, completes its open files, and
only then leaves. A process that stops the cluster first asks for that (_base/lifetime/ending.py).
After any stop, the exiting thread can still read the data, but its writes raise ClosedError.

The main thread takes the steps. Another thread or process kills a worker that exceeds the time
limit (_native/lifetime/limits.py). A signal ends a worker without any step, but SIGTERM first
flushes its write-back caches (_cluster/sigterm.py, residents/actor_process.py).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import math
import os
import select
import sys
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime import ending
from dsm_native._base.log import warn
from dsm_native._base.threads import Thread, guarded
from dsm_native._cluster.cluster import Cluster, _close_all
from dsm_native._cluster.worker import objects
from dsm_native._cluster.worker.flushing import flush_output, list_write_back_caches
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.cluster.members import report_restart
from dsm_native._native.cluster.nodes import node_state
from dsm_native._native.lifetime import limits
from dsm_native._native.values.pickles import get_pid
from dsm_native._store import attached
from dsm_native._tasks.nodes import open_files, output, subprocesses
from dsm_native._tasks.nodes.open_files import get_descriptor, is_wrapped
from dsm_native._tasks.scheduling.nesting import end_at_once
from dsm_native.exceptions import ClosedError, DSMError

if TYPE_CHECKING:
    from dsm_native._cluster.worker.runner import TaskRunner
    from dsm_native._tasks.residents.actor_process import ActorProcess

POLL_S = 0.005
Step = Callable[[], object]


def _save_caches() -> None:
    """Flush the write-back caches. Closing them tries again, and reports a failure."""
    for cache in list_write_back_caches():
        with contextlib.suppress(DSMError):
            if cache._must_save_last():
                cache.flush(limits.CACHES_S)


def _run_in_time(step: Step, seconds: float) -> None:
    """Run a step that may block in another thread, if one can start."""
    with contextlib.suppress(RuntimeError):
        (thread := Thread(step)).start()
        thread.join(seconds)


class Exit:
    """The steps that all workers share."""

    def __init__(self, cluster: Cluster, group: int) -> None:
        self._cluster, self._handle, self._group = cluster, cluster._handle, group
        self._pid = os.getpid()
        self._is_busy = True  # in a call, or waiting for the program's threads
        self._began_at = self._released_at = math.inf
        self._releasing = threading.Lock()
        self._files: list[Any] = []  # those that have outlived the program's objects
        self._archives: list[weakref.ref[Any]] = []  # the open ones, retained or not
        self._shared_steps = self._run_handlers, self._release_objects, self._complete_files

    def _take(self, *steps: Step) -> None:
        if get_pid() == self._pid:  # a child that the program has forked must not write its buffers
            gc.disable()  # a collection could close a descriptor before its buffer
            attached.closing_last.add(self._pid)
            for step in steps:
                guarded(step, what="the exit of a worker")

    def _set_busy(self, is_busy: bool) -> None:
        self._is_busy = is_busy
        self._handle.postpone_close(not is_busy)  # waiting for threads must end with the stop
        ending.set_releasing(self._handle, self._group, not is_busy)

    def _begin(self) -> None:
        self._began_at = time.monotonic()
        self._set_busy(False)
        subprocesses.grant_grace_period()

    def _close_for_threads(self) -> None:
        """Close a cluster that continues, if the program's threads outlast their time."""
        time.sleep(limits.BUSY_S)
        if self._is_busy and not (
            self._handle.closed or ending.is_asked(self._handle, self._group)
        ):
            self._cluster._shut_down()  # they may wait for ClosedError

    def _run_handlers(self) -> None:
        """Join the program's threads, and run its exit handlers."""
        self._set_busy(True)
        if self._group == ending.NODES and sum(not one.daemon for one in threading.enumerate()) > 1:
            _run_in_time(self._close_for_threads, 0)
        if upstream.can_run_exit_handlers():
            atexit.register(self._set_busy, False)  # it runs first, just after the threads
            upstream.run_exit_handlers()
            if logging := upstream.find_imported("logging"):
                logging.getLogger("dsm_native").propagate = False  # the log files are closed
        self._set_busy(False)

    def _release_objects(self) -> None:
        _save_caches()  # their backing stores may use the globals
        with self._releasing:
            self._files = objects.release_objects()
        _save_caches()

    def _complete_files(self) -> None:
        """Leave the archives open if the finalizers of modules have yet to run."""
        archives = open_files.list_archive_types()
        open_files.flush_files(self._files)
        left = [one for one in self._files if type(one) in archives]
        self._archives = [*map(weakref.ref, left)]
        descriptors = set(map(get_descriptor, left)) - {-1}  # the same in all layers of a file
        layers = [one for one in self._files if get_descriptor(one) in descriptors]
        self._files = [one for one in layers if not is_wrapped(one)]  # that needs its module
        flush_output()
        subprocesses.grant_grace_period()  # a handler or a finalizer may have started the first one

    def _await_stop(self) -> None:
        self._released_at = time.monotonic()
        ending.set_releasing(self._handle, self._group, False)
        ending.set_holding(self._handle, self._group, False)
        ending.await_stop(self._handle, self._group)

    def _leave(self) -> None:
        files, references, self._files = self._files, self._archives, []
        handle, archives = self._handle, open_files.list_archive_types()

        def finish() -> None:
            open_files.close_files(files + [one() for one in references], archives)
            handle.postpone_close(False)
            handle.close()

        try:
            attached.closing_last.discard(self._pid)
            self._cluster._shut_down()
            _close_all()
            flush_output()
            output.close()
        finally:
            objects.call_after_modules(finish)

    def _find_time_left(self, limit: float) -> float:
        """Return the rest of a limit. The wait for other workers does not count."""
        used = min(self._released_at, time.monotonic()) - self._began_at
        return max(limit - max(used, 0), limits.BUSY_S)


class DeputyExit(Exit):
    """The exit of a deputy, which its node requests and limits (_tasks/scheduling/deputies.py)."""

    def run(self) -> None:
        """Take the steps."""
        self._take(self._begin, *self._shared_steps, self._leave)


class NodeExit(Exit):
    """The exit of a node: at the end of its cluster, for its replacement, or after its removal."""

    def __init__(self, cluster: Cluster, tasks: TaskRunner) -> None:
        super().__init__(cluster, ending.NODES)
        self._tasks = tasks
        self._has_begun = threading.Event()
        self._is_removed = self._is_replaced = False

    def run(self, has_failed: bool) -> None:
        """Take the steps. The main thread calls this after its last task."""
        self._has_begun.set()
        resign = functools.partial(self._resign, has_failed)
        start_timer = functools.partial(_run_in_time, self._limit, 0)
        steps = self._begin, start_timer, self._tasks.close_deputies, *self._shared_steps
        if self._is_removed or self._handle.closed or ending.is_asked(self._handle, self._group):
            self._take(*steps, self._await_stop, resign, self._leave)
        else:  # its replacement waits, so the failure detector limits the exit too
            self._is_replaced = True
            self._take(_save_caches, resign, *steps, self._await_stop, self._leave)

    def _resign(self, has_failed: bool) -> None:
        """Announce that this process serves no longer, and whether that is a failure."""
        with contextlib.suppress(DSMError):
            if not (self._handle.closed or self._is_removed or has_failed):
                report_restart(self._handle, self._tasks.endpoint.node)
        if self._handle.closed:
            self._handle.unlink()
        self._handle.stop_heartbeats()

    def watch(self, stopping: int, owner: int) -> None:
        """In a thread, wait for a stop or a removal, and kill a node that stays in a task.

        The owner signals a removal by closing its socket. Without one, the service thread does.
        """
        ready, _, _ = select.select([stopping, *[owner] * (owner >= 0)], [], [])
        if stopping not in ready and not self._start_removal():
            self._let_go_of_output()
            select.select([stopping], [], [])
        if not (self._is_removed or self._start_removal() or self._has_begun.wait(limits.BUSY_S)):
            self._kill()

    def _let_go_of_output(self) -> None:
        """Close the output that a detached cluster's owner has passed on, so readers get EOF."""
        _run_in_time(flush_output, limits.FLUSH_S)
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
        os.close(nowhere)
        self._tasks.forward_output()

    def _start_removal(self) -> bool:
        """If this node was removed, save its caches and make the main thread exit."""
        with contextlib.suppress(ClosedError):
            state = node_state(self._handle, self._tasks.endpoint.node)
            self._is_removed = state in ("leaving", "")
        if not self._is_removed:
            return False
        _run_in_time(_save_caches, limits.CACHES_S)
        with contextlib.suppress(DSMError):
            for cache in filter(lambda one: one._must_save_last(), list_write_back_caches()):
                warn(
                    "cache %r may have unsaved values after a node's removal; they stay in the "
                    "cluster until another process that uses the cache saves them",
                    cache.name,
                )
        deadline = time.monotonic() + limits.REMOVED_EXIT_S
        while not self._has_begun.is_set():
            if time.monotonic() > deadline:
                self._give_up()
            self._tasks.stop_working()
            self._has_begun.wait(POLL_S)
        return True

    def _limit(self) -> None:
        ending.await_stop(self._handle, self._group)
        limit = limits.REMOVED_EXIT_S if self._is_removed else limits.EXIT_S
        time.sleep(self._find_time_left(limit))
        if self._is_replaced:
            self._warn()
            self._handle.postpone_close(False)
            _run_in_time(self._cluster._shut_down, 0)  # a finalizer may wait for ClosedError
            time.sleep(limits.REPLACED_EXIT_S - limits.EXIT_S)
        self._give_up()

    def _warn(self) -> None:
        if self._released_at == math.inf:
            open_files.warn_if_incomplete(self._pid, is_certain=self._releasing.locked())
        self._tasks.warn_about_deputies()

    def _give_up(self) -> None:
        """Warn, complete the files in place of the main thread, and exit."""

        def complete() -> None:
            self._warn()
            if self._releasing.acquire(blocking=False):
                files = self._files or objects.release_objects()
                open_files.close_files(files, open_files.list_archive_types())

        _run_in_time(complete, limits.EXIT_S if self._is_removed else limits.BUSY_S)
        self._kill()

    def _kill(self) -> None:
        if self._handle.closed:
            self._handle.unlink()
        _run_in_time(flush_output, limits.FLUSH_S)
        output.close()
        if self._tasks.endpoint.inside:  # programs that the task started must not outlive it
            end_at_once()
        os._exit(0)


class ActorExit(Exit):
    """The exit of an actor: after `stop_actor`, with its creator, or at the end of its cluster."""

    def __init__(self, cluster: Cluster, actor: ActorProcess) -> None:
        super().__init__(cluster, ending.ACTORS)
        self._actor = actor

    def run(self) -> None:
        """Take the steps. The object's finalizer may be what stops its threads, so it is first."""
        log_handlers = upstream.list_log_handlers()  # they must last until their exit handler
        self._take(
            self._actor.announce_exit,
            self._begin,
            self._actor.drop_object,
            gc.unfreeze,
            self._run_handlers,
            log_handlers.clear,
            self._release_objects,
            self._complete_files,
            self._await_stop,
            self._leave,
        )
        self._actor.announce_finish()

    def limit(self) -> None:
        """Kill this process when its time is up, shortly after a waiting client would."""
        idle_at = now = time.monotonic()
        deadline = now + self._find_time_left(limits.EXIT_S)
        while now < min(deadline, idle_at + limits.BUSY_S) + 20 * POLL_S:
            time.sleep(POLL_S)
            now = time.monotonic()
            idle_at = idle_at if self._is_busy else now
        _run_in_time(self._report_kill, limits.BUSY_S)  # a call may hold the lock of a stream
        output.close()
        end_at_once()

    def _report_kill(self) -> None:
        if text := self._actor.describe_kill(is_exiting=not self._is_busy):
            warn("%s", text)
        with contextlib.suppress(Exception):
            sys.stdout.flush()
