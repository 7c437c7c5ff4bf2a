"""Joins the encoded arguments of a call with the encoded results of its futures.

The submitter only pickles a list of the parts. The node decodes each of them, so a result is never
unpickled in between, and its large buffers stay where the task that produced them stored them.
"""

from __future__ import annotations

import pickle
from functools import lru_cache
from typing import Any, NamedTuple

from dsm_native._native.tasks.mailbox import CALL, PLAIN, SPLIT_CALL
from dsm_native.attached import current
from dsm_native.tasks.payloads import INLINE_BYTES, Encoded, Payloads
from dsm_native.tasks.reuse import map_argument
from dsm_native.tasks.spill import SpillFile

Position = int | str  # the index or keyword of an argument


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
        joined: Any = _fill(call.payload, parts)
    else:
        spill = None if payloads.spill is None else payloads.spill.address
        joined = _Join(spill, call.payload, call.codec, parts, read_only)
    data = pickle.dumps(joined, 5)
    if len(data) <= INLINE_BYTES:
        return data, CALL, ()
    return payloads.pack(data, [], CALL, SPLIT_CALL)


def _fill(call: Any, parts: list[Any]) -> tuple[list[Any], dict[str, Any]]:
    args, kwargs = list(call[0]), dict(call[1])
    for value, _, positions in parts:
        for position in positions:
            (args if type(position) is int else kwargs)[position] = value
    return args, kwargs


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
    decode = _payloads_of(current()._handle, spill).decode
    own = _in_place if read_only else map_argument
    decoded = [
        (value if codec == PLAIN else decode(codec, value, own), PLAIN, positions)
        for value, codec, positions in parts
    ]
    return _fill(call if call_codec == PLAIN else decode(call_codec, call), decoded)
