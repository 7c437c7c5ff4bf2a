"""Reads the rows of an SQLite query as of one instant, in level memory.

A scan reads ahead by one batch, so a small one needs its connection only briefly. A large one holds
a read transaction. That must not cross a fork, and it makes the write-ahead log grow with each
write. Before either, the scan therefore moves its remaining rows to an unnamed file.
"""

from __future__ import annotations

import collections
import contextlib
import marshal
import os
import sqlite3
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from operator import length_hint
from typing import Any

from dsm_native._base.per_process import PerProcess

BATCH_BYTES = 4 << 20
_ROW_BYTES = 64  # of the Python objects, besides their data

_Batch = list[tuple[Any, ...]]
# A forked child ignores the scans that other threads have started just before the fork.
_open_scans: PerProcess[weakref.WeakValueDictionary[int, Scan]]
_open_scans = PerProcess(weakref.WeakValueDictionary)


class Scan:
    """The result of a query. Iterate over it once.

    Args:
        path: The database file.
        cursor: The executed query, on a connection that no other code uses.
        release: Receives that connection after the last row.
    """

    def __init__(
        self, path: str, cursor: sqlite3.Cursor, release: Callable[[sqlite3.Connection], None]
    ) -> None:
        self.path, self._cursor, self._lock = path, cursor, threading.RLock()
        # Each entry has rows, their size and offset in the file, or the error that ended the query.
        self._ahead: collections.deque[_Batch | tuple[int, int] | BaseException]
        self._ahead, self._file = collections.deque(), -1
        self._finish = weakref.finalize(self, _close_cursor, cursor, release)
        self._finish.atexit = False  # an exit handler may still read
        _open_scans.get()[id(self)] = self
        with self._lock:
            self._fetch()

    def _fetch(self) -> None:
        if not self._finish.alive:
            return
        rows: _Batch = []
        self._ahead.append(rows)
        size = 0
        try:
            for row in self._cursor:
                rows.append(row)
                size += _ROW_BYTES + sum(map(length_hint, row))
                if size >= BATCH_BYTES:
                    return
        except sqlite3.Error as error:
            if self._finish.alive:  # or else a signal handler or finalizer has read the other rows
                self._ahead.append(error)
        self._finish()
        _open_scans.get().pop(id(self), None)

    def detach(self) -> None:
        """End the transaction. The rows stay in memory if the disk cannot hold them."""
        with self._lock:
            with contextlib.suppress(OSError):
                self._spool()
            while self._finish.alive:
                self._fetch()

    def _spool(self) -> None:
        if self._finish.alive and self._file < 0:
            with tempfile.TemporaryFile(dir=os.path.dirname(self.path)) as file:
                self._file = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._file).atexit = False
        while self._finish.alive:
            self._fetch()
            if isinstance(rows := self._ahead[-1], list):
                data, offset = marshal.dumps(rows), os.fstat(self._file).st_size
                if os.pwrite(self._file, data, offset) == len(data):
                    self._ahead[-1] = len(data), offset

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        while True:
            with self._lock:
                if not self._ahead:
                    self._fetch()
                if not self._ahead:
                    return
                batch = self._ahead.popleft()
            if isinstance(batch, BaseException):
                raise batch
            yield from batch if type(batch) is list else marshal.loads(os.pread(self._file, *batch))


def _close_cursor(cursor: sqlite3.Cursor, release: Callable[[sqlite3.Connection], None]) -> None:
    cursor.close()
    release(cursor.connection)


def detach_scans(path: str | None = None) -> None:
    """End this process's read transactions on one file, or on all."""
    for reference in _open_scans.get().valuerefs():
        if (scan := reference()) is not None and path in (None, scan.path):
            scan.detach()
