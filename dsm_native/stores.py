"""Backing stores for caches: an SQLite table or the keys of a Redis server, as a mapping."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import itertools
import os
import pickle
import re
import sqlite3
import weakref
from collections.abc import ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any

from dsm_native._base.sqlite_forks import gate
from dsm_native._base.sqlite_scan import Scan, detach_scans
from dsm_native._base.validation import check_lock_timeout
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.reload import key_of
from dsm_native._native.parsing import AnyPath, Duration, as_text, parse_path
from dsm_native._native.regions.mapping_arguments import iterate_pairs
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._native.values import stored_names
from dsm_native._native.values.literals import parse_literal
from dsm_native._native.values.pickles import call_copying
from dsm_native.exceptions import UsageError

_PLAIN = (str, int, float, bytes, type(None))
_KINDS = 32  # key kinds are smaller than this byte, and text is larger
_INTEGERS = range(-(1 << 63), 1 << 63)  # the range of SQLite's integers
_RETRY_S = 0.005
_SORTED_ROW_BYTES_MAX = 512  # on average. Larger rows are faster through the index.
_BATCH = 1000  # keys in one Redis command
_SURROGATE = re.compile("[\ud800-\udfff]")  # lone surrogates, which SQLite's UTF-8 text cannot hold
# Name, declared type and position in the primary key. With a type, SQLite would convert values.
_COLUMNS = [("key", "", 1), ("value", "", 0), ("pickled", "INTEGER", 0)]
_REPLACE = "REPLACE INTO {table} (key, value, pickled) VALUES (?, ?, ?)"

_tables: weakref.WeakValueDictionary[int, SQLite] = weakref.WeakValueDictionary()


class _Items(ItemsView[Any, Any]):
    _mapping: _Store

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._pairs()


class _Values(ValuesView[Any]):
    _mapping: _Store

    def __iter__(self) -> Iterator[Any]:
        return (value for _key, value in self._mapping._pairs())


class _Store(MutableMapping[Any, Any]):
    """A mapping that reads its items in bulk."""

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        raise NotImplementedError

    def items(self) -> ItemsView[Any, Any]:
        """Return a view of the (key, value) pairs."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values."""
        return _Values(self)


