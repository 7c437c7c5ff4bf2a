"""The message from the submitter to a host, and the general encoding of values and outcomes.

A worker handles only built-in types and arrays of bytes, so only the nodes and the submitter need
the program's classes. An outcome is `(succeeded, value, revisions)`. The type of an encoded value
says how it is stored:

    bytes                       a pickle
    ndarray                     a pickle with its large buffers (packing.py)
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dsm_native._etcd.application import observe_revisions, observed_revisions
from dsm_native._tasks.scheduling.outcomes import failure, failure_of
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.packing import Parts, pack, split_value, unpack
from dsm_native._tasks.shipping.pickling import pickled
from dsm_native.scale._boards import OpenBoard
from dsm_native.scale._local_handles import (
    MARK,
    LocalHandle,
    describe_handle,
    refuse_foreign,
)

PARCEL_BYTES_MIN = 65536  # a smaller value is part of each message
NUMBERS = frozenset((int, float, bool, type(None)))
ATOMS = NUMBERS | {str}


class Stored(NamedTuple):
    """A pickle, or None if it is the first buffer, and each buffer's parcel and index in that."""

    stream: bytes | None
    places: tuple[tuple[str, int], ...]


class Retained(NamedTuple):
    """A value that a node unpickles once for a pool.

    Attributes:
        stored: The pickle of the value and its classes (_pool_code.py).
        slot: The name that its versions have in common.
        parcels: The keys of all parcels that it needs.
        copy_id: Distinguishes users that must not share an unpickled copy.
    """

    stored: Stored
    slot: str
    parcels: tuple[str, ...]
    copy_id: bytes = b""


class Batch:
    """The work for one host. Dask would search a tuple or a dataclass for its own tasks."""

    settings: bytes  # the pickle of the cluster's name and options, `retries` and `task_timeout`
    session: bytes  # a random identifier
    task: bytes  # the pickled `Task` of _batches.py
    form: Any  # that of the task
    entries: Any  # their pickle, or its `Source`
    first: int  # the position of the first item in its map, or -1 for single calls
    limit_s: float  # after which the host starts no more entries
    interim: str  # the prefix of the board's keys for interim replies, if the submitter reads any
    revisions: list[tuple[str, int]]
    parcels: list[str]
    handles: set[LocalHandle]
    open_board: OpenBoard
    logs: Any  # the settings of the submitter's logging
    application: str  # names those of etcd that the submitter has open


def join_parts(parts: Parts) -> Any:
    """Return a pickle and its buffers as one encoded value, which shares no memory with them."""
    return parts[0] if len(parts) == 1 else pack(parts)


def decode(encoded: Any) -> Any:
    """Unpickle a result of `join_parts`. The receiver may change its arrays."""
    if type(encoded) is bytes:
        return pickle.loads(encoded)
    is_usable = encoded.flags.writeable and encoded.ctypes.data % 16 == 0
    return unpack(encoded if is_usable else encoded.copy())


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
