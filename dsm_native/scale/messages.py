"""The messages between the submitter and a host, and the node's side of one call.

A worker handles only built-in types and arrays of bytes, so only the nodes and the submitter need
the program's classes. The type of a call or an outcome says how it is encoded:

    int, float, str, bool, None the only argument, or the result
    tuple                       several arguments of those types
    bytes                       a pickled `(args, kwargs)` or `(succeeded, value, revisions)`
    ndarray                     such a pickle with its large buffers (packing.py)
    list                        an encoded call and the caller's etcd revisions
    dict                        a call that the node has unpickled already
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from dsm_native._etcd.application import observe_revisions, observed_revisions
from dsm_native._native.open_items import note_failure
from dsm_native._tasks.scheduling.outcomes import failure, failure_of
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.packing import Parts, pack, split_value, unpack
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native.scale.boards import OpenBoard
from dsm_native.scale.local_handles import (
    MARK,
    LocalHandle,
    describe_handle,
    refuse_foreign,
)

PARCEL_BYTES_MIN = 65536  # smaller code is part of each chunk
NUMBERS = frozenset((int, float, bool, type(None)))
ATOMS = NUMBERS | {str}


class Code(NamedTuple):
    """A function, or an initializer with its arguments.

    Attributes:
        data: The pickle, or the key of the parcel that has it.
        parcels: The keys of all parcels that it needs.
        copy_id: Distinguishes users that must not share an unpickled copy.
        is_fresh: Whether each call gets its own copy.
    """

    data: bytes | str
    parcels: tuple[str, ...] = ()
    copy_id: bytes = b""
    is_fresh: bool = False


class Stored(NamedTuple):
    """A pickle, or None if it is the first buffer, and each buffer's parcel and index in that."""

    stream: bytes | None
    places: tuple[tuple[str, int], ...]


class Retained(NamedTuple):
    """A value that a node unpickles once for a pool.

    Attributes:
        stored: The pickle of the value and its classes (pool_code.py).
        slot: The name that its versions have in common.
        parcels: The keys of all parcels that it needs.
    """

    stored: Stored
    slot: str
    parcels: tuple[str, ...]


class Chunk:
    """Calls of one function. Dask would search a tuple or a dataclass for its own tasks."""

    settings: bytes  # the pickle of the cluster's name and options, `retries` and `task_timeout`
    executor: bytes  # a random identifier
    initializer: Code | None
    function: Code
    calls: Sequence[Any]
    whole_length: int  # if not 0, `calls` has one encoded list of that many calls, for one node
    form: Any  # if not None, `calls` is the pickle or the `Source` of a batch (batches.py)
    name: str  # of an executor's function, for errors
    first: int  # the position of the first item in its map, or -1 for a single call
    revisions: list[tuple[str, int]]
    parcels: list[str]
    handles: set[LocalHandle]
    open_board: OpenBoard
    logs: Any  # the settings of the submitter's logging
    application: str  # names those of etcd that the submitter has open


class Reply:
    """The encoded outcomes of a chunk."""

    def __init__(self, outcomes: list[Any]) -> None:
        self.outcomes = outcomes
        self.notices: list[str] = []  # of retries, for the submitter's log
        self.records: list[bytes] = []  # that the nodes have logged

    def __sizeof__(self) -> int:  # Dask spills results by their size
        if NUMBERS.issuperset(map(type, self.outcomes)):
            return 32 * len(self.outcomes)
        return sum(32 if type(one) in NUMBERS else len(one) for one in self.outcomes)


def join_parts(parts: Parts) -> Any:
    """Return a pickle and its buffers as one encoded value, which shares no memory with them."""
    return parts[0] if len(parts) == 1 else pack(parts)


def decode(encoded: Any) -> Any:
    """Unpickle a result of `join_parts`. The receiver may change its arrays."""
    if type(encoded) is bytes:
        return pickle.loads(encoded)
    is_usable = encoded.flags.writeable and encoded.ctypes.data % 16 == 0
    return unpack(encoded if is_usable else encoded.copy())


def decode_call(encoded: Any) -> dict[str, Any]:
    """Unpickle one call."""
    args, kwargs = decode(encoded)
    return {"args": args, "kwargs": kwargs}


def decode_whole(encoded: Any, revisions: list[tuple[str, int]]) -> list[dict[str, Any]]:
    """Unpickle the calls of a chunk that runs on one copy."""
    observe_revisions(revisions)
    return [{"args": row, "kwargs": {}} for row in decode(encoded)]


def run_call(function: Callable[..., Any], _state: object, call: Any) -> Any:
    """Run an encoded call on a node, and return its encoded outcome."""
    try:
        if type(call) is list:
            call, revisions = call
            observe_revisions(revisions)
        if (kind := type(call)) in ATOMS:
            result = function(call)
        elif kind is tuple:
            result = function(*call)
        else:
            args, kwargs = call.values() if kind is dict else decode(call)
            result = function(*args, **kwargs)
        if not (revisions := observed_revisions()) and type(result) in ATOMS:
            return result
        return encode_result(result, revisions)
    except BaseException as error:  # SystemExit would terminate the engine's worker
        note_failure()
        return encode_failure(error)


def encode_result(result: Any, revisions: list[tuple[str, int]], extension: Any = None) -> Any:
    """Encode a result as an outcome."""
    dump = partial(pickled, extension=extension)
    parts = split_value(dump, (True, result, revisions), LARGE_BYTES)
    if b"dsm_native" in parts[0] and MARK.encode() in parts[0]:
        handles: set[LocalHandle | None] = set()

        def observe(value: Any) -> Any:
            handles.add(describe_handle(value))
            return NotImplemented

        encoded = join_parts(split_value(partial(dump, observer=observe), result, LARGE_BYTES))
        checked = Deferred(_decode_with_handles, encoded, handles - {None})
        return pickle.dumps((True, checked, revisions), 5)
    return join_parts(parts)


def _decode_with_handles(encoded: Any, handles: set[LocalHandle]) -> Any:
    refuse_foreign(handles)
    return decode(encoded)


def encode_failure(error: BaseException) -> bytes:
    """Encode an exception as an outcome."""
    return pickle.dumps((False, failure(error), observed_revisions()))


def decode_outcome(outcome: Any) -> Any:
    """Return the result of a call, or raise its exception."""
    if type(outcome) in ATOMS:
        return outcome
    succeeded, value, revisions = decode(outcome)
    observe_revisions(revisions)
    if succeeded:
        return value
    raise failure_of(*value)


class Deferred:
    """An object that unpickles as the result of `load(*arguments)`."""

    def __init__(self, load: Callable[..., Any], *arguments: Any) -> None:
        self._reduction = load, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction
