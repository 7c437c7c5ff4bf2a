"""Runs a batch of a `HostsPool` in a worker, on the nodes of its host.

The submitter sizes a batch by earlier calls. If its calls prove much slower or their results much
larger, the worker starts no more of them, and the submitter distributes the rest. At least one
entry finishes, and so does each entry that has started, with all its retries.
"""

from __future__ import annotations

import pickle
from concurrent.futures import CancelledError
from itertools import chain, groupby
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native.tasks.worker_channel import Function, MapResults, Supply
from dsm_native.etcd.application import observe_revisions
from dsm_native.scale.batches import BATCH_BYTES, BATCH_S, TIMED, Form, Packed
from dsm_native.scale.messages import (
    KILLED,
    NUMBERS,
    Chunk,
    Deferred,
    Reply,
    decode,
    encode_failure,
)
from dsm_native.shipping.packing import unpack
from dsm_native.tasks.maps import each_of, submit_all, submit_group
from dsm_native.tasks.submitter import Submitter

OVERRUN_S, OVERRUN_BYTES = 2 * BATCH_S, 4 * BATCH_BYTES
_UNSTARTED = CancelledError()  # the outcome of an entry that returns to the submitter


class BatchReply(Reply):
    """The outcomes of the entries that have run.

    Attributes:
        spans: The length of each range of entries, and whether it has run.
        seconds: The duration of the batch.
        entry_seconds: That of a recent entry on its node, or 0 if it is unknown.
        size: The approximate bytes of the outcomes.
        width: The number of the host's nodes.
    """

    def __init__(self, outcomes: list[Any], seconds: float, entry_ns: int, width: int) -> None:
        self.spans, self.seconds, self.width = [(len(outcomes), True)], seconds, width
        self.size, self.entry_seconds = 0, entry_ns / 1e9
        if (kinds := set(map(type, outcomes))) <= {bytes, str}:
            self.size = sum(map(len, outcomes))
        elif not kinds <= NUMBERS:
            ranges = groupby(outcome is not _UNSTARTED for outcome in outcomes)
            self.spans = [(len(list(flags)), has_run) for has_run, flags in ranges]
            tables: dict[bytes, bytes] = {}
            outcomes = [self._prepare(one, tables) for one in outcomes if one is not _UNSTARTED]
        super().__init__(outcomes, [])

    def _prepare(self, outcome: Any, tables: dict[bytes, bytes]) -> Any:
        """Count an outcome's bytes, and return it as it is sent."""
        if isinstance(outcome, BaseException):  # as that of a killed node's call
            self.lost += isinstance(outcome, KILLED)
            outcome = [encode_failure(outcome)]
        if (kind := type(outcome)) is dict:
            return {"calls": [self._prepare(one, tables) for one in outcome["calls"]]}
        if kind not in NUMBERS:
            self.size += len(outcome[-1] if kind in (tuple, list) else outcome)
        if kind is tuple:  # the reply's pickle then has each table once
            return tables.setdefault(outcome[0], outcome[0]), outcome[1]
        return outcome

    def count_bytes(self) -> int:
        return max(self.size, 8 * len(self.outcomes))

    def __sizeof__(self) -> int:
        return self.size + 32 * len(self.outcomes)


def run_batch(submitter: Submitter, function: Function, chunk: Chunk, form: Form) -> BatchReply:
    """Run the entries of a batch, or as many as its limits allow."""
    if type(chunk.calls) is bytes:
        entries = pickle.loads(chunk.calls)
    else:
        entries = unpack(b"".join(chain.from_iterable(chunk.calls)))
    started = time.monotonic()
    if form.layout == TIMED:
        outcomes, entry_ns = _run_timed(submitter, function, chunk, entries), 0
    else:
        results = _run_map(submitter, function, chunk, entries)
        outcomes = each_of(submitter, results)
        entry_ns = 0 if chunk.function.is_fresh else results.each_ns  # it omits the fresh copy
    return BatchReply(outcomes, time.monotonic() - started, entry_ns, submitter.width)


def _run_map(
    submitter: Submitter, function: Function, chunk: Chunk, entries: list[Any]
) -> MapResults:
    """Return when no further entry will start."""
    if Packed in set(map(type, entries)):  # a node's own unpickling uses the initializer's globals
        entries = [(Deferred(decode, it.encoded),) if type(it) is Packed else it for it in entries]
    if chunk.revisions:  # as plain data, so that the entries still travel in groups
        revisions = pickle.dumps(chunk.revisions)
        entries = [[revisions, entry] for entry in entries]
    is_sliced = not chunk.function.is_fresh
    results = MapResults(submitter, submitter.width, wrapped=True, sliced=is_sliced)
    results.finishes_retries = True  # a returned entry would get all its retries again

    def is_over() -> bool:
        finished = results.created - results.missing
        return not results.missing or finished * results.result_bytes > OVERRUN_BYTES

    submit_all(submitter, Supply(function, results, entries, submitter.payloads))
    try:
        submitter.scheduler.wait_until(is_over, OVERRUN_S)
        submitter.scheduler.wait_until(lambda: results.missing < results.created, None)
        results.stop(_UNSTARTED)
    except BaseException:
        submitter.scheduler.abandon(results)
        raise
    return results


def _run_timed(
    submitter: Submitter, function: Function, chunk: Chunk, entries: list[Any]
) -> list[Any]:
    """Run each entry as a map of its own on one node, because a node times the items of a map."""
    outcomes: list[Any] = []
    deadline, size = time.monotonic() + OVERRUN_S, 0
    while wave := entries[len(outcomes) : len(outcomes) + submitter.width]:
        maps = []
        try:
            for entry in wave:
                count = entry.count
                results = MapResults(submitter, 1, wrapped=True, whole=True, stop_within=count)
                items = Deferred(_load_after, chunk.revisions, Deferred(decode, entry.encoded))
                maps.append(submit_group(submitter, function, results, items, count))
            outcomes += [{"calls": each_of(submitter, results)} for results in maps]
        except BaseException:
            for results in maps:
                submitter.scheduler.abandon(results)
            raise
        size += sum(results.created * results.result_bytes for results in maps)
        if size > OVERRUN_BYTES or time.monotonic() > deadline:
            break
    return outcomes + [_UNSTARTED] * (len(entries) - len(outcomes))


def _load_after(revisions: list[tuple[str, int]], value: Any) -> Any:
    observe_revisions(revisions)
    return value
