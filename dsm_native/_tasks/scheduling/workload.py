"""The unfinished tasks of each process, by function, for the dashboard.

Only the process that submitted a task knows it until it is sent to a node. While a dashboard asks
for it, that process's collector thread stores a summary in a hidden region about once a second.
Readers ignore and delete the summaries of dead processes. No task depends on any of this.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.tasks.task_lock import guarded
from dsm_native._native.tasks.worker_channel import MapResults, Supply, Task, Wakeup, WorkerChannel
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.scheduling.backlog import Backlog
from dsm_native.exceptions import DSMError

# (pid, start ticks) -> {function: Progress as a tuple}, and _WANTED -> a monotonic time.
_REGION = OWN_REGIONS + "workloads"
_WANTED = "wanted until"
_WANTED_S = 10.0
_INTERVAL_S = 0.5
_SAMPLE_MAX = 2000  # tasks that are examined in one queue


class Progress(NamedTuple):
    """The tasks of one function, since the last time that it had none left."""

    done: int = 0
    total: int = 0
    unsent: int = 0  # not yet sent to a node


class RunningMaps:
    """Publishes the progress of this process's maps for monitoring."""

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup
        self._running: dict[int, tuple[int, int]] = {}  # finished items and total items

    def report(self, supply: Supply, done: int, items: int) -> None:
        """Record that `done` of at least `items` items have finished."""
        _, known = self._running.get(id(supply.receiver), (0, 0))
        self._running[id(supply.receiver)] = (done, max(items, known))
        self._publish()

    def forget(self, supply: Supply) -> None:
        """Remove a map that has ended."""
        self._running.pop(id(supply.receiver), None)
        self._publish()

    def items_of(self, map_results: MapResults) -> int:
        """Return the number of items that a running map is known to have, or 0."""
        return self._running.get(id(map_results), (0, 0))[1]

    def _publish(self) -> None:
        running = list(self._running.values())
        self._wakeup.report_progress(
            sum(done for done, _ in running), sum(all_ for _, all_ in running)
        )


class Workload:
    """The unfinished tasks of this process."""

    def __init__(
        self, handle: Handle, backlog: Backlog, channels: list[WorkerChannel], maps: RunningMaps
    ) -> None:
        self._handle, self._backlog, self._channels, self._maps = handle, backlog, channels, maps
        self.submitted: defaultdict[str, int] = defaultdict(int)  # futures, by function
        self._due = 0.0
        self._published = False

    @guarded
    def summary(self) -> dict[str, Progress]:
        """Count the tasks of each function. The shares in a very long queue are estimates."""
        unsent: Counter[str] = Counter()
        futures: Counter[str] = Counter()
        maps: dict[MapResults, str] = {}
        sent = [channel.tasks_in_flight() for channel in self._channels]
        held: list[Collection[Task]] = [[*self._backlog.blocked], *self._backlog.queues()]
        for queues, is_sent in ((held, False), (sent, True)):
            for task, weight in itertools.chain.from_iterable(map(_sample, queues)):
                receiver, function = task.receiver, task.function
                if receiver is None:  # cancelled
                    continue
                name = getattr(receiver, "name", None) or function.name
                unsent[name] += 0 if is_sent else weight * task.count
                if isinstance(receiver, MapResults):
                    maps[receiver] = name
                else:
                    futures[name] += weight
        total = Counter({name: max(self.submitted[name], left) for name, left in futures.items()})
        done = total - futures
        for receiver, name in maps.items():
            created = receiver.created - receiver.first
            expected = max(created, self._maps.items_of(receiver))
            done[name] += created - receiver.missing
            total[name] += expected
            unsent[name] += expected - created
        return {name: Progress(done[name], total[name], unsent[name]) for name in total}

    def publish(self) -> None:
        """Store the summary if it is due and wanted. The collector thread calls this."""
        now = time.monotonic()
        if now < self._due:
            return
        self._due = now + _INTERVAL_S
        busy = bool(self._backlog) or any(channel.in_flight for channel in self._channels)
        if not busy:
            self.submitted.clear()
        with contextlib.suppress(DSMError):
            if not (busy or self._published) or _REGION not in self._handle.region_numbers():
                return
            region = cached_region(self._handle, _REGION)
            if busy and now < region.get(_WANTED, 0.0):
                summary = {name: tuple(one) for name, one in self.summary().items()}
                for name in self.submitted.copy().keys() - summary.keys():
                    self.submitted.pop(name, None)
                region.put(process_self(), summary, timeout=0)
                self._published = True
            elif self._published:
                region.delete(process_self(), timeout=0)
                self._published = False


def _sample(tasks: Collection[Task]) -> Iterable[tuple[Task, int]]:
    """Yield evenly spaced tasks, each with the number of tasks that it stands for."""
    count = len(tasks)
    step = count // _SAMPLE_MAX + 1
    chosen = list(itertools.islice(tasks, 0, count, step))  # one call: no thread interferes
    return ((task, min(step, count - index * step)) for index, task in enumerate(chosen))


def read_workloads(handle: Handle, own: Workload | None) -> dict[str, Progress]:
    """Sum the progress of all processes by function, and ask them to keep publishing it."""
    summaries: list[dict[str, Any]] = [] if own is None else [own.summary()]
    with contextlib.suppress(DSMError):
        region = cached_region(handle, _REGION)
        for process in [key for key in region if key not in (_WANTED, process_self())]:
            if process_alive(*process):
                summaries.append(region.get(process, {}))
            else:
                region.delete(process, timeout=0)
        region.put(_WANTED, time.monotonic() + _WANTED_S, timeout=0)
    totals: dict[str, Progress] = {}
    for summary in summaries:
        for qualified, counts in summary.items():
            name = qualified.rpartition("<locals>.")[2]  # as in the task stream
            totals[name] = Progress(
                *map(sum, zip(totals.get(name, Progress()), counts, strict=True))
            )
    return totals
