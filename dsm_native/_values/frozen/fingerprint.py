"""Identifies the code and the data behind a stored result, for `memoize` and `open_frozen`.

A fingerprint covers some functions, and all that they reach of the program by name. A library's
definitions count by their names. A variable that the reached code assigns does not count, since
each call would change it. The exception is a *setting*, which running code reads and only other
methods assign (changes.py). This module describes code and constants, and has two other rules:

- Plain data counts by value, and an instance by its class and attributes (data_walk.py).
- A class that a library builds counts by the source of its module (built_classes.py).

Stored results have digests, so the descriptions of code and constants must not change.
"""

from __future__ import annotations

import builtins
import enum
import functools
import gc
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
)
from typing import TYPE_CHECKING, Any

from dsm_native._base.installed import is_installed
from dsm_native._native.frozen.frozen import hash_bytes
from dsm_native._values.frozen.bytecode import (
    Chain,
    describe_literal,
    hash_text,
    scan_names,
    summarize,
)
from dsm_native._values.frozen.program import (
    ABSENT,
    FIELD_SETTINGS,
    FROZEN_DICT,
    IGNORED,
    LITERALS,
    MUTATORS,
    Program,
    find_in_class,
    find_package,
    find_release,
    find_value_package,
    is_generated,
    is_indivisible,
    is_lazy_settings,
    is_type_expression,
    may_hold_code,
    name_in_package,
    read_attributes,
    read_variable,
    sort_members,
)

if TYPE_CHECKING:
    from dsm_native._values.frozen.data_walk import DataWalk