class SQLite(_Store):
    """A table of an SQLite database as a mapping: `SQLite("app.db", "users")`.

    The first use creates the table, with the columns key, value and pickled. Numbers, strings and
    bytes are stored as they are, and other values are pickled. Any number of threads and processes
    may use the table, forked ones too. The database is switched to a write-ahead log, so that a
    writer does not block readers.

    A loop sees the table as it was at its start, and runs in level memory. If the process writes to
    the file or forks during a long loop, the remaining rows are copied to a temporary file. A fork
    waits up to five seconds for the calls of other threads, and warns if one is still running. To
    sort many small rows, SQLite may use the temporary directory.

    Args:
        path: The database file.
        table: The name of the table.
        timeout: Seconds to wait for other writers.

    Raises:
        UsageError: If an argument is invalid. Also at the first use, if the table exists with other
            columns. The database is then unchanged.
    """

    def __init__(self, path: AnyPath, table: str = "objects", *, timeout: Duration = 10.0) -> None:
        if not isinstance(table, str) or not table or "\0" in table or _SURROGATE.search(table):
            raise UsageError(
                f"cannot open the SQLite store: {table!r} is not a table name; "
                "pass a str that is not empty and has no NUL or surrogate"
            )
        self.path, self.table = os.path.abspath(parse_path("path", path)), as_text(table)
        self.timeout = check_lock_timeout(timeout, "timeout")
        self._name = '"' + table.replace('"', '""') + '"'
        self._idle: list[sqlite3.Connection] = []
        _tables[id(self)] = self

    def _run(self, statement: str, values: tuple[Any, ...] = ()) -> tuple[list[Any], int]:
        """Return the rows that a statement finds, and the number that it changes."""
        with self._connection() as connection:
            cursor = connection.execute(statement.format(table=self._name), values)
            return cursor.fetchall(), cursor.rowcount

    def _write(self, statement: str, values: tuple[Any, ...] = ()) -> int:
        detach_scans(self.path)
        return self._run(statement, values)[1]

    def _scan(self, columns: str) -> Scan:
        with gate.get():
            connection, query = self._take_connection(), f"SELECT {columns} FROM {self._name}"
            cursor = None if columns == "key" else self._sort_small_rows(connection, query)
            cursor = cursor or connection.execute(f"{query} ORDER BY key")
            return Scan(self.path, cursor, self._release)

    def _sort_small_rows(self, connection: sqlite3.Connection, query: str) -> sqlite3.Cursor | None:
        """Sorting small rows is several times as fast as fetching each one through the index."""
        # This fails for a table of an earlier release, which is in order, or if the disk is full.
        with contextlib.suppress(sqlite3.OperationalError):
            connection.execute(f"SELECT rowid FROM {self._name} LIMIT 0")
            ((pages,),) = connection.execute("PRAGMA page_count")
            ((page_bytes,),) = connection.execute("PRAGMA page_size")
            ((rows,),) = connection.execute(f"SELECT count(*) FROM {self._name}")
            if pages * page_bytes <= rows * _SORTED_ROW_BYTES_MAX:
                return connection.execute(f"{query} ORDER BY +key")  # the sign hides the index
        return None

    def _take_connection(self) -> sqlite3.Connection:
        try:
            return self._idle.pop()
        except IndexError:
            return self._connect()

    def _release(self, connection: sqlite3.Connection) -> None:
        self._idle.append(connection)

    @contextlib.contextmanager
    def _connection(self) -> Iterator[sqlite3.Connection]:
        with gate.get():
            with self._take_connection() as connection:  # commits or rolls back
                yield connection
            self._release(connection)

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        detach_scans(self.path)
        with self._connection() as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield connection

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(
            self.path, timeout=self.timeout, isolation_level=None, check_same_thread=False
        )
        try:
            self._check_columns(connection)
            self._enable_log(connection)
            # WITHOUT ROWID would put the values into the index, where each lookup reads several.
            connection.execute(
                f"CREATE TABLE IF NOT EXISTS {self._name} "
                "(key PRIMARY KEY NOT NULL, value, pickled INTEGER NOT NULL)"
            )
        except BaseException:
            connection.close()
            raise
        return connection

    def _check_columns(self, connection: sqlite3.Connection) -> None:
        rows = connection.execute(f"PRAGMA table_info({self._name})").fetchall()
        columns = [(name.lower(), kind.upper(), place) for _, name, kind, _, _, place in rows]
        if columns and columns != _COLUMNS:
            found = ", ".join(f"{name} {kind}".strip() for name, kind, _ in columns)
            raise UsageError(
                f"cannot use table {self.table!r} of {self.path} as a store: it has the columns "
                f"({found}), not (key PRIMARY KEY, value, pickled INTEGER). Nothing was changed; "
                f"choose another table name, or give the cache load= and save= functions"
            )

    def _enable_log(self, connection: sqlite3.Connection) -> None:
        end = time.monotonic() + self.timeout
        while True:
            try:
                connection.execute("PRAGMA journal_mode=WAL")
                break
            except sqlite3.OperationalError as error:  # SQLite does not wait for this lock
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() > end:
                    raise
                time.sleep(_RETRY_S)

    def __getitem__(self, key: Any) -> Any:
        rows, _ = self._run("SELECT value, pickled FROM {table} WHERE key = ?", (_key(key),))
        if not rows:
            raise KeyError(key)
        ((value, pickled),) = rows
        return stored_names.loads(value) if pickled else value

    def __setitem__(self, key: Any, value: Any) -> None:
        self._write(_REPLACE, (_key(key), *_value(value)))

    def __delitem__(self, key: Any) -> None:
        if not self._write("DELETE FROM {table} WHERE key = ?", (_key(key),)):
            raise KeyError(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store all items in one transaction."""
        pairs = itertools.chain(iterate_pairs(other), more.items())
        rows = [(_key(key), *_value(value)) for key, value in pairs]
        with self._transaction() as connection:
            connection.executemany(_REPLACE.format(table=self._name), rows)

    def clear(self) -> None:
        """Delete all rows in one transaction."""
        self._write("DELETE FROM {table}")

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return any (key, value) pair. Raises KeyError if the table is empty."""
        with self._transaction() as connection:
            query = f"SELECT key, value, pickled FROM {self._name} ORDER BY key LIMIT 1"
            for key, value, pickled in connection.execute(query).fetchall():
                connection.execute(f"DELETE FROM {self._name} WHERE key = ?", (key,))
                return _decode_key(key), stored_names.loads(value) if pickled else value
        raise KeyError(f"table {self.table!r} is empty")

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        for key, value, pickled in self._scan("key, value, pickled"):
            yield _decode_key(key), stored_names.loads(value) if pickled else value

    def __contains__(self, key: object) -> bool:
        return bool(self._run("SELECT 1 FROM {table} WHERE key = ?", (_key(key),))[0])

    def __iter__(self) -> Iterator[Any]:
        return (_decode_key(key) for (key,) in self._scan("key"))

    def __bool__(self) -> bool:
        return bool(self._run("SELECT 1 FROM {table} LIMIT 1")[0])

    def __len__(self) -> int:
        return int(self._run("SELECT count(*) FROM {table}")[0][0][0])

    def __reduce__(self) -> tuple[Any, ...]:
        return _open, (self.path, self.table, self.timeout)


def _disconnect() -> None:
    """Close the idle connections around a fork.

    With an inherited connection, SQLite mistakes the parent's file locks for the child's. At its
    exit, the parent would then remove the log that the child writes to.
    """
    detach_scans()  # their connections become idle
    for reference in _tables.valuerefs():
        table = reference()
        with contextlib.suppress(IndexError):
            while table is not None:
                table._idle.pop().close()


def _prepare_fork() -> None:
    gate.get().close()
    _disconnect()


os.register_at_fork(
    before=_prepare_fork, after_in_parent=lambda: gate.get().open(), after_in_child=_disconnect
)


def _open(path: str, table: str, timeout: float) -> SQLite:
    return SQLite(path, table, timeout=timeout)


class Redis(_Store):
    """The keys of a Redis server as a mapping: `Redis("redis://localhost", "users:")`.

    This class needs the package `redis`. Values are pickled, so the server must be trusted.

    Args:
        server: A URL, or a `redis.Redis` without `decode_responses`. Only a store that was given a
            URL can be pickled.
        prefix: The start of every Redis key of this store. A string key follows it unchanged.

    Raises:
        UsageError: If the client is asynchronous or decodes responses.
    """

    def __init__(self, server: Any, prefix: str = "") -> None:
        self._server, self.prefix = server, prefix
        named = isinstance(server, str)
        self._client = importlib.import_module("redis").from_url(server) if named else server
        awaits = inspect.iscoroutinefunction(self._client.execute_command)
        if awaits or self._client.get_encoder().decode_responses:
            raise UsageError(
                "cannot open the Redis store: the client is asynchronous or decodes responses; "
                "pass a URL, or a redis.Redis without decode_responses"
            )

    def _name(self, key: Any) -> bytes:
        plain = isinstance(key, str) and key[:1] != "\0"
        return _utf8(self.prefix) + (_utf8(key) if plain else b"\0" + encoded_key(key))

    def load_many(self, keys: list[Any]) -> dict[Any, Any]:
        """Return the values of those keys that have one, with one command."""
        if not keys:
            return {}
        found = zip(keys, self._client.mget([*map(self._name, keys)]), strict=True)
        return {key: stored_names.loads(value) for key, value in found if value is not None}

    def __getitem__(self, key: Any) -> Any:
        return self.load_many([key])[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.update({key: value})

    def __delitem__(self, key: Any) -> None:
        if not self._client.delete(self._name(key)):
            raise KeyError(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store all items atomically, with one command."""
        pairs = itertools.chain(iterate_pairs(other), more.items())
        if items := {self._name(key): _pickle(value) for key, value in pairs}:
            self._client.mset(items)

    def clear(self) -> None:
        """Delete all keys that start with the prefix."""
        for names in _batches(self._scan()):
            self._client.delete(*names)

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return any (key, value) pair. Raises KeyError if the store is empty."""
        for name in self._scan():
            value, _deleted = self._client.pipeline().get(name).delete(name).execute()
            if value is not None:
                return self._key_of(name), stored_names.loads(value)
        raise KeyError(f"no key starts with {self.prefix!r}")

    def _scan(self) -> Iterator[bytes]:
        pattern = re.sub(r"[][*?\\]", r"\\\g<0>", self.prefix) + "*"
        seen = set()  # a scan may return a key twice
        for name in self._client.scan_iter(_utf8(pattern), _BATCH):
            if name not in seen:
                seen.add(name)
                yield name

    def _key_of(self, name: bytes) -> Any:
        key = name.removeprefix(_utf8(self.prefix))
        return key_of(key[1], key[2:]) if key[:1] == b"\0" else key.decode(errors="surrogatepass")

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        for keys in _batches(iter(self)):
            yield from self.load_many(keys).items()

    def __contains__(self, key: object) -> bool:
        return bool(self._client.exists(self._name(key)))

    def __iter__(self) -> Iterator[Any]:
        return map(self._key_of, list(self._scan()))  # the caller may add keys meanwhile

    def __bool__(self) -> bool:
        return next(self._scan(), None) is not None

    def __len__(self) -> int:
        return sum(1 for _ in self._scan())

    def __reduce__(self) -> tuple[Any, ...]:
        return Redis, (self._server, self.prefix)


def _batches(items: Iterator[Any]) -> Iterator[list[Any]]:
    while batch := list(itertools.islice(items, _BATCH)):
        yield batch


def _utf8(text: str) -> bytes:
    return text.encode(errors="surrogatepass")


def _decode_key(stored: Any) -> Any:
    if type(stored) is not bytes or stored[:1] != b"\0":
        return stored
    if stored[1] < _KINDS:
        return key_of(stored[1], stored[2:])
    return parse_literal(stored[1:].decode())


def _key(key: Any) -> Any:
    """Encode a key that SQLite has no type for as a zero byte and its repr or its region key."""
    if type(key) is str:
        return b"\0" + ascii(key).encode() if _SURROGATE.search(key) else key
    if type(key) is int and key in _INTEGERS:
        return key
    if type(key) is bytes and key[:1] != b"\0":
        return key
    encoded = encoded_key(key)
    plain = key_of(encoded[0], encoded[1:])  # equal keys of different types are the same key
    if type(plain) is not type(key) and isinstance(plain, str | bytes | int):
        return _key(plain)
    try:
        parse_literal(repr(plain))
    # The last two come from deep nesting.
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        return b"\0" + encoded
    return b"\0" + repr(plain).encode()


def _value(value: Any) -> tuple[Any, bool]:
    # SQLite would store NaN as NULL.
    plain = type(value) in _PLAIN and (type(value) is not int or value in _INTEGERS)
    plain = plain and value == value and not (type(value) is str and _SURROGATE.search(value))
    return (value, False) if plain else (_pickle(value), True)


def _pickle(value: Any) -> bytes:
    return call_copying(pickle.dumps, value, 5)
