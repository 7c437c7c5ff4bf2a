"""Encodes functions and arguments in the submitter, and groups the calls of a map into chunks."""

from __future__ import annotations

import itertools
import pickle
import sys
from collections.abc import Iterable, Iterator, Sequence
from concurrent import futures
from functools import partial
from posix import urandom
from typing import Any, NamedTuple, cast

from dsm_native._native.frozen.frozen import View
from dsm_native._native.tasks.payload import checksum
from dsm_native._native.tasks.worker_channel import GROUP_MAX
from dsm_native._tasks.scheduling.broadcasts import Broadcast
from dsm_native._tasks.scheduling.payloads import LARGE_BYTES
from dsm_native._tasks.shipping.functions import LARGE_MAX, fingerprint, has_state
from dsm_native._tasks.shipping.namespaces import name_of
from dsm_native._tasks.shipping.packing import Parts, split_value
from dsm_native._tasks.shipping.pickling import pickle_for_host, pickled
from dsm_native._tasks.shipping.sharing import is_mutable, share_mutable_object
from dsm_native.exceptions import UsageError
from dsm_native.scale.batches import Form
from dsm_native.scale.engines import Engine
from dsm_native.scale.frozen_parcels import reduce_frozen
from dsm_native.scale.local_handles import LocalHandle, describe_handle
from dsm_native.scale.messages import (
    ATOMS,
    NUMBERS,
    PARCEL_BYTES_MIN,
    Code,
    Deferred,
    decode,
    join_parts,
)
from dsm_native.scale.parcels import Parcel, load_private, load_shared

CALLS_MAX, BYTES_MAX = 1000, 1 << 20  # per chunk
INLINE_BYTES_MAX = 1 << 25  # of one call. The engines copy a chunk several times on its way.
CHUNKS_PER_SLOT = 4  # so that all slots finish at about the same time


class Needs:
    """Pickles values, and collects the parcels and the local handles within them."""

    def __init__(self, engine: Engine, *others: Needs, copies_frozen: bool = False) -> None:
        self._engine, self._copies_frozen = engine, copies_frozen
        self.call_bytes = 0  # of the results of `encode_value`, with their new parcels
        self.parcels: dict[str, Parcel] = {}
        self.handles: set[LocalHandle] = set()
        for other in others:
            self._add(other)

    def _add(self, other: Needs) -> None:
        self.parcels |= other.parcels
        self.handles |= other.handles

    def _observe(self, value: Any) -> Any:
        if type(value) is Broadcast:
            parcel = value.get_stored()
            if type(parcel) is Parcel and parcel.client is self._engine.client:
                self.parcels[parcel.key] = parcel
                self._add(parcel.needs)
                return load_shared, (parcel.key,)
        elif issubclass(type(value), View) and not self._copies_frozen:
            return reduce_frozen(self._engine, value, self)
        elif handle := describe_handle(value):
            self.handles.add(handle)
        return NotImplemented

    def split(self, value: Any, bytes_min: int = LARGE_BYTES, **options: Any) -> Parts:
        """Pickle a part of a call. The options are those of `pickled`."""
        dump = partial(pickle_for_host, observer=self._observe, **options)
        return split_value(dump, value, bytes_min)

    def publish(self, value: Any) -> Parcel:
        """Publish a value whose arrays are all read-only in the calls."""
        parts = split_value(partial(pickled, observer=self._observe, is_remote=True), value)
        return Parcel(self._engine, parts, self)

    def encode_code(self, code: Any, *, has_own_copy: bool = False, is_reused: bool = True) -> Code:
        """Encode a function, or an initializer with its arguments. Many chunks may reuse it."""
        limit = PARCEL_BYTES_MIN if is_reused else INLINE_BYTES_MAX
        data, *buffers = parts = self.split(code, limit)
        if buffers or len(data) >= limit:
            data = self.add_parcel(parts).key
        return Code(data, tuple(self.parcels), urandom(16) if has_own_copy else b"")

    def encode_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Encode the arguments of one call."""
        refuse_futures((*args, *kwargs.values()))
        return self.encode_value((args, kwargs))

    def encode_value(self, value: Any) -> Any:
        """Encode a value that one node reads with `decode`."""
        parts = self.split(value)
        self.call_bytes += (size := sum(map(len, parts)))
        if size < INLINE_BYTES_MAX:
            return join_parts(parts)
        return pickle.dumps(Deferred(load_private, self.add_parcel(parts).key), 5)

    def add_parcel(self, parts: Parts, known: Parcel | None = None) -> Parcel:
        """Add and return a parcel with these parts, which is `known` or else a new one."""
        parcel = known or Parcel(self._engine, parts, None)
        self.parcels[parcel.key] = parcel
        return parcel


class SentFunctions:
    """Encodes the functions of one executor. Any thread may use it.

    An unchanged function has the same `Code`, by which the nodes retain it. The latest version of a
    large one therefore keeps its parcel.
    """

    def __init__(self) -> None:
        self._known: tuple[Any, Any, Code, set[LocalHandle]] | None = None
        self._large: dict[Any, tuple[Any, Parcel | None]] = {}  # with its digest; the oldest first

    def encode(self, function: Any, needs: Needs, is_mapped: bool) -> Code:
        """Encode the function of a map or a single call, and add what it needs."""
        if has_state(function):
            return needs.encode_code(function, is_reused=is_mapped)
        known, signature = self._known, fingerprint(function)
        if known is not None and known[0] is function and known[1] == signature:
            needs.handles |= known[3]
            return known[2]
        parcel_count = len(needs.parcels)
        code = self._encode_by_content(function, needs, is_mapped)
        is_small = len(code.data) < PARCEL_BYTES_MIN and len(needs.parcels) == parcel_count
        if signature is not None and is_small:
            self._known = function, signature, code, set(needs.handles)
        return code

    def _encode_by_content(self, function: Any, needs: Needs, is_mapped: bool) -> Code:
        parts = needs.split(function, PARCEL_BYTES_MIN)
        if (size := sum(map(len, parts))) < PARCEL_BYTES_MIN:
            return Code(parts[0], tuple(needs.parcels))
        slot = name_of(function), getattr(function, "__code__", None)
        digest = [(len(part), checksum(part)) for part in parts]
        earlier, parcel = self._large.pop(slot, (digest, None))
        if earlier == digest or is_mapped or size >= INLINE_BYTES_MAX:
            is_reusable = earlier == digest and parcel is not None and parcel.is_published()
            parcel = needs.add_parcel(parts, parcel if is_reusable else None)
            data: bytes | str = parcel.key
        else:  # it may change before each call, and a message is then faster
            parcel, data = None, pickle.dumps(Deferred(decode, join_parts(parts)), 5)
        self._large[slot] = digest, parcel
        for old in [*self._large.copy()][:-LARGE_MAX]:
            self._large.pop(old, None)
        return Code(data, tuple(needs.parcels))


def list_future_types() -> tuple[Any, ...]:
    """Return the classes of futures for `issubclass`. That of Ray's references is last."""
    of_dask = getattr(sys.modules.get("distributed"), "Future", ())
    return futures.Future, of_dask, getattr(sys.modules.get("ray"), "ObjectRef", ())