MEMOIZED_VERSION = "_memoized_version"  # an attribute, which counts for the function's callers
_LOCATIONS = {"__file__", "__name__", "__doc__", "__package__", "__module__", "__qualname__"}
_LOCATIONS.add("__class__")  # Python 3.12 loads it for `super()`
_TEXT_FIELDS = {"re": ("pattern", "flags"), "string": ("template",), "struct": ("format",)}
# The attributes that define the other immutable types of the standard library.
_FIELDS: dict[type, tuple[str, ...]] = {
    MethodType: ("__func__", "__self__"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    functools.cached_property: ("func",),
    functools.singledispatchmethod: ("dispatcher",),
    slice: ("start", "stop", "step"),
}
_FIELD_TABLES = "_fields", "_field_defaults", "__struct_defaults__", "_member_map_", "model_config"
_ITEMS_MAX, _DEPTH_MAX = 1000, 24  # of a constant or an argument that is described item by item

Step = tuple[Any, str, Any]  # the owner of a variable, its name and its value
_Key = tuple[int, str]  # the identity of a variable's owner, and its name


class Fingerprint(Program):
    """The hash of some callables and of all that they reach. Creating one never raises.

    Args:
        roots: The callables. The packages that define them count as the program's own, except for
            a release from an index, which counts by its version.
        hash_code: Returns the hash of a code object. The default depends on Python's version.
        package: The only installed package that counts so, in place of those.
        limit: A container of more objects counts by its length and a sample. 0 means no limit.
        is_narrow: False to count each constant in full, as release 0.9.0 did.
        has_late_data: Whether the data of a module that a function imports counts too.
        imports_for: The function whose first import statements may run for that purpose.

    Attributes:
        digest: The hash.
        is_extended: Whether anything counts that release 0.9.0 has not covered in the same way.
        is_narrowed: Whether a constant counts only in part.
        bindings: By identity, each module's dict, class or cell with the values that were read.
        reads: The variables that count in full, or not at all.
        functions: The program's functions that were reached.
        classes: Its classes.
        ignored: The identities of the reached objects whose state does not count.
        labeled: A label for the log with the description of each variable and definition.
        late_files: The files of the program's modules that the code imports as it runs.
        late_paths: Likewise, by the name of the module.
        unloaded: The modules whose data would count, if they were loaded.
        late_codes: The code of those files, and that of the functions that import them.
        source_files: The files whose source stands for code that may be older.
        links: The nodes that each node has led to, as in `list_running`.
        node: The one that is being described.
    """

    def __init__(
        self,
        *roots: Any,
        hash_code: Callable[[CodeType], int] = lambda code: summarize(code).digest,
        package: str | None = None,
        limit: int = 0,
        is_narrow: bool = True,
        has_late_data: bool = False,
        imports_for: Any = None,
    ) -> None:
        self._has_late_data, self._imports_for = has_late_data, imports_for
        self._hash_code, self.limit, self.is_narrow = hash_code, limit, is_narrow
        packages = map(find_package, roots) if package is None else [package]
        releases = {it: find_release(it) for it in packages if not is_installed(it, None)}
        super().__init__({package for package, version in releases.items() if version is None})
        self._variables: set[_Key] = set()  # those that are left out
        self._assigners: dict[_Key, set[int]] = {}  # the identities of the functions
        self._settings: dict[_Key, bool] = {}  # False once an assigner is known to run
        self._outer: list[int] = []  # the identities of the containers that are being described
        self.data: DataWalk | None = None
        while True:
            self._numbers: dict[int, int] = {}
            self._definitions: list[Any] = []
            self._read: set[_Key] = set()
            self._descriptions: dict[_Key, Any] = {}  # of the variables
            self.is_extended, self.is_narrowed = any(self._settings.values()), False
            self.bindings: dict[int, tuple[Any, dict[str, Any]]] = {}
            self.reads: list[Step] = []
            self.functions: list[FunctionType] = []
            self.classes: list[type] = []
            self.ignored: set[int] = set()
            self.labeled: list[tuple[str, Any]] = []
            self.late_files: dict[str, None] = {}
            self.late_paths: dict[str, str] = {}
            self.unloaded: set[str] = set()
            self.late_codes: list[CodeType] = []
            self.source_files: dict[str, None] = {}
            self.links: dict[Any, set[Any]] = {}
            self.node: Any = None
            self.label = "an argument of the function"
            parts = [self.attempt(self.describe, root) for root in roots]
            self.labeled.append((self.label, parts.copy()))
            parts += self._describe_definitions()
            has_changes = self.data is not None and self.data.settle()
            is_settled = self._variables.isdisjoint(self._read) and not has_changes
            if is_settled and not self._find_settings():
                break
            if self.data is not None:
                self.data.restart()
        if self.data is not None:
            self.data.finish()
        self.digest = hash_text(ascii((parts, [*filter(None, releases.values())])))

    def _find_settings(self) -> bool:
        """Count the variables that only a setter assigns. Return whether those have changed."""
        if not (self.classes and self._assigners):  # only a method is reached without its name
            return False
        from dsm_native._values.frozen.changes import list_running

        special = [it for it in self.links if type(it) is str and it[:2] == it[-2:] == "__"]
        running, before = list_running(self.links, self.functions, special), self._variables
        for key, assigners in self._assigners.items():
            if not running.isdisjoint(assigners):
                self._settings[key] = False
            elif key in running:
                self._settings.setdefault(key, True)
        self._variables = {it for it in self._assigners if not self._settings.get(it)}
        return self._variables != before

    def covers_only(self, function: Any) -> bool:
        """Return whether no definition or data of the program counts outside a function."""
        return (
            self.functions == [function] * (type(function) is FunctionType)
            and all(type(it) is FunctionType for it in self._definitions)
            and not any(type(by) is not CellType and self._is_data(it) for by, _, it in self.reads)
            and not (self.late_files or self.is_extended)
        )

    def _is_data(self, value: Any) -> bool:
        """Return whether a variable counts by more than the name of a definition."""
        if type(value) is BuiltinFunctionType:
            return not issubclass(type(value.__self__), ModuleType | type(None))
        is_definition = issubclass(type(value), type | FunctionType | ModuleType)
        return not (is_definition or value is ABSENT or id(value) in self.ignored)

    def attempt(self, describe: Callable[..., Any], *arguments: Any) -> Any:
        """Return a description, or a stand-in if a library's object fails as it is read."""
        try:
            return describe(*arguments)
        except Exception as error:
            self.is_extended = True
            return "unreadable", type(error).__name__

    def _get_data(self) -> DataWalk:
        """A program that reaches only code and constants imports none of the rules for data."""
        if self.data is None:
            from dsm_native._values.frozen.data_walk import DataWalk

            self.data = DataWalk(self)
        return self.data

    def link(self, *nodes: Any) -> None:
        """Record that the current node leads to others."""
        self.links.setdefault(self.node, set()).update(nodes)

    def refer(self, definition: Any) -> tuple[str, int]:
        """Return the number of a definition, which is described later."""
        if id(definition) not in self._numbers:
            self._numbers[id(definition)] = len(self._definitions)
            self._definitions.append(definition)
        self.link(id(definition))
        return "definition", self._numbers[id(definition)]

    def _describe_definitions(self) -> Iterator[Any]:
        for definition in self._definitions:  # which grows meanwhile
            self.node = id(definition)
            yield self.attempt(self._describe_definition, definition)
            if definition is self._definitions[-1]:
                yield from self._describe_extras()

    def _describe_extras(self) -> Iterator[Any]:
        """Describe the attributes of functions, the subclasses and the settings that code names."""
        names, self.node = {it for one in self.functions for it in scan_names(one.__code__)}, None
        for function in self.functions:
            for name in sorted(names.intersection(attributes := vars(function).copy())):
                key = id(function), name
                if name[:2] == "__" or key in self._variables or key in self._read:
                    continue
                self._read.add(key)
                self.label = f"the attribute `{function.__qualname__}.{name}`"
                label, value = self.label, self.attempt(self.describe_constant, attributes[name])
                if value is not IGNORED:
                    self.is_extended = True
                    self.labeled.append((label, value))
                    yield self.refer(function), name, value
        for kind in self.classes if "__subclasses__" in names else ():
            own: Iterable[type] = filter(self.is_own_class, type.__subclasses__(kind))
            for subclass in sorted(own, key=lambda it: it.__qualname__):
                self.is_extended = True
                self.refer(subclass)
        if self.data is not None:
            yield from self.data.describe_settings()

    # ---- values ---------------------------------------------------------------------------------

    def describe(self, value: Any) -> Any:
        """Return nested built-in data that stands for a value, or IGNORED."""
        kind = type(value)
        if kind in LITERALS:
            return describe_literal(value)
        if kind is FunctionType:
            return self.refer(value)
        if kind is bytes:
            return "bytes", hash_bytes(value)
        if kind is tuple or kind is frozenset:
            return self._describe_argument(value)
        if issubclass(kind, type):
            return self.refer(value) if self.is_own_class(value) else self._name_class(value)
        if issubclass(kind, ModuleType):
            names = read_attributes(value)
            return self.refer(value) if self.is_own_namespace(names) else names.get("__name__")
        if kind is MethodType and self._has_parts(value.__self__):
            return "method", [self.describe(value.__func__), self._get_data().describe_self(value)]
        if kind in _FIELDS:
            return kind.__name__, [self.describe(getattr(value, it)) for it in _FIELDS[kind]]
        if issubclass(kind, functools.partial | functools.partialmethod):
            arguments = value.args, sorted(value.keywords.items())
            return "partial", self.describe(value.func), self._describe_argument(arguments)
        if issubclass(kind, BuiltinFunctionType):
            owner = value.__self__
            if type(owner) in (list, dict, set) and value.__name__ in MUTATORS:
                return name_in_package(value), IGNORED
            is_method = not issubclass(type(owner), ModuleType | type(None))
            return name_in_package(value), is_method and self.describe(owner)
        if is_type_expression(value):
            return self._describe_argument(_list_types(value))
        if (state := self._describe_state(value)) is None:
            return self._describe_object(value)
        is_subclass = issubclass(kind, str | int | float | bytes | tuple)
        if is_subclass and not issubclass(kind, enum.Enum) and read_attributes(value):
            return self.describe(kind), state, self._describe_object(value)
        return self.describe(kind), state

    def _describe_object(self, value: Any) -> Any:
        return self._get_data().describe(value)

    def _name_class(self, kind: type) -> Any:
        """A library may create a class around one of the program, as `from_queryset` does."""
        name = name_in_package(kind)
        names = read_attributes(sys.modules.get(kind.__module__)) if name[0] else {}
        if name[0] in sys.stdlib_module_names or names.get(kind.__name__) is kind:
            return name
        members = [it for it in vars(kind).copy().values() if issubclass(type(it), type)]
        if not (own := [self.refer(it) for it in members if self.is_own_class(it)]):
            return name
        self.is_extended = True
        return name, own

    def _is_large(self, value: Any) -> bool:
        """Return whether a container is hashed as data, which is faster and needs no recursion."""
        is_long = self.is_narrow and len(value) > _ITEMS_MAX
        self.is_narrowed |= is_long
        return is_long or len(self._outer) > _DEPTH_MAX

    def _describe_items(self, describe: Callable[[Any], Any], value: Any, items: Any) -> list[Any]:
        self._outer.append(id(value))
        try:
            return [*map(describe, items)]
        finally:
            self._outer.pop()

    def _describe_argument(self, value: Any) -> Any:
        """Describe a value that is given to a function."""
        if (kind := type(value)) not in (tuple, frozenset, list, set, dict):
            return self.describe(value)
        if id(value) in self._outer:
            return "cycle"
        is_changed = self.data is not None and id(value) in self.data.changes.keys
        if is_changed or self._is_large(value):
            self.is_extended = True
            return self._describe_object(value)
        if kind is set or kind is frozenset:
            if {*map(type, value)} == {str}:
                return kind.__name__, hash_text(ascii(sorted(value)))
            return kind.__name__, sorted(ascii(self.describe(it)) for it in sort_members(value))
        items = [*value.items()] if kind is dict else [*value]
        return kind.__name__, self._describe_items(self._describe_argument, value, items)

    def describe_constant(self, value: Any) -> Any:
        """Describe the value of a variable."""
        if type(value) is not tuple:
            return self.describe(value)
        if self._is_large(value):
            return self._describe_object(value)
        return self._describe_items(self.describe_constant, value, value)

    def refer_to_own_functions(self, values: Iterable[Any]) -> list[Any]:
        """Describe the functions that a wrapper such as `numpy.vectorize` holds."""
        functions = (it for it in values if type(it) is FunctionType)
        return [self.refer(it) for it in functions if self.is_own_namespace(it.__globals__)]

    def _describe_state(self, value: Any) -> Any:
        """Describe an immutable instance, or return None."""
        kind = type(value)
        if kind is list or kind is dict or kind is set:
            return None
        if issubclass(kind, enum.Enum):
            return value._name_, self._describe_argument(value._value_)
        for base in str, int, float, bytes, tuple:
            if issubclass(kind, base):
                return self.describe_constant(vars(base)["__getnewargs__"](value))
        if _is_frozen_mapping(value):
            return self.describe_constant((*value.items(),))
        if _is_frozen_record(kind):
            return self._describe_record(value)
        if kind.__name__ == "ufunc":  # one of `frompyfunc` has no attribute for its function
            return value.__name__, self.refer_to_own_functions(gc.get_referents(value))
        if kind.__name__ in ("method_descriptor", "wrapper_descriptor"):
            return value.__qualname__
        package = find_value_package(kind)
        return package and self._describe_library_value(value, package)

    def _describe_record(self, value: Any) -> Any:
        if id(value) in self._outer:
            return "cycle"
        if len(self._outer) >= _DEPTH_MAX:
            return None
        fields = [getattr(value, name, None) for name in type(value).__dataclass_fields__]
        return self._describe_items(self.describe_constant, value, fields)

    def _describe_library_value(self, value: Any, package: str) -> Any:
        if package in _TEXT_FIELDS:
            return [getattr(value, name, None) for name in _TEXT_FIELDS[package]]
        if package == "numpy" and hasattr(value, "tobytes"):  # its text depends on print options
            return str(value.dtype), value.tobytes()
        zone = getattr(value, "tzinfo", None) if package == "datetime" else None
        return IGNORED if " at 0x" in (text := str(value)) else (text, self.describe(zone))

    # ---- names ----------------------------------------------------------------------------------

    def describe_name(self, owner: Any, name: str, value: Any) -> Any:
        """Describe a variable of a class, of a module's dict or of a cell in full."""
        self.link(key := (id(owner), name))
        if key in self._variables or name in _LOCATIONS:
            return IGNORED
        if key in self._descriptions:
            return self._descriptions[key]
        node, self.node, self.label = self.node, key, _label_variable(owner, name)
        description = IGNORED if value is ABSENT else self.attempt(self.describe_constant, value)
        self._descriptions[key], self.node = description, node
        self.reads.append((owner, name, value))
        if description is not IGNORED:
            self._read.add(key)
            if not issubclass(type(value), type | FunctionType | ModuleType):
                self.labeled.append((self.label, description))
        if description is not IGNORED or (value is ABSENT and name not in vars(builtins)):
            self.watch(owner, name, value)
        return description

    def watch(self, owner: Any, name: str, value: Any) -> None:
        """Record that the digest holds only while a variable has its value."""
        self.bindings.setdefault(id(owner), (owner, {}))[1][name] = value

    def _follow(self, owner: Any, chain: Chain) -> Iterator[Step]:
        """Yield each step through the program's modules."""
        for name in chain:
            value = read_variable(owner, name)
            yield owner, name, value
            if not issubclass(type(value), ModuleType):
                return
            if not self.is_own_namespace(owner := read_attributes(value)):
                return

    def _has_parts(self, value: Any) -> bool:
        """Return whether only the parts of an object count that the code names."""
        if (kind := type(value)) in LITERALS or is_indivisible(value) or kind is frozenset:
            return False
        if issubclass(kind, tuple) or _is_frozen_mapping(value) or _is_frozen_record(kind):
            self.is_narrowed = True
            return self.is_narrow
        return True

    def _describe_chain(self, user: Any, start: Any, chain: Chain) -> Any:
        """Describe a variable that a function or the body of a class reads."""
        *modules, last = self._follow(start, chain)
        for step in modules:
            self.watch(*step)
        self.reads += modules
        owner, name, value = last
        prefix, rest = chain[: len(modules) + 1], chain[len(modules) + 1 :]
        if (key := (id(owner), name)) in self._variables or name in _LOCATIONS:
            return self.describe_name(*last)
        if issubclass(type(value), ModuleType):
            self._note_settings(read_attributes(value), rest)
        elif issubclass(type(value), type):
            self.link(*rest * self.is_own_class(value))
        elif self._has_parts(value):
            self.label = _label_variable(owner, name)
            description = self._get_data().describe_parts(user, start, prefix, rest, last)
            if description is not None:
                self._read.add(key)
                return description
        return self.describe_name(*last)

    def note_imports(self, code: CodeType) -> None:
        """Notice the settings of a framework that a function or a late module imports."""
        self.late_codes.append(code)
        for module, _, members in sorted(summarize(code).imports):
            for member in members:
                self._note_settings(read_attributes(sys.modules.get(module)), (member,))

    def _note_settings(self, names: dict[str, Any], chain: Chain) -> None:
        """Notice the settings of a framework behind a library's module."""
        for name in chain:
            if is_lazy_settings(value := names.get(name)):
                self._describe_object(value)
            names = read_attributes(value) if issubclass(type(value), ModuleType) else {}

    def _note_assignment(self, function: FunctionType, start: Any, chain: Chain) -> None:
        *modules, (owner, name, value) = self._follow(start, chain)
        if len(modules) + 1 == len(chain):
            self._note_assigner(function, (id(owner), name))
        elif len(modules) + 2 == len(chain):
            self._note_assigner(function, (id(value), chain[-1]))

    def _note_assigner(self, function: FunctionType, key: _Key) -> None:
        self._assigners.setdefault(key, set()).add(id(function))
        if not self._settings.get(key):
            self._variables.add(key)

    # ---- definitions ----------------------------------------------------------------------------

    def _describe_definition(self, definition: Any) -> Any:
        if type(definition) is FunctionType:
            return self._describe_function(definition)
        if issubclass(type(definition), ModuleType):
            return self.describe_module(read_attributes(definition))
        if issubclass(type(definition), type) and self.is_own_class(definition):
            return self._describe_class(definition)
        return self.describe(definition)

    def describe_module(self, names: dict[str, Any]) -> Any:
        """Describe all names of a module that is used as a whole."""
        return [
            (name, description)
            for name, value in [(it, read_variable(names, it)) for it in sorted(names.copy())]
            if not name.startswith("__") and not issubclass(type(value), ModuleType)
            if (description := self.describe_name(names, name, value)) is not IGNORED
        ]

    def describe_loaded(self, module: Any, path: str) -> Any:
        """Describe a module that may be older than its file. Its data may differ in each worker."""
        package = str(read_attributes(module).get("__name__")).partition(".")[0]
        code = CodeFingerprint(module, hash_code=self._hash_code, package=package)
        for owner, values in code.bindings.values():
            for name, value in values.items():
                self.watch(owner, name, value)
        self.source_files[path] = None
        return code.digest

    def _describe_function(self, function: FunctionType) -> Any:
        if is_generated(function):
            return "generated"
        if not self.is_own_namespace(function.__globals__):
            name = name_in_package(function)
            if "__wrapped__" in vars(function):  # it has taken the module of that function
                name = str(function.__globals__.get("__name__")).partition(".")[0], name[1]
            return name, [*map(self.describe, _list_wrapped(function))]
        self.functions.append(function)
        summary = summarize(function.__code__)
        for chain, is_free in summary.assigned:
            self._note_assignment(function, _find_start(function, chain, is_free), chain)
        self.label = f"the function `{function.__qualname__}`"
        parts = [
            function.__name__,
            self._hash_code(summary.code),
            self._describe_defaults(function),
        ]
        self.labeled.append((self.label, parts.copy()))
        for chain, is_free in summary.ordered:
            start = _find_start(function, chain, is_free)
            description = self.attempt(self._describe_chain, function, start, chain)
            if description is not IGNORED:
                parts.append((chain, description))
        if summary.imports:
            from dsm_native._values.frozen.late_imports import describe_imports

            late = describe_imports(self, summary.imports, function.__globals__, self._hash_code)
            self.labeled.append((f"a module that `{function.__qualname__}` imports", late))
            parts += late
            self.note_imports(summary.code)
            if self._has_late_data and self.late_paths:
                from dsm_native._values.frozen.late_data import describe_late_data

                is_root = function is self._imports_for
                parts += self.attempt(describe_late_data, self, function, is_root)
        return parts

    def _describe_defaults(self, function: FunctionType) -> Any:
        defaults = function.__defaults__, function.__kwdefaults__
        if defaults == (None, None):
            return False
        values = *(defaults[0] or ()), *(defaults[1] or {}).values()
        if any(type(it) in (list, dict, set) for it in values):
            self._expect_memo()
        return self._describe_argument(defaults)

    def _expect_memo(self) -> None:
        data = self._get_data()
        data.has_counted = data.has_defaults = True

    def _describe_class(self, kind: type) -> Any:
        names, self.label = vars(kind).copy(), f"the class `{kind.__qualname__}`"
        parts = [kind.__name__, self.describe((type(kind), *kind.__bases__))]
        source = None
        self.classes.append(kind)
        if self.is_built_by_library(kind):
            source, fields = self._describe_body(kind)
        else:
            fields = self._describe_argument(_list_fields(kind))
        parts.append(fields)
        self.labeled.append((f"the class `{kind.__qualname__}`", source or fields))
        for name, value in sorted(names.items()):
            function = getattr(value, "__func__", None) if type(value) in _FIELDS else value
            if type(function) is FunctionType:
                for written in summarize(function.__code__).class_writes:
                    self._note_assigner(function, (id(kind), written))
            if name[:1] == name[-1:] == "_" and not self._is_own_special(function):
                continue
            if name in names.get("_member_map_", ()) or name == "_field_defaults":
                continue
            if source and not self._is_written_by_program(name, value):
                continue
            self.node = name
            if (description := self.describe_name(kind, name, value)) is not IGNORED:
                parts.append((name, description))
        return parts

    def _describe_body(self, kind: type) -> tuple[int | None, Any]:
        """Return the hash of the source if that has all of a built class, and a description."""
        from dsm_native._values.frozen import built_classes

        self.is_extended = True
        names = read_attributes(sys.modules.get(kind.__module__))
        source = built_classes.read_source(kind, names.get("__file__"))
        parts, words = list[Any](), set[str]()
        has_body = source and kind.__name__ in source.chains and "<" not in kind.__qualname__
        if not has_body:
            fields = _list_fields(kind), built_classes.list_loaded_fields(kind)
            parts.append(self._describe_argument(fields))
        if source is not None:
            self.source_files[names["__file__"]] = None
            words = source.words.get(kind.__name__, words)
            chains = source.chains.get(kind.__name__, set())
            chains = chains | {(it,) for it in words if issubclass(type(names.get(it)), type)}
            for chain in sorted(it for it in chains if it[0] in names):
                parts.append((chain, self.attempt(self._describe_chain, kind, names, chain)))
        related = filter(self.is_own_class, built_classes.list_related(kind, words))
        digest = None if source is None else source.digest
        return digest if has_body else None, [digest, parts, *map(self.refer, related)]

    def _is_written_by_program(self, name: str, value: Any) -> bool:
        """Return False for an attribute that a library may add to its class at any time."""
        if type(value) is FunctionType:
            return not value.__code__.co_filename.startswith("<")
        if type(value) in _FIELDS or is_indivisible(value):
            return True
        if issubclass(type(value), tuple | list | dict | set | frozenset):
            return not name.startswith("_")
        attributes = read_attributes(value).copy()
        functions = (it for it in attributes.values() if type(it) is FunctionType)
        is_wrapper = any(self.is_own_namespace(it.__globals__) for it in functions)
        return is_wrapper or "__wrapped__" in dir(type(value)) or self.is_own_class(type(value))

    def _is_own_special(self, value: Any) -> bool:
        """Each version of Python adds other special attributes to a class."""
        if type(value) is not FunctionType:
            return type(value) is str or "__wrapped__" in read_attributes(value)
        if value.__name__ == "__annotate__" or is_generated(value):
            return False
        if self.is_own_namespace(value.__globals__):
            return True
        return self._is_own_special(vars(value).get("__wrapped__"))


class CodeFingerprint(Fingerprint):
    """Covers only code and constants. Unless `is_extended` is set, 0.9.0 gave the same digest."""

    def __init__(self, *roots: Any, **options: Any) -> None:
        super().__init__(*roots, is_narrow=False, **options)

    def describe_loaded(self, module: Any, path: str) -> Any:
        """Describe a module that may be older than its file."""
        return self.describe_module(read_attributes(module))

    def _has_parts(self, value: Any) -> bool:
        return False

    def _expect_memo(self) -> None:
        pass

    def _find_settings(self) -> bool:
        return False

    def _describe_extras(self) -> Iterator[Any]:
        return iter(())

    def _describe_object(self, value: Any) -> Any:
        kind, attributes = type(value), read_attributes(value).copy()
        if "__wrapped__" in attributes:
            return self.describe(kind), self.refer(attributes["__wrapped__"])
        is_wrapper = callable(value) or hasattr(kind, "__get__")
        if is_wrapper and (functions := self.refer_to_own_functions(attributes.values())):
            return self.describe(kind), functions
        is_record = hasattr(kind, "__pydantic_fields__") or hasattr(kind, "__attrs_attrs__")
        is_constant = is_indivisible(value) or issubclass(kind, tuple)
        is_constant |= getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
        self.is_extended |= is_record or is_constant or may_hold_code(value)
        return (self.refer(kind), IGNORED) if self.is_own_class(kind) else IGNORED


def _find_start(function: FunctionType, chain: Chain, is_free: bool) -> Any:
    """Return the owner of a chain's first name."""
    if not is_free:
        return function.__globals__
    return (function.__closure__ or ())[function.__code__.co_freevars.index(chain[0])]


def _label_variable(owner: Any, name: str) -> str:
    if issubclass(type(owner), type):
        return f"the attribute `{owner.__qualname__}.{name}`"
    return f"the {'variable' if type(owner) is CellType else 'global'} `{name}`"


def _list_wrapped(function: FunctionType) -> list[Any]:
    """Return the functions that a library's wrapper calls."""
    attributes = vars(function)
    if "registry" in attributes and "dispatch" in attributes:  # of `functools.singledispatch`
        return [*attributes["registry"].items()]
    if "__wrapped__" in attributes:
        return [attributes["__wrapped__"], attributes.get(MEMOIZED_VERSION)]
    values = map(read_variable, function.__closure__ or ())
    return [value for value in values if type(value) is FunctionType]


def _is_frozen_mapping(value: Any) -> bool:
    if type(value) is MappingProxyType:
        return type(gc.get_referents(value)[0]) is dict
    return type(value) is FROZEN_DICT


def _is_frozen_record(kind: type) -> bool:
    return getattr(find_in_class(kind, "__dataclass_params__"), "frozen", False) is True


def _list_fields(kind: type) -> list[Any]:
    """Return the members of an enum, or the fields of a record with their types and defaults."""
    names = vars(kind)
    fields = [names.get(name) for name in _FIELD_TABLES]
    for name, field in names.get("__dataclass_fields__", {}).items():
        fields.append((name, [getattr(field, it, None) for it in FIELD_SETTINGS], None))
    with suppress(NameError):  # Python 3.14 evaluates annotations here
        if names.keys() & {"__annotations__", "__annotate_func__"}:
            fields += [(name, _list_types(it)) for name, it in kind.__annotations__.items()]
    return fields


def _list_types(annotation: Any) -> Any:
    """Leave out the class of a union, which differs between the versions of Python."""
    if not is_type_expression(annotation):
        return annotation
    origin = getattr(annotation, "__origin__", None)
    outer = [origin] if isinstance(origin, type) and origin.__module__ != "typing" else []
    return [
        *outer,
        *map(_list_types, annotation.__args__),
        *getattr(annotation, "__metadata__", ()),
    ]
