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

from dsm_native.cache.contents import Contents
from dsm_native.cli.output import emit, emit_error
from dsm_native.cli.syntax import format_key, parse_input, parse_key, parse_value
from dsm_native.cluster.cluster import visit
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError

_MISSING: Any = object()


@contextmanager
def _region(arguments: argparse.Namespace) -> Iterator[Any]:
    """Open an existing region or cache, and report errors from unpickling as `DSMError`."""
    sys.path.append(os.getcwd())  # the last place to search for the classes of values
    with visit(arguments.name) as cluster:
        cache = getattr(arguments, "cache", None)
        if not cache and arguments.region not in cluster.regions:
            raise UsageError(
                f"cluster {cluster.name!r} has no region {arguments.region!r}; see `dsm stat`"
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
    key = parse_key(arguments.key)
    with _region(arguments) as region:
        value = region.get(key, _MISSING)
        if value is _MISSING:
            kind = "cache" if arguments.cache else "region"
            raise KeyNotFoundError(
                f"{kind} {getattr(arguments, kind)!r} has no key {key!r}; see `dsm keys`"
            )
        lines = map(str if isinstance(value, str) else repr, [value])
        emit(arguments, value, lines, raw=not sys.stdout.isatty())  # scripts get the exact value
    return 0


def put(arguments: argparse.Namespace) -> int:
    """Store a value. `-` reads it from standard input."""
    if arguments.value != "-":
        value = arguments.value if arguments.raw else parse_value(arguments.value)
    elif sys.stdin is None:
        raise UsageError("cannot read the value: standard input is closed; pass it as an argument")
    else:
        value = parse_input(sys.stdin.buffer.read(), raw=arguments.raw)
    with visit(arguments.name) as cluster:
        version = cluster.region(arguments.region).put(parse_key(arguments.key), value)
        emit(arguments, {"version": version}, [])
    return 0


def delete(arguments: argparse.Namespace) -> int:
    """Remove keys, and return 1 if one of them was absent."""
    gone = []
    with _region(arguments) as region:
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
        if run in (get, keys):
            where.add_argument(
                "-c",
                "--cache",
                help="read this cache instead of a region, without loading missing keys",
            )
        if run in (get, put):
            parser.add_argument("key", help="a Python literal; a string needs no quotes")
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
