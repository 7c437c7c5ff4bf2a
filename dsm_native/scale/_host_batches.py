"""Runs a batch in a worker, on the nodes of its host.

The submitter sizes a batch by earlier calls. If its calls prove much slower or their results much
larger, the worker starts no more of them, and the submitter distributes the rest. At least one
entry finishes unless the worker retires, and so does each entry that has started, with all its
retries. A cancelled batch interrupts its own calls.

A program may wait for each single call. An overdue batch of those therefore returns all that have
not started, and posts an interim reply to the board whenever it knows more. Each such reply
includes the earlier ones, so the submitter may miss any of them.
"""

from __future__ import annotations

import contextlib
import os
import pickle
from collections.abc import Callable, Container, Hashable, Sequence
from concurrent.futures import CancelledError
from itertools import chain, groupby
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_channel import MISSING, Function, MapResults, Outcome, Supply
from dsm_native._tasks.scheduling.maps import each_of, submit_all, submit_chunk
from dsm_native._tasks.scheduling.submitter import Submitter
from dsm_native._tasks.shipping.packing import unpack
from dsm_native.exceptions import TaskTimeoutError, WorkerLostError
from dsm_native.mp._stacks import describe_call
from dsm_native.scale._batches import BATCH_BYTES, BATCH_S, CALLS_S, LISTED, TIMED
from dsm_native.scale._dask_attempts import POLL_S, get_attempt
from dsm_native.scale._messages import NUMBERS, Batch, encode_failure
from dsm_native.scale._meters import Meter

OVERRUN_S, OVERRUN_BYTES = 2 * BATCH_S, 4 * BATCH_BYTES
CALLS_OVERRUN_S = 2 * CALLS_S
UNSTARTED = CancelledError()  # the outcome of an entry that returns to the submitter


