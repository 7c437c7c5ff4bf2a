"""Finds the futures among the arguments of a call, and puts their results in their places.

For a task, the submitter only pickles a list of the encoded parts. The node decodes each of them,
so a result is never unpickled in between, and its large buffers stay where they were stored.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from concurrent.futures import Future
from functools import lru_cache
from typing import Any, NamedTuple

from dsm_native._native.tasks.mailbox import CALL, PLAIN, SPLIT_CALL
from dsm_native._store.attached import require_own
from dsm_native._tasks.scheduling.payloads import INLINE_BYTES, Encoded, Payloads
from dsm_native._tasks.scheduling.reuse import map_argument
from dsm_native._tasks.scheduling.spill import SpillFile

Position = int | str  # the index or keyword of an argument
Sources = dict[Future[Any], list[Position]]


def take_futures(
    args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Sources, tuple[Any, ...], dict[str, Any]]:
    """Return the futures among the arguments, and the arguments with None in their places."""
    sources: Sources = {}
    for index, value in enumerate(args):
        if issubclass(type(value), Future):
            sources.setdefault(value, []).append(index)
    for keyword, value in kwargs.items():
        if issubclass(type(value), Future):
            sources.setdefault(value, []).append(keyword)
    if not sources:
        return sources, args, kwargs
    if len(args) == 1 and not kwargs:  # a link of a chain
        return sources, (None,), {}
    arguments, keywords = fill_inputs(args, kwargs, [(None, places) for places in sources.values()])
    return sources, tuple(arguments), keywords


def fill_inputs(
    args: Iterable[Any], kwargs: dict[str, Any], inputs: Iterable[tuple[Any, list[Position]]]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments with each value at the positions that `take_futures` has reported."""
    arguments, keywords = list(args), dict(kwargs)
    for value, positions in inputs:
        for position in positions:
            if isinstance(position, int):
                arguments[position] = value
            else:
                keywords[position] = value
    return arguments, keywords


class Input(NamedTuple):
    """An encoded value. Its buffers stay stored as long as `held` is referenced."""

    payload: Any
    codec: int
    held: Any = None


class _Join:
    def __init__(self, *parts: Any) -> None:
        self._parts = parts

    def __reduce__(self) -> tuple[Any, ...]:
        return _decode_call, self._parts


def join_call(
    payloads: Payloads, call: Input, inputs: list[tuple[Input, list[Position]]], read_only: bool
) -> Encoded:
    """Encode a call in which each input takes the place of the arguments at its positions."""
    parts = [(value.payload, value.codec, positions) for value, positions in inputs]
    if call.codec == PLAIN and not any(codec for _, codec, _ in parts):
        args, kwargs = call.payload
        joined: Any = fill_inputs(args, kwargs, [(value, places) for value, _, places in parts])
    else:
        spill = None if payloads.spill is None else payloads.spill.address
        joined = _Join(spill, call.payload, call.codec, parts, read_only)
    data = pickle.dumps(joined, 5)
    if len(data) <= INLINE_BYTES:
        return data, CALL, ()
    return payloads.pack(data, [], CALL, SPLIT_CALL)


@lru_cache(maxsize=64)
def _payloads_of(handle: Any, spill: Any) -> Payloads:
    payloads = Payloads(handle)
    payloads.spill = spill and SpillFile(*spill)
    return payloads


def _in_place(_key: bytes, view: memoryview) -> memoryview:
    return view


def _decode_call(
    spill: Any, call: Any, call_codec: int, parts: list[Any], read_only: bool
) -> tuple[list[Any], dict[str, Any]]:
    decode = _payloads_of(require_own()._handle, spill).decode
    own = _in_place if read_only else map_argument
    decoded = [
        (value if codec == PLAIN else decode(codec, value, own), positions)
        for value, codec, positions in parts
    ]
    args, kwargs = call if call_codec == PLAIN else decode(call_codec, call)
    return fill_inputs(args, kwargs, decoded)
