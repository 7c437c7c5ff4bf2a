"""The syntax of keys, values and durations on the command line (docs/operations.md).

Text becomes a number or a container only if all of it is one literal. All other text stays a
string, so that `1,000` and `42 #1` are never read in part.
"""

from __future__ import annotations

import argparse
import ast
import codecs
import datetime
import json
import math
import re
import unicodedata
import warnings
from contextlib import suppress
from typing import Any, NoReturn
from uuid import UUID

from dsm_native.exceptions import UsageError

_CONSTRUCTORS: dict[str, Any] = {  # as they appear in the repr of keys
    "UUID": UUID,
    "datetime.date": datetime.date,
    "datetime.datetime": datetime.datetime,
    "datetime.timedelta": datetime.timedelta,
}
# Matches the start of everything that `parse_key` could take for something other than plain text.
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
_ONE_STRING = re.compile(r"""(?s)[bBrRuU]{0,2}('''|\"\"\"|'|")(?:\\.|(?!\1)[^\\])*\1""")
# Python accepts each of these as a literal, but people mean it as text.
_TEXT = re.compile(
    r"""\.\.\.                          # an ellipsis
      | [-+]?0[0-9].* | [-+][ ].*       # a code with leading zeros; an item of a list
      | \+[0-9]{7,}                     # a phone number
      | [^(\[{'"]*[0-9],(?:[0-9][^'"]*)?  # a thousands separator or a decimal comma
    """,
    re.VERBOSE,
)
# Text that was probably meant as JSON, unlike "[INFO] started" and "{name} has left".
_JSON_LIKE = re.compile(
    r"""(?: [\s\ufeff] | (?://|\#|```)[^\n]*+ | /\*.*?\*/ )*+
        (?: [{\[] \s*+ (?: \\?["'“„‘] | /[/*] | \Z ) | \{ \s*+ \w++ \s*+ [:=]
          | \[ \s*+ (?: [{\[] | [-\w.]++ \s*+ (?:,|\Z) ) | \[ [^\]]*+ \] [\s,;]*+ \Z )""",
    re.VERBOSE | re.DOTALL,
)
_UNIT_SECONDS = {"": 1, "ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def parse_key(text: str) -> Any:
    """Return the value of a Python literal, and any other text unchanged."""
    if text.startswith('"'):  # Python would misread JSON's "\/" and surrogate pairs
        with suppress(ValueError):
            return json.loads(text)
    literal = text.rstrip()
    if _TEXT.fullmatch(literal):
        return text
    try:
        with warnings.catch_warnings(action="ignore"):  # about text that is almost Python
            node = ast.parse(literal, mode="eval").body
        value = _evaluate(node)
    except Exception:  # from the parser, or from a constructor that refuses its arguments
        return text
    source = ast.get_source_segment(literal, node) or ""
    complete = literal == source or (isinstance(node, ast.BinOp) and literal == f"({source})")
    if isinstance(value, str | bytes):
        complete = bool(_ONE_STRING.fullmatch(literal))  # Python would join "a" "b"
    elif complete and isinstance(node, ast.Tuple) and literal[0] + literal[-1] != "()":
        complete = not _has_text_item(literal, node)
    if not complete or (isinstance(value, float) and not _fits_float(literal, value)):
        return text
    return value


def _has_text_item(literal: str, node: ast.Tuple) -> bool:
    """Return whether an item of the tuple would be text on its own, as in `1, 000` or `1, ...`."""
    lines = literal.encode().splitlines()  # the parser's columns count bytes
    sources = {
        lines[item.lineno - 1][item.col_offset : item.end_col_offset].decode()
        for item in node.elts
        if item.lineno == item.end_lineno and isinstance(item, ast.Constant | ast.UnaryOp)
    }
    return any(parse_key(source) == source for source in sources)


def _evaluate(node: ast.expr) -> Any:
    if isinstance(node, ast.Tuple):
        return tuple(map(_evaluate, node.elts))
    if isinstance(node, ast.Call) and ast.unparse(node.func) in _CONSTRUCTORS:
        named = {str(each.arg): _evaluate(each.value) for each in node.keywords}
        return _CONSTRUCTORS[ast.unparse(node.func)](*map(_evaluate, node.args), **named)
    if ast.unparse(node) == "datetime.timezone.utc":
        return datetime.UTC
    return ast.literal_eval(node)


def _fits_float(text: str, number: float) -> bool:
    """Return False if the number overflowed or underflowed, as the id "12e345" does."""
    return math.isfinite(number) and (number != 0 or not re.match(r"[^eE]*[1-9]", text))


def format_key(key: Any) -> str:
    """Format a key so that `parse_key` returns it. Parsing is slow, so most strings skip it."""
    if not isinstance(key, str) or not key.isprintable() or _INTEGER.fullmatch(key):
        return repr(key)
    if not _LITERAL_START.match(key) and unicodedata.is_normalized("NFKC", key):
        return key
    parsed = parse_key(key)
    return key if isinstance(parsed, str) and parsed == key else repr(key)


def parse_value(text: str) -> Any:
    """Return the value of JSON or of a Python literal, and any other text unchanged.

    Raises:
        UsageError: If a JSON object or array is nested too deeply or has a number out of range.
    """
    word = text.removeprefix("\ufeff").strip()
    if word in ("true", "false", "null"):
        return json.loads(word)
    container = _parse_json_container(word)
    return parse_key(text) if container is None else container


def _parse_json_container(text: str) -> Any:
    def refuse(cause: str) -> NoReturn:
        raise UsageError(f"cannot read the JSON value: {cause}; pass --raw to store it as text")

    def parse_float(digits: str) -> float:
        number = float(digits)
        return number if math.isfinite(number) else refuse(f"{digits} is too large for a float")

    try:
        if text.lstrip().startswith(("{", "[")):
            return json.loads(text, parse_float=parse_float)
    except RecursionError:
        refuse("it is nested too deeply")
    except json.JSONDecodeError:
        pass
    except UsageError:
        raise
    except ValueError:
        refuse("an integer has too many digits")
    return None


def parse_input(data: bytes, *, raw: bool = False) -> Any:
    """Return the value for standard input: a JSON object or array, a string, or else bytes.

    Unless `raw` is set, a byte-order mark is dropped and CRLF becomes LF.

    Raises:
        UsageError: If the input is in UTF-16, and `raw` is not set.
    """
    if not raw and data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UsageError(
            "cannot read standard input: its encoding is UTF-16; convert it to UTF-8, or pass "
            "--raw to store its bytes"
        )
    try:
        text = data.decode("utf-8" if raw else "utf-8-sig")
    except UnicodeDecodeError:
        return data
    if raw or "\0" in text:  # binary data can be valid UTF-8 by chance
        return data.decode()
    text = text.replace("\r\n", "\n")
    container = _parse_json_container(text)
    return text if container is None else container


def find_json_error(source: str | bytes) -> str | None:
    """Return why input that resembles a JSON object or array was not read as one, or None."""
    if isinstance(source, bytes):
        source = source.decode("utf-8-sig", "replace")
    if not _JSON_LIKE.match(source):
        return None
    try:
        json.loads(source.removeprefix("\ufeff"))
    except (ValueError, RecursionError) as error:
        return str(error)
    return "its encoding is not UTF-8"


def parse_duration(text: str) -> float:
    """Return the seconds for an option such as `2`, `500ms` or `1.5h`."""
    found = re.fullmatch(r"(.*?)\s*(ms|s|min|m|h|d|)", text.strip().lower())
    with suppress(ValueError):
        if found and not math.isnan(number := float(found[1])):
            return number * _UNIT_SECONDS[found[2]]
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a duration; write seconds, or add one of the units ms, s, m, h and d"
    )
