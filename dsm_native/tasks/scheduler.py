"""Schedules the tasks of one process and delivers their outcomes.

Every process of a cluster may send tasks to every node through its own mailboxes
(csrc/mem/mailbox.h). Its tasks wait in the backlog until the dispatcher sends them.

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
import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import Thread
from dsm_native._native.completion import complete_task
from dsm_native._native.handle import Handle
from dsm_native._native.mailbox import SETTING
from dsm_native._native.worker_channel import (
    Function,
    MapResults,
    Supply,
    Task,
    Wakeup,
    WorkerChannel,
    deliver,
    forget,
)
from dsm_native.exceptions import ClosedError, CorruptError, DSMError, ForkedError
from dsm_native.nodes.ended import given_up, lost
from dsm_native.nodes.preparation import NodeEnvironment, Watch, surroundings
from dsm_native.regions.region import Region
from dsm_native.tasks.affinity import node_of
from dsm_native.tasks.backlog import Backlog, Lane
from dsm_native.tasks.cancellation import Cancellation
from dsm_native.tasks.definitions import renew
from dsm_native.tasks.dispatcher import Dispatcher
from dsm_native.tasks.functions import Functions
from dsm_native.tasks.maps import RunningMaps
from dsm_native.tasks.payloads import Payloads
from dsm_native.tasks.result_pump import ResultPump
from dsm_native.tasks.task_payloads import TaskPayloads
from dsm_native.tasks.workload import Workload

if TYPE_CHECKING:
    from dsm_native.nodes.observer import Observer
    from dsm_native.nodes.supervisor import Supervisor
    from dsm_native.tasks.nesting import Subtasks

BUSY_S = 0.002  # how long a window should keep its node busy
IDLE_SLICES = 20
BUSY_LOOKS = 20  # at futures that somebody else looks at just now …
BUSY_LOOK_S = 0.0005  # … and the time between two of them
END_TIMEOUT_S = 5.0

_schedulers: weakref.WeakSet[Scheduler] = weakref.WeakSet()


def _disown() -> None:
    for scheduler in list(_schedulers):
        scheduler.foreign = True
        scheduler.payloads.close()


os.register_at_fork(after_in_child=_disown)


def workload_of(handle: Handle) -> Workload | None:
    """Return the tasks that this process has submitted to a cluster, if it has a scheduler."""
    for scheduler in list(_schedulers):
        if scheduler.name == handle.name and not (scheduler.foreign or scheduler.closed()):
            return scheduler.workload
    return None


class Scheduler:
    """What this process has to run on the nodes.

    subtasks: if it is itself a node's. depth: how many tasks may wait for its own, if it was begun
    by a task.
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
        self.foreign = False  # in a forked child: the mailboxes are the parent's alone
        self.gave_up = False
        self.payloads = TaskPayloads(handle)
        _schedulers.add(self)
        self.payloads.forget_predecessors()
        self.functions = Functions(self.payloads.encode_function)
        self.processes = processes
        self._subtasks = subtasks
        self.busy: set[Any] = set()  # executors with maps that may not be done
        self._depth = depth
        self.channels: list[WorkerChannel] = []  # one per node id there ever was
        self._late: dict[int, Task] = {}  # nodes whose process was killed for a task's time-out
        self._backlog = Backlog()
        self._wakeup = Wakeup(handle)
        self.maps = RunningMaps(self._wakeup)
        self.workload = Workload(handle, self._backlog, self.channels, self.maps)
        own = -1 if subtasks is None else subtasks.node
        self._dispatcher = Dispatcher(self.channels, self._backlog, self._wakeup, own)
        self._cancellation = Cancellation(handle, self.channels, self._backlog)
        self._arrived: deque[Any] = deque()
        self._result_pump = ResultPump(self._wakeup, handle)
        self._watch = Watch()
        self._lent: Any = None  # what the nodes know of this process refers to that
        self._kept_out = False  # a node has no room yet to be told of us
        self._closed = ""  # why no more tasks are taken
        name = f"dsm collector of {handle.name}"
        collected = weakref.ref(self), self._wakeup
        self._collector = Thread(_collect, collected, name=name, ends=True)

    # ---- starting and ending -------------------------------------------------------------------

    def start(self) -> None:
        """Begins to send, to all nodes that there are."""
        self._follow_nodes()
        self._collector.start()

    def stop(self) -> None:
        """Takes no more tasks, and ends the collector's thread."""
        self._closed = self._closed or f"cluster {self._handle.name!r} was closed"
        self._wakeup.over = True
        self._wakeup.wake_second()
        self._collector.join(END_TIMEOUT_S)

    def close(self) -> None:
        """What is not done ends in ClosedError."""
        self.stop()
        self._fail(self._everything(), ClosedError(f"{self._closed} before the task was done"))
        self.functions.rest()
        with contextlib.suppress(DSMError):  # the cluster may have stopped
            self.payloads.sweep()
        self.payloads.close()

    def _everything(self) -> list[Task]:
        under_way = [task for channel in self.channels for task in channel.under_way()]
        arrived = [entry for entry in self._arrived if isinstance(entry, Task)]
        return [*self._backlog.take_all(), *arrived, *under_way]

    def _fail(self, tasks: Iterable[Task], error: BaseException) -> None:
        for task in tasks:
            while not complete_task(task.end(error)):
                time.sleep(BUSY_LOOK_S)

    # ---- handing out ---------------------------------------------------------------------------

    def check_process(self) -> None:
        """ForkedError in a forked child."""
        if self.foreign:
            raise ForkedError(
                f"process {os.getpid()} was forked from the one that submitted this; it has an "
                f"executor, and results, of its own"
            )

    def check_running(self) -> None:
        """ClosedError if no more tasks are taken."""
        if self._closed:
            raise ClosedError(self._closed)

    def check_open(self) -> None:
        """ClosedError if no more tasks are taken; ForkedError in a forked child."""
        self.check_process()
        self.check_running()
        if self.processes.nobody_left():
            self.processes.try_again()
            self._wakeup.wake_second()

    def submit(self, tasks: Iterable[Task], lane: Lane | None = None) -> None:
        """Queue tasks and send as many as the windows admit. A lane limits their nodes."""
        if self._subtasks is not None:
            tasks = self._subtasks.ask(tasks)
        if lane is not None:
            for task in tasks:
                task.depth = task.depth or self._depth
                self._backlog.add_to_lane(lane, task)
        elif type(tasks) is Supply and not self._depth:  # for any node; they are made here
            self._backlog.common.extend(tasks)
        else:
            for task in tasks:
                task.depth = task.depth or self._depth
                self.workload.submitted[task.function.name] += 1
                self._backlog.add(task)
        self._dispatcher.feed()
        for node in self.processes.forsaken():
            self._judge(node)
        if self._closed:  # closed since the caller's look
            self._fail(self._everything(), ClosedError(self._closed))

    def place(self, node: int | None, near: Any, region: Region | None) -> int:
        """The number of the node asked for, -1 for any."""
        return node_of(self._handle, node, near, region)

    def withdraw(self, task: Task) -> bool:
        """Whether the task had not begun; then it never will."""
        return not self.foreign and self.channels[task.channel].withdraw(task)

    def running(self, task: Task) -> bool:
        """Whether a node has begun the task."""
        return self.channels[task.channel].begun(task)

    # ---- taking in -----------------------------------------------------------------------------

    def pump(self) -> None:
        """Takes what has come, hands it out, sends what there is room for. Does not wait."""
        if self.foreign:
            return
        for channel in self.channels:
            try:
                if channel.incarnation and channel.take(self._arrived):
                    channel.adapt(BUSY_S)
            except CorruptError:  # its successor's mailbox is empty
                self.processes.kill(channel.node)
        self._hand_out()
        self.forget_surplus()
        self._result_pump.tell()
        if self._backlog:
            self._dispatcher.feed()
        self._dispatcher.balance()

    def _hand_out(self) -> None:
        for _ in range(BUSY_LOOKS):
            if deliver(self._arrived, self._complete):
                return
            time.sleep(BUSY_LOOK_S)

    # An interrupt may come anywhere in these, and another thread may do the same meanwhile. Then
    # they are called again with the same entry: what cannot be done twice comes last.

    def _complete(self, entry: Any) -> bool:
        """Deals with what has arrived; False if that is not possible just now."""
        if not isinstance(entry, Task):
            self.payloads.drop(Payloads.keys_of(*entry))
            return True
        keys = self.payloads.open(entry)
        if not complete_task(entry):
            return False
        self.payloads.drop(keys)
        return True

    def _encode_settings(self, now: NodeEnvironment) -> tuple[bytes, int]:
        spill = self.payloads.spill
        now = now._replace(spill=None if spill is None else spill.address)
        payload, codec, self._lent = self.payloads.encode(now)
        return payload, codec

    def _tell(self, channel: WorkerChannel, now: NodeEnvironment) -> bool:
        payload, codec = self._encode_settings(now)
        return channel.tell(SETTING, codec, 0, 0, payload)

    def follow(self, function: Function) -> None:
        """Before a function is used: tells the nodes what has changed around this process."""
        watch = self._watch
        renew(self.name, function.number > watch.newest)
        if not watch.is_due(function.number):
            return
        now = watch.news(function.number)
        open_ones = [channel for channel in self.channels if now and channel.incarnation]
        if now and not all(self._tell(channel, now) for channel in open_ones):
            watch.look_again()

    # ---- waiting -------------------------------------------------------------------------------

    def wait_until(
        self,
        done: Callable[[], bool],
        timeout: float | None,
        sleepers: deque[Any] | None = None,
    ) -> bool:
        """Waits, taking in results for everybody if nobody else does, until `done()`.

        False when the time is over. `done` runs no code of users. The locks in `sleepers` are
        released when it may have become true; without it, whoever takes in results tells of each.
        """
        if self._subtasks is None:
            return self._result_pump.wait_until(self, done, timeout, sleepers)
        with self._subtasks.waiting():
            return self._result_pump.wait_until(self, done, timeout, sleepers)

    def collect(self) -> tuple[int, int]:
        """One round of the collector: the changes that it knows of, and how long it may wait."""
        changes = self._wakeup.changes()
        self._cancellation.end_all()
        self.processes.look_around(bool(self._backlog))
        self._follow_nodes()
        self.pump()
        self.workload.publish()
        for channel in self.channels:  # what was done in time has been taken in, late as we are
            late = channel.overdue()
            if late is not None:
                self._late[channel.node] = late
                self.processes.kill(channel.node)
        if not any(channel.in_flight for channel in self.channels):
            self.functions.rest()
        others = self._subtasks is not None or self._wakeup.others()
        if others:
            self._dispatcher.relieve()
        busy = others and any(channel.in_flight for channel in self.channels)
        watchful = busy or self._kept_out or self.processes.waits_for_one()
        watchful = watchful or any(channel.timed for channel in self.channels)
        return changes, 1 if watchful else IDLE_SLICES

    def give_up(self, error: BaseException) -> None:
        """Without a collector, nodes are not replaced and nobody tells of results: ends all tasks,
        and takes no more. The next call of the cluster's begins anew, with another scheduler."""
        why = f"cluster {self._handle.name!r} can run no more tasks: {error!r}"
        self._closed = str(error) if isinstance(error, ClosedError) else why
        self.gave_up = True
        self._fail(self._everything(), ClosedError(self._closed))

    def closed(self) -> bool:
        """Whether no more tasks are taken."""
        return bool(self._closed)

    # ---- nodes that end and come: for the collector's thread -------------------------------------

    def _follow_nodes(self) -> None:
        self._dispatcher.follow(self._handle)
        news = self._kept_out = False
        for channel in self.channels:
            serving = channel.serving()
            if channel.incarnation not in (0, serving):
                self._reap(channel)
                news = True
            elif channel.incarnation and not channel.intact():
                self.processes.kill(channel.node)
            if serving and not channel.incarnation and channel.node not in self._backlog.gone:
                opened = self._open(channel, serving)
                news, self._kept_out = news or opened, self._kept_out or not opened
            if not channel.incarnation:
                self._judge(channel.node)
        if news:
            self._dispatcher.feed()
            self._wakeup.wake_first()

    def _open(self, channel: WorkerChannel, serving: int) -> bool:
        payload, codec = self._encode_settings(surroundings())
        return channel.open(serving, codec, payload)

    def _reap(self, channel: WorkerChannel) -> None:
        """A process has ended: what it had begun counts a try, and what it had not is queued."""
        with contextlib.suppress(CorruptError):
            channel.take(self._arrived)
        self._hand_out()
        late = self._late.pop(channel.node, None)
        last = self.processes.ended(channel.node, channel.pid)
        begun, queued = channel.abandon()
        for task in reversed(queued):
            self._backlog.put_back(task)
        for task in reversed(begun):
            task.tries += late is None or task is late
            if task.tries > task.retries:
                self._fail([task], lost(task, last, late))
            else:
                self._backlog.put_back(task)
        self.payloads.forget_results(1 + channel.node, channel.pid)

    def _judge(self, node: int) -> None:
        """Fails the tasks that wait for a node that cannot be started."""
        last = self.processes.given_up(node)
        if last is None or not self._backlog:
            return
        tasks = self._backlog.take_bound(node)
        if self.processes.nobody_left():
            tasks += self._backlog.take_free()
        self._fail(tasks, given_up(last))

    # ---- what nobody wants any more --------------------------------------------------------------

    def abandon(self, receiver: Any) -> None:
        """Nobody waits for that future or map any more: its tasks end soon. Does not block."""
        if not self.foreign:
            self._cancellation.add(receiver)
            self._wakeup.wake_second()

    def cancel(self, map_results: MapResults, error: BaseException) -> None:
        """Takes back what has not begun of a map; the rest runs on."""
        if not self.foreign:
            self._cancellation.cancel(map_results, error)

    def forget_surplus(self) -> None:
        """Lets the nodes drop functions that nobody needs, and deletes what was lent to tasks."""
        forget(self.functions.gone, self.channels)
        self.payloads.sweep()


def _collect(reference: weakref.ref[Scheduler], wakeup: Wakeup) -> None:
    """The collector's thread; a scheduler that nobody else refers to ends with its cluster."""
    while True:
        scheduler = reference()
        if scheduler is None or scheduler.closed():
            break
        try:
            changes, slices = scheduler.collect()
        except BaseException as error:
            scheduler.give_up(error)  # nobody is to wait for what will not come
            if isinstance(error, ClosedError):  # the cluster has stopped
                break
            raise
        del scheduler
        wakeup.wait(changes, slices)
    wakeup.release()
