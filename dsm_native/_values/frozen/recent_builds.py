"""Saves the walk through the code of a `build` that this process has passed before.

Each call may create its lambda or its partial again, so an *outline* of those objects is the key.
An entry holds while the names that the walk has read have their values. It keeps no data alive.
Any thread may call `hash_build`.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from types import FunctionType
from typing import Any

from dsm_native._values.frozen.fingerprint import ABSENT, Fingerprint, Program, read_variable

_ENTRIES_MAX = 32
_KEY_CHARACTERS_MAX = 4096
_CONSTANT_BYTES_MAX = 1 << 20  # that an entry may retain

_entries: dict[object, _Entry] = {}


class _Outline(Fingerprint):
    """Covers the arguments and closures of a callable, and all definitions by their identities."""

    def __init__(self, build: Callable[[], Any]) -> None:
        self.cells: set[int] = set()
        self.identified: list[Any] = []
        super().__init__(build)

    def _describe_definition(self, definition: Any) -> Any:
        if type(definition) is not FunctionType:
            self.identified.append(definition)
            return id(definition)
        self.identified += definition.__code__, definition.__globals__
        cells = definition.__closure__ or ()
        self.cells.update(map(id, cells))
        values = *map(read_variable, cells), vars(definition).get("__wrapped__")
        defaults = self._describe_argument((definition.__defaults__, definition.__kwdefaults__))
        identity = id(definition.__code__), id(definition.__globals__)
        return identity, defaults, self._describe_constant(values)


class _Entry:
    def __init__(self, code: Fingerprint, outline: _Outline) -> None:
        self.digest, self._identified = code.digest, outline.identified
        self._program = Program(code.packages)
        self._codes = [(weakref.ref(it), it.__code__) for it in code.functions]
        self._values: list[tuple[Any, str, Any]] = []
        self._types: list[tuple[Any, str, type]] = []  # of the objects whose state does not count
        self._holders: list[tuple[Any, str, list[Any]]] = []  # with the code that they hold
        for owner, name, value in code.reads:
            if id(owner) in outline.cells:
                continue
            if id(value) in code.mutables:
                self._types.append((owner, name, type(value)))
                if id(value) in code.holders:
                    self._holders.append((owner, name, self._list_held(value)))
            else:
                self._values.append((owner, name, value))

    def _list_held(self, value: Any) -> list[Any]:
        return [*map(weakref.ref, self._program.list_held(value))]

    def is_small(self) -> bool:
        sized = (it for _, _, it in self._values if type(it) in (str, bytes, tuple, frozenset))
        return sum(map(sys.getsizeof, sized)) <= _CONSTANT_BYTES_MAX

    def is_current(self) -> bool:
        for owner, name, value in self._values:
            is_global = type(owner) is dict
            if (owner.get(name, ABSENT) if is_global else read_variable(owner, name)) is not value:
                return False
        for owner, name, kind in self._types:
            if type(read_variable(owner, name)) is not kind:
                return False
        for owner, name, held in self._holders:
            if self._list_held(read_variable(owner, name)) != held:
                return False
        for reference, code in self._codes:
            if (function := reference()) is not None and function.__code__ is not code:
                return False
        return True


def _outline(build: Callable[[], Any]) -> tuple[object, _Outline | None]:
    """Return the key. That of a function with only strings in its closure needs no walk."""
    if type(build) is FunctionType and not (build.__defaults__ or build.__kwdefaults__):
        values = [*map(read_variable, build.__closure__ or ())]
        if {*map(type, values)} <= {str} and sum(map(len, values)) <= _KEY_CHARACTERS_MAX:
            return (id(build.__code__), id(build.__globals__), *values), None
    outline = _Outline(build)
    return outline.digest, outline


def hash_build(build: Callable[[], Any]) -> int:
    """Return the digest of a callable's fingerprint."""
    key, outline = _outline(build)
    if (entry := _entries.get(key)) is not None and entry.is_current():
        return entry.digest
    entry = _Entry(code := Fingerprint(build), outline or _Outline(build))
    if len(_entries) >= _ENTRIES_MAX:
        _entries.clear()
    if entry.is_small() and not code.late_files:
        _entries[key] = entry
    return code.digest
