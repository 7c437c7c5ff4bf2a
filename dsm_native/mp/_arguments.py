"""Shows the arguments of a call on one short line.

It runs no code of the program, because a `__repr__` may be slow, fail or wait for a lock. Only
plain values are shown, and any other object appears as its type.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import partial
from itertools import islice

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

ITEMS_MAX = 8  # of the arguments, and of each container
CHARACTERS_MAX = 120  # of a string
LINE_MAX = 600
_BRACKETS: dict[type, str] = {tuple: "()", list: "[]", dict: "{}", set: "{}"}
_PLAIN_MODULES = ("pathlib", "datetime", "decimal", "uuid")


def format_arguments(function: Any, args: Any, kwargs: Any) -> str:
    """Return the text between the parentheses of a call, including the arguments of a `partial`."""
    positional, named = [], {}
    if type(function) is partial:
        positional, named = _format_items(function.args, 2), function.keywords.copy()
    positional += (
        _format_items(args, 2) if type(args) in (tuple, list) else [f"*{_format(args, 0)}"]
    )
    if type(kwargs) is dict:
        named.update(kwargs)
    text = ", ".join(positional + _format_fields(named, 2))
    text = text if text.isprintable() else text.encode("unicode_escape").decode()
    return text if len(text) <= LINE_MAX else f"{text[:LINE_MAX]}..."


def _format_items(items: Iterable[Any], depth: int) -> list[str]:
    shown = list(islice(items, ITEMS_MAX + 1))  # in one step, since another thread may add items
    return [_format(item, depth) for item in shown[:ITEMS_MAX]] + ["..."] * (len(shown) > ITEMS_MAX)


def _format_fields(fields: dict[Any, Any], depth: int) -> list[str]:
    shown = [pair for pair in list(islice(fields.items(), ITEMS_MAX)) if type(pair[0]) is str]
    texts = [f"{name}={_format(value, depth)}" for name, value in shown]
    return texts + ["..."] * (len(fields) > len(shown))


def _format(value: Any, depth: int) -> str:
    kind, numpy = type(value), sys.modules.get("numpy")
    if kind is str or kind is bytes:
        return repr(value[:CHARACTERS_MAX]) + "..." * (len(value) > CHARACTERS_MAX)
    if kind is int and value.bit_length() > 3 * CHARACTERS_MAX:
        return "<int>"
    if value is None or kind in (int, bool, float, complex):
        return repr(value)
    if str(kind.__module__).partition(".")[0] in _PLAIN_MODULES:
        return f"{kind.__name__}({_format(str(value), 0)})"
    if kind.__module__ == "numpy" and isinstance(value, getattr(numpy, "number", ())):
        return str(value)
    if kind is getattr(numpy, "ndarray", None):
        return f"<ndarray of shape {value.shape}>"
    if depth and type(kind) is type and kind in _BRACKETS:  # a metaclass may forbid hashing
        texts = _format_items(value, depth - 1)
        if kind is dict:
            values = _format_items(value.values(), depth - 1)
            texts[:ITEMS_MAX] = map("{}: {}".format, texts[:ITEMS_MAX], values)
        brackets = _BRACKETS[kind]
        comma = "," * (kind is tuple and len(texts) == 1)
        return f"{brackets[0]}{', '.join(texts)}{comma}{brackets[1]}"
    return f"<{kind.__name__}>"
