"""Runs a pool's initializer, and records the globals that it sets.

Those stay the worker's when a function arrives by value with the program's globals.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain, islice
from types import FunctionType, ModuleType
from typing import Any

from dsm_native._native.mp.call_queue import is_definition
from dsm_native.mp._script import MAIN, list_names, reach_functions

PARTS_MAX = 2000  # of a global that are compared to find a change in place
_CONTAINERS: tuple[Any, ...] = dict, list, tuple, set, frozenset, deque

# In a worker, by module: its globals, and the names of those that the initializer has set.
initialized: dict[str, tuple[dict[str, Any], set[str]]] = {}


def name_module(namespace: dict[str, Any]) -> str:
    """Return the name under which the program and its workers both know these globals."""
    name = str(namespace.get("__name__"))
    return MAIN[0] if name in MAIN else name


def list_reached(function: Any, *options: Any) -> list[FunctionType]:
    """Return `reach_functions` for the callable within a `partial`."""
    while type(function) is partial:
        function = function.func
    return reach_functions(function, *options)


class Initializer:
    """Wraps an initializer. `reduce` returns the reduction that sends it by value, or None."""

    def __init__(self, function: Callable[..., object], reduce: Any = None) -> None:
        self.function, self._reduce = function, reduce

    def __reduce__(self) -> Any:
        reduction = self._reduce and self._reduce(self.function)
        return reduction or (Initializer, (self.function,))

    def __call__(self, *args: Any) -> None:
        functions = list_reached(self.function)
        namespaces = {name_module(one.__globals__): one.__globals__ for one in functions}
        before = {module: namespace.copy() for module, namespace in namespaces.items()}
        parts = {
            (name_module(one.__globals__), name): _list_parts(one.__globals__[name])
            for one in functions
            for name in list_names(one.__code__) & one.__globals__.keys()
        }
        self.function(*args)
        for module, namespace in namespaces.items():
            old, names = before[module], set()
            for name, value in namespace.copy().items():
                if old.get(name, old) is not value or _differs(parts.get((module, name)), value):
                    names.add(name)
            initialized[module] = namespace, names


def _list_parts(value: Any) -> list[Any]:
    """Return the outermost objects within a value, and the lengths of its containers."""
    parts = [value]
    for part in parts:
        if len(parts) > PARTS_MAX:
            break
        kind = type(part)
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
            parts.append(part.flat[:: part.size // PARTS_MAX + 1].tobytes())
        elif base := next((one for one in _CONTAINERS if issubclass(kind, one)), None):
            # Listing all elements would write their reference counts, and so copy a fork's pages.
            inner = chain.from_iterable(dict.items(part)) if base is dict else base.__iter__(part)
            parts += base.__len__(part), *islice(inner, PARTS_MAX)
            if kind.__dictoffset__:
                parts.append(object.__getattribute__(part, "__dict__"))
        elif not is_definition(part) and not issubclass(kind, ModuleType):
            parts += gc.get_referents(part)[:PARTS_MAX]
    return parts


def _differs(old_parts: list[Any] | None, value: Any) -> bool:
    if old_parts is None:
        return False
    parts = _list_parts(value)
    return len(parts) != len(old_parts) or not all(
        old is new or (type(old) is type(new) in (int, bytes) and old == new)
        for old, new in zip(old_parts, parts, strict=True)
    )
