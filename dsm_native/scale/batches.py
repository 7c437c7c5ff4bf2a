"""The batches of a `HostsPool`, and their encoding in the submitter and on a node.

A batch has consecutive chunks of one map. A host runs it as a map with one entry per chunk, so an
error or a killed node affects one chunk. The type of an entry or an outcome gives its encoding:

    int, float, str, bool, None the value itself
    bytes                       a small pickle. That of an entry refers to the map's class table.
    Packed                      any other entry. It reaches the node as a tuple with the value.
    tuple                       an outcome's class table and small pickle
    list                        one outcome of messages.py, which may be a failure. For a node,
                                the submitter's pickled etcd revisions and an entry.
    dict                        the outcomes of the calls of a `TIMED` chunk, under "calls"
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from dsm_native._native.open_items import note_failure
from dsm_native._native.tasks.item_pickles import ItemPickler, load_group
from dsm_native._native.values.record_codec import dump_indexed, loads
from dsm_native.etcd.application import observe_revisions, observed_revisions, opened_applications
from dsm_native.scale.messages import ATOMS, decode_outcome, encode_failure, encode_result
from dsm_native.shipping.pickling import pickled
from dsm_native.tasks.item_types import check_for

BATCH_S, BATCH_BYTES = 0.2, 1 << 21  # the aims for the duration, and for arguments and results
# The contents of an entry: one item, a list of items, or a list whose calls each have a timeout.
SINGLE, LISTED, TIMED = range(3)


class Form(NamedTuple):
    """Tells a node how to run the entries of a batch. `classes` is the pickled class table."""

    layout: int
    is_star: bool
    classes: bytes | None = None


class Packed:
    """An entry of `count` items from the general pickler. `needs` stays in the submitter."""

    def __init__(self, encoded: Any, count: int, needs: Any) -> None:
        self.encoded, self.count, self.needs = encoded, count, needs

    def __len__(self) -> int:
        return int(self.needs.call_bytes)

    def __getstate__(self) -> dict[str, Any]:
        return {"encoded": self.encoded, "count": self.count}


# ---- on a node -----------------------------------------------------------------------------------


def run_entries(function: Any, form: Form, classes: Any, _state: object, run: Any) -> None:
    """Run the entries of the `BatchRun` that this node has claimed."""
    if form.is_star:
        function = partial(_call_star, function)
    if form.layout == LISTED:
        function = partial(_call_each, function)
    dump, has_failed, observed = _create_encoder(), False, b""

    def run_entry(entry: Any) -> Any:
        nonlocal has_failed, observed
        try:
            if type(entry) is list:
                required, entry = entry
                if required != observed:
                    observe_revisions(pickle.loads(required))
                    observed = required
            if type(entry) is bytes:
                entry = load_group(classes, entry)
            elif type(entry) is tuple:
                (entry,) = entry
            result = function(entry)
            if opened_applications and (revisions := observed_revisions()):
                return _encode_general(result, revisions)
            return result if type(result) in ATOMS else dump(result)
        except BaseException as error:  # SystemExit would terminate the engine's worker
            has_failed = True
            note_failure()
            return [encode_failure(error)]

    def run_timed(item: Any) -> Any:
        return None if has_failed else run_entry((item,))

    run.call_each(run_timed if form.layout == TIMED else run_entry, run.items)


def _call_star(function: Any, arguments: Any) -> Any:
    return function(*arguments)


def _call_each(function: Any, items: list[Any]) -> list[Any]:
    return [function(item) for item in items]


def _create_encoder() -> Callable[[Any], Any]:
    pickler, no_classes = ItemPickler(pickled, check_for), list[Any]()

    def dump(result: Any) -> Any:
        if data := dump_indexed(result, no_classes, False):
            return data
        if data := pickler.dump(result):
            return pickler.definitions, data
        return _encode_general(result, [])

    return dump


def _encode_general(result: Any, revisions: list[tuple[str, int]]) -> list[Any]:
    try:
        return [encode_result(result, revisions)]
    except Exception as error:
        raise import_module("multiprocessing.pool").MaybeEncodingError(error, result) from None


# ---- in the submitter ----------------------------------------------------------------------------


class Failure(NamedTuple):
    """The exception of `length` consecutive chunks."""

    error: BaseException
    length: int = 1


Run = list[Any] | Failure  # the results of consecutive chunks, or their failure


def count_chunks(run: Run) -> int:
    """Return the number of chunks in a run."""
    return run.length if isinstance(run, Failure) else len(run)


def decode_runs(outcomes: list[Any]) -> list[Run]:
    """Decode the outcomes of consecutive chunks."""
    kinds = set(map(type, outcomes))
    if kinds <= ATOMS:
        return [outcomes]
    if kinds == {bytes}:
        return [list(map(loads, outcomes))]
    results: list[Any] = []
    runs: list[Run] = [results]
    tables: dict[bytes, list[Any]] = {}
    for outcome in outcomes:
        try:
            results.append(_decode(outcome, tables))
        except BaseException as error:
            runs += Failure(error.with_traceback(None)), (results := [])
    return list(filter(None, runs))


def _decode(outcome: Any, tables: dict[bytes, list[Any]]) -> Any:
    if (kind := type(outcome)) is bytes:
        return loads(outcome)
    if kind is tuple:
        classes, data = outcome
        if classes not in tables:
            tables[classes] = pickle.loads(classes)
        return load_group(tables[classes], data)
    if kind is dict:
        return [_decode(one, tables) for one in outcome["calls"]]
    return decode_outcome(outcome[0]) if kind is list else outcome
