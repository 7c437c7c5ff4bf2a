"""Schedules the tasks of one process and delivers their outcomes.

Every process of a cluster may send tasks to every node through its own mailboxes
(csrc/mem/mailbox.h). Its tasks wait in the backlog until the dispatcher sends them.

A task's life. The states in capitals are the phases of its attempt (csrc/mem/attempt.h).

    state     event                                 next state
    blocked   its last future succeeds              waiting
              one of its futures fails              failed or cancelled, like that future
    waiting   a window and its lane admit it        QUEUED
              no node can be started                failed with WorkerLostError
    QUEUED    the node claims it                    CLAIMED
              it is moved, declined or its node     waiting, at no cost
              exits
    (these 3) cancel() or interrupt()               cancelled
    CLAIMED   its code and arguments are loaded     RUNNING
    RUNNING   it exceeds `task_timeout`             DOOMED
    (these 2) it returns or raises                  RETURNED
              interrupt()                           the same, but with no result and no retry
              the grace period of `force` ends      DOOMED
    RETURNED  the reply arrives                     succeeded, failed, or cancelled if interrupted
    DOOMED    its process is killed                 lost
    (these 4) its process exits                     lost
    lost      it was interrupted                    cancelled
              another task was doomed, retries > 0  waiting, at no cost
              a retry is left                       waiting
              otherwise                             failed with TaskTimeoutError or WorkerLostError
    (any)     the scheduler closes                  failed with ClosedError

One waiting thread receives results for all threads (result_pump.py). If no thread is waiting, the
collector thread does. Only the collector handles nodes that exit or join. Queues and channels
change by single calls, which no other thread or interrupt sees half done. No user code runs here.
The caller unpickles its result, and callbacks have their own threads. A signal handler may run
between any two calls and may itself submit and wait, because no shared lock is held.

`processes` starts the node processes in the owner (supervisor.py), and watches them elsewhere
(observer.py).
"""

from __future__ import annotations

import contextlib
import marshal
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.jobs import describe_other_job
from dsm_native._base.log import warn
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.forks import call_in_child
from dsm_native._native.parsing import Count
from dsm_native._native.tasks.completion import complete_task
from dsm_native._native.tasks.mailbox import PICKLE
from dsm_native._native.tasks.task_lock import guarded
from dsm_native._native.tasks.worker_channel import (
    Function,
    Lane,
    MapResults,
    Supply,
    Task,
    Wakeup,
    WorkerChannel,
    deliver,
    feed_common,
    forget,
    take_replies,
)
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.regions.region import Region
from dsm_native._tasks.nodes.lifetimes import resume_if_held
from dsm_native._tasks.nodes.preparation import works_for_another
from dsm_native._tasks.nodes.surroundings import Watch
from dsm_native._tasks.nodes.task_errors import Ended, describe_loss, given_up, lost
from dsm_native._tasks.scheduling.affinity import node_of
from dsm_native._tasks.scheduling.backlog import Backlog
from dsm_native._tasks.scheduling.cancellation import Cancellation
from dsm_native._tasks.scheduling.dependencies import Dependencies, Dependent
from dsm_native._tasks.scheduling.dispatcher import Dispatcher
from dsm_native._tasks.scheduling.future import TaskFuture
from dsm_native._tasks.scheduling.inputs import Sources
from dsm_native._tasks.scheduling.payloads import Payloads
from dsm_native._tasks.scheduling.result_pump import ResultPump
from dsm_native._tasks.scheduling.task_payloads import TaskPayloads
from dsm_native._tasks.scheduling.workload import RunningMaps, Workload
from dsm_native._tasks.shipping.definitions import renew
from dsm_native._tasks.shipping.functions import Functions
from dsm_native.exceptions import ClosedError, CorruptError, DSMError, ForkedError, UsageError

if TYPE_CHECKING:
    from dsm_native._tasks.nodes.observer import Observer
    from dsm_native._tasks.nodes.supervisor import Supervisor
    from dsm_native._tasks.scheduling.nesting import Subtasks

