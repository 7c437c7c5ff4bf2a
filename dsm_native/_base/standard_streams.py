"""Keeps closed, unwritable or locked standard streams from harming shared memory and workers."""

from __future__ import annotations

import io
import os
import sys
from _thread import get_ident
from collections.abc import Iterator
from contextlib import contextmanager, suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_resetting: set[int] = set()  # the threads within `resetting_forked_buffers`


def fill_closed_streams() -> None:
    """Open /dev/null in place of closed streams, so that no later file gets a library's output."""
    with suppress(OSError):
        while (number := os.open(os.devnull, os.O_RDWR)) <= 2:
            os.set_inheritable(number, True)
        os.close(number)


def move_above_streams(number: int) -> int:
    """Move a new descriptor that has taken the number of a closed stream."""
    if not 0 <= number <= 2:
        return number
    import fcntl

    try:
        return fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, 3)
    finally:
        os.close(number)
        fill_closed_streams()


def _list_streams(kind: type) -> set[Any]:
    """Return the open standard streams that have this kind of buffer."""
    found = set()
    for stream in map(vars(sys).get, ("stdin", "stdout", "stderr", "__stdout__", "__stderr__")):
        with suppress(ValueError):  # it is detached
            if type(stream) is io.TextIOWrapper and not stream.closed:
                found.add(stream)
    return {stream for stream in found if type(stream.buffer) is kind}


def _try_flush(stream: Any) -> bool:
    try:
        stream.flush()
    except (OSError, ValueError, RuntimeError):
        return False
    return True


def _discard_output(stream: Any) -> None:
    with suppress(AttributeError):
        stream.buffer.raw.write = len  # `io` has no method for this
        _try_flush(stream)
        del stream.buffer.raw.write


@contextmanager
def dropping_unwritable_output() -> Iterator[None]:
    """Discard what the block cannot write. Each later `Process.start` would raise that error."""
    emptied = [*filter(_try_flush, _list_streams(io.BufferedWriter))]
    yield
    for stream in emptied:
        if not _try_flush(stream):
            _discard_output(stream)


@contextmanager
def resetting_forked_buffers() -> Iterator[None]:
    """Give a child of this thread empty, unlocked buffers. Other threads may be using them."""
    _resetting.add(thread := get_ident())
    try:
        yield
    finally:
        _resetting.discard(thread)


def _reset_in_child() -> None:
    is_wanted = get_ident() in _resetting
    _resetting.clear()
    if is_wanted:
        outputs = _list_streams(io.BufferedWriter)
        for stream in outputs | _list_streams(io.BufferedReader):
            buffer = stream.buffer  # its size decides which writes to a pipe are atomic
            buffer.__init__(buffer.raw, buffer.__sizeof__() - object.__sizeof__(buffer))
        for stream in outputs:
            _discard_output(stream)  # the text layer has a buffer too


os.register_at_fork(after_in_child=_reset_in_child)
