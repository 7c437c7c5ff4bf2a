"""The batches of a pool or an executor, and their encoding in the submitter and on a node.

A batch has consecutive chunks of one map, or single calls of one function. A host runs it as a map
with one entry for each, so an error or a killed node affects one entry. The type of an entry or an
outcome gives its encoding:

    int, float, str, bool, None the value itself
    bytes                       a small pickle. That of an entry refers to the map's class table.
    tuple                       any other entry: a value for `decode`, and its number of items.
                                Or an outcome's class table and small pickle.
    list                        one outcome of _messages.py, after the place of the failed item in
                                its chunk if that is known. For a node, the submitter's pickled etcd
                                revisions and an entry.
    dict                        the outcomes of the calls of a `TIMED` chunk, under "calls"
"""

from __future__ import annotations

import contextlib
import os
import pickle
import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any, NamedTuple

from dsm_native._base.notes import note_item
from dsm_native._cluster.worker.runner import TaskRunner
from dsm_native._etcd.application import observe_revisions, observed_revisions, opened_applications
from dsm_native._native.open_items import note_failure
from dsm_native._native.tasks.call_meter import Metered
from dsm_native._native.tasks.item_pickles import ItemPickler, load_with_table
from dsm_native._native.tasks.worker_channel import ProcessState
from dsm_native._native.values.record_codec import dump_indexed, loads
from dsm_native._tasks.scheduling.item_types import check_for
from dsm_native._tasks.scheduling.outcomes import failure
from dsm_native._tasks.shipping.namespaces import Afresh
from dsm_native._tasks.shipping.pickling import Extension, pickled
from dsm_native.scale._messages import (
    ATOMS,
    Retained,
    Stored,
    decode,
    decode_outcome,
    encode_result,
)
from dsm_native.scale._meters import Address, mark_chunk, open_record
from dsm_native.scale._parcels import load_stored
from dsm_native.scale._pool_state import Loaded, PoolState, use_state

BATCH_S, BATCH_BYTES = 0.4, 1 << 21  # the aims for the duration, and for arguments and results
CALLS_S = 0.05  # the aim for a batch of single calls, each of which the program may be waiting for
# The contents of an entry: one item, a list of items, a list whose calls each have a timeout and
# an outcome, or the arguments and keywords of a single call.
SINGLE, LISTED, TIMED, CALL = range(4)
_OWN_MODULES = "dsm_native.scale.", "dsm_native._native.tasks."


class Form(NamedTuple):
    """Describes the entries of a map's batches.

    Attributes:
        pool: The key of the pool on the board.
        name: That of the function.
        layout: The contents of an entry.
        chunksize: The number of items in each entry but the last.
        returns_exceptions: Whether the calls of a `TIMED` chunk continue after a failure.
        is_of_executor: Whether they continue, and the outcome of a failed one is a `Failure`.
    """

    pool: str
    name: str
    layout: int
    chunksize: int
    returns_exceptions: bool
    is_of_executor: bool


class Task(NamedTuple):
    """All that a node needs to run the entries of a batch.

    Attributes:
        form: That of the entries.
        initializer: The initializer with its arguments, or None.
        function: The function, or the definitions to which `state` refers.
        state: The callable of which each entry gets a copy, or None.
        is_star: Whether each item holds the arguments of a call.
        classes: The class table, or None.
        ended: The keys of the submitter's latest pools that had ended before this one.
    """

    form: Form
    initializer: Retained | None
    function: Retained
    state: Stored | None
    is_star: bool
    classes: Retained | None
    ended: tuple[str, ...]


# In the submitter, the classes that it has sent by value. A result refers to one by its address.
sent_classes = weakref.WeakValueDictionary[int, type]()

# On a node, its own copies of those while `failure` unpickles an exception to test it.
_tested_classes: dict[int, type] = {}


def _find_class(address: int) -> type:
    return _tested_classes.get(address) or sent_classes[address]


# ---- on a node -----------------------------------------------------------------------------------


