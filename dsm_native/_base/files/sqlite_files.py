"""An SQLite file as this process uses it: its journal, the wait for its locks, and its log's size.

A new local file gets a write-ahead log, and an existing one retains its journal. The log's index is
shared memory, which two hosts do not have, so any other file gets a rollback journal. There, a
reader blocks writers.

All connections of a process share one index. A child that has inherited a removed one cannot read
the file's current log, so a new process runs each of its queries.

`_native/sqlite/connections.pyx` owns the connections. Any thread may call any method.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import marshal
import os
import sqlite3
import weakref
from collections.abc import Callable, Iterable, Iterator
from operator import length_hint
from posix import urandom
from queue import Empty
from typing import Any, TypeVar

from dsm_native._base import threads
from dsm_native._base.files.file_systems import is_local, refresh_path
from dsm_native._native import steady_time as time
from dsm_native._native.sqlite.connections import Pool, Scan, Spool, was_forked_in_step
from dsm_native.exceptions import ForkedError

LOG_BYTES_MAX = 16 << 20
_POLL_S = 0.01  # between two reads of the log's size
_RETRY_S = 0.004  # at most
_TRIM_PAUSE_S = 1.0
_BUSY_ADVICE = (
    "Nothing was changed. Commit the transactions and finish the queries of the program's own "
    "connections to this file, also before a fork, or pass a longer timeout= to stores.SQLite"
)
_LEAVE_LOG = (
    # With this lock, SQLite recovers the log of an earlier release without shared memory.
    "PRAGMA locking_mode=EXCLUSIVE",
    # NFS caches that a name is missing, so another host could miss a journal that is recreated.
    "PRAGMA journal_mode=PERSIST",
    f"PRAGMA journal_size_limit={LOG_BYTES_MAX}",
    "PRAGMA locking_mode=NORMAL",
    "PRAGMA schema_version",  # a read releases the lock
)
# Writes each row as a tuple. It ends with None, or with a list that describes an error.
_READER = """
import marshal, sqlite3, sys
path, statement, values, timeout = marshal.load(sys.stdin.buffer)
try:
    for row in sqlite3.connect(path, timeout).execute(statement, values):
        marshal.dump(row, sys.stdout.buffer)
    marshal.dump(None, sys.stdout.buffer)
except sqlite3.Error as error:
    marshal.dump([type(error).__name__, str(error), vars(error)], sys.stdout.buffer)