def refuse_futures(arguments: Iterable[Any]) -> None:
    """Raise UsageError for a future or a reference, which a node could not resolve."""
    future_types = list_future_types()
    for kind in map(type, arguments):
        if issubclass(kind, future_types):
            is_ray = issubclass(kind, future_types[-1])
            name = "a Ray reference" if is_ray else "a future"
            raise UsageError(
                f"cannot submit a call with {name} as an argument: HostsExecutor does not support "
                f"dependencies; pass {'ray.get(reference)' if is_ray else 'future.result()'}, or "
                "pool.broadcast(value) for a value that many calls use"
            )


class Calls(NamedTuple):
    """The encoded calls of one chunk. See `Chunk` for the last three fields."""

    calls: Sequence[Any]
    needs: Needs
    whole_length: int = 0
    form: Form | None = None
    first: int = -1

    @property
    def length(self) -> int:
        """The number of calls."""
        return self.whole_length or len(self.calls)


def choose_size(count: int, slots: int) -> int:
    """Return the default number of calls in each chunk of a map."""
    return min(max(count // (CHUNKS_PER_SLOT * slots), 1), CALLS_MAX)


def encode_chunks(engine: Engine, items: Iterable[Any], star: bool, size: int) -> Iterator[Calls]:
    """Encode each item when it is yielded. A chunk of large items ends early."""
    start = 0
    while type(items) in (range, list):  # slices of numbers need no step per item
        numbers = cast(Sequence[Any], items)[start : start + size]
        if not numbers:
            return
        if not (type(items) is range or NUMBERS.issuperset(map(type, numbers))):
            break
        yield Calls(numbers, Needs(engine))
        start += len(numbers)

    rest: Iterator[Any] = itertools.islice(items, start, None)
    while True:
        calls, needs, length = [], Needs(engine), 0
        for item in itertools.islice(rest, size):
            if NUMBERS.issuperset(map(type, item)) if star else type(item) in NUMBERS:
                calls.append(item)
                continue
            row = item if star else (item,)
            is_plain = ATOMS.issuperset(map(type, row))
            if is_plain and (row_bytes := sum(map(sys.getsizeof, row))) < INLINE_BYTES_MAX:
                calls.append(item)
                length += row_bytes
            else:
                calls.append(needs.encode_call(row, {}))
            if length + needs.call_bytes > BYTES_MAX:
                break
        if not calls:
            return
        yield Calls(calls, needs)


def divide_chunks(chunks: Iterable[Calls], size: int) -> Iterator[Calls]:
    """Divide the chunks of an iterator, whose length is known only once it is encoded."""
    for chunk in chunks:
        calls = iter(chunk.calls)
        while part := list(itertools.islice(calls, size)):
            yield Calls(part, chunk.needs)


def number_chunks(chunks: Iterable[Calls]) -> Iterator[Calls]:
    """Give each chunk the position of its first call in the map."""
    first = 0
    for chunk in chunks:
        yield chunk._replace(first=first)
        first += chunk.length


def encode_chosen_chunks(
    engine: Engine, function: Any, items: Iterable[Any], star: bool, size: int
) -> Iterator[Calls]:
    """Encode chunks of a size that the program has chosen. Split them only if it cannot tell."""
    has_state = is_mutable(function)
    if type(items) is range and not has_state:
        yield from encode_chunks(engine, items, star, min(size, GROUP_MAX))
        return
    items = iter(items)
    while chunk := list(itertools.islice(items, min(size, GROUP_MAX))):
        if size > 1 and (has_state or share_mutable_object(chunk)):
            rows, needs = chunk if star else list(zip(chunk)), Needs(engine)
            refuse_futures(itertools.chain.from_iterable(rows))
            yield Calls([needs.encode_value(rows)], needs, len(rows))
        else:
            yield from encode_chunks(engine, chunk, star, size)