def run_entries(task: Task, meter: Address, _state: object, bundle: Any) -> None:
    """Run the entries of the `BundleRun` that this node has claimed."""
    form, record, items = task.form, open_record(meter), bundle.items
    with use_state(form.pool, task.ended) as state, contextlib.ExitStack() as stack:
        try:
            if task.initializer and not state.setup:
                state.set_up(task.initializer)
            if state.setup:
                stack.enter_context(TaskRunner.current.using(state.setup[0]))
            if form.layout == TIMED:
                revisions, encoded = items
                observe_revisions(revisions)
                items = state.load(decode, encoded)
            table, code = task.classes and state.get(task.classes), state.get(task.function)
            for restore in (*(table.restorers if table else ()), *code.restorers):
                restore()
            run_entry = _create_runner(task, state, table, code, record)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            outcome = [_encode_failure(error, {})]
            bundle.call_each(
                lambda _: outcome, [None] * form.chunksize if form.layout == TIMED else items
            )
        else:
            with code.namespaces.running():
                bundle.call_each(run_entry, items)


def _create_loader(task: Task, code: Loaded) -> Callable[[], Any] | None:
    """Return the function that unpickles a copy of a callable with state, or else None."""
    if task.state is not None:
        resolve = code.value.__getitem__ if code.value else None
        return partial(TaskRunner.current.load_code, partial(load_stored, task.state, resolve))
    if type(code.value) is not Afresh:
        return None

    def load_whole() -> Any:
        if (unused := vars(code.value).pop("function", None)) is not None:
            return unused
        return code.namespaces.load(load_stored, task.function.stored)[0].function

    return load_whole


def _create_runner(
    task: Task, state: PoolState, table: Loaded | None, code: Loaded, record: memoryview
) -> Callable[[Any], Any]:
    layout, name = task.form.layout, task.form.name.encode(errors="replace")

    def adapt(function: Any) -> Any:
        function = Metered(record, function, name)
        if layout == CALL:
            return partial(_call_with_keywords, function, start)
        function = partial(_call_star, function) if task.is_star else function
        return partial(_call_each, function, record, failed) if layout == LISTED else function

    failed, start = list[int](), ProcessState()
    load_copy: Any = _create_loader(task, code)
    function = None
    if load_copy is None or layout == TIMED:
        function = adapt(load_copy() if load_copy else code.value)
    classes = table.value if table else []
    received = state.classes | code.classes | (table.classes if table else {})
    refer = _refer_to_classes(received)
    dump, has_failed, observed = _create_encoder(refer, task.form), False, b""

    def run_entry(entry: Any) -> Any:
        nonlocal has_failed, observed
        try:
            if layout == TIMED:
                if has_failed:
                    return None
            else:
                if type(entry) is list:
                    required, entry = entry
                    if required != observed:
                        observe_revisions(pickle.loads(required))
                        observed = required
                if type(entry) is bytes:
                    entry = load_with_table(classes, entry)
                elif type(entry) is tuple:
                    entry = state.load(decode, entry[0])
                    for restore in code.restorers:  # the function's own globals have priority
                        restore()
            result = (function or adapt(load_copy()))(entry)
            if opened_applications and (revisions := observed_revisions()):
                return _encode_general(result, revisions, refer, task.form)
            return result if type(result) in ATOMS else dump(result)
        except BaseException as error:  # SystemExit would terminate the engine's worker
            has_failed = not (task.form.returns_exceptions or task.form.is_of_executor)
            note_failure()
            place = [failed.pop()] if failed else []
            return [*place, _encode_failure(error, received)]

    return run_entry


def _refer_to_classes(classes: dict[int, type]) -> Extension:
    """Return the pickler extension for results, which need not carry these classes back."""
    reductions = {id(kind): (_find_class, (address,)) for address, kind in classes.items()}
    return lambda value: reductions.get(id(value))


def _call_with_keywords(function: Any, start: ProcessState, call: Any) -> Any:
    if not start.is_current():  # a node checks only once per tick within a map
        TaskRunner.current.restore_place()
    return function(*call[0], **call[1])


def _call_star(function: Any, arguments: Any) -> Any:
    return function(*arguments)


