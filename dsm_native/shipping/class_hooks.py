"""Runs the metaclass and the `__init_subclass__` of a class that is sent by value at most once.

cloudpickle creates an empty class each time that one arrives, and discards it if the process has
that class already. That also happens within one pickle, if a base refers to its subclass. A hook
that fills a registry would then replace the class by its empty duplicate.

A base that refers to its subclass is still empty when that subclass is created, so its hook does
not run. The pickle holds the script's registry then, to which the hook would add a second entry.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

_Creation = tuple[Callable[..., type], tuple[Any, ...]]
_IDENTITY = -2  # the index of the class's identity among the arguments of cloudpickle's function
_known = WeakValueDictionary[str, type]()  # the classes that this process has sent or received


def reduce_creation(
    cls: type, create: Callable[..., type], arguments: tuple[Any, ...]
) -> _Creation:
    """Return the function and the arguments that replace cloudpickle's for a class."""
    hooked = [type(cls), *(base for base in cls.__mro__[1:] if "__init_subclass__" in vars(base))]
    if all(str(one.__module__).partition(".")[0] in sys.stdlib_module_names for one in hooked):
        return create, arguments
    _known[arguments[_IDENTITY]] = cls
    return _create_once, (create, *arguments)


def _create_once(create: Callable[..., type], *arguments: Any) -> type:
    cls = _known.get(arguments[_IDENTITY])
    if cls is None:
        cls = _known[arguments[_IDENTITY]] = create(*arguments)
    return cls
