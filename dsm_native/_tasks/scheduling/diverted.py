"""Lists the results that wait in the temporary file, and retains them for forked children.

A child may read any finished future, even after its parent has done so. It inherits the write end
of a pipe, which closes once the child and its descendants have exited or called `exec`. The parent
retains the records until then. Any thread may call.
"""

from __future__ import annotations

import contextlib
import functools
import os
from _thread import get_ident
from typing import Any

from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native.arrays.files import OwnedDescriptor
from dsm_native._native.weak_set import WeakSet
from dsm_native._tasks.scheduling.spill import Record

diverted_results: WeakSet[Record] = WeakSet()  # that are not decoded yet
_inherited: dict[OwnedDescriptor, list[Any]] = {}  # by the read end of a pipe
_unwatched: list[Any] = []  # inherited without a pipe, and therefore never released
_write_ends: dict[tuple[int, int], OwnedDescriptor] = {}  # by the process and thread that forks


def add_diverted(record: Record) -> None:
    """List a result for as long as its record exists."""
    _watch_forks()
    diverted_results.add(record)


def release_inherited() -> None:
    """Release the records that no child can read any more."""
    for read_end in list(_inherited):
        with contextlib.suppress(OSError):  # the read would block while a child is alive
            if read_end.is_open() and not os.read(read_end.number, 1):
                _inherited.pop(read_end, None)


@functools.cache
def _watch_forks() -> None:
    os.register_at_fork(before=_retain_for_child, after_in_parent=_close_write_end)


def _retain_for_child() -> None:
    release_inherited()
    if held := [record.held for record in list(diverted_results)]:
        try:
            ends = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            read_end, write_end = (OwnedDescriptor(move_above_streams(end)) for end in ends)
        except OSError:
            _unwatched.extend(held)
        else:
            _write_ends[os.getpid(), get_ident()] = write_end
            _inherited[read_end] = held


def _close_write_end() -> None:
    _write_ends.pop((os.getpid(), get_ident()), None)
