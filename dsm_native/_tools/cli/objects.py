"""`dsm get`, `put`, `delete` and `keys`. syntax.py defines how keys and values are written."""

from __future__ import annotations

import argparse
import itertools
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from fnmatch import translate
from typing import Any

from dsm_native._base.printable import escape_controls
from dsm_native._cluster.cluster import Cluster, visit
from dsm_native._native.cluster.census import list_records
from dsm_native._store.cache.contents import Contents, cache_names
from dsm_native._tools.cli.output import emit, emit_error
from dsm_native._tools.cli.removal import delete_entries
from dsm_native._tools.cli.syntax import (
    find_json_error,
    format_key,
    parse_input,
    parse_key,
    parse_value,
)
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError

_MISSING: Any = object()


@contextmanager
def _region(arguments: argparse.Namespace, writes: bool = False) -> Iterator[Any]:
    """Open an existing region or cache, and report errors from unpickling as `DSMError`."""
    sys.path.append(os.getcwd())  # the last place to search for the classes of values
    with visit(arguments.name, writes=writes) as cluster:
        cache = getattr(arguments, "cache", None)
        if not cache and arguments.region not in cluster.regions:
            is_cache = arguments.region in cache_names(cluster._handle)
            raise UsageError(
                f"cluster {cluster.name!r} has no region {arguments.region!r}; see `dsm stat`"
                + ", or pass --cache for the cache of that name" * is_cache
            )
        try:
            yield Contents(cluster._handle, cache) if cache else cluster.region(arguments.region)
        except (DSMError, OSError):
            raise
        except (ImportError, AttributeError) as error:
            raise DSMError(
                f"a class cannot be imported here: {error}; add its module to PYTHONPATH"
            ) from None
        except Exception as error:
            raise DSMError(f"cannot show the object: {error!r}") from None


def get(arguments: argparse.Namespace) -> int:
    """Print a value: a string as it is, and anything else as its `repr`."""
    if arguments.raw and arguments.json:
        raise UsageError("cannot print the value with both --raw and --json; pass one of them")
    key = parse_key(arguments.key)
    with _region(arguments) as region:
        value = region.get(key, _MISSING)
        if value is _MISSING:
            kind = "cache" if arguments.cache else "region"
            raise KeyNotFoundError(
                f"{kind} {getattr(arguments, kind)!r} has no key {key!r}; see `dsm keys`"
            )
        if arguments.raw:
            _write_raw(key, value)
            return 0
        lines = map(str if isinstance(value, str) else repr, [value])
        is_terminal = sys.stdout.isatty()  # scripts get the text without escapes
        emit(arguments, value, map(escape_controls, lines) if is_terminal else lines, raw=True)
    return 0


def _write_raw(key: Any, value: Any) -> None:
    if isinstance(value, str):
        value = value.encode(errors="surrogateescape")  # as arguments are decoded
    if not isinstance(value, bytes | bytearray):
        raise UsageError(
            f"cannot print key {key!r} with --raw: its value has the type {type(value).__name__}, "
            "not str or bytes; pass --json instead"
        )
    rest = memoryview(value)
    while rest:  # an unbuffered stream may take only a part
        rest = rest[sys.stdout.buffer.write(rest) :]
    sys.stdout.buffer.flush()


def put(arguments: argparse.Namespace) -> int:
    """Store a value. `-` reads it from standard input."""
    if (source := arguments.value) != "-":
        value = source if arguments.raw else parse_value(source)
    elif sys.stdin is None:
        raise UsageError("cannot read the value: standard input is closed; pass it as an argument")
    else:
        value = parse_input(source := sys.stdin.buffer.read(), raw=arguments.raw)
    if not arguments.raw and isinstance(value, str | bytes) and (cause := find_json_error(source)):
        raise UsageError(
            f"cannot store the value: it is not valid JSON ({cause}); correct it, or pass --raw "
            "to store it unchanged"
        )
    with visit(arguments.name) as cluster:
        if namesake := _find_namesake(cluster, arguments.region):
            raise UsageError(
                f"cannot put into {namesake} {arguments.region!r}: this command writes only to "
                "regions; use the Python API, or choose another name for a new region"
            )
        version = cluster.region(arguments.region).put(parse_key(arguments.key), value)
        emit(arguments, {"version": version}, [])
    return 0


def _find_namesake(cluster: Cluster, name: str) -> str | None:
    """Return the kind of the object that has this name, unless a region has it."""
    if name in cluster.regions:
        return None
    if name in cache_names(cluster._handle):
        return "cache"
    if name in cluster.arrays:
        return "array"
    kinds = {kind for _, kind, other, _ in list_records(cluster._handle) if other == name}
    return min(kinds & {"queue", "channel", "counter"}, default=None)


def delete(arguments: argparse.Namespace) -> int:
    """Remove keys, and return 1 if one of them was absent."""
    if arguments.cache is not None:
        return delete_entries(arguments)
    gone = []
    with _region(arguments, writes=True) as region:
        for key in map(parse_key, arguments.keys):
            try:
                region.delete(key)
                gone.append(key)
            except KeyNotFoundError:
                emit_error(arguments, f"there is no key {key!r}")
    emit(arguments, {"deleted": len(gone)}, [])
    return int(len(gone) != len(arguments.keys))


def keys(arguments: argparse.Namespace) -> int:
    """Print the keys that match a shell pattern, with or without their quotes."""
    with _region(arguments) as region:
        matches = re.compile(translate(arguments.pattern)).match
        found = (
            (key, text)
            for key in region
            if matches(text := format_key(key)) or (isinstance(key, str) and matches(key))
        )
        if arguments.json:
            emit(arguments, [key for key, _ in found], [])
        else:
            lines = (text for _, text in found)
            while batch := list(itertools.islice(lines, 1000)):
                print("\n".join(batch))
            print(end="", flush=True)
    return 0


def add_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    """Add the parsers of these commands."""
    for run, text in (
        (get, "print the value of a key"),
        (put, "store a value"),
        (delete, "remove keys"),
        (keys, "list the keys of a region"),
    ):
        parser = commands.add_parser(run.__name__, parents=[common], help=text, description=text)
        parser.add_argument("name", help="the name of the cluster")
        where = parser.add_mutually_exclusive_group()
        where.add_argument(
            "-r", "--region", default="default", help='the region (default: "default")'
        )
        if run is not put:
            where.add_argument(
                "-c",
                "--cache",
                help="use this cache instead of a region, without its backing store",
            )
        if run in (get, put):
            parser.add_argument("key", help="a Python literal; a string needs no quotes")
        if run is get:
            parser.add_argument(
                "--raw", action="store_true", help="write exactly the stored bytes or text"
            )
        if run is put:
            parser.add_argument(
                "value", help="JSON, a Python literal or text; - reads standard input"
            )
            parser.add_argument(
                "--raw", action="store_true", help="store the text exactly as it is"
            )
        if run is delete:
            parser.add_argument("keys", nargs="+", metavar="key", help="a Python literal or text")
        if run is keys:
            parser.add_argument(
                "pattern", nargs="?", default="*", help="a shell pattern such as user:*"
            )
        parser.set_defaults(run=run)
