"""Storages that a cache can stand in front of."""

from __future__ import annotations

import ast
import contextlib
import importlib
import inspect
import os
import pickle
import re
import sqlite3
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Any

from dsm_native._base.validation import check_lock_timeout
from dsm_native._native.mirror import encoded_key
from dsm_native._native.parsing import as_text, parse_path
from dsm_native._native.reload import key_of
from dsm_native.exceptions import UsageError

_PLAIN = (str, int, float, bytes, type(None))
_KINDS = 32  # kinds of keys are below, text is above
_INTEGERS = range(-(1 << 63), 1 << 63)  # what SQLite keeps as a number
_RETRY_S = 0.005

_tables: weakref.WeakValueDictionary[int, SQLite] = weakref.WeakValueDictionary()


class SQLite(MutableMapping[Any, Any]):
    """A table of an SQLite database as a mapping: `SQLite("app.db", "users")`.

    The table has the columns key, value and pickled, and is made if there is none. Numbers, texts
    and bytes lie there as such, other values pickled. For any number of threads and processes,
    forked ones too; the database is set to keep a write-ahead log, so that readers go on while one
    writes. `update` is one transaction. timeout: seconds to wait for other writers.
    """

    def __init__(
        self, path: str | os.PathLike[str], table: str = "objects", *, timeout: float = 10.0
    ) -> None:
        if "\0" in table or not table:
            raise UsageError(f"a table needs a name, not {table!r}")
        self.path, self.table = os.path.abspath(parse_path("path", path)), as_text(table)
        self.timeout = check_lock_timeout(timeout, "timeout")
        self._name = '"' + table.replace('"', '""') + '"'
        self._idle: list[sqlite3.Connection] = []
        _tables[id(self)] = self

    def _run(self, statement: str, values: tuple[Any, ...] = ()) -> tuple[list[Any], int]:
        """The rows found, and how many were changed."""
        with self._connection() as connection:
            cursor = connection.execute(statement.format(table=self._name), values)
            return cursor.fetchall(), cursor.rowcount

    @contextlib.contextmanager
    def _connection(self) -> Iterator[sqlite3.Connection]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()
        with connection:  # which ends a transaction, in the one way or the other
            yield connection
        self._idle.append(connection)

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(
            self.path, self.timeout, isolation_level=None, check_same_thread=False
        )
        end = time.monotonic() + self.timeout
        while True:
            try:
                connection.execute("PRAGMA journal_mode=WAL")
                break
            except sqlite3.OperationalError as error:  # SQLite does not wait for this lock
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() > end:
                    raise
                time.sleep(_RETRY_S)
        connection.execute(
            f"CREATE TABLE IF NOT EXISTS {self._name} "
            "(key PRIMARY KEY NOT NULL, value, pickled INTEGER NOT NULL) WITHOUT ROWID"
        )
        return connection

    def __getitem__(self, key: Any) -> Any:
        rows, _ = self._run("SELECT value, pickled FROM {table} WHERE key = ?", (_key(key),))
        if not rows:
            raise KeyError(key)
        ((value, pickled),) = rows
        return pickle.loads(value) if pickled else value

    def __setitem__(self, key: Any, value: Any) -> None:
        self._run("REPLACE INTO {table} VALUES (?, ?, ?)", (_key(key), *_value(value)))

    def __delitem__(self, key: Any) -> None:
        if not self._run("DELETE FROM {table} WHERE key = ?", (_key(key),))[1]:
            raise KeyError(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Stores all items in one transaction."""
        pairs: Iterable[Any] = other.items() if isinstance(other, Mapping) else other
        rows = [(_key(key), *_value(value)) for key, value in [*pairs, *more.items()]]
        with self._connection() as connection:
            connection.execute("BEGIN IMMEDIATE")
            connection.executemany(f"REPLACE INTO {self._name} VALUES (?, ?, ?)", rows)

    def __iter__(self) -> Iterator[Any]:
        for (key,) in self._run("SELECT key FROM {table}")[0]:
            odd = type(key) is bytes and key[:1] == b"\0"
            if odd and key[1] < _KINDS:
                yield key_of(key[1], key[2:])
            else:
                yield ast.literal_eval(key[1:].decode()) if odd else key

    def __len__(self) -> int:
        return int(self._run("SELECT count(*) FROM {table}")[0][0][0])

    def __reduce__(self) -> tuple[Any, ...]:
        return _open, (self.path, self.table, self.timeout)


def _disconnect() -> None:
    """Around a fork. With an inherited connection, SQLite takes its parent's locks for the child's,
    in all connections to that file: the parent, when it ends, would remove the log that the child
    writes to."""
    for reference in _tables.valuerefs():
        table = reference()
        with contextlib.suppress(IndexError):
            while table is not None:
                table._idle.pop().close()


os.register_at_fork(before=_disconnect, after_in_child=_disconnect)


def _open(path: str, table: str, timeout: float) -> SQLite:
    return SQLite(path, table, timeout=timeout)


class Redis(MutableMapping[Any, Any]):
    """Keys of a Redis server as a mapping: `Redis("redis://localhost", "users:")`.

    server: a URL, or a `redis.Redis` that does not decode responses; needs the package `redis`.
    Only by a URL it can be pickled. A key that is a str lies there behind the prefix as it is;
    values are pickles, so the server must be trusted. `update` and `load_many` are one command.
    """

    def __init__(self, server: Any, prefix: str = "") -> None:
        self._server, self.prefix = server, prefix
        named = isinstance(server, str)
        self._client = importlib.import_module("redis").from_url(server) if named else server
        awaits = inspect.iscoroutinefunction(self._client.execute_command)
        if awaits or self._client.get_encoder().decode_responses:
            raise UsageError("the client must be a redis.Redis without decode_responses")

    def _name(self, key: Any) -> bytes:
        plain = isinstance(key, str) and key[:1] != "\0"
        return self.prefix.encode() + (key.encode() if plain else b"\0" + encoded_key(key))

    def load_many(self, keys: list[Any]) -> dict[Any, Any]:
        """The values of those keys that have one."""
        found = zip(keys, self._client.mget([*map(self._name, keys)]), strict=True)
        return {key: pickle.loads(value) for key, value in found if value is not None}

    def __getitem__(self, key: Any) -> Any:
        return self.load_many([key])[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.update({key: value})

    def __delitem__(self, key: Any) -> None:
        if not self._client.delete(self._name(key)):
            raise KeyError(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Stores all items at one instant."""
        if items := dict(other, **more).items():
            self._client.mset({self._name(key): pickle.dumps(value, 5) for key, value in items})

    def __iter__(self) -> Iterator[Any]:
        pattern = re.sub(r"[][*?\\]", r"\\\g<0>", self.prefix) + "*"
        for name in set(self._client.scan_iter(pattern, 1000)):  # a scan may tell one twice
            key = name.removeprefix(self.prefix.encode())
            yield key_of(key[1], key[2:]) if key[:1] == b"\0" else key.decode()

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __reduce__(self) -> tuple[Any, ...]:
        return Redis, (self._server, self.prefix)


def _key(key: Any) -> Any:
    """What SQLite has no type for is kept as text, or as regions keep it, behind a zero byte."""
    if type(key) is str or (type(key) is int and key in _INTEGERS):
        return key
    if type(key) is bytes and key[:1] != b"\0":
        return key
    encoded = encoded_key(key)
    plain = key_of(encoded[0], encoded[1:])  # keys that are equal are one, whatever their types
    if type(plain) is not type(key) and isinstance(plain, str | bytes | int):
        return _key(plain)
    try:
        ast.literal_eval(repr(plain))
    except (ValueError, SyntaxError, RecursionError, MemoryError):  # the last two: deep nesting
        return b"\0" + encoded
    return b"\0" + repr(plain).encode()


def _value(value: Any) -> tuple[Any, bool]:
    # SQLite would make a NaN a NULL.
    plain = type(value) in _PLAIN and (type(value) is not int or value in _INTEGERS)
    plain = plain and value == value
    return (value, False) if plain else (pickle.dumps(value, 5), True)
