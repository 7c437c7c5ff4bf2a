"""Decides which functions and classes a pool's workers can find by name.

A forked worker has the script as it was at the pool's start. Any other worker imports the script
without its main guard, and has nothing of a notebook. Any thread may call these functions.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, lru_cache
from types import CodeType, FunctionType, MethodType

from dsm_native._base.threads import importing
from dsm_native._native.mp.call_queue import is_definition, list_changed, list_definitions

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAIN = ("__main__", "__mp_main__")
CachedFunction: type = type(cache(int))
_HEAP_TYPE = 1 << 9


def list_names(code: CodeType) -> set[str]:
    """Return the globals that the code and its nested code use, and also their attributes."""
    inner = (list_names(one) for one in code.co_consts if type(one) is CodeType)
    return set(code.co_names).union(*inner)


def list_functions(value: Any) -> list[FunctionType]:
    """Return the function, or the methods of a class or of an instance, within their wrappers."""
    if type(value) is MethodType:
        return [*list_functions(value.__func__), *list_functions(value.__self__)]
    if type(value) is FunctionType or type(value) is CachedFunction:
        inner = vars(value).get("__wrapped__")
        wrapped = list_functions(inner) if is_definition(inner) and inner is not value else []
        return [value, *wrapped] if type(value) is FunctionType else wrapped
    bases = (value if issubclass(type(value), type) else type(value)).__mro__
    members = [one for base in bases for one in list(vars(base).values())]
    members += [one.__func__ for one in members if type(one) in (classmethod, staticmethod)]
    return [one for one in members if type(one) is FunctionType]


def reach_functions(
    start: Any, list_used: Callable[[CodeType], Iterable[str]] = list_names
) -> list[FunctionType]:
    """Return the functions of a callable, and those of their modules that they use by name."""
    found = dict.fromkeys(list_functions(start))
    waiting = list(found)
    while waiting:
        function = waiting.pop()
        modules = MAIN if function.__module__ in MAIN else (function.__module__,)
        for name in list_used(function.__code__):
            value = function.__globals__.get(name)
            if is_definition(value) and getattr(value, "__module__", 0) in modules:
                waiting += [one for one in list_functions(value) if one not in found]
                found.update(dict.fromkeys(waiting))
    return list(found)


class WorkerScript:
    """The script, as the workers of one pool have it.

    Attributes:
        named: Functions whose calls need no check, now or later. A notebook has none.
    """

    def __init__(self, method: str) -> None:
        self.named: set[Any] = set()
        self._namespace = vars(sys.modules[MAIN[0]])
        self._is_forked, self._path = method == "fork", self._namespace.get("__file__")
        self._inherited: dict[str, Any] = {}
        self._guarded: dict[str, bool] = {}
        self._used_names: dict[int, set[str]] = {}  # by the id of an inherited definition

    def record_start(self) -> None:
        """Note what the first workers are about to inherit."""
        if self._is_forked:
            members = self._namespace.copy().items()
            self._inherited = {name: one for name, one in members if is_definition(one)}

    def lacks(self, value: Any) -> bool:
        """Return whether a definition, or the class of another callable, must be sent by value."""
        if type(value) is MethodType:
            value = value.__self__
        if not is_definition(value):
            value = type(value)
        if issubclass(type(value), type) and not value.__flags__ & _HEAP_TYPE:
            return False
        module, path = getattr(value, "__module__", None), getattr(value, "__qualname__", "")
        found: Any = sys.modules.get(module) if type(module) is str else None
        for name in path.split("."):
            found = getattr(found, name, None)
        if found is not value:  # a class may have its own reducer, or name the wrong module
            return not issubclass(type(value), type) or module in MAIN or "<" in path
        if module in MAIN and self._is_new(path.partition(".")[0]):
            return True
        if module in MAIN and self._path is None:  # a notebook may redefine what it uses
            return self._uses_new_definition(value)
        if type(value) is FunctionType and self._path is not None:
            self.named.add(value)
        return False

    def has_new_definition(self) -> bool:
        """Return whether the workers lack the current version of any function or class."""
        return any(map(self._is_new, list_changed(self._namespace, self._inherited)))

    def is_changed_notebook(self) -> bool:
        """Return whether even the items of a named function may need definitions by value."""
        return self._path is None and self.has_new_definition()

    def lacks_part(self, items: Any) -> bool:
        """Return whether the items of a notebook, or unknown ones for None, must go by value."""
        if not self.is_changed_notebook():
            return False
        return items is None or any(map(self.lacks, list_definitions(items)))

    def _is_new(self, name: str) -> bool:
        value = self._namespace.get(name)
        if not is_definition(value) or getattr(value, "__module__", None) not in MAIN:
            return False
        if self._is_forked:
            return self._inherited.get(name) is not value
        spec_name = getattr(self._namespace.get("__spec__"), "name", "")
        if self._path is None or spec_name.endswith(MAIN[0]):
            return True
        if name not in self._guarded:
            self._guarded[name] = _is_guarded(self._path, name)
        return self._guarded[name]

    def _uses_new_definition(self, definition: Any) -> bool:
        if id(definition) not in self._used_names:
            self._used_names[id(definition)] = _collect_names(definition, list_names)
        if not any(map(self._is_new, self._used_names[id(definition)])):
            return False
        with importing:
            from dsm_native._tasks.shipping.namespaces import globals_of  # exact, but slow

        return any(map(self._is_new, _collect_names(definition, globals_of)))


def _collect_names(definition: Any, list_used: Callable[[CodeType], Iterable[str]]) -> set[str]:
    functions = [one for one in reach_functions(definition, list_used) if one.__module__ in MAIN]
    return {name for function in functions for name in list_used(function.__code__)}


def _is_guarded(path: str, name: str) -> bool:
    """Return whether the main guard defines or assigns a name that the rest does not define."""
    with suppress(OSError, SyntaxError, ValueError), open(path, "rb") as file:  # noqa: PTH123
        source = file.read()
        if name.encode() not in re.findall(rb"(?m)^(?:def|class) (\w+)", source):
            return name in _parse_guarded_definitions(source)
    return False


@lru_cache(maxsize=1)
def _parse_guarded_definitions(source: bytes) -> set[str]:
    with importing:
        import ast

    guarded: set[str] = set()
    imported: set[str] = set()
    waiting: list[tuple[ast.AST, set[str]]] = [(ast.parse(source), imported)]
    while waiting:
        node, names = waiting.pop()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif names is guarded and isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)  # as of a namedtuple
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            waiting += [(one, guarded) for one in node.body] + [(one, names) for one in node.orelse]
        else:
            waiting += [(one, names) for one in ast.iter_child_nodes(node)]
    return guarded - imported
