"""The batches of a `HostsPool`, and their encoding in the submitter and on a node.

A batch has consecutive chunks of one map. A host runs it as a map with one entry per chunk, so an
error or a killed node affects one chunk. The type of an entry or an outcome gives its encoding:

    int, float, str, bool, None the value itself
    bytes                       a small pickle. That of an entry refers to the map's class table.
    tuple                       any other entry: a value for `decode`, and its number of items.
                                Or an outcome's class table and small pickle.
    list                        one outcome of messages.py, which may be a failure. For a node,
                                the submitter's pickled etcd revisions and an entry.
    dict                        the outcomes of the calls of a `TIMED` chunk, under "calls"
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from dsm_native._native.open_items import note_failure
from dsm_native._native.tasks.call_meter import Metered
from dsm_native._native.tasks.item_pickles import ItemPickler, load_group
from dsm_native._native.values.record_codec import dump_indexed, loads
from dsm_native.etcd.application import observe_revisions, observed_revisions, opened_applications
from dsm_native.scale.messages import ATOMS, Stored, decode, decode_outcome, encode_result
from dsm_native.scale.meters import Address, mark_chunk, open_record
from dsm_native.scale.node_state import PoolState, use_state
from dsm_native.scale.parcels import load_stored
from dsm_native.shipping.pickling import pickled
from dsm_native.tasks.item_types import check_for
from dsm_native.tasks.outcomes import failure

BATCH_S, BATCH_BYTES = 0.4, 1 << 21  # the aims for the duration, and for arguments and results
# The contents of an entry: one item, a list of items, a list whose calls each have a timeout, or
# the arguments and keywords of a single call.
SINGLE, LISTED, TIMED, CALL = range(4)
_OWN_MODULES = "dsm_native.scale.", "dsm_native._native.tasks."


class Form(NamedTuple):
    """Describes the entries of a map's batches.

    Attributes:
        pool: The key of the pool on the board.
        name: That of the function.
        layout: The contents of an entry.
        chunksize: The number of items in each entry but the last.
    """

    pool: str
    name: str
    layout: int
    chunksize: int


class Task(NamedTuple):
    """All that a node needs to run the entries of a batch.

    Attributes:
        form: That of the entries.
        initializer: The manifest and the pickle of the initializer with its arguments, or None.
        manifest: That of the function and the entries.
        function: The pickle of the function.
        is_fresh: Whether each entry gets its own copy of the function.
        is_star: Whether each item holds the arguments of a call.
        classes: The pickled class table, or None.
        ended: The keys of the submitter's latest pools that had ended before this one.
    """

    form: Form
    initializer: tuple[bytes, Stored] | None
    manifest: bytes
    function: Stored
    is_fresh: bool
    is_star: bool
    classes: bytes | None
    ended: tuple[str, ...]


# ---- on a node -----------------------------------------------------------------------------------


def run_entries(task: Task, meter: Address, _state: object, run: Any) -> None:
    """Run the entries of the `BatchRun` that this node has claimed."""
    form, record, items = task.form, open_record(meter), run.items
    with use_state(form.pool, task.ended) as state:
        try:
            if task.initializer and not state.is_set_up:
                state.set_up(*task.initializer)
            state.apply(task.manifest)
            if form.layout == TIMED:
                revisions, encoded = items
                observe_revisions(revisions)
                items = state.unwrap(state.load(decode, encoded))
            run_entry = _create_runner(task, state, record)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            outcome = [_encode_failure(error, state)]
            run.call_each(
                lambda _: outcome, [None] * form.chunksize if form.layout == TIMED else items
            )
        else:
            with state.running():
                run.call_each(run_entry, items)
        finally:
            state.restore(0)


def _create_runner(task: Task, state: PoolState, record: memoryview) -> Callable[[Any], Any]:
    layout, name = task.form.layout, task.form.name.encode(errors="replace")

    def adapt(function: Any) -> Any:
        function = Metered(record, state.unwrap(function), name)
        if layout == CALL:
            return partial(_call_with_keywords, function)
        function = partial(_call_star, function) if task.is_star else function
        return partial(_call_each, function, record) if layout == LISTED else function

    load_copy = partial(state.load, load_stored, task.function)
    is_fresh = task.is_fresh and layout != TIMED
    function = None
    if not is_fresh:
        function = adapt(load_copy() if task.is_fresh else state.get_function(task.function))
    classes: Any = task.classes and state.get_classes(task.classes)
    dump, has_failed, observed = _create_encoder(state, layout), False, b""
    displaced, kept = state.displaced, len(state.displaced)  # the function's values stay bound

    def run_entry(entry: Any) -> Any:
        nonlocal has_failed, observed
        try:
            if layout == TIMED:
                if has_failed:
                    return None
            else:
                if displaced:
                    state.restore(kept)
                if type(entry) is list:
                    required, entry = entry
                    if required != observed:
                        observe_revisions(pickle.loads(required))
                        observed = required
                if type(entry) is bytes:
                    entry = load_group(classes, entry)
                elif type(entry) is tuple:
                    entry = state.unwrap(state.load(decode, entry[0]))
            result = (function or adapt(load_copy()))(entry)
            if opened_applications and (revisions := observed_revisions()):
                return _encode_general(result, revisions, state, layout)
            return result if type(result) in ATOMS else dump(result)
        except BaseException as error:  # SystemExit would terminate the engine's worker
            has_failed = True
            note_failure()
            return [_encode_failure(error, state)]

    return run_entry


def _call_with_keywords(function: Any, call: Any) -> Any:
    return function(*call[0], **call[1])


def _call_star(function: Any, arguments: Any) -> Any:
    return function(*arguments)


def _call_each(function: Any, record: memoryview, items: list[Any]) -> list[Any]:
    mark_chunk(record)
    return [function(item) for item in items]


def _create_encoder(state: PoolState, layout: int) -> Callable[[Any], Any]:
    pickler = ItemPickler(partial(pickled, extension=state.reduce_result), check_for)
    no_classes = list[Any]()

    def dump(result: Any) -> Any:
        if data := dump_indexed(result, no_classes, False):
            return data
        if data := pickler.dump(result):
            return pickler.definitions, data
        return _encode_general(result, [], state, layout)

    return dump


def _encode_general(
    result: Any, revisions: list[tuple[str, int]], state: PoolState, layout: int
) -> list[Any]:
    try:
        return [encode_result(result, revisions, state.reduce_result)]
    except Exception as error:
        if layout == CALL:
            raise
        raise import_module("multiprocessing.pool").MaybeEncodingError(error, result) from None


def _encode_failure(error: BaseException, state: PoolState) -> bytes:
    """Encode an exception with a traceback that names the host, and starts in the program."""
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__", "").startswith(_OWN_MODULES):
        trace = trace.tb_next
    data, text = failure(BaseException.with_traceback(error, trace), state.reduce_result)
    text = f"In worker {os.getpid()} on host {os.uname().nodename!r}:\n{text}"
    return pickle.dumps((False, (data, text), observed_revisions()))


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
