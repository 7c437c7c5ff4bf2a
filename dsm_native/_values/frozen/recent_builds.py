"""Saves the walk through the code and data of a `build` that this process has passed before.

Each call may create its lambda or its partial again, so an *outline* of those objects is the key.
An entry holds while the names that the walk has read have their values. It keeps no large data
alive, and such data is read at each call instead. Any thread may use the entries.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from dsm_native._values.frozen.fingerprint import Fingerprint
from dsm_native._values.frozen.program import ABSENT, IGNORED, LITERALS, Program, read_variable

if TYPE_CHECKING:
    from dsm_native._values.frozen.data_paths import Paths

_ENTRIES_MAX = 32
_KEY_CHARACTERS_MAX = 4096
_CONSTANT_BYTES_MAX, _DATA_OBJECTS_MAX = 1 << 20, 1 << 14  # that an entry may retain

_entries: dict[object, _Entry] = {}


class _Outline(Fingerprint):
    """Covers the constants among a callable's arguments and closures, and definitions by identity.

    Attributes:
        has_data: Whether it has met a mutable object, which the outline does not distinguish.
    """

    def __init__(self, build: Callable[[], Any]) -> None:
        self.cells: set[int] = set()
        self.identified: list[Any] = []
        self.has_data = False
        super().__init__(build)

    def _has_parts(self, value: Any) -> bool:
        return False

    def _describe_object(self, value: Any) -> Any:
        self.has_data = True
        return IGNORED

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
        return identity, defaults, self.describe_constant(values)


class _Entry:
    def __init__(self, build: Any, code: Fingerprint, outline: _Outline) -> None:
        # Data is read again for each new function, because it may have changed in place.
        has_data = code.data is not None and code.data.has_counted
        self.is_for = (_expect_weakly(build) or (lambda _: False)) if has_data else lambda _: True
        self.digest, self._identified = code.digest, outline.identified
        self._codes = [(weakref.ref(it), it.__code__) for it in code.functions]
        self._values: list[tuple[Any, str, Any]] = []
        # Each has a variable, the steps to a part of it, and a test of that part.
        self._parts: list[tuple[Any, str, Any, Callable[[Any], bool]]] = []
        self._retained: list[Any] = []
        self._paths: Paths | None = None
        for owner, name, value in code.reads:
            if id(owner) in outline.cells:
                continue
            if type(value) in LITERALS or issubclass(type(value), type | FunctionType | ModuleType):
                self._values.append((owner, name, value))
                self._retained.append(value)
            else:
                self._parts.append((owner, name, (), self._create_test(code, value)))
        for (owner, name, root), parts in code.data.part_reads if code.data else ():
            if id(owner) in outline.cells:
                continue
            for steps, kind in {(): type(root), **parts.classes}.items():
                self._parts.append((owner, name, steps, _expect_type(kind)))
            for steps, value in parts.values.items():
                path = tuple(filter(None, steps))
                self._parts.append((owner, name, path, self._create_test(code, value)))
        if any(it[2] for it in self._parts):
            from dsm_native._values.frozen.data_paths import Paths

            self._paths = Paths(Program(code.packages))

    def _create_test(self, code: Fingerprint, value: Any) -> Callable[[Any], bool]:
        if id(value) in code.ignored:
            return _expect_type(type(value))
        if (test := _expect_weakly(value)) is None:
            self._retained.append(value)
        return test or (lambda it: it is value)

    def is_small(self, code: Fingerprint) -> bool:
        sized = (it for it in self._retained if type(it) in (str, bytes, tuple, frozenset))
        if sum(map(sys.getsizeof, sized)) > _CONSTANT_BYTES_MAX:
            return False
        if code.data is None or code.data.size <= _DATA_OBJECTS_MAX:
            return True
        return all(it is ABSENT or type(it) in LITERALS or callable(it) for it in self._retained)

    def is_current(self) -> bool:
        for owner, name, value in self._values:
            is_global = type(owner) is dict
            if (owner.get(name, ABSENT) if is_global else read_variable(owner, name)) is not value:
                return False
        for owner, name, steps, test in self._parts:
            value = read_variable(owner, name)
            for step in steps:
                value = self._paths and self._paths.read_step(value, step)
            if not test(value):
                return False
        for reference, code in self._codes:
            if (function := reference()) is not None and function.__code__ is not code:
                return False
        return True


def _expect_weakly(value: Any) -> Callable[[Any], bool] | None:
    try:
        reference = weakref.ref(value)
    except TypeError:
        return None
    return lambda it: it is reference() and it is not None


def _expect_type(kind: type) -> Callable[[Any], bool]:
    return lambda it: type(it) is kind


class RecentBuild:
    """The entry of one `build` for one frozen file."""

    def __init__(self, build: Callable[[], Any], location: str) -> None:
        self._build, self._outline = build, None
        # The key of a function with only strings in its closure needs no walk.
        if type(build) is FunctionType and not (build.__defaults__ or build.__kwdefaults__):
            values = [*map(read_variable, build.__closure__ or ())]
            if {*map(type, values)} <= {str} and sum(map(len, values)) <= _KEY_CHARACTERS_MAX:
                self._key: object = location, id(build.__code__), id(build.__globals__), *values
                return
        self._outline = _Outline(build)
        self._key = None if self._outline.has_data else (location, self._outline.digest)

    def recall(self) -> int | None:
        """Return the digest of an earlier walk, if it still holds."""
        entry = _entries.get(self._key)
        return entry.digest if entry and entry.is_for(self._build) and entry.is_current() else None

    def remember(self, code: Fingerprint) -> None:
        """Store the result of a walk."""
        _entries.pop(self._key, None)
        if self._key is None or code.late_files:
            return
        if len(_entries) >= _ENTRIES_MAX:
            _entries.clear()
        if (entry := _Entry(self._build, code, self._outline or _Outline(self._build))).is_small(
            code
        ):
            _entries[self._key] = entry
