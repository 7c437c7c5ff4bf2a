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
from collections.abc import Callable, ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any, TypeVar

from dsm_native._base.files.sqlite_files import Database, Loop, open_database
from dsm_native._base.validation import check_lock_timeout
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
_SORTED_ROW_BYTES_MAX = 512  # on average. Larger rows are faster through the index.
_BATCH = 1000  # keys in one Redis command
_SURROGATE = re.compile("[\ud800-\udfff]")  # lone surrogates, which SQLite's UTF-8 text cannot hold
# Name, declared type and position in the primary key. With a type, SQLite would convert values.
_COLUMNS = [("key", "", 1), ("value", "", 0), ("pickled", "INTEGER", 0)]
_REPLACE = "REPLACE INTO {} (key, value, pickled) VALUES (?, ?, ?)"
_DESCRIBE = (  # NOCASE compares as SQLite does the names of tables
    "SELECT t.name, c.name, c.type, c.pk FROM sqlite_master t, pragma_table_info(t.name) c "
    "WHERE t.name = ? COLLATE NOCASE AND t.type IN ('table', 'view')"
)
_DEFINITION = "SELECT sql FROM sqlite_master WHERE name = ? AND type = 'table'"
_FILE_SIZE = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"

Result = TypeVar("Result")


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
    may use the table, forked ones too. A fork waits for the running statements of other threads,
    and closes the connections of all stores. The program may have its own connections to the file,
    but must not write through a second copy of SQLite, such as apsw's, during a call of a store.

    A new local database gets a write-ahead log, so that readers and a writer do not block each
    other. The log is emptied when it exceeds 16 MiB plus twice the value just stored. An existing
    database retains its journal mode, and reading it needs no write access. On a network file
    system, the database is switched to a rollback journal. Several hosts may use it at a time only
    if the mount has locks across hosts.

    A loop sees the table as it was at its start, and runs in level memory. It copies its remaining
    rows to a temporary file beside the database if the process writes to the file or forks, or if
    other processes fill the log. Without a log, it does so at its start. It uses the temporary
    directory instead if that of the database is read-only, and perhaps to sort many small rows.

    Args:
        path: The database file.
        table: The name of the table. It is case-sensitive, but SQLite cannot hold two tables whose
            names differ only in the case of ASCII letters.
        timeout: Seconds to wait for other writers.

    Raises:
        UsageError: If an argument is invalid. Also at the first use, if the table exists with other
            columns or in another case. The tables are then unchanged.
        ForkedError: At each use, if C code forked this process while a store ran a statement. Also
            at a write, if it has inherited the program's own connection to a file with a log, and
            the parent has closed that before this process uses the store. Once another
            connection opens the file, each read then needs a short-lived process.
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
        self._database: Database | None = None

    def _open_table(self) -> Database:
        database = open_database(self.path, _find_python)
        exists = self._check_table(database)
        database.adopt_file(self.timeout)
        if not exists:
            # WITHOUT ROWID would put the values into the index, where each lookup reads several.
            columns = "(key PRIMARY KEY NOT NULL, value, pickled INTEGER NOT NULL)"
            database.change(f"CREATE TABLE IF NOT EXISTS {self._name} {columns}", (), self.timeout)
            self._check_table(database)  # another process may have created it first
        self._database = database
        return database

    def _check_table(self, database: Database) -> bool:
        """Return whether the table exists. Raise UsageError if its name belongs to another one."""
        if not (rows := database.query(_DESCRIBE, (self.table,), self.timeout)):
            return False
        columns = [(name.lower(), kind.upper(), place) for _, name, kind, place in rows]
        if columns != _COLUMNS:
            found = ", ".join(f"{name} {kind}".strip() for name, kind, _ in columns)
            raise UsageError(
                f"cannot use table {self.table!r} of {self.path} as a store: it has the columns "
                f"({found}), not (key PRIMARY KEY, value, pickled INTEGER). Nothing was changed; "
                f"choose another table name, or give the cache load= and save= functions"
            )
        if (existing := rows[0][0]) != self.table:
            raise UsageError(
                f"cannot use table {self.table!r} of {self.path} as a store: the file has the "
                f"table {existing!r}, and SQLite ignores the case of names. Nothing was changed; "
                f"pass {existing!r} to use its rows, or choose another name"
            )
        return True

    def _run(self, method: Callable[..., Result], statement: str, argument: Any = ()) -> Result:
        """Call a method of the database. The first call creates the table."""
        if self._database is not None:
            try:
                return method(self._database, statement, argument, self.timeout)
            except sqlite3.OperationalError as error:
                if not str(error).startswith("no such table"):  # the file may have been deleted
                    raise
        return method(self._open_table(), statement, argument, self.timeout)

    def _scan(self, *columns: str) -> Loop:
        query = f"SELECT {', '.join(columns)} FROM {self._name} ORDER BY"
        # Sorting small rows is several times as fast as fetching each one through the index.
        if len(columns) > 1 and self._has_small_rows():
            with contextlib.suppress(sqlite3.OperationalError):  # the disk may be full
                return self._run(Database.scan, f"{query} +key", len(columns))  # + hides the index
        return self._run(Database.scan, f"{query} key", len(columns))

    def _has_small_rows(self) -> bool:
        ((definition,),) = self._run(Database.query, _DEFINITION, (self.table,)) or [("",)]
        if definition.endswith("WITHOUT ROWID"):  # the table of an earlier release is in order
            return False
        ((size,),) = self._run(Database.query, _FILE_SIZE)
        return bool(size <= len(self) * _SORTED_ROW_BYTES_MAX)

    def __getitem__(self, key: Any) -> Any:
        query = f"SELECT value, pickled FROM {self._name} WHERE key = ?"
        for value, pickled in self._run(Database.query, query, (_key(key),)):
            return stored_names.loads(value) if pickled else value
        raise KeyError(key)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._run(Database.change, _REPLACE.format(self._name), _encode_row(key, value))

    def __delitem__(self, key: Any) -> None:
        if not self._run(Database.change, f"DELETE FROM {self._name} WHERE key = ?", (_key(key),)):
            raise KeyError(key)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store all items in one transaction.

        The rows of another SQLite store are copied in level memory. Any other source is read before
        the transaction starts. Unless it is a dict, many items wait in a temporary file beside the
        database.
        """
        replace = _REPLACE.format(self._name)
        if type(other) is SQLite and not more:  # a subclass may change the items
            self._run(Database.copy_rows, replace, lambda: other._scan("key", "value", "pickled"))
            return
        pairs = itertools.chain(iterate_pairs(other), more.items())
        rows = (_encode_row(key, value) for key, value in pairs)
        database = self._database or self._open_table()
        spool = database.collect(rows, len(_COLUMNS), spills=not issubclass(type(other), dict))
        self._run(Database.change_many, replace, spool)

    def clear(self) -> None:
        """Delete all rows in one transaction."""
        self._run(Database.change, f"DELETE FROM {self._name}")

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return any (key, value) pair. Raises KeyError if the table is empty."""
        query = f"SELECT key, value, pickled FROM {self._name} ORDER BY key LIMIT 1"
        delete = f"DELETE FROM {self._name} WHERE key = ? AND value IS ? AND pickled = ?"
        while rows := self._run(Database.query, query):
            ((key, value, pickled),) = rows
            pair = _decode_key(key), stored_names.loads(value) if pickled else value
            if self._run(Database.change, delete, rows[0]):  # or another caller has changed it
                return pair
        raise KeyError(f"table {self.table!r} is empty")

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        for key, value, pickled in self._scan("key", "value", "pickled"):
            yield _decode_key(key), stored_names.loads(value) if pickled else value

    def __contains__(self, key: object) -> bool:
        query = f"SELECT 1 FROM {self._name} WHERE key = ?"
        return bool(self._run(Database.query, query, (_key(key),)))

    def __iter__(self) -> Iterator[Any]:
        return (_decode_key(key) for (key,) in self._scan("key"))

    def __bool__(self) -> bool:
        return bool(self._run(Database.query, f"SELECT 1 FROM {self._name} LIMIT 1"))

    def __len__(self) -> int:
        return int(self._run(Database.query, f"SELECT count(*) FROM {self._name}")[0][0])

    def __reduce__(self) -> tuple[Any, ...]:
        return _open, (self.path, self.table, self.timeout)


