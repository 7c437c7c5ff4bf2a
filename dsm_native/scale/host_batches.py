"""Runs a batch of a `HostsPool` in a worker, on the nodes of its host.

The submitter sizes a batch by earlier calls. If its calls prove much slower or their results much
larger, the worker starts no more of them, and the submitter distributes the rest. At least one
entry finishes unless the worker retires, and so does each entry that has started, with all its
retries. A cancelled batch interrupts its own calls.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Hashable
from concurrent.futures import CancelledError
from itertools import chain, groupby
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_channel import Function, MapResults, Supply
from dsm_native._tasks.scheduling.maps import each_of, submit_all, submit_group
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.packing import unpack
from dsm_native.exceptions import TaskTimeoutError, WorkerLostError
from dsm_native.mp.stacks import describe_call
from dsm_native.scale.batches import BATCH_BYTES, BATCH_S, CALL, LISTED, TIMED
from dsm_native.scale.dask_attempts import POLL_S, Unfinished, get_attempt
from dsm_native.scale.messages import NUMBERS, Chunk, Reply, encode_failure
from dsm_native.scale.meters import Meter

OVERRUN_S, OVERRUN_BYTES = 2 * BATCH_S, 4 * BATCH_BYTES
UNSTARTED = CancelledError()  # the outcome of an entry that returns to the submitter


class BatchReply(Reply):
    """The outcomes of the entries that have run.

    Attributes:
        spans: The length of each range of entries, and whether it has run.
        seconds: The duration of the batch.
        entry_seconds: That of a recent entry on its node, or 0 if it is unknown.
        size: The approximate bytes of the outcomes.
        width: The number of the host's nodes.
        lost: The number of outcomes that report a killed node.
        readings: Those of the pool's `Meter`.
        worker: The address of Dask's worker.
        host: Equal for the workers that share a cluster.
    """

    readings: dict[Any, Any]
    worker: str | None
    host: Hashable

    def __init__(self, outcomes: list[Any], seconds: float, entry_ns: int, width: int) -> None:
        self.spans, self.seconds, self.width = [(len(outcomes), True)], seconds, width
        self.size, self.lost, self.entry_seconds = 0, 0, entry_ns / 1e9
        if (kinds := set(map(type, outcomes))) <= {bytes, str}:
            self.size = sum(map(len, outcomes))
        elif not kinds <= NUMBERS:
            ranges = groupby(outcome is not UNSTARTED for outcome in outcomes)
            self.spans = [(len(list(flags)), has_run) for has_run, flags in ranges]
            tables: dict[bytes, bytes] = {}
            outcomes = [self._prepare(one, tables) for one in outcomes if one is not UNSTARTED]
        super().__init__(outcomes)

    def _prepare(self, outcome: Any, tables: dict[bytes, bytes]) -> Any:
        """Count an outcome's bytes, and return it as it is sent."""
        if isinstance(outcome, BaseException):  # as that of a killed node's call
            self.lost += isinstance(outcome, WorkerLostError)
            outcome = [encode_failure(outcome)]
        if (kind := type(outcome)) is dict:
            return {"calls": [self._prepare(one, tables) for one in outcome["calls"]]}
        if kind not in NUMBERS:
            self.size += len(outcome[-1] if kind in (tuple, list) else outcome)
        if kind is tuple:  # the reply's pickle then has each table once
            return tables.setdefault(outcome[0], outcome[0]), outcome[1]
        return outcome

    def count_bytes(self) -> int:
        """Return the approximate size of the serialized outcomes."""
        return max(self.size, 8 * len(self.outcomes))

    def __sizeof__(self) -> int:
        return self.size + 32 * len(self.outcomes)


def run_batch(submitter: Submitter, function: Function, chunk: Chunk, meter: Meter) -> BatchReply:
    """Run the entries of a batch, or as many as its limits allow."""
    if type(chunk.calls) is bytes:
        entries = pickle.loads(chunk.calls)
    else:
        entries = unpack(b"".join(chain.from_iterable(chunk.calls)))
    batch = _Batch(submitter, function, chunk, meter)
    try:
        batch.attempt.check()
        outcomes = (batch.run_timed if chunk.form.layout == TIMED else batch.run_map)(entries)
    except BaseException:
        for results in batch.maps:
            submitter.scheduler.abandon(results)
        raise
    if chunk.form.layout == CALL and outcomes[0] is UNSTARTED:
        raise Unfinished({})
    reply = BatchReply(outcomes, time.monotonic() - batch.started, batch.entry_ns, submitter.width)
    reply.readings, reply.worker = meter.read(), batch.attempt.address
    return reply


