"""`dsm get`, `put`, `delete` and `keys`: single objects from the command line.

Keys and values use Python syntax, and a string needs no quotes: `42` is a number, `acme` and
`"'42'"` are strings, and `"('till', 1)"` is a tuple. `keys` prints each key in a form that the
other commands accept, including dates and UUIDs.
"""

from __future__ import annotations

import argparse
import ast
import datetime
import itertools
import os
import re
import sys
import unicodedata
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import translate
from typing import Any
from uuid import UUID

from dsm_native.cache.contents import Contents
from dsm_native.cli.output import tell
from dsm_native.cluster.cluster import visit
from dsm_native.exceptions import DSMError, KeyNotFoundError, UsageError

_MISSING: Any = object()
_NAMES: dict[str, Any] = {  # as the repr of keys has them
    "UUID": UUID,
    "datetime.date": datetime.date,
    "datetime.datetime": datetime.datetime,
    "datetime.timedelta": datetime.timedelta,
}
# Matches the start of everything that `meant` could take for a value other than a plain string.
_LITERAL_START = re.compile(
    r"""[ ]*(?:
        [(\[{'"] | [bBrRuU]{1,2}['"] | [-+][ ]*\( | (?:UUID|set)[ ]*\( | datetime[ ]*\.
        | (?:True|False|None|\.\.\.)[ ]*(?:[,\#]|$)
        | [-+]?[ ]*(?:0[xXoObB][0-9a-fA-F_]+ | (?=\.?\d)[\d_]*\.?[\d_]*(?:[eE][-+]?[\d_]+)?[jJ]?)
          [ ]*(?:[,\#]|$|[-+].*[jJ])
    )""",
    re.VERBOSE,
)
_INTEGER = re.compile(r"[1-9][0-9]{0,99}")


def meant(text: str) -> Any:
    """Parse a key or value from the command line. Anything but a literal is a string."""
    try:
        with warnings.catch_warnings(action="ignore"):  # of text that is nearly Python
            return _value(ast.parse(text, mode="eval").body)
    except Exception:  # of the parser, or of a class that refuses its arguments
        return text


def _value(node: ast.expr) -> Any:
    if isinstance(node, ast.Tuple):
        return tuple(map(_value, node.elts))
    if isinstance(node, ast.Call) and ast.unparse(node.func) in _NAMES:
        named = {str(each.arg): _value(each.value) for each in node.keywords}
        return _NAMES[ast.unparse(node.func)](*map(_value, node.args), **named)
    if ast.unparse(node) == "datetime.timezone.utc":
        return datetime.UTC
    return ast.literal_eval(node)


def written(key: Any) -> str:
    """Format a key so that `meant` returns it. Parsing is slow, so most strings skip it."""
    if not isinstance(key, str) or not key.isprintable() or _INTEGER.fullmatch(key):
        return repr(key)
    if not _LITERAL_START.match(key) and unicodedata.is_normalized("NFKC", key):
        return key
    parsed = meant(key)
    return key if isinstance(parsed, str) and parsed == key else repr(key)


@contextmanager
def _region(arguments: argparse.Namespace) -> Iterator[Any]:
    """Open an existing region or cache, and report errors from unpickling as `DSMError`."""
    sys.path.append(os.getcwd())  # where these classes are looked for last
    with visit(arguments.name) as cluster:
        cache = getattr(arguments, "cache", None)
        if not cache and arguments.region not in cluster.regions:
            raise UsageError(f"cluster {cluster.name!r} has no region {arguments.region!r}")
        try:
            yield Contents(cluster._handle, cache) if cache else cluster.region(arguments.region)
        except (DSMError, OSError):
            raise
        except (ImportError, AttributeError) as error:
            raise DSMError(f"a class cannot be imported here: {error}") from None
        except Exception as error:
            raise DSMError(f"cannot show the object: {error!r}") from None


def get(arguments: argparse.Namespace) -> int:
    """Print a value: a string as it is, and anything else as its `repr`."""
    key = meant(arguments.key)
    with _region(arguments) as region:
        value = region.get(key, _MISSING)
        if value is _MISSING:
            kind = "cache" if arguments.cache else "region"
            raise KeyNotFoundError(f"{kind} {getattr(arguments, kind)!r} has no key {key!r}")
        tell(arguments, value, map(str if isinstance(value, str) else repr, [value]))
    return 0


def put(arguments: argparse.Namespace) -> int:
    """Store a value. `-` reads standard input, as a string if it is UTF-8 and else as bytes."""
    value = meant(arguments.value)
    if arguments.value == "-":
        value = sys.stdin.buffer.read()
        with suppress(UnicodeDecodeError):
            value = value.decode()
    with visit(arguments.name) as cluster:
        version = cluster.region(arguments.region).put(meant(arguments.key), value)
        tell(arguments, {"version": version}, [])
    return 0


def delete(arguments: argparse.Namespace) -> int:
    """Remove keys, and return 1 if one of them was absent."""
    gone = []
    with _region(arguments) as region:
        for key in map(meant, arguments.keys):
            try:
                region.delete(key)
                gone.append(key)
            except KeyNotFoundError:
                print(f"dsm delete: there is no key {key!r}", file=sys.stderr)
    tell(arguments, {"deleted": len(gone)}, [])
    return int(len(gone) != len(arguments.keys))


def keys(arguments: argparse.Namespace) -> int:
    """Print the keys that match a shell pattern."""
    with _region(arguments) as region:
        matches = re.compile(translate(arguments.pattern)).match
        if arguments.json:
            tell(arguments, [key for key in region if matches(written(key))], [])
        else:
            lines = filter(matches, map(written, region))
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
        parser = commands.add_parser(run.__name__, parents=[common], help=text)
        parser.add_argument("name")
        where = parser.add_mutually_exclusive_group()
        where.add_argument("-r", "--region", default="default", help='default: "default"')
        if run in (get, keys):
            where.add_argument("-c", "--cache", help="in place of a region; nothing is loaded")
        if run in (get, put):
            parser.add_argument("key", help="as in Python; text needs no quotes")
        if run is put:
            parser.add_argument("value", help="as for the key; - reads standard input")
        if run is delete:
            parser.add_argument("keys", nargs="+", metavar="key")
        if run is keys:
            parser.add_argument("pattern", nargs="?", default="*", help="as of files: user:*")
        parser.set_defaults(run=run)