def _find_python() -> str:
    from dsm_native._tasks.nodes.launch import interpreter

    return interpreter()


def _open(path: str, table: str, timeout: float) -> SQLite:
    return SQLite(path, table, timeout=timeout)


class Redis(_Store):
    """The keys of a Redis server as a mapping: `Redis("redis://localhost", "users:")`.

    This class needs the package `redis`. Values are pickled, so the server must be trusted.

    Args:
        server: A URL, or a `redis.Redis` without `decode_responses`. Only a store that was given a
            URL can be pickled.
        prefix: The start of every Redis key of this store. Required. A string key follows it
            unchanged. The store owns all keys that start with it, so "" is the whole database.

    Raises:
        UsageError: If there is no prefix, or the client is asynchronous or decodes responses.
    """

    def __init__(self, server: Any, prefix: str | None = None) -> None:
        if not isinstance(prefix, str):
            raise UsageError(
                f"cannot open the Redis store with prefix={prefix!r}: its keys need a prefix that "
                'no other program uses. Pass a str, as in stores.Redis(server, "myapp:"), or the '
                'prefix "" for the data that was stored without one'
            )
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


def _encode_row(key: Any, value: Any) -> tuple[Any, Any, int]:
    # SQLite would store NaN as NULL.
    plain = type(value) in _PLAIN and (type(value) is not int or value in _INTEGERS)
    plain = plain and value == value and not (type(value) is str and _SURROGATE.search(value))
    return (_key(key), value, 0) if plain else (_key(key), _pickle(value), 1)


def _pickle(value: Any) -> bytes:
    return call_copying(pickle.dumps, value, 5)
