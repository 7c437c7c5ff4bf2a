"""Describes the mutable objects that a fingerprint reaches.

Plain data counts by value. An instance of the program counts by its class and its attributes. Any
other object counts by the program's code that it holds itself. A deeply nested object is described
later, so that a long chain needs no recursion. One thread uses an instance.
"""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import FunctionType, GetSetDescriptorType, MethodType
from typing import TYPE_CHECKING, Any

from dsm_native._native.frozen.data_hash import DataHash
from dsm_native._values.frozen.accesses import (
    ANY_KEY,
    FREE,
    GLOBAL,
    LOCAL,
    Path,
    scan_accesses,
)
from dsm_native._values.frozen.bytecode import Chain, hash_text, scan_names, scan_strings
from dsm_native._values.frozen.data_paths import Parts, Paths, format_steps, read_setting
from dsm_native._values.frozen.plain_data import LIVE, Layout, is_cached_property
from dsm_native._values.frozen.program import (
    ABSENT,
    IGNORED,
    LITERALS,
    find_in_class,
    is_lazy_settings,
    read_attributes,
    read_variable,
    sort_members,
)

if TYPE_CHECKING:
    from dsm_native._values.frozen.contents import Reader
    from dsm_native._values.frozen.fingerprint import Fingerprint, Step

_BUILT_IN = list, dict, set, tuple, frozenset
_SMALL_ITEMS_MAX = 1000
_SORTED_KEYS_MAX = 100_000
_DEPTH_MAX = 8
_LIMITS_PER_WALK = 10  # after so many objects, only small containers are read in full


class _Later:
    """An object that is described among the definitions."""

    __slots__ = "label", "value"

    def __init__(self, label: str, value: Any) -> None:
        self.label, self.value = label, value


