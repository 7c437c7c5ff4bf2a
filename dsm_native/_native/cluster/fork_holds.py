"""Keeps the named objects that a forked child inherits open until the child has opened them itself.

A child joins a cluster on first use, and until then only its parent marks these objects as open. A
pipe reports when that is no longer needed. The child holds the write end until it joins, runs
another program or exits, and its own children inherit it. The parent polls the read end.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from collections.abc import Iterable

PIPES_MAX = 32  # the objects of further children stay open until this process closes the cluster


class PipeEnd:
    """A descriptor that the program may close and reuse, as daemons do."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._inode = os.fstat(descriptor).st_ino

    def _is_ours(self) -> bool:
        with contextlib.suppress(OSError):
            info = os.fstat(self._descriptor)
            return stat.S_ISFIFO(info.st_mode) and info.st_ino == self._inode
        return False

    def read(self, size: int) -> bytes | None:
        """Return the available bytes, b"" if the pipe has no writer, or else None."""
        with contextlib.suppress(OSError):
            return os.read(self._descriptor, size) if self._is_ours() else None
        return None

    def write(self, message: bytes) -> None:
        """Write a short message, unless the program has closed the descriptor."""
        if self._is_ours():
            os.write(self._descriptor, message)

    def close(self) -> None:
        """Close the descriptor, unless the program has done that."""
        if self._is_ours():
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class ForkHolds:
    """The records that one handle keeps open for children. Safe for any thread and finalizer."""

    KEY = "fork holds"  # in `Handle.kept`

    def __init__(self) -> None:
        self._held: dict[PipeEnd, frozenset[int]] = {}  # by read end
        self._permanent: set[int] = set()
        self._write_ends: list[tuple[int, PipeEnd]] = []  # with the id of the forking thread

    def add(self, records: Iterable[int]) -> None:
        """Hold the records for the child that this thread is about to fork."""
        if len(self._held) < PIPES_MAX:
            with contextlib.suppress(OSError):
                read_end, write_end = map(PipeEnd, os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK))
                self._write_ends.append((threading.get_native_id(), write_end))
                self._held[read_end] = frozenset(records)
                return
        self._permanent.update(records)

    def finish_fork(self) -> None:
        """Close the write end in the parent."""
        for entry in self._write_ends.copy():
            if entry[0] == threading.get_native_id():
                self._write_ends.remove(entry)
                entry[1].close()

    def pop_expired(self) -> list[int]:
        """End the holds that no child needs any more, and return their records."""
        records: list[int] = []
        for read_end in self._held.copy():
            if read_end.read(1) == b"" and (held := self._held.pop(read_end, None)) is not None:
                records += held
                read_end.close()
        return records

    def __contains__(self, record: int) -> bool:
        holds = self._held.copy().values()
        return record in self._permanent or any(record in held for held in holds)

    def close(self) -> None:
        """Close all descriptors. In a child, this ends the holds of its parent."""
        for end in [*self._held, *(end for _, end in self._write_ends)]:
            end.close()
