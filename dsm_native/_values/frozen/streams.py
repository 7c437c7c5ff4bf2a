"""Prepares the iterable of a streamed build, and reports its progress."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from operator import length_hint
from typing import Any

from dsm_native._base.progress import Bar, one_by_one
from dsm_native._native.frozen.frozen import FrozenList
from dsm_native.exceptions import ArgumentTypeError


@contextlib.contextmanager
def open_stream(value: Any, kind: type, progress: Any) -> Iterator[tuple[Any, type | None]]:
    """Give the `value` and the `stream` for `write_image`, as the frozen containers choose them."""
    if not isinstance(value, Iterable) and not hasattr(value, "__getitem__"):
        remedy = "call it first" if callable(value) else "yield the items, or omit stream"
        raise ArgumentTypeError(
            f"cannot freeze a {type(value).__name__} with stream={kind.__name__}: it is not "
            f"iterable; {remedy}"
        )
    if kind is list and type(value) is tuple:
        value = list(value)
    with contextlib.ExitStack() as stack:
        if progress is True:
            progress = stack.enter_context(Bar(length_hint(value), "items")).advance
        elif progress:
            progress = one_by_one(progress)
        if type(value) is kind or (kind is list and type(value) is FrozenList):
            yield value, None  # its items cannot change, so their common parts are stored once
            if progress:
                progress(length_hint(value))
            return
        items = value
        if kind is dict and hasattr(value, "keys"):
            items = ((key, value[key]) for key in value.keys())  # noqa: SIM118
        yield _count_items(items, progress) if progress else items, kind


def _count_items(items: Iterable[Any], advance: Callable[[int], None]) -> Iterator[Any]:
    for item in items:
        yield item
        advance(1)