class _Batch:
    """The run of one batch. `maps` are its latest ones in the host's cluster."""

    def __init__(
        self, submitter: Submitter, function: Function, chunk: Chunk, meter: Meter
    ) -> None:
        self._submitter, self._function, self._chunk = submitter, function, chunk
        self._meter, self.started, self.entry_ns = meter, time.monotonic(), 0
        self.maps: list[MapResults] = []
        self.attempt = get_attempt()

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        while not self._submitter.scheduler.wait_until(is_done, POLL_S):
            self.attempt.check()

    def _is_overdue(self) -> bool:
        return time.monotonic() > self.started + OVERRUN_S

    def run_map(self, entries: list[Any]) -> list[Any]:
        submitter, items = self._submitter, entries
        if self._chunk.revisions:  # as plain data, so that the entries still travel in groups
            revisions = pickle.dumps(self._chunk.revisions)
            items = [[revisions, entry] for entry in entries]
        self.maps = [results := MapResults(submitter, submitter.width, wrapped=True)]
        results.finishes_retries = True  # a returned entry would get all its retries again

        def is_over() -> bool:
            finished = results.created - results.missing
            is_large = finished * results.result_bytes > OVERRUN_BYTES
            is_late = self.attempt.is_leaving() or (finished and self._is_overdue())
            return bool(not results.missing or is_large or is_late)

        submit_all(submitter, Supply(self._function, results, items, submitter.payloads))
        self._wait_until(is_over)
        results.stop(UNSTARTED)
        if self.attempt.is_leaving():  # also those that wait behind the calls of other batches
            submitter.scheduler.cancel(results, UNSTARTED)
        self._wait_until(lambda: not results.missing)
        outcomes, self.entry_ns = each_of(submitter, results), results.each_ns
        if results.failure is not None:
            for index, outcome in enumerate(outcomes):
                if isinstance(outcome, WorkerLostError):
                    outcomes[index] = self._explain(outcome, index, 0)
        return outcomes

    def run_timed(self, entries: list[Any]) -> list[Any]:
        """Run each entry as a map of its own on one node, because a node times a map's items."""
        submitter, outcomes, size = self._submitter, list[Any](), 0
        while wave := entries[len(outcomes) : len(outcomes) + submitter.width]:
            self.attempt.check()
            self.maps, started = [], time.monotonic()
            for encoded, count in wave:
                reach = 0 if self._chunk.form.returns_exceptions else count  # of a failure
                results = MapResults(submitter, 1, wrapped=True, whole=True, stop_within=reach)
                group = self._chunk.revisions, encoded
                self.maps.append(submit_group(submitter, self._function, results, group, count))
            self._wait_until(lambda: not any(results.missing for results in self.maps))
            self.entry_ns = int((time.monotonic() - started) * 1e9)
            for results in self.maps:
                calls = [
                    self._explain(one, len(outcomes), at)
                    if isinstance(one, WorkerLostError)
                    else one
                    for at, one in enumerate(each_of(submitter, results))
                ]
                outcomes.append({"calls": calls})
                size += results.created * results.result_bytes
            if size > OVERRUN_BYTES or self._is_overdue() or self.attempt.is_leaving():
                break
        return outcomes + [UNSTARTED] * (len(entries) - len(outcomes))

    def _explain(self, error: WorkerLostError, index: int, offset: int) -> WorkerLostError:
        """Name the host, the function and the item of a call that has lost its node."""
        form, first, settings = self._chunk.form, self._chunk.first, self._submitter.settings
        running = self._meter.find_running(error.pid)
        cause, line_break, stack = str(error).partition("\n")
        offset = (running or 0) if form.layout == LISTED else offset
        call = describe_call(
            form.name, first if first < 0 else first + index * form.chunksize + offset, 1
        )
        place = f"worker {error.pid} on host {os.uname().nodename!r}"
        attempt = f"on its last attempt (retries={settings.retries})"
        activity = f"while {'preparing' if running is None else 'running'} {call}"
        if isinstance(error, TaskTimeoutError):
            limit = f"task_timeout={settings.task_timeout:g}"
            text = f"a call ran for longer than {limit} in {place} {attempt} {activity}"
        elif "was lost" in cause and "to stop another task" not in cause:
            text = f"a call lost {place} {attempt}: {error.ending} {activity}"
        else:
            text = f"cannot run {call} on host {os.uname().nodename!r}: {cause}"
        return type(error)(text + line_break + stack, error.pid, error.ending)
