"""Joins the consecutive lines of workers for one file or stream into one write.

A write releases the GIL several times. Beside a thread that computes, each release costs 5 ms, so
single writes would handle only about 50 lines per second. The lines belong to the thread that has
deferred them, which must call `flush_lines` before it reports them as handled.
"""

from __future__ import annotations

import bisect
import itertools
import threading
from collections.abc import Callable
from typing import NamedTuple

from dsm_native._base.threads import guarded

PIPE_BYTES = 4096  # the longest write to a pipe that no other process interrupts


class Destination(NamedTuple):
    """A handler or a sink."""

    key: object
    file: object  # the lines for one file stay in order, and all streams count as one file
    write: Callable[[list[str]], object]
    find_capacity: Callable[[], float]  # the bytes that one write may have, as before a rotation


class _Deferred(threading.local):
    def __init__(self) -> None:
        self.lines: dict[object, tuple[Destination, list[str], list[int]]] = {}  # with their sizes


_deferred = _Deferred()


def defer_line(destination: Destination, text: str, encoding: str) -> None:
    """Add a line. If the encoding lacks a character, write it alone, so that only it fails."""
    try:
        size = len(text.encode(encoding)) + 2  # with a line break
    except UnicodeError:
        flush_lines()
        destination.write([text])
        return
    if (earlier := _deferred.lines.get(destination.file)) and earlier[0].key != destination.key:
        flush_lines()
    _, texts, sizes = _deferred.lines.setdefault(destination.file, (destination, [], []))
    texts.append(text)
    sizes.append(size)


def _write_all(destination: Destination, texts: list[str], sizes: list[int]) -> None:
    ends, start = [0, *itertools.accumulate(sizes)], 0
    while start < len(texts):
        capacity = destination.find_capacity() if start + 1 < len(texts) else 0
        end = max(bisect.bisect_left(ends, ends[start] + capacity) - 1, start + 1)
        guarded(destination.write, texts[start:end], what="a logging handler")
        start = end


def flush_lines() -> None:
    """Write the lines that this thread has deferred."""
    if _deferred.lines:
        entries, _deferred.lines = _deferred.lines, {}
        for entry in entries.values():
            guarded(_write_all, *entry, what="a logging handler")