def _call_each(function: Any, record: memoryview, failed: list[int], items: list[Any]) -> list[Any]:
    """Run a chunk. After an exception, `failed` has the place of its item."""
    mark_chunk(record)
    results = []
    try:
        for item in items:
            results.append(function(item))  # noqa: PERF401 - the length is the place
    except BaseException:
        failed.append(len(results))
        raise
    return results


def _create_encoder(refer: Extension, form: Form) -> Callable[[Any], Any]:
    pickler = ItemPickler(partial(pickled, extension=refer), check_for)
    no_classes = list[Any]()

    def dump(result: Any) -> Any:
        if data := dump_indexed(result, no_classes, False):
            return data
        if data := pickler.dump(result):
            return pickler.definitions, data
        return _encode_general(result, [], refer, form)

    return dump


def _encode_general(
    result: Any, revisions: list[tuple[str, int]], refer: Extension, form: Form
) -> list[Any]:
    try:
        return [encode_result(result, revisions, refer)]
    except Exception as error:
        if form.layout == CALL or form.is_of_executor:
            raise
        raise import_module("multiprocessing.pool").MaybeEncodingError(error, result) from None


def _encode_failure(error: BaseException, classes: dict[int, type]) -> bytes:
    """Encode an exception with a traceback that names the host, and starts in the program."""
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__", "").startswith(_OWN_MODULES):
        trace = trace.tb_next
    _tested_classes.update(classes)
    data, text = failure(BaseException.with_traceback(error, trace), _refer_to_classes(classes))
    _tested_classes.clear()
    text = f"In worker {os.getpid()} on host {os.uname().nodename!r}:\n{text}"
    return pickle.dumps((False, (data, text), observed_revisions()))


# ---- in the submitter ----------------------------------------------------------------------------


class Failure(NamedTuple):
    """The exception of `length` consecutive chunks."""

    error: BaseException
    length: int = 1


Portion = list[Any] | Failure  # the results of consecutive chunks, or their failure


def count_chunks(portion: Portion) -> int:
    """Return the number of chunks in a portion."""
    return portion.length if isinstance(portion, Failure) else len(portion)


def decode_portions(outcomes: list[Any], form: Form, start: int) -> list[Portion]:
    """Decode the outcomes of consecutive chunks. The first has the number `start`, or -1."""
    kinds = set(map(type, outcomes))
    if kinds <= ATOMS:
        return [outcomes]
    if kinds == {bytes}:
        with contextlib.suppress(Exception):  # the loop below finds the outcome that fails
            return [list(map(loads, outcomes))]
    tables: dict[bytes, list[Any]] = {}

    def decode_item(outcome: Any, position: int) -> Any:
        try:
            return _decode(outcome, tables)
        except BaseException as error:
            if form.layout == LISTED:
                has_place = type(outcome) is list and len(outcome) == 2
                position = position + outcome[0] if has_place else -1
            if position >= 0 and form.layout != CALL:
                note_item(error, position)
            if form.layout == TIMED and form.is_of_executor:
                return Failure(error.with_traceback(None))
            if form.layout == TIMED and form.returns_exceptions:
                return error.with_traceback(None)
            raise

    results: list[Any] = []
    portions: list[Portion] = [results]
    for first, outcome in zip(count(start * form.chunksize, form.chunksize), outcomes):
        try:
            if type(outcome) is dict:
                results.append(
                    [decode_item(one, at) for at, one in enumerate(outcome["calls"], first)]
                )
            else:
                results.append(decode_item(outcome, first))
        except BaseException as error:
            portions += Failure(error.with_traceback(None)), (results := [])
    return list(filter(None, portions))


def _decode(outcome: Any, tables: dict[bytes, list[Any]]) -> Any:
    if (kind := type(outcome)) is bytes:
        return loads(outcome)
    if kind is tuple:
        classes, data = outcome
        if classes not in tables:
            tables[classes] = pickle.loads(classes)
        return load_with_table(tables[classes], data)
    return decode_outcome(outcome[-1]) if kind is list else outcome