class BatchReply:
    """The outcomes of the entries that have run.

    Attributes:
        outcomes: As _batches.py encodes them.
        notices: Those of retries, for the submitter's log.
        records: Those that the nodes have logged.
        running: In an interim reply, the places in spans without outcomes that may yet get one.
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

    running: Container[int] = ()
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
        self.outcomes, self.notices, self.records = outcomes, list[str](), list[bytes]()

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

    def __sizeof__(self) -> int:  # Dask spills results by their size
        return self.size + 32 * len(self.outcomes)


def run_batch(
    submitter: Submitter,
    function: Function,
    batch: Batch,
    meter: Meter,
    take_records: Callable[[], list[bytes]],
) -> BatchReply:
    """Run the entries of a batch, or as many as its limits allow."""
    if type(batch.entries) is bytes:
        entries = pickle.loads(batch.entries)
    else:
        entries = unpack(b"".join(chain.from_iterable(batch.entries)))
    run = _Run(submitter, function, batch, meter, take_records)
    try:
        run.attempt.check()
        outcomes = (run.run_timed if batch.form.layout == TIMED else run.run_map)(entries)
    except BaseException:
        for results in run.maps:
            submitter.scheduler.abandon(results)
        raise
    finally:
        with contextlib.suppress(Exception):  # the scheduler has gone
            for key in run.posted:
                batch.open_board().delete(key)
    return run.build_reply(outcomes)


class _Run:
    """The run of one batch. `maps` are its latest ones in the host's cluster."""

    def __init__(
        self,
        submitter: Submitter,
        function: Function,
        batch: Batch,
        meter: Meter,
        take_records: Callable[[], list[bytes]],
    ) -> None:
        self._submitter, self._function, self._batch = submitter, function, batch
        self._meter, self._started, self._entry_ns = meter, time.monotonic(), 0
        self._take_records, self._records = take_records, list[bytes]()
        self.maps: list[MapResults] = []
        self.posted: list[str] = []  # the keys of the interim replies
        self._running: set[int] | None = None  # as in the latest one
        self.attempt = get_attempt()

    def build_reply(self, outcomes: list[Any]) -> BatchReply:
        seconds = time.monotonic() - self._started
        reply = BatchReply(outcomes, seconds, self._entry_ns, self._submitter.width)
        self._records += self._take_records()
        reply.readings, reply.worker = self._meter.read(), self.attempt.address
        reply.records = self._records
        return reply

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        while not self._submitter.scheduler.wait_until(is_done, POLL_S):
            self.attempt.check()

    def _is_overdue(self) -> bool:
        return time.monotonic() > self._started + self._batch.limit_s

    def run_map(self, entries: Sequence[Any]) -> list[Any]:
        submitter, items, has_interim = self._submitter, entries, bool(self._batch.interim)
        if self._batch.revisions:  # as plain data, so that the entries are still pickled together
            revisions = pickle.dumps(self._batch.revisions)
            items = [[revisions, entry] for entry in entries]
        self.maps = [results := MapResults(submitter, submitter.width, wrapped=True)]
        results.finishes_retries = True  # a returned entry would get all its retries again

        def is_over() -> bool:
            finished = results.created - results.missing
            is_large = finished * results.result_bytes > OVERRUN_BYTES
            is_late = self.attempt.is_leaving() or (
                (finished or has_interim) and self._is_overdue()
            )
            return bool(not results.missing or is_large or is_late)

        submit_all(submitter, Supply(self._function, results, items, submitter.payloads))
        self._wait_until(is_over)
        results.stop(UNSTARTED)
        # `stop` spares the entries that a node has claimed, and those behind other batches.
        if results.missing and (has_interim or self.attempt.is_leaving()):
            submitter.scheduler.cancel(results, UNSTARTED)
        reported = results.created
        while not submitter.scheduler.wait_until(lambda: not results.missing, POLL_S):
            self.attempt.check()
            if has_interim and 0 < (missing := results.missing) < reported:
                with contextlib.suppress(OSError):  # the scheduler may return
                    self._post_interim(results)
                    reported = missing
        outcomes, self._entry_ns = each_of(submitter, results), results.each_ns
        return outcomes if results.failure is None else self._explain_losses(outcomes)

    def _post_interim(self, results: MapResults) -> None:
        def read(outcome: Any) -> Any:
            return self._submitter.read_outcome(outcome)[1] if type(outcome) is Outcome else outcome

        arrived = results.decode_arrived(read).copy()
        running = {place for place, one in enumerate(arrived) if one is MISSING}
        if running == self._running:  # no future would wait for this reply and its log records
            return
        outcomes = [UNSTARTED if one is MISSING else read(one) for one in arrived]
        reply = self.build_reply(self._explain_losses(outcomes))
        reply.running = running
        key = f"{self._batch.interim}.{len(self.posted)}"
        self._batch.open_board().put(key, pickle.dumps(reply, 5))
        self.posted.append(key)
        self._running = running

    def _explain_losses(self, outcomes: list[Any]) -> list[Any]:
        return [
            self._explain(one, index, 0) if isinstance(one, WorkerLostError) else one
            for index, one in enumerate(outcomes)
        ]

    def run_timed(self, entries: list[Any]) -> list[Any]:
        """Run each entry as a map of its own on one node, because a node times a map's items."""
        submitter, outcomes, size = self._submitter, list[Any](), 0
        continues = self._batch.form.returns_exceptions or self._batch.form.is_of_executor
        while wave := entries[len(outcomes) : len(outcomes) + submitter.width]:
            self.attempt.check()
            self.maps, started = [], time.monotonic()
            for encoded, count in wave:
                reach = 0 if continues else count  # of a failure
                results = MapResults(submitter, 1, wrapped=True, whole=True, stop_within=reach)
                chunk = self._batch.revisions, encoded
                self.maps.append(submit_chunk(submitter, self._function, results, chunk, count))
            self._wait_until(lambda: not any(results.missing for results in self.maps))
            self._entry_ns = int((time.monotonic() - started) * 1e9)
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
        form, first, settings = self._batch.form, self._batch.first, self._submitter.settings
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
        elif error._is_culprit:
            text = f"a call lost {place} {attempt}: {error.ending} {activity}"
        else:
            text = f"cannot run {call} on host {os.uname().nodename!r}: {cause}"
        return type(error)(text + line_break + stack, error.pid, error.ending)