"""

Result = TypeVar("Result")

_databases: weakref.WeakValueDictionary[str, Database] = weakref.WeakValueDictionary()
_recent_paths: collections.deque[str] = collections.deque(maxlen=8)


def open_database(path: str, find_python: Callable[[], str]) -> Database:
    """Return the object that all stores of a file share. See `Database`."""
    path = os.path.realpath(path)
    if (database := _databases.get(path)) is None:
        database = _databases.setdefault(path, Database(path, find_python))
        if path in _recent_paths.copy():
            database.linger()
        _recent_paths.append(path)
    database.close_if_replaced()
    return database


class Database:
    """Runs statements on one file. Its connections close when it is freed.

    Each `timeout` is the number of seconds to wait for the locks of other connections.
    `find_python` returns the path of an interpreter.
    """

    def __init__(self, path: str, find_python: Callable[[], str]) -> None:
        self._find_python = find_python
        self._folder, self._log = os.path.dirname(path), path + "-wal"
        self._is_local = _would_be_local(path)
        self._pool = Pool(path, self._is_local, () if self._is_local else _LEAVE_LOG)
        self._inode: int | None = None  # of the file that the connections have open
        self._next_poll_time, self._next_trim_time, self._next_trim_bytes = 0.0, 0.0, 0

    def __del__(self) -> None:
        if hasattr(self, "_pool"):  # Ctrl-C may have interrupted the constructor
            self._pool.close()

    def linger(self) -> None:
        """Stay open until the next garbage collection, for a program that reopens the file often.

        The last connection writes the log back and removes it, which takes longer than a commit.
        """
        self._cycle = self

    def close_if_replaced(self) -> None:
        """Close the connections to a deleted file, before a new file takes over its log's index."""
        if not self._is_local:
            refresh_path(self._folder)  # another host may also have left a journal or a log
        if self._inode and self._read_inode() != self._inode:
            self._pool.detach_scans()
            self._pool.close()

    def _read_inode(self) -> int | None:
        try:
            return os.stat(self._pool.path).st_ino
        except OSError:
            return None

    def adopt_file(self, timeout: float) -> None:
        """Note which file is open, and give a local one that is still empty a write-ahead log."""
        self._inode = self._read_inode()
        if self._is_local and self.query("PRAGMA page_count", (), timeout) == [(0,)]:
            self.query("PRAGMA journal_mode=WAL", (), timeout)

    def query(self, statement: str, values: tuple[Any, ...], timeout: float) -> list[Any]:
        """Return the rows that a statement finds."""
        try:
            return _retry(timeout, self._pool.query, statement, values)
        except ForkedError as error:
            return [*self._query_elsewhere(statement, values, timeout, error)]

    def _query_elsewhere(
        self, statement: str, values: tuple[Any, ...], timeout: float, refusal: ForkedError
    ) -> Iterator[Any]:
        """Yield the rows that a new process finds. Raise `refusal` if there can be none."""
        if was_forked_in_step():
            raise refusal
        from subprocess import PIPE, Popen

        try:
            command = [self._find_python(), "-ISc", _READER]
            with Popen(command, stdin=PIPE, stdout=PIPE, start_new_session=True) as reader:
                assert reader.stdin is not None
                assert reader.stdout is not None
                try:
                    with reader.stdin:
                        marshal.dump((self._pool.path, statement, values, timeout), reader.stdin)
                    while type(row := marshal.load(reader.stdout)) is tuple:
                        yield row
                except BaseException:
                    reader.kill()
                    raise
        except (OSError, EOFError) as cause:
            raise refusal from cause
        if row is not None:
            error = getattr(sqlite3, row[0])(row[1])
            vars(error).update(row[2])
            raise error from None

    def change(self, statement: str, values: tuple[Any, ...], timeout: float) -> int:
        """Commit a statement, and return the number of rows that it has changed."""
        self._pool.detach_scans()  # the log cannot restart during a read transaction
        count = _retry(timeout, self._pool.change, statement, values)
        self._trim_log(values)
        return count

    def collect(self, rows: Iterable[tuple[Any, ...]], width: int, *, spills: bool) -> Spool:
        """Read all rows for `change_many`. With `spills`, that takes level memory."""
        spool = Spool(self._folder if spills else None, width)
        spool.extend(rows)
        return spool

    def change_many(self, statement: str, rows: Spool | Scan, timeout: float) -> None:
        """Run a statement for each row, in one transaction."""
        self._pool.detach_scans()
        _retry(timeout, self._pool.change_many, statement, rows)
        self._trim_log(())

    def copy_rows(self, statement: str, start_loop: Callable[[], Loop], timeout: float) -> None:
        """Run a statement for each row of a new loop, in one transaction."""
        loop = start_loop()
        self.change_many(statement, loop.scan, timeout)

    def _trim_log(self, values: tuple[Any, ...]) -> None:
        """Empty a large log. SQLite's own checkpoint yields to other calls, and frees no space."""
        if not self._is_local or (now := time.monotonic()) < self._next_poll_time:
            return  # after a `stat`, Linux updates the file's times, which slows the next commit
        self._next_poll_time = now + _POLL_S
        # A large value may stay, because overwriting it is faster than appending the next one.
        if (size := _read_size(self._log)) <= LOG_BYTES_MAX + 2 * sum(map(length_hint, values)):
            return
        if size < self._next_trim_bytes and now < self._next_trim_time:
            return  # a reader that blocks the checkpoint must not delay each write
        with contextlib.suppress(sqlite3.OperationalError):  # the write itself has succeeded
            self._pool.query("PRAGMA wal_checkpoint(TRUNCATE)", ())
        self._next_trim_bytes = _read_size(self._log) + LOG_BYTES_MAX // 4
        self._next_trim_time = time.monotonic() + _TRIM_PAUSE_S

    def scan(self, statement: str, width: int, timeout: float) -> Loop:
        """Return the rows that a query finds now. Reading them takes level memory."""
        spool = Spool(self._choose_spool_folder(), width)
        loop = Loop(self, scan := Scan(self._pool, spool))
        try:
            is_attached = _retry(timeout, scan.start, statement)
        except ForkedError as error:
            spool.extend(self._query_elsewhere(statement, (), timeout, error))
            return loop
        if is_attached:
            with contextlib.suppress(RuntimeError):  # no thread can start, as at the exit
                threads.start_native(_watch_log, self._log, scan)
        return loop

    def _choose_spool_folder(self) -> str:
        is_writable = os.access(self._folder, os.W_OK, effective_ids=True)
        return self._folder if is_writable else os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108


class Loop:
    """The rows of a scan, for one iteration. The transaction ends when this object is freed."""

    def __init__(self, database: Database, scan: Scan) -> None:
        self._database, self.scan = database, scan

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return itertools.chain.from_iterable(iter(self._read_batch, None))

    def _read_batch(self) -> Iterator[tuple[Any, ...]] | None:
        return self.scan.read_batch()

    def __del__(self) -> None:
        self.scan.close()


def _watch_log(log: str, scan: Scan) -> None:
    """Detach a scan once other processes have filled the log, even if its loop is suspended."""
    limit = max(LOG_BYTES_MAX, _read_size(log))
    while True:
        with contextlib.suppress(Empty):
            return scan.detached.get(timeout=_POLL_S)
        if _read_size(log) > limit:
            return scan.detach()


def _would_be_local(path: str) -> bool:
    try:
        return is_local(path)
    except OSError:  # SQLite creates the file, or reports the error
        return path != "/" and _would_be_local(os.path.dirname(path))


def _read_size(path: str) -> int:
    try:
        return os.stat(path).st_size
    except OSError:
        return 0


def _retry(timeout: float, call: Callable[..., Result], *arguments: Any) -> Result:
    """Repeat a step while the file is locked. Forks, signals and greenlets run in between."""
    start = time.monotonic()
    while True:
        try:
            return call(*arguments)
        except sqlite3.OperationalError as error:
            code = getattr(error, "sqlite_errorcode", 0)
            # A read-only connection must wait until a writer has rebuilt the log's index.
            if code & 0xFF != sqlite3.SQLITE_BUSY and code != sqlite3.SQLITE_READONLY_RECOVERY:
                raise
            if time.monotonic() - start >= timeout:
                error.add_note(_BUSY_ADVICE)
                raise
        # Two connections that leave WAL mode block each other, so their pauses must differ.
        threads.sleep(_RETRY_S * urandom(1)[0] / 255)
