"""`dsm get`, `put`, `delete` and `keys`: single objects from the command line.

Keys and values are written as in Python, and text needs no quotes: `42` is a number, `acme` and
`"'42'"` are text, `"('till', 1)"` is a tuple. `keys` prints keys so that the others take them.
"""

from __future__ import annotations

import argparse
import ast
import os
import sys
from fnmatch import fnmatchcase
from typing import Any

from dsm_native.cli.output import tell
from dsm_native.cluster.cluster import Cluster, visit
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError
from dsm_native.objects.region import Region

_MISSING: Any = object()


def meant(text: str) -> Any:
    """What somebody means who writes that."""
    try:
        return ast.literal_eval(text)
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return text


def written(key: Any) -> str:
    """How one writes the key."""
    plain = isinstance(key, str) and key.isprintable() and isinstance(meant(key), str)
    return key if plain and meant(key) == key else repr(key)


def _region(cluster: Cluster, arguments: argparse.Namespace) -> Region:
    if arguments.region not in cluster.regions:
        raise UsageError(f"cluster {cluster.name!r} has no region {arguments.region!r}")
    sys.path.append(os.getcwd())  # where the classes of values are looked for last
    return cluster.region(arguments.region)


def get(arguments: argparse.Namespace) -> int:
    """Prints a value: text as it is, anything else as Python shows it."""
    key = meant(arguments.key)
    with visit(arguments.name) as cluster:
        try:
            value = _region(cluster, arguments).get(key, _MISSING)
        except (ImportError, AttributeError) as error:
            raise DSMError(f"{key!r}: its class cannot be imported here: {error}") from None
        if value is _MISSING:
            raise KeyNotFoundError(f"region {arguments.region!r} has no key {key!r}")
        tell(arguments, value, [value if isinstance(value, str) else repr(value)])
    return 0


def put(arguments: argparse.Namespace) -> int:
    """Stores a value; `-` stands for the text on standard input."""
    value = sys.stdin.read() if arguments.value == "-" else meant(arguments.value)
    with visit(arguments.name) as cluster:
        version = cluster.region(arguments.region).put(meant(arguments.key), value)
        tell(arguments, {"version": version}, [])
    return 0


def delete(arguments: argparse.Namespace) -> int:
    """Removes keys; 1 if one was not there."""
    gone = []
    with visit(arguments.name) as cluster:
        region = _region(cluster, arguments)
        for key in map(meant, arguments.keys):
            try:
                region.delete(key)
                gone.append(key)
            except KeyNotFoundError:
                print(f"dsm delete: there is no key {key!r}", file=sys.stderr)
    tell(arguments, {"deleted": len(gone)}, [])
    return int(len(gone) != len(arguments.keys))


def keys(arguments: argparse.Namespace) -> int:
    """Prints the keys that fit a pattern of the shell."""
    with visit(arguments.name) as cluster:
        found = (
            key
            for key in _region(cluster, arguments)
            if fnmatchcase(written(key), arguments.pattern)
        )
        if arguments.json:
            tell(arguments, list(found), [])
        else:
            sys.stdout.writelines(f"{written(key)}\n" for key in found)
    return 0


def add_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    """Their parsers."""
    for run, text in (
        (get, "print the value of a key"),
        (put, "store a value"),
        (delete, "remove keys"),
        (keys, "list the keys of a region"),
    ):
        parser = commands.add_parser(run.__name__, parents=[common], help=text)
        parser.add_argument("name")
        parser.add_argument("-r", "--region", default="default", help='default: "default"')
        if run in (get, put):
            parser.add_argument("key", help="as in Python; text needs no quotes")
        if run is put:
            parser.add_argument("value", help="the same; -: the text on standard input")
        if run is delete:
            parser.add_argument("keys", nargs="+", metavar="key")
        if run is keys:
            parser.add_argument("pattern", nargs="?", default="*", help="as of files: user:*")
        parser.set_defaults(run=run)
