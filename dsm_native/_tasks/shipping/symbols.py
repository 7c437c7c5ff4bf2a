"""Reducers for symbols, which are compared by identity: type variables, aliases and sentinels.

Pickle sends a symbol by name, which a node cannot resolve for a script. Here, it is sent by value
with a random token. A receiver uses the symbol that it already has under that token, or else its
own symbol of that name, or else a new one. A symbol thus keeps its identity over any round trip.

Safe from any thread.
"""

from __future__ import annotations

import builtins
import dataclasses
import sys
import typing
from collections.abc import Callable
from posix import urandom
from typing import Any

from dsm_native._stored import stably_named

# Each is None in a Python that lacks it.
_TYPE_ALIAS: Any = getattr(typing, "TypeAliasType", None)
_SENTINEL: Any = getattr(builtins, "sentinel", None)
KINDS = {typing.TypeVar, typing.ParamSpec, typing.TypeVarTuple, _TYPE_ALIAS, _SENTINEL} - {None}
REDUCERS: dict[type, Callable[[Any], Any]] = {
    typing.ParamSpecArgs: lambda value: (getattr, (value.__origin__, "args")),
    typing.ParamSpecKwargs: lambda value: (getattr, (value.__origin__, "kwargs")),
}
if type(dataclasses.MISSING) is not _SENTINEL:  # a copy would become the default of a field
    REDUCERS[type(dataclasses.MISSING)] = lambda _: (getattr, (dataclasses, "MISSING"))

SWEEP_MIN = 64  # the fewest symbols at which unused ones are dropped
_FLAGS = ("covariant", "contravariant", "infer_variance")

# Aliases and sentinels allow no weak references, so `_drop_unused` bounds these tables.
_by_token: dict[bytes, Any] = {}
_tokens: dict[int, bytes] = {}  # by the id of a symbol in `_by_token`
_sweep_at = SWEEP_MIN


def reduce_symbol(symbol: Any, is_by_value: Callable[[str], bool]) -> Any:
    """Reduce an object of one of `KINDS`. Return NotImplemented if a receiver can import it."""
    module, name = symbol.__module__, symbol.__name__
    is_named = _find(module, name) is symbol
    if is_named and not is_by_value(module):
        return NotImplemented
    path = name if is_named else _find_global_name(symbol)
    token = _tokens.get(id(symbol), b"")
    if _by_token.get(token) is not symbol:
        _register(token := urandom(16), symbol)
    create, arguments, deferred = _describe(symbol)
    cell: dict[str, Any] = {}  # filled last, because a value or bound may refer to the symbol
    arguments = token, type(symbol), module, path, create, (module, name, cell, *arguments)
    return _resolve, arguments, (cell, deferred), None, None, _fill_cell


def _find(module: str, path: str) -> Any:
    """Look up a dotted name without running `__getattr__`, which loads definitions on a node."""
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _find_global_name(symbol: Any) -> str | None:
    """Return the name of a global that differs from the symbol's own, such as "<missing>"."""
    if type(symbol) is not _SENTINEL:
        return None
    namespace = getattr(sys.modules.get(symbol.__module__), "__dict__", {}).copy()
    return next((name for name, value in namespace.items() if value is symbol), None)


def _register(token: bytes, symbol: Any) -> Any:
    if len(_by_token) >= _sweep_at:
        _drop_unused()
    symbol = _by_token.setdefault(token, symbol)
    _tokens[id(symbol)] = token
    return symbol


def _drop_unused() -> None:
    """Drop the symbols to which only the table refers."""
    global _sweep_at
    only_table = {b"": object()}
    for token in [*_by_token]:
        if sys.getrefcount(_by_token.get(token)) <= sys.getrefcount(only_table.get(b"")):
            _tokens.pop(id(_by_token.pop(token, None)), None)
    _sweep_at = max(SWEEP_MIN, 2 * len(_by_token))


@stably_named
def _resolve(
    token: bytes, kind: type, module: str, path: str | None, create: Any, arguments: Any
) -> Any:
    if (known := _by_token.get(token)) is not None:
        return known
    own = path and _find(module, path)
    if type(own) is kind and getattr(own, "__name__", None) == arguments[1]:
        return own
    return _register(token, create(*arguments))


@stably_named
def _fill_cell(_symbol: Any, state: tuple[dict[str, Any], dict[str, Any]]) -> None:
    cell, deferred = state
    cell.update(deferred)


def _describe(symbol: Any) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
    """Return a function that creates the symbol, its further arguments, and the cell's items."""
    kind = type(symbol)
    if kind is _SENTINEL:
        return _call_in_module, (kind, (), {"repr": repr(symbol)}), {}
    if kind is _TYPE_ALIAS:
        value = _evaluate(symbol, "__value__", Any)
        if symbol.__type_params__:
            return _call_in_module, (kind, (value,), {"type_params": symbol.__type_params__}), {}
        return _create_alias, (), {"value": value}
    constraints = _evaluate(symbol, "__constraints__", ())
    options = {flag: True for flag in _FLAGS if getattr(symbol, f"__{flag}__", False)}
    if (bound := _evaluate(symbol, "__bound__", None)) not in (None, type(None)):
        options["bound"] = bound
    if sys.version_info >= (3, 13) and symbol.has_default():
        options["default"] = _evaluate(symbol, "__default__", Any)
    is_lazy = sys.version_info >= (3, 12) and symbol.__module__ == "typing"
    if is_lazy and kind is typing.TypeVar and "bound" in options:
        return _create_bounded_parameter, ("default" in options,), options
    if sys.version_info < (3, 12):  # typing_extensions sets the attribute
        options.pop("infer_variance", None)
    return _call_in_module, (kind, constraints, options), {}


def _evaluate(symbol: Any, attribute: str, fallback: Any) -> Any:
    try:
        return getattr(symbol, attribute)
    except Exception:  # it is absent, or names something that only type checkers import
        return fallback


@stably_named
def _call_in_module(module: str, name: str, _cell: Any, kind: type, more: Any, options: Any) -> Any:
    """Create a symbol, which takes its module from the globals of the code that creates it."""
    known = {"__name__": module, "kind": kind, "name": name, "more": more, "options": options}
    return eval("kind(name, *more, **options)", known)


# Only the syntax creates a symbol whose parts are evaluated later.


@stably_named
def _create_alias(module: str, name: str, cell: dict[str, Any]) -> Any:
    return _define(module, name, cell, "type {} = __cell__['value']")


@stably_named
def _create_bounded_parameter(module: str, name: str, cell: Any, has_default: bool) -> Any:
    default = " = __cell__['default']" if has_default else ""
    statement = f"def generic[{{}}: __cell__['bound']{default}](): pass"
    return _define(module, name, cell, statement).__type_params__[0]


def _define(module: str, name: str, cell: dict[str, Any], statement: str) -> Any:
    created: dict[str, Any] = {}
    source = statement.format(name if name.isidentifier() else "Symbol")
    exec(source, {"__name__": module, "__cell__": cell}, created)
    return created.popitem()[1]