class DataWalk:
    """The part of a fingerprint's walk that reads data.

    Attributes:
        part_reads: Each variable of which only some parts count, with those.
        has_counted: Whether any mutable data counts.
        has_defaults: Whether a container counts as the default of a parameter.
        size: An estimate of the number of objects that count.
    """

    def __init__(self, code: Fingerprint) -> None:
        self._code, self._paths = code, Paths(code)
        self._reader: Reader | None = None
        self.changes, self.size = self._paths.changes, 0
        self._depth = 0  # of the calls of `describe`
        self.restart()

    def restart(self) -> None:
        """Start another walk, which leaves out the changes that are known by now."""
        self._hash, self.has_counted = DataHash(self, self.changes.keys), False
        self._known: dict[int, tuple[Any, Any]] = {}  # by identity: an object and its description
        # By a function and its name for an object, or by an instance and its method.
        self._uses: dict[tuple[int, Chain | int], Any] = {}
        self._settings: list[Any] = []  # that the code passes on, or finds in a library
        self._setting_names: set[tuple[int, str]] = set()
        self.has_defaults = False
        self.part_reads: list[tuple[Step, Parts]] = []

    def settle(self) -> bool:
        """Return whether the walk has counted data that the code changes."""
        code = self._code
        if not self.has_counted:
            return False
        for function in code.functions:
            code.attempt(self._note_changes, function)
        for kind in code.classes:
            code.attempt(self._paths.note_methods, kind)
        changed = self.changes.settle(code.links, code.functions)
        if self._hash.count or self.has_defaults:  # any container may be among those
            return bool(changed)
        return any(it in self._known or it in self._paths.passed for it in changed)

    def finish(self) -> None:
        """Release the program's data."""
        self.size = self._hash.count + len(self._known)
        self.size += self._reader.bytes_read // 64 if self._reader else 0
        del self._code, self._paths, self._reader, self._hash, self._known, self.changes

    # ---- objects --------------------------------------------------------------------------------

    def describe(self, value: Any) -> Any:
        """Describe an object in full."""
        if type(value) is _Later:
            return self._describe_later(value)
        if (known := self._known.get(id(value))) is None:
            if self._depth == _DEPTH_MAX:
                return "later", self.hash_later(value)
            self._known[id(value)], self._depth = (value, "cycle"), self._depth + 1
            known = self._known[id(value)] = value, self._code.attempt(self._describe_new, value)
            self._depth -= 1
            if known[1] is IGNORED:
                self._code.ignored.add(id(value))
        return known[1]

    def _describe_new(self, value: Any) -> Any:
        code, kind = self._code, type(value)
        layout = self._paths.get_layout(value)
        self.has_counted |= layout.is_own or layout.is_plain
        if self.changes.has(value):
            return (code.refer(kind), IGNORED) if layout.is_own else IGNORED
        if kind in _BUILT_IN:
            code.is_extended = True
            return "data", self._hash.hash(value, self._get_limit())
        if type(find_in_class(kind, "__wrapped__")) is GetSetDescriptorType:
            return self._describe_proxy(value)
        if layout.is_own or layout.is_plain:
            return self._describe_instance(value, layout)
        if held := self._describe_held(value, layout):
            return code.describe(kind), held
        if is_lazy_settings(value):
            self._settings.append(value)
        return IGNORED

    def _get_limit(self) -> int:
        limit = self._code.limit
        is_spent = self._hash.count + len(self._known) > _LIMITS_PER_WALK * limit
        return min(limit, _SMALL_ITEMS_MAX) if is_spent else limit

    def _describe_instance(self, value: Any, layout: Layout) -> Any:
        code, contents = self._code, None
        if layout.readable is not None:
            from dsm_native._values.frozen.contents import Reader

            self._reader = self._reader or Reader(code.limit)
            if (data := self._reader.read(value, layout.readable)) is LIVE:
                return IGNORED
            contents = self._hash.hash(data, self._get_limit())
        elif layout.is_container:
            contents = self._hash.hash_contents(value, self._get_limit())
            if issubclass(type(value), defaultdict):
                contents = self._hash.hash((contents, value.default_factory))
        attributes = {} if layout.is_live else self._list_attributes(value, layout)
        code.is_extended |= bool(attributes) or contents is not None
        if attributes:
            contents = self._hash.hash((contents, attributes), self._get_limit())
        if contents is None and not layout.is_own:
            return IGNORED
        return code.describe(type(value)), IGNORED if contents is None else contents

    def _list_attributes(self, value: Any, layout: Layout) -> dict[str, Any]:
        if layout.is_own:
            self._paths.note_methods(value)
        attributes = layout.list_attributes(value)
        for name in self.changes.keys.get(id(value)) or ():
            attributes.pop(name, None)
        if 0 < self._code.limit < len(self._known):
            return {name: it for name, it in attributes.items() if type(it) in LITERALS}
        return attributes

    def _describe_later(self, later: _Later) -> int:
        self._code.label = later.label
        digest = self._hash.hash(later.value, self._get_limit())
        self._code.labeled.append((later.label, digest))
        return digest

    def _describe_proxy(self, value: Any) -> Any:
        """A wrapper of wrapt has its function in a native field, and reading that may run code."""
        code, referents = self._code, gc.get_referents(value)
        code.is_extended = True
        held = [it for it in referents if self._is_code(it) and it is not type(value)]
        return code.describe(type(value)), [*map(code.refer, held)]

    def _is_code(self, value: Any) -> bool:
        if issubclass(kind := type(value), type):
            return self._code.is_own_class(value)
        if kind is FunctionType or kind in (MethodType, classmethod, staticmethod):
            return True
        is_wrapper = find_in_class(kind, "__wrapped__") is not ABSENT
        return callable(value) and (is_wrapper or "__wrapped__" in read_attributes(value))

    def _describe_held(self, value: Any, layout: Layout) -> Any:
        """Describe the program's code in the attributes of a library's object."""
        code, kind, attributes = self._code, type(value), read_attributes(value).copy()
        if "__wrapped__" in attributes:  # as for `functools.cache`
            return code.refer(attributes["__wrapped__"])
        is_descriptor = find_in_class(kind, "__get__") is not ABSENT
        is_wrapper = is_descriptor or callable(value)
        functions = code.refer_to_own_functions(attributes.values()) if is_wrapper else []
        if layout.is_live or is_lazy_settings(value):
            return functions
        others = []
        for name, held in sorted(attributes.items(), key=_get_name):
            if type(held) in LITERALS or is_cached_property(find_in_class(kind, name)):
                continue
            if type(held) is FunctionType:
                others += [] if is_wrapper else code.refer_to_own_functions([held])
            elif is_descriptor and code.is_own_class(type(held)):  # as for a manager of Django
                others.append(code.describe(held))
            else:
                others += map(code.refer, code.list_own_classes(held))
        code.is_extended |= bool(others)
        return functions + others

    def describe_settings(self) -> Iterator[Any]:
        """Describe the settings of a framework that any reached function may read."""
        code = self._code
        if not self._settings:
            return
        codes = *(it.__code__ for it in code.functions), *code.late_codes
        names = {name for it in codes for name in scan_names(it)} | {*scan_strings(codes)}
        for settings in self._settings.copy():
            for name in sorted(filter(str.isupper, names)):
                if (key := (id(settings), name)) not in self._setting_names:
                    self._setting_names.add(key)
                    if (value := read_setting(settings, name)) is not ABSENT:
                        code.is_extended, code.label = True, f"the setting `{name}`"
                        description = code.attempt(code.describe_constant, value)
                        code.labeled.append((f"the setting `{name}`", description))
                        yield name, description

    # ---- the callbacks of DataHash --------------------------------------------------------------

    def hash_object(self, value: Any) -> int:
        """Return the hash of an object within a container."""
        code, layout = self._code, self._paths.get_layout(value)
        if not layout.is_simple:
            return hash_text(ascii(code.attempt(code.describe, value)))
        # A container may hold many records, so these take the shortest way.
        attributes = self._list_attributes(value, layout)
        if not LITERALS.issuperset(map(type, attributes.values())):
            return hash_text(ascii(self.describe(value)))
        self.has_counted = True
        return self._hash.hash_contents(attributes) ^ code.refer(type(value))[1]

    def hash_later(self, container: Any) -> int:
        """Return the number under which a deeply nested object is described."""
        if (known := self._known.get(~id(container))) is None:
            later = _Later(self._code.label, container)
            known = self._known[~id(container)] = later, self._code.refer(later)[1]
        return int(known[1])

    sort_members = staticmethod(sort_members)

    # ---- parts ----------------------------------------------------------------------------------

    def describe_parts(self, user: Any, start: Any, prefix: Chain, rest: Chain, step: Step) -> Any:
        """Describe what a function or a class reads of a variable, or return None for all of it.

        Args:
            user: The function, or the class whose body reads the variable.
            start: The globals or the cell with the first name.
            prefix: The names that lead to the variable through modules.
            rest: The attributes that follow them.
            step: The variable.
        """
        if type(user) is not FunctionType:
            return self._describe_use(step, self._paths.list_parts(user, step[2], [rest]))
        if (key := (id(user), prefix)) not in self._uses:
            variable = GLOBAL if isinstance(start, dict) else FREE, prefix[0]
            accesses = scan_accesses(user.__code__)
            reads, writes = (
                _cut(it.get(variable, ()), prefix[1:]) for it in (accesses.reads, accesses.writes)
            )
            if not reads and not writes:  # the scan has lost track of it
                reads = [rest]
            parts = self._paths.list_parts(user, step[2], reads, writes)
            self._uses[key] = self._describe_use(step, parts)
        return self._uses[key]

    def _describe_use(self, step: Step, parts: Parts) -> Any:
        self._code.link(*parts.links)
        if [*parts.values] == [()]:
            return None
        self.part_reads.append((step, parts))
        if parts.values or parts.classes:
            self._code.watch(*step)
        return self._describe_found(step[2], parts)

    def describe_self(self, method: MethodType) -> Any:
        """Describe what a bound method reads of its object."""
        instance, function = method.__self__, method.__func__
        if not self._paths.is_own_method(function):
            return self._code.describe(instance)
        if (key := (id(instance), id(function))) not in self._uses:
            self._uses[key] = method, "cycle"
            parts = self._paths.list_method_parts(instance, function)
            self._code.link(*parts.links)
            is_whole = [*parts.values] == [()]
            found = (
                self._code.describe(instance) if is_whole else self._describe_found(instance, parts)
            )
            self._uses[key] = method, found
        return self._uses[key][1]

    def _describe_found(self, root: Any, parts: Parts) -> Any:
        code, label, found = self._code, self._code.label, []
        classes = [code.refer(kind) for kind in dict.fromkeys(parts.classes.values())]
        for steps, value in sorted(parts.values.items(), key=lambda it: ascii(it[0])):
            code.label = part = f"{label[:-1]}{format_steps(steps)}`" if label[-1] == "`" else label
            if steps[-1:] == (ANY_KEY,):
                description = self._describe_lookups(value)
            else:
                description = value is not ABSENT and code.attempt(code.describe_constant, value)
            if description is not IGNORED and value is not ABSENT:
                found.append((steps, description))
                code.labeled.append((part, description))
                self.has_counted = True
        code.is_extended |= bool(found) or len(classes) > 1
        code.label = label
        if found or len(classes) > 1:
            return classes, found
        return (classes[0], IGNORED) if classes else IGNORED

    def _describe_lookups(self, table: dict[Any, Any]) -> Any:
        """The order of a dict may come from a set, and so differ between processes."""
        is_small = len(table) <= _SORTED_KEYS_MAX and id(table) not in self.changes.keys
        if not is_small or {*map(type, copy := table.copy())} != {str}:
            return self.describe(table)
        if (known := self._known.get(-id(table))) is None:
            ordered = {key: copy[key] for key in sorted(copy)}
            known = self._known[-id(table)] = table, self.describe(ordered)
        return known[1]

    # ---- changes --------------------------------------------------------------------------------

    def _note_changes(self, function: FunctionType) -> None:
        """Note what a function changes through its variables and its defaults."""
        code, accesses = function.__code__, scan_accesses(function.__code__)
        positional = code.co_varnames[: code.co_argcount]
        defaults = dict(zip(positional[::-1], (function.__defaults__ or ())[::-1], strict=False))
        defaults |= function.__kwdefaults__ or {}
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        for key in accesses.reads.keys() | accesses.writes.keys():
            scope, name = key
            owner = cells[name] if scope == FREE else defaults if scope == LOCAL else None
            root = read_variable(function.__globals__ if owner is None else owner, name)
            paths = accesses.reads.get(key, set()), accesses.writes.get(key, set())
            self._paths.note_changes(function, root, *paths)


def _get_name(item: tuple[Any, Any]) -> str:
    return str(item[0])


def _cut(paths: Iterable[Path], start: Chain) -> list[Path]:
    return [it[len(start) :] for it in paths if it[: len(start)] == start]