BUSY_S = 0.002  # how long a window should keep its node busy
IDLE_SLICES = 20
CHECK_INTERVAL_S = 0.05  # between checks of the nodes, while results flow and no change is reported
DELIVERY_ATTEMPTS = 20  # attempts to complete a future that another thread has locked
RETRY_INTERVAL_S = 0.0005  # between those attempts
JOIN_TIMEOUT_S = 5.0

_schedulers: WeakSet[Scheduler] = WeakSet()
unfinished: set[Scheduler] = set()  # keeps those with tasks alive, also without their `Cluster`


def _mark_foreign() -> None:
    for scheduler in list(_schedulers):
        scheduler.foreign = True
        scheduler.payloads.close()


call_in_child(_mark_foreign)


def workload_of(handle: Handle) -> Workload | None:
    """Return the tasks that this process has submitted to a cluster, if it has a scheduler."""
    for scheduler in list(_schedulers):
        if scheduler.name == handle.name and not (scheduler.foreign or scheduler.closed()):
            return scheduler.workload
    return None


class Scheduler:
    """Runs this process's tasks on the nodes of one cluster.

    Args:
        handle: The cluster.
        processes: Starts or watches the node processes.
        subtasks: The node's subtask state, if this process is a node.
        depth: The number of enclosing tasks, if a task started this process.
    """

    def __init__(
        self,
        handle: Handle,
        processes: Supervisor | Observer,
        subtasks: Subtasks | None = None,
        depth: int = 0,
    ) -> None:
        self._handle = handle
        self.name = handle.name
        self.foreign = False  # True in a forked child, which must not use the parent's mailboxes
        self.gave_up = False
        self.payloads = TaskPayloads(handle)
        _schedulers.add(self)
        self.payloads.forget_predecessors()
        self.functions = Functions(self.payloads.encode_function)
        self.processes = processes
        self._subtasks = subtasks
        self.busy: set[Any] = set()  # keeps executors with unfinished maps alive
        self.submitters: WeakSet[Any] = WeakSet()  # those of `Cluster.submit`
        self.is_finishing = False  # see finishing.py
        self._depth = depth
        self.channels: list[WorkerChannel] = []  # by node id, including removed nodes
        self._backlog = Backlog()
        self._wakeup = Wakeup(handle)
        self.maps = RunningMaps(self._wakeup)
        self.workload = Workload(handle, self._backlog, self.channels, self.maps)
        own, is_deputy = (-1, False) if subtasks is None else (subtasks.node, subtasks.is_deputy)
        stored = self.payloads.stored
        self._dispatcher = Dispatcher(
            self.channels, self._backlog, self._wakeup, own, stored, is_deputy
        )
        self.payloads.is_backlogged = self._dispatcher.is_backlogged
        self._cancellation = Cancellation(handle, self.channels, self._backlog)
        self.wake_collector = self._wakeup.wake_second
        self.dependencies = Dependencies(self.payloads, self._backlog, self.wake_collector)
        self.sharing: WeakSet[TaskFuture[Any]] = WeakSet()  # see `_share`
        self._arrived: deque[Any] = deque()
        self._result_pump = ResultPump(self._wakeup, handle)
        spill = self.payloads.spill
        self.watch = Watch(self.payloads.encode_now, None if spill is None else spill.address)
        self.logs_retries = True
        self._other_jobs: dict[int, tuple[int, str]] = {}  # by node: its incarnation, and the error
        self._open_pending = False  # a node cannot accept this process's channel yet
        self._checked_changes, self._check_at = 0, 0.0
        self._closed = ""  # the reason that no more tasks are accepted
        name = f"dsm collector of {handle.name}"
        collected = weakref.ref(self), self._wakeup
        self._collector = Thread(_collect, collected, name=name, ends=True)

    # ---- starting and stopping -------------------------------------------------------------------

    def start(self) -> None:
        """Open a channel to each node and start the collector."""
        self._follow_nodes()
        self._collector.start()

    def stop(self) -> None:
        """Stop accepting tasks, and stop the collector thread."""
        self._closed = self._closed or f"cluster {self._handle.name!r} was closed"
        self._wakeup.over = True
        self._wakeup.wake_second()
        self._collector.join(JOIN_TIMEOUT_S)
        unfinished.discard(self)
        self._copy_shared_results()

    def _copy_shared_results(self) -> None:
        """Make the results of finished futures independent of the cluster."""
        for future in self.sharing:
            future._unshare()

    def close(self) -> None:
        """Stop, and fail all unfinished tasks with ClosedError."""
        self.stop()
        self._fail(self._take_unfinished(), ClosedError(f"{self._closed} before the task was done"))
        self.watch.defaults.close()
        self.functions.release_large(is_closing=True)
        with contextlib.suppress(DSMError):  # the cluster may have stopped
            self.payloads.sweep()
        self.payloads.close()

    @guarded
    def _take_unfinished(self) -> list[Task]:
        in_flight = [task for channel in self.channels for task in channel.tasks_in_flight()]
        arrived = [entry for entry in self._arrived.copy() if isinstance(entry, Task)]
        return [*self._backlog.take_all(), *arrived, *in_flight]

    def _fail(self, tasks: Iterable[Task], error: BaseException) -> None:
        for task in tasks:
            while not complete_task(task.end(error)):
                time.sleep(RETRY_INTERVAL_S)

    # ---- sending ---------------------------------------------------------------------------------

    def check_process(self) -> None:
        """Raise ForkedError in a forked child."""
        if self.foreign:
            raise ForkedError(
                f"cannot wait for the task in process {os.getpid()}: it was submitted before the "
                "fork, and only the parent receives its result; submit it again in this process"
            )

    def check_running(self) -> None:
        """Raise ClosedError if the scheduler accepts no more tasks."""
        if self._closed:
            raise ClosedError(self._closed)

    def check_open(self) -> None:
        """Raise if this process cannot submit tasks.

        Retry the nodes if all have failed to start.
        """
        if self.foreign or self._closed:
            self.check_process()
            self.check_running()
        if self._other_jobs:
            self._refuse_other_job()
        if self.processes.no_node_left():
            self.processes.try_again()
            self._wakeup.wake_second()

    def _refuse_other_job(self) -> None:
        for node, (incarnation, message) in self._other_jobs.copy().items():
            if self.channels[node].serving() == incarnation:
                raise UsageError(message)

    def submit(self, tasks: Iterable[Task], lane: Lane | None = None) -> None:
        """Queue tasks and send as many as the windows admit. A lane limits their nodes."""
        source = tasks if self._subtasks is None else self._subtasks.register(tasks)
        try:
            if lane is not None:
                for task in source:
                    task.depth = task.depth or self._depth
                    self._backlog.add_to_lane(lane, task)
            elif type(source) is Supply and not self._depth:  # unbound, created as they are read
                source.fill(self._backlog.common)
            else:
                for task in source:
                    task.depth = task.depth or self._depth
                    self.workload.submitted[task.function.name] += 1
                    self._backlog.add(task)
        except BaseException:
            # After an interrupt, the map may expect results from a task that is in no queue.
            if type(tasks) is Supply and (latest := tasks.latest) is not None:
                error = KeyboardInterrupt("the map was interrupted by its caller")
                tasks.receiver.withdraw(self.channels[latest.channel], latest, error)
            raise
        unfinished.add(self)
        if not feed_common(self._backlog, self.channels, self._wakeup):
            self._dispatcher.feed()
            for node in self.processes.retired():
                self._fail_if_unstartable(node)
        if self._closed:  # closed since the caller checked
            self._fail(self._take_unfinished(), ClosedError(self._closed))

    def submit_dependent(self, dependent: Dependent, sources: Sources) -> None:
        """Queue a task once the futures among its arguments are done."""
        task = dependent.task
        if self._subtasks is not None:
            (task,) = self._subtasks.register((task,))
        task.depth = task.depth or self._depth
        self.workload.submitted[task.function.name] += 1
        self.dependencies.add(dependent, sources)
        if not dependent.unsent or self._closed:
            self.submit(())

    def place(self, node: Count | None, near: Any, region: Region | None) -> int:
        """Return the id of the selected node, or -1 for any node."""
        return node_of(self._handle, node, near, region)

    def withdraw(self, task: Task) -> bool:
        """Withdraw the task if it has not started. Return whether it was withdrawn."""
        if self.foreign or not self.channels[task.channel].withdraw(task):
            return False
        self._backlog.blocked.pop(task, None)
        return True

    def running(self, task: Task) -> bool:
        """Return whether a node has started the task."""
        return self.channels[task.channel].has_started(task)

    # ---- receiving -------------------------------------------------------------------------------

    def pump(self) -> bool:
        """Deliver new results and refill the windows, without waiting. Return whether any came."""
        if self.foreign:
            return False
        has_results, corrupt = take_replies(self.channels, self._arrived, BUSY_S)
        for node in corrupt:
            self.processes.kill(node)  # the replacement starts with an empty mailbox
        if self._arrived:  # the small results of a bundle have gone directly to its map
            has_results = True
            self._deliver()
        if self.dependencies.finished:
            has_results = True  # a failure completes further futures
            self.dependencies.advance()
            feed_common(self._backlog, self.channels, self._wakeup)
        if self._subtasks is not None and self._subtasks.orphans.futures:
            self._subtasks.orphans.release_finished()
        self.release_unused()
        self._result_pump.wake_sleepers()
        if self._backlog:
            self._dispatcher.feed()
        self._dispatcher.balance()
        return has_results

    def poll(self) -> None:
        """Call `pump` from a thread that is not waiting, while another one may be."""
        if self.pump() and self._result_pump.is_listening():  # it would wait on the emptied rings
            self._wakeup.interrupt_first(0)

    def _deliver(self) -> None:
        for _ in range(DELIVERY_ATTEMPTS):
            if deliver(self._arrived, self._complete):
                return
            time.sleep(RETRY_INTERVAL_S)

    # These methods may be interrupted anywhere, or run concurrently in another thread. They are
    # then called again with the same entry, so the step that cannot be repeated comes last.

    def _complete(self, entry: Any) -> bool:
        """Process a received entry. Return False if its future is locked."""
        if not isinstance(entry, Task):
            self.payloads.drop(Payloads.keys_of(*entry))
            return True
        if entry.outcome_codec <= PICKLE:  # it has no stored buffers
            return complete_task(entry)
        receiver = entry.receiver
        if type(receiver) is TaskFuture and receiver._share(entry):
            return complete_task(entry)
        keys = self.payloads.open(entry)
        if not complete_task(entry):
            return False
        if keys and keys[0] not in self.payloads.retained:
            self.payloads.drop(keys)
        return True

    def follow(self, function: Function) -> None:
        """Before a function is used, publish changed definitions and update `watch.encoded`."""
        watch = self.watch
        renew(self.name, function.number > watch.newest)
        if watch.is_due(function.number) and watch.update(function.number):
            self._dispatcher.set_label(watch.label)
            resume_if_held(self._handle)  # as at the first submission

    # ---- waiting -------------------------------------------------------------------------------

    def wait_until(
        self,
        done: Callable[[], bool],
        timeout: float | None,
        sleepers: deque[Any] | None = None,
    ) -> bool:
        """Wait until `done()` is true, receiving results for all threads unless another one does.

        Args:
            done: The condition. It must run no user code.
            timeout: The most seconds to wait, or None.
            sleepers: Locks that are released when the condition may have become true. Without them,
                the caller is woken after every delivery.

        Returns:
            False if the timeout expired.
        """
        if self._subtasks is None:
            return self._result_pump.wait_until(self, done, timeout, sleepers)
        with self._subtasks.waiting():
            return self._result_pump.wait_until(self, done, timeout, sleepers)

    def wake_waiters(self) -> None:
        """Have all waiting threads check their conditions, although no result has arrived."""
        self._wakeup.interrupt_first(0)
        self._result_pump.wake_sleepers()

    def collect(self) -> tuple[int, int]:
        """Run one collector round. Return the change counter and the time slices to wait."""
        changes = self._wakeup.changes()
        self._cancellation.cancel_abandoned()
        # Checking the nodes takes system calls for each, so a flow of results does not repeat it.
        checks_nodes = changes != self._checked_changes or time.monotonic() >= self._check_at
        if checks_nodes:
            unfinished.discard(self)  # first, because another thread may be submitting
            if has_tasks := bool(self._backlog) or any(one.in_flight for one in self.channels):
                unfinished.add(self)
            self.processes.check_processes(has_tasks)
            self._follow_nodes()
            self._checked_changes, self._check_at = changes, time.monotonic() + CHECK_INTERVAL_S
        if not self.pump():
            self._check_at = 0.0
            if not checks_nodes:
                self.wake_collector()
        elif self._result_pump.is_listening():  # it would wait on the emptied rings
            changes = self._wakeup.interrupt_first(changes)
            self._checked_changes = changes
        self.workload.publish()
        for channel in self.channels:
            while channel.notices:
                self._take_back(channel, *channel.notices.popleft())
            if channel.doom_overdue() and channel.serving() == channel.incarnation:
                if any(task.is_late for task in channel.tasks_in_flight()):
                    self.processes.capture_stack(channel.node)
                self.processes.kill(channel.node)
        if not any(channel.in_flight for channel in self.channels):
            self.functions.release_large()
        others = self._subtasks is not None or self._wakeup.others()
        if others:
            self._dispatcher.relieve()
        has_foreign = checks_nodes and self._dispatcher.spread()
        busy = (others or has_foreign) and any(channel.in_flight for channel in self.channels)
        poll_often = busy or not checks_nodes or self._open_pending
        poll_often = poll_often or self.processes.waits_for_one()
        poll_often = poll_often or any(one.is_polled or one.bundles for one in self.channels)
        return changes, 1 if poll_often else IDLE_SLICES

    def give_up(self, error: BaseException) -> None:
        """Fail all tasks and accept no more, because the collector has failed.

        Without it, nodes are not replaced and results are not delivered. The cluster creates a new
        scheduler at its next call.
        """
        reason = f"cluster {self._handle.name!r} can run no more tasks: {error!r}"
        self._closed = str(error) if isinstance(error, ClosedError) else reason
        self.gave_up = True
        self._copy_shared_results()
        self._fail(self._take_unfinished(), ClosedError(self._closed))

    def closed(self) -> bool:
        """Return whether the scheduler accepts no more tasks."""
        return bool(self._closed)

    # ---- nodes that exit or join (collector thread only) -----------------------------------------

    def _follow_nodes(self) -> None:
        self._dispatcher.follow(self._handle)
        changed = self._open_pending = False
        for channel in self.channels:
            serving = channel.serving()
            if channel.incarnation not in (0, serving):
                self._reap(channel)
                changed = True
            elif channel.incarnation and not channel.intact():
                self.processes.kill(channel.node)
            is_new = serving and not channel.incarnation and channel.node not in self._backlog.gone
            if is_new and self._is_in_own_job(channel, serving, pid := self._find_pid(channel)):
                self.processes.watch_stack(channel.node, pid)  # before a task can crash it
                opened = self._open(channel, serving)
                changed, self._open_pending = changed or opened, self._open_pending or not opened
            if not channel.incarnation:
                self._fail_if_unstartable(channel.node)
        if changed:
            self._dispatcher.feed()
            self._wakeup.wake_first()

    def _find_pid(self, channel: WorkerChannel) -> int:
        entries = self._handle.participants(clients=False)
        return int(next((one["pid"] for one in entries if one["node"] == channel.node), 0))

    def _is_in_own_job(self, channel: WorkerChannel, serving: int, pid: int) -> bool:
        """Return False for a node of another batch job, and fail the tasks that wait."""
        incarnation, message = self._other_jobs.get(channel.node, (0, ""))
        if self._handle.owner or works_for_another():
            return True
        if incarnation != serving:
            message = describe_other_job(self.name, pid)
        if not message:
            self._other_jobs.pop(channel.node, None)
            return True
        self._other_jobs[channel.node] = serving, message
        self._fail(self._backlog.take_all(), UsageError(message))  # both jobs have started at once
        return False

    def _open(self, channel: WorkerChannel, serving: int) -> bool:
        is_open = channel.open(serving)
        if is_open:
            self.processes.watch(channel.node, channel.pid)
        return is_open

    def _reap(self, channel: WorkerChannel) -> None:
        """Requeue the tasks of an exited process."""
        with contextlib.suppress(CorruptError):
            channel.take(self._arrived)
        self._deliver()
        is_doomed = channel.is_doomed()
        describe_exit = cache(partial(self.processes.ended, channel.node, channel.pid))  # may wait
        for task, has_started in reversed(channel.abandon()):
            self._retry(task, has_started, describe_exit, is_doomed and not task.is_late)
        self.payloads.forget_results(1 + channel.node, channel.pid, self.payloads.retained)
        self._dispatcher.feed()  # lanes leave the node, in case it is never replaced

    def _take_back(self, channel: WorkerChannel, task: Task, deputy: bytes | None) -> None:
        """Requeue a subtask that a node has declined, or a task whose deputy has exited."""
        if deputy is not None:
            slot, pid, ending, stack = marshal.loads(deputy)
            self._deliver()
            describe_exit = partial(Ended, channel.node, pid, ending, stack=stack)
            self._retry(task, channel.take_lost(task), describe_exit, False)
            self.payloads.forget_results(slot, pid, self.payloads.retained)
            self.wake_waiters()
        elif self._subtasks is not None and channel.take_declined(task):
            task.node = self._subtasks.node
            self._backlog.put_back(task)
        self._dispatcher.feed()

    def _retry(
        self,
        task: Task,
        has_started: bool | None,
        describe_exit: Callable[[], Ended],
        is_bystander: bool,
    ) -> None:
        """Requeue or fail a lost task. A bystander was lost to the kill of another task."""
        if has_started is None or task.receiver is None:
            return  # it was withdrawn or abandoned
        task.tries += has_started and not (is_bystander and task.retries > 0)
        if has_started and task.tries > task.retries:
            error, receiver = lost(task, describe_exit(), is_bystander), task.receiver
            if isinstance(receiver, MapResults) and receiver.loss is None:
                receiver.loss = error
            self._fail([task], error)
            return
        if has_started and self.logs_retries:
            with contextlib.suppress(Exception):  # no handler may end the collector
                loss = describe_loss(task, describe_exit(), is_bystander)
                warn("%s, and runs again; retries=%d", loss, task.retries)
        self._backlog.put_back(task)

    def _fail_if_unstartable(self, node: int) -> None:
        """Fail the tasks that wait for a node that cannot be started."""
        last = self.processes.given_up(node)
        if last is None or not self._backlog:
            return
        tasks = self._backlog.take_bound(node)
        if self.processes.no_node_left():
            tasks += self._backlog.take_free()
        self._fail(tasks, given_up(last))

    # ---- cancellation and cleanup ----------------------------------------------------------------

    def abandon(self, receiver: Any, force: bool = True) -> None:
        """Have the collector end the tasks of a future or map. Does not block."""
        if not self.foreign:
            self._cancellation.add(receiver, force)
            self._wakeup.wake_second()

    def cancel(self, map_results: MapResults, error: BaseException) -> None:
        """Cancel the unstarted tasks of a map. Running tasks continue."""
        if not self.foreign:
            self._cancellation.cancel(map_results, error)

    def release_unused(self) -> None:
        """Release unreferenced functions on the nodes, and delete unreferenced buffers."""
        if self.functions.gone:
            forget(self.functions.gone, self.channels)
        self.payloads.sweep()


def _collect(reference: weakref.ref[Scheduler], wakeup: Wakeup) -> None:
    """Run the collector. The weak reference lets an unused scheduler end with its cluster."""
    while True:
        scheduler = reference()
        if scheduler is None or scheduler.closed():
            break
        try:
            changes, slices = scheduler.collect()
        except BaseException as error:
            scheduler.give_up(error)  # or callers would wait forever
            if isinstance(error, ClosedError):  # the cluster has stopped
                break
            raise
        del scheduler
        wakeup.wait(changes, slices)
    unfinished.discard(scheduler)
    wakeup.release()
