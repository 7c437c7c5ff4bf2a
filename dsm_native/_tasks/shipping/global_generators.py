"""Refuses a random generator that a function would carry as a global when it is sent by value.

Each worker's copy would repeat the numbers of the others. A global that an initializer or the
function assigns is sent as a placeholder, which raises the same error if a task draws from it.
A generator in a closure or a default is refused only by a map of several items.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from contextvars import ContextVar
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any, NoReturn

from dsm_native._native.values.generators import reduce_global_generator
from dsm_native._tasks.shipping.namespaces import globals_assigned_by, globals_of
from dsm_native.exceptions import UsageError

_CLASSES = {
    "random": ("Random",),
    "numpy.random": ("Generator", "RandomState", "BitGenerator"),
    "torch": ("Generator",),
}

_assigned: set[tuple[int, str]] = set()  # by initializers: the id of the globals, and the name
_is_allowed = ContextVar("dsm_generators", default=False)


class Unsent:
    """Takes the place of a generator. Stored tasks name this class."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise UsageError(self._message)


@contextlib.contextmanager
def allowing_copies() -> Iterator[None]:
    """Let the block pickle definitions that do not run as tasks, such as those of one actor."""
    token = _is_allowed.set(True)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def note_initializer(initializer: Any) -> None:
    """Record the globals that an initializer assigns, itself or through its module's functions."""
    pending, seen = [initializer], {}
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, partial):
            pending.append(value.func)
        elif isinstance(value, MethodType):
            pending.append(value.__func__)
        elif type(value) is FunctionType:
            namespace, code = value.__globals__, value.__code__
            _assigned.update((id(namespace), name) for name in globals_assigned_by(code))
            used = map(namespace.get, globals_of(code))
            pending += [f for f in used if type(f) is FunctionType and f.__globals__ is namespace]
            pending.append(vars(value).get("__wrapped__"))
        elif callable(value):
            pending.append(vars(type(value)).get("__call__"))


def replace_generators(function: FunctionType, used: dict[str, Any]) -> dict[str, Any]:
    """Return the globals to send with a function that is pickled by value.

    Raises:
        UsageError: If the function uses a global generator, also as a default or in its closure.
    """
    namespace, kinds = function.__globals__, _list_classes()
    if not kinds or _is_allowed.get():
        return used
    for value in _list_bound(function):
        if _is_private(value, kinds):
            for name in (name for name, one in namespace.copy().items() if one is value):
                raise UsageError(_describe(function, name))
    for name in [name for name, value in used.items() if _is_private(value, kinds)]:
        if name in globals_assigned_by(function.__code__):  # as from the seed of its item
            _assigned.add((id(namespace), name))
        if (id(namespace), name) not in _assigned:
            raise UsageError(_describe(function, name))
        used = {**used, name: Unsent(_describe(function, name))}
    return used


def refuse_bound_generators(
    function: Any, iterables: Iterable[Any], is_named: Callable[[Any], bool]
) -> None:
    """Raise UsageError if a map would copy a generator in a closure or default for several items.

    Args:
        function: The map's callable.
        iterables: Its inputs. One without a length counts as long.
        is_named: Returns whether the workers have a function, which is then not copied.
    """
    pending, seen = [function], set()
    while pending:
        if (kind := type(value := pending.pop())) is partial:
            pending += value.func, *value.args, *value.keywords.values()
        elif kind is MethodType:
            pending.append(value.__func__)
        elif kind is FunctionType and value not in seen and not is_named(value):
            seen.add(value)
            bound, kinds = [*_list_bound(value)], _list_classes()
            if any(_is_private(one, kinds) for one in bound) and all(map(_has_several, iterables)):
                raise UsageError(
                    f"cannot map {value.__qualname__}() over several items: its closure or a "
                    "default holds a random generator, whose copies would all draw the same "
                    "numbers; pass a seed with each item and create the generator from it"
                )
            pending += *bound, *map(value.__globals__.get, globals_of(value.__code__))


def _has_several(items: Any) -> bool:
    return not isinstance(items, Sized) or len(items[:2] if type(items) is range else items) > 1


def _list_classes() -> tuple[type, ...]:
    found = (
        getattr(sys.modules[module], name, None)
        for module, names in _CLASSES.items()
        if module in sys.modules
        for name in names
    )
    return tuple(kind for kind in found if isinstance(kind, type))


def _is_private(value: Any, kinds: tuple[type, ...]) -> bool:
    if type(value) in (MethodType, BuiltinMethodType):  # as in `normal = rng.normal`
        value = value.__self__
    return issubclass(type(value), kinds) and not reduce_global_generator(value)


def _list_bound(function: FunctionType) -> Iterator[Any]:
    yield from function.__defaults__ or ()
    yield from (function.__kwdefaults__ or {}).values()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it is still empty
            yield cell.cell_contents


def _describe(function: FunctionType, name: str) -> str:
    return (
        f"cannot send {function.__qualname__}() to workers: it uses the random generator {name!r}, "
        "a global whose copies would all draw the same numbers; pass a seed with each item and "
        f"create the generator from it, or assign {name!r} in an initializer"
    )
