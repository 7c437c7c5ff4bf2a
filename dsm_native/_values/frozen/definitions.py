"""Lets the pickle of a frozen container refer to the script's classes and functions that it uses.

An image only names them, and no pickler looks inside it. Listed beside the image, they are treated
as those of a built-in container are: `pickle` stores their names, and cloudpickle their code.
"""

from __future__ import annotations

import re
import sys
import weakref
from collections.abc import Iterable
from typing import Any

from dsm_native._native.values.script_names import frozen_names

# A name in a pickle: SHORT_BINUNICODE, the length, the qualified name, MEMOIZE and STACK_GLOBAL.
# The pattern starts with the name, because the search for a literal prefix is the fastest.
_GLOBAL = rb"(?s)%b(?<=\x8c.%b)(\.[\w.\x80-\xff]{1,255})?\x94?\x93"

_bound: dict[str, Any] = {}  # the definitions that this module has added to `__main__`
VERSIONS_MAX = 4


class _Holder:
    """The latest definitions of one name, shared by all containers that use it.

    The garbage collector does not traverse an image. If a definition's globals refer to its
    container, only the bound on the versions frees both.
    """

    def __init__(self) -> None:
        self.versions: list[Any] = []


_holders: weakref.WeakValueDictionary[str, _Holder] = weakref.WeakValueDictionary()


def find_definitions(data: memoryview) -> dict[str, Any]:
    """Return the definitions of `__main__` that the pickles in an image name."""
    return collect_definitions(list_script_names(data))


def list_script_names(data: memoryview) -> list[str]:
    """Return the names of `__main__` in the pickles of an image."""
    literals = {name: re.escape(name.encode()) for name in sorted(frozen_names)}
    return [name for name, text in literals.items() if re.search(_GLOBAL % (text, text), data)]


def collect_definitions(names: Iterable[str]) -> dict[str, Any]:
    """Return the classes and functions that `__main__` now has under these names."""
    found = {name: getattr(sys.modules["__main__"], name, None) for name in sorted(names)}
    return {name: it for name, it in found.items() if getattr(it, "__qualname__", None) == name}


def bind_definitions(definitions: dict[str, Any]) -> object:
    """Let reads and tasks find unpickled definitions. The script's own names stay as they are.

    Returns:
        An object that the container must retain.
    """
    main = sys.modules["__main__"]
    if hasattr(type(main), "__getattr__"):
        # A node finds the definitions of each submitter itself, but refers to them only weakly.
        return [_hold(name, definition) for name, definition in definitions.items()]
    frozen_names.update(definitions)
    for name, definition in definitions.items():
        if name not in vars(main) or (name in _bound and vars(main)[name] is _bound[name]):
            vars(main)[name] = _bound[name] = definition
    return None


def _hold(name: str, definition: Any) -> _Holder:
    holder = _holders.setdefault(name, _Holder())
    if not any(known is definition for known in holder.versions):
        holder.versions = [*holder.versions, definition][-VERSIONS_MAX:]
    return holder
