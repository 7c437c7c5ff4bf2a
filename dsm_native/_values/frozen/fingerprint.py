"""Identifies the code that computes a stored result, for `memoize` and `open_frozen`.

A fingerprint covers some functions, and by name the program's own functions, classes and constants
that they reach. A library's definitions count by their names. A variable that the reached code
assigns does not count, since each call would change it.

A mutable object counts by its class. A container also counts by the top-level functions and classes
that it *holds*, as a table of handlers does. Those are described last, and only if no name has
reached them. Held instances and closures do not count: a program adds them as it runs, so they
differ between its runs and processes.

The walk calls no code of the program, except through pydantic as it completes a model. It imports
only the modules behind a reached `lazy import`.
"""

from __future__ import annotations

import builtins
import enum
import functools
import gc
import os
import sys
import types
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

from dsm_native._native.frozen.frozen import hash_bytes
from dsm_native._values.frozen.bytecode import Chain, describe_literal, hash_text, summarize

ABSENT: Any = object()
MEMOIZED_VERSION = "_memoized_version"  # an attribute, which counts for the function's callers
_MUTABLE = "mutable"
_LITERALS = {str, int, float, bool, type(None), complex, range, type(...)}
_HELD_PARTS_MAX = 1000  # that are searched in one container, which may be large data
_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # of Python 3.15, as is the next
_FROZEN_DICT = getattr(builtins, "frozendict", None)
_STANDARD_FOLDER = os.path.dirname(enum.__file__ or os.devnull) + "/"
_LOCATIONS = {"__file__", "__name__", "__doc__", "__package__", "__module__", "__qualname__"}
_LOCATIONS.add("__class__")  # Python 3.12 loads it for `super()`
# The immutable types of libraries, by package.
_VALUES = {
    "datetime": ("date", "time", "timedelta", "tzinfo"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "ipaddress": ("IPv4Address", "IPv6Address", "IPv4Network", "IPv6Network"),
    "numpy": ("generic", "dtype"),
    "operator": ("attrgetter", "itemgetter", "methodcaller"),
    "pandas": ("Period", "Interval", "BaseOffset"),
    "pathlib": ("PurePath",),
    "re": ("Pattern",),
    "string": ("Template",),
    "struct": ("Struct",),
    "torch": ("dtype", "device"),
    "uuid": ("UUID",),
}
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
# The attributes of a field of dataclasses or pydantic that affect its values.
_FIELD_SETTINGS = ["default", "default_factory", "metadata", "init", "repr", "compare", "kw_only"]
_FIELD_SETTINGS += "validation_alias", "serialization_alias", "exclude"


def is_installed(name: str, path: str | None) -> bool:
    """Return whether a module belongs to Python, to this package or to another installed one."""
    package = name.partition(".")[0]
    if package in ("__main__", "__mp_main__", "dsm_native"):
        return package == "dsm_native"
    if not isinstance(path, str):
        return package in sys.stdlib_module_names or package in sys.builtin_module_names
    is_in_packages = "/site-packages/" in path or "/dist-packages/" in path
    return is_in_packages or path.startswith(_STANDARD_FOLDER)


def _read_attributes(value: Any) -> dict[str, Any]:
    """Return the dict of an object. `vars` could load a lazy module, or the target of a proxy."""
    if type(value) is ModuleType:
        return value.__dict__
    for kind in type(value).__mro__:
        if (slot := vars(kind).get("__dict__")) is not None:
            is_native = type(slot) in (GetSetDescriptorType, MemberDescriptorType)
            found = slot.__get__(value) if is_native else None
            return found if type(found) is dict else {}
    return {}


def _name_definition(value: Any) -> tuple[str, str]:
    """Libraries move their definitions between private modules."""
    package = str(getattr(value, "__module__", "")).partition(".")[0]
    return package.lstrip("_"), getattr(value, "__qualname__", None) or value.__name__


def _is_generated(function: FunctionType) -> bool:
    """Return whether `dataclass` or `namedtuple` has written a method. Their fields count."""
    is_of_tuple = str(function.__globals__.get("__name__")).startswith("namedtuple_")
    return is_of_tuple or function.__code__.co_qualname.startswith("__create_fn__")


class Program:
    """Distinguishes the program's own code from that of libraries.

    Args:
        packages: The installed packages that count as its own.
    """

    def __init__(self, packages: set[str]) -> None:
        self.packages = packages

    def is_own(self, name: Any, path: str | None) -> bool:
        """Return whether a module counts as a part of the program."""
        name = str(name)
        return name.partition(".")[0] in self.packages or not is_installed(name, path)

    def _is_own_namespace(self, names: dict[str, Any]) -> bool:
        path = names.get("__file__")
        if path is None and "__path__" in names:  # a namespace package
            return True
        return self.is_own(names.get("__name__"), path)

    def _is_own_class(self, kind: type) -> bool:
        if not kind.__flags__ & 1 << 9 or kind.__flags__ & 1 << 8:  # static or immutable, so in C
            return False
        if (module := sys.modules.get(str(kind.__module__))) is None:
            return self.is_own(kind.__module__, None)
        # `make_dataclass` and the call of a metaclass give a class the module of their own code.
        return kind.__module__ in ("types", "abc") or self._is_own_namespace(
            _read_attributes(module)
        )

    def list_held(self, value: Any) -> list[Any]:
        """Return the program's top-level functions and classes in nested containers."""
        parts, held = [value], []
        for part in parts:  # which grows meanwhile
            if (kind := type(part)) in _LITERALS:
                continue
            if kind is FunctionType and self._is_own_namespace(part.__globals__):
                held.append(part)
            elif issubclass(kind, type):
                held += [part] * self._is_own_class(part)
            elif len(parts) < _HELD_PARTS_MAX:
                with suppress(RuntimeError):  # another thread has resized it
                    parts += islice(_iterate_parts(part), _HELD_PARTS_MAX - len(parts))
        return [it for it in held if "<locals>" not in it.__qualname__]


class Fingerprint(Program):
    """The hash of some callables and of all that they reach.

    Args:
        roots: The callables. The packages that define them count as the program's own, except for
            a release from an index, which counts by its version.
        hash_code: Returns the hash of a code object. The default depends on Python's version.
        package: The only installed package that counts so, in place of those.

    Attributes:
        digest: The hash.
        bindings: By identity, each module's dict, class or cell with the values that were read.
        reads: The owner, the name and the value of each variable that was read.
        functions: The program's functions that were reached.
        mutables: The identities of the reached objects whose state does not count.
        holders: By the identity of such an object, the code that it holds.
        late_files: The files of the program's modules that the code imports as it runs.
    """

    def __init__(
        self,
        *roots: Any,
        hash_code: Callable[[CodeType], int] = lambda code: summarize(code).digest,
        package: str | None = None,
    ) -> None:
        self._hash_code = hash_code
        packages = map(_find_package, roots) if package is None else [package]
        releases = {it: _find_release(it) for it in packages if not is_installed(it, None)}
        super().__init__({package for package, version in releases.items() if version is None})
        self._variables: set[tuple[int, str]] = set()  # by the identity of their namespace or cell
        self._records: set[int] = set()  # the frozen records that are being described
        while True:
            self._numbers: dict[int, int] = {}
            self._definitions: list[Any] = []
            self._read: set[tuple[int, str]] = set()
            self._descriptions: dict[tuple[int, str], Any] = {}  # of the variables
            self.bindings: dict[int, tuple[Any, dict[str, Any]]] = {}
            self.reads: list[tuple[Any, str, Any]] = []
            self.functions: list[FunctionType] = []
            self.mutables: set[int] = set()
            self.holders: dict[int, list[Any]] = {}
            self.late_files: dict[str, None] = {}
            parts = [self._describe(root) for root in roots]
            parts += self._describe_definitions()
            if self._variables.isdisjoint(self._read):
                break
        self.digest = hash_text(ascii((parts, [*filter(None, releases.values())])))

    def covers_only(self, function: Any) -> bool:
        """Return whether no definition or constant of the program counts outside a function."""
        return (
            self.functions == [function] * (type(function) is FunctionType)
            and all(type(it) is FunctionType for it in self._definitions)
            and not any(type(by) is not CellType and self._is_data(it) for by, _, it in self.reads)
            and not self.late_files
        )

    def _is_data(self, value: Any) -> bool:
        """Return whether a variable counts by more than the name of a definition."""
        if type(value) is BuiltinFunctionType:
            return not issubclass(type(value.__self__), ModuleType | type(None))
        is_definition = issubclass(type(value), type | FunctionType | ModuleType)
        return not (is_definition or value is ABSENT or id(value) in self.mutables)

    def _refer(self, definition: Any) -> tuple[str, int]:
        if id(definition) not in self._numbers:
            self._numbers[id(definition)] = len(self._definitions)
            self._definitions.append(definition)
        return "definition", self._numbers[id(definition)]

    def _describe_definitions(self) -> Iterator[Any]:
        """Describe the named definitions, and then the held ones. Their list grows meanwhile."""
        for count, definition in enumerate(self._definitions, 1):
            yield self._describe_definition(definition)
            if count == len(self._definitions) and self.holders:
                for held in _sort_members([it for found in self.holders.values() for it in found]):
                    self._refer(held)

    # ---- values ---------------------------------------------------------------------------------

    def _describe(self, value: Any) -> Any:
        kind = type(value)
        if kind in _LITERALS:
            return describe_literal(value)
        if kind is FunctionType:
            return self._refer(value)
        if kind is bytes:
            return "bytes", hash_bytes(value)
        if kind is tuple or kind is frozenset:
            return self._describe_argument(value)
        if issubclass(kind, type):
            return self._refer(value) if self._is_own_class(value) else _name_definition(value)
        if issubclass(kind, ModuleType):
            names = _read_attributes(value)
            return self._refer(value) if self._is_own_namespace(names) else names.get("__name__")
        if kind in _FIELDS:
            return kind.__name__, [self._describe(getattr(value, it)) for it in _FIELDS[kind]]
        if issubclass(kind, functools.partial | functools.partialmethod):
            arguments = value.args, sorted(value.keywords.items())
            return "partial", self._describe(value.func), self._describe_argument(arguments)
        if issubclass(kind, BuiltinFunctionType):
            is_method = not issubclass(type(owner := value.__self__), ModuleType | type(None))
            return _name_definition(value), is_method and self._describe(owner)
        if _is_type_expression(value):
            return self._describe_argument(_list_types(value))
        return self._describe_instance(value)

    def _describe_argument(self, value: Any, outer: tuple[int, ...] = ()) -> Any:
        """Describe a value that is given to a function, so that the items of a list count too."""
        kind, inner = type(value), (*outer, id(value))
        if kind not in (tuple, frozenset, list, set, dict):
            return self._describe(value)
        if id(value) in outer:
            return "cycle"
        if kind is set or kind is frozenset:
            if {*map(type, value)} == {str}:
                return kind.__name__, hash_text(ascii(sorted(value)))
            # Definitions get their numbers in this order, so it must not depend on addresses.
            return kind.__name__, sorted(ascii(self._describe(it)) for it in _sort_members(value))
        items = [*value.items()] if kind is dict else [*value]
        return kind.__name__, [self._describe_argument(it, inner) for it in items]

    def _describe_constant(self, value: Any) -> Any:
        """Describe the value of a variable. A list within a tuple is as mutable as any other."""
        if type(value) is tuple:
            return [self._describe_constant(item) for item in value]
        return self._describe(value)

    def _describe_instance(self, value: Any) -> Any:
        kind, state = type(value), self._describe_state(value)
        if state is None and "__wrapped__" in (attributes := _read_attributes(value)):
            state = self._refer(attributes["__wrapped__"])  # as for `functools.cache`
        if state is None and (callable(value) or hasattr(kind, "__get__")):
            state = self._refer_to_own_functions(_read_attributes(value).copy().values()) or None
        if state is not None:
            return self._describe(kind), state
        if id(value) not in self.mutables:
            self.mutables.add(id(value))
            if held := self.list_held(value):
                self.holders[id(value)] = held
        return (self._refer(kind), _MUTABLE) if self._is_own_class(kind) else _MUTABLE

    def _refer_to_own_functions(self, values: Iterable[Any]) -> list[Any]:
        """Describe the functions that a wrapper such as `numpy.vectorize` holds."""
        functions = (it for it in values if type(it) is FunctionType)
        return [self._refer(it) for it in functions if self._is_own_namespace(it.__globals__)]

    def _describe_state(self, value: Any) -> Any:
        """Describe an immutable instance, or return None."""
        kind = type(value)
        if kind is list or kind is dict or kind is set:
            return None
        if issubclass(kind, enum.Enum):
            return value._name_, self._describe_argument(value._value_)
        for base in str, int, float, bytes, tuple:
            if issubclass(kind, base):
                return self._describe_constant(vars(base)["__getnewargs__"](value))
        is_proxy = kind is MappingProxyType and type(gc.get_referents(value)[0]) is dict
        if is_proxy or kind is _FROZEN_DICT:
            return self._describe_constant((*value.items(),))
        if (names := _list_frozen_fields(kind)) is not None:
            return self._describe_record(value, names)
        if kind.__name__ == "ufunc":  # one of `frompyfunc` has no attribute for its function
            return value.__name__, self._refer_to_own_functions(gc.get_referents(value))
        if kind.__name__ in ("method_descriptor", "wrapper_descriptor"):
            return value.__qualname__
        for package, name in map(_name_definition, kind.__mro__):
            if name in _VALUES.get(package, ()):
                return self._describe_library_value(value, package)
        return None

    def _describe_record(self, value: Any, names: list[str]) -> Any:
        if id(value) in self._records:
            return "cycle"
        self._records.add(id(value))
        fields = [getattr(value, name, None) for name in names]
        description = self._describe_constant(tuple(fields))
        self._records.remove(id(value))
        return description

    def _describe_library_value(self, value: Any, package: str) -> Any:
        if package in _TEXT_FIELDS:
            return [getattr(value, name, None) for name in _TEXT_FIELDS[package]]
        if package == "numpy" and hasattr(value, "tobytes"):  # its text depends on print options
            return str(value.dtype), value.tobytes()
        zone = getattr(value, "tzinfo", None) if package == "datetime" else None
        return _MUTABLE if " at 0x" in (text := str(value)) else (text, self._describe(zone))

    # ---- names ----------------------------------------------------------------------------------

    def _describe_name(self, owner: Any, name: str, value: Any) -> Any:
        """Describe a variable of a class, of a module's dict or of a cell."""
        if (key := (id(owner), name)) in self._variables or name in _LOCATIONS:
            return _MUTABLE
        if key in self._descriptions:
            return self._descriptions[key]
        description = _MUTABLE if value is ABSENT else self._describe_constant(value)
        self._descriptions[key] = description
        if counts := description is not _MUTABLE or id(value) in self.holders:
            self._read.add(key)
        self.reads.append((owner, name, value))
        if counts or (value is ABSENT and name not in vars(builtins)):
            self._watch(owner, name, value)
        return description

    def _watch(self, owner: Any, name: str, value: Any) -> None:
        self.bindings.setdefault(id(owner), (owner, {}))[1][name] = value

    def _follow(self, function: FunctionType, chain: Chain, is_free: bool) -> Iterator[Any]:
        """Yield the owner, the name and the value of each step through the program's modules."""
        owner: Any = function.__globals__
        if is_free:
            owner = (function.__closure__ or ())[function.__code__.co_freevars.index(chain[0])]
        for name in chain:
            value = read_variable(owner, name)
            yield owner, name, value
            if not issubclass(type(value), ModuleType):
                return
            if not self._is_own_namespace(owner := _read_attributes(value)):
                return

    def _describe_chain(self, function: FunctionType, chain: Chain, is_free: bool) -> Any:
        *modules, last = self._follow(function, chain, is_free)
        for step in modules:
            self._watch(*step)
        self.reads += modules
        return self._describe_name(*last)

    def _note_assignment(self, function: FunctionType, chain: Chain, is_free: bool) -> None:
        *modules, (owner, name, value) = self._follow(function, chain, is_free)
        if len(modules) + 1 == len(chain):
            self._variables.add((id(owner), name))
        elif len(modules) + 2 == len(chain):
            self._variables.add((id(value), chain[-1]))

    # ---- definitions ----------------------------------------------------------------------------

    def _describe_definition(self, definition: Any) -> Any:
        if type(definition) is FunctionType:
            return self._describe_function(definition)
        if issubclass(type(definition), ModuleType):
            return self.describe_module(_read_attributes(definition))
        if issubclass(type(definition), type) and self._is_own_class(definition):
            return self._describe_class(definition)
        return self._describe(definition)

    def describe_module(self, names: dict[str, Any]) -> Any:
        """Describe all names of a module that is used as a whole."""
        return [
            (name, description)
            for name, value in [(it, read_variable(names, it)) for it in sorted(names.copy())]
            if not name.startswith("__") and not issubclass(type(value), ModuleType)
            if (description := self._describe_name(names, name, value)) is not _MUTABLE
        ]

    def _describe_function(self, function: FunctionType) -> Any:
        if _is_generated(function):
            return "generated"
        if not self._is_own_namespace(function.__globals__):
            name = _name_definition(function)
            if "__wrapped__" in vars(function):  # it has taken the module of that function
                name = str(function.__globals__.get("__name__")).partition(".")[0], name[1]
            return name, [*map(self._describe, _list_wrapped(function))]
        self.functions.append(function)
        summary = summarize(function.__code__)
        for chain, is_free in summary.assigned:
            self._note_assignment(function, chain, is_free)
        defaults = function.__defaults__, function.__kwdefaults__
        parts = [function.__name__, self._hash_code(summary.code)]
        parts.append(defaults != (None, None) and self._describe_argument(defaults))
        for chain, is_free in summary.ordered:
            if (description := self._describe_chain(function, chain, is_free)) is not _MUTABLE:
                parts.append((chain, description))
        if summary.imports:
            from dsm_native._values.frozen.late_imports import describe_imports

            parts += describe_imports(self, summary.imports, function.__globals__, self._hash_code)
        return parts

    def _describe_class(self, kind: type) -> Any:
        if vars(kind).get("__pydantic_complete__") is False:
            # Its first use would resolve its forward references, and so change its fields.
            with suppress(Exception):  # the program may never use it
                kind.model_rebuild(_types_namespace={})  # type: ignore[attr-defined]
        names = vars(kind).copy()
        parts = [kind.__name__, self._describe((type(kind), *kind.__bases__))]
        parts.append(self._describe_argument(_list_fields(kind)))
        for name, value in sorted(names.items()):
            function = getattr(value, "__func__", None) if type(value) in _FIELDS else value
            if type(function) is FunctionType:
                written = summarize(function.__code__).class_writes
                self._variables.update((id(kind), it) for it in written)
            if name[:1] == name[-1:] == "_" and not self._is_own_special(function):
                continue
            if name in names.get("_member_map_", ()):
                continue
            if (description := self._describe_name(kind, name, value)) is not _MUTABLE:
                parts.append((name, description))
        return parts

    def _is_own_special(self, value: Any) -> bool:
        """Each version of Python adds other special attributes to a class."""
        if type(value) is not FunctionType:
            return type(value) is str or "__wrapped__" in _read_attributes(value)
        if value.__name__ == "__annotate__" or _is_generated(value):
            return False
        if self._is_own_namespace(value.__globals__):
            return True
        return self._is_own_special(vars(value).get("__wrapped__"))


def _find_package(root: Any) -> str:
    """Return the package of a callable, which may be an installed program."""
    while isinstance(root, functools.partial):
        root = root.func
    return str(getattr(root, "__module__", None)).partition(".")[0]


def _find_release(package: str) -> str | None:
    """Return the version of an installed package, if no other code can have that version."""
    names = _read_attributes(sys.modules.get(package))
    version, path = names.get("__version__"), names.get("__file__")
    if not isinstance(version, str) or not isinstance(path, str) or not is_installed(package, path):
        return None
    folder = os.path.dirname(path.removesuffix("/__init__.py"))
    return str(version) if _is_from_index(folder, str(version)) else None


@functools.cache
def _is_from_index(folder: str, version: str) -> bool:
    """An installer records the origin of a package that it has got from a directory or a file."""
    with suppress(OSError):
        ending = f"-{version}.dist-info"
        records = [f"{folder}/{name}" for name in os.listdir(folder) if name.endswith(ending)]
        for record in records:
            if os.path.exists(f"{record}/direct_url.json"):
                with open(f"{record}/INSTALLER", "rb") as installer:
                    if installer.read().strip() != b"conda":  # which records its build directory
                        return False
        return bool(records)
    return False


def read_variable(owner: Any, name: str = "") -> Any:
    """Return the value in a cell, or that of a name in a dict or a class, or else ABSENT."""
    if type(owner) is not CellType:
        value = (owner if isinstance(owner, dict) else vars(owner)).get(name, ABSENT)
        if type(value) is _LAZY_IMPORT:
            with suppress(ImportError):  # the program may never use the name
                value = owner[name] = value.resolve()
        return value
    try:
        return owner.cell_contents
    except ValueError:
        return ABSENT


def _sort_members(members: Any) -> list[Any]:
    def rank(member: Any) -> str:
        is_named = issubclass(type(member), type | FunctionType | enum.Enum)
        return f"{getattr(member, '__qualname__', '') or member._name_}" if is_named else ""

    return sorted(members, key=rank)


def _iterate_parts(value: Any) -> Iterable[Any]:
    """Return the items of a container, or what a wrapper calls. No override of a subclass runs."""
    kind = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    for base in list, tuple, set, frozenset:
        if issubclass(kind, base):
            return vars(base)["__iter__"](value)  # type: ignore[no-any-return]
    if kind is functools.partial:
        return value.func, value.args, value.keywords
    return [_read_attributes(value).get("__wrapped__")] if callable(value) else ()


def _list_wrapped(function: FunctionType) -> list[Any]:
    """Return the functions that a library's wrapper calls."""
    attributes = vars(function)
    if "registry" in attributes and "dispatch" in attributes:  # of `functools.singledispatch`
        return [*attributes["registry"].items()]
    if "__wrapped__" in attributes:
        return [attributes["__wrapped__"], attributes.get(MEMOIZED_VERSION)]
    values = map(read_variable, function.__closure__ or ())
    return [value for value in values if type(value) is FunctionType]


def _list_frozen_fields(kind: Any) -> list[str] | None:
    """Return the fields of a frozen class of dataclasses, pydantic or attrs, or else None."""
    if getattr(getattr(kind, "__dataclass_params__", None), "frozen", False):
        return [*kind.__dataclass_fields__]
    if hasattr(kind, "__pydantic_fields__") and getattr(kind, "model_config", {}).get("frozen"):
        return [*kind.__pydantic_fields__]
    if getattr(getattr(kind, "__attrs_props__", None), "is_frozen", False):
        return [field.name for field in kind.__attrs_attrs__]
    return None


def _list_fields(kind: type) -> list[Any]:
    """Return the members of an enum, or the fields of a record with their types and defaults."""
    names = vars(kind)
    tables = "_fields", "_field_defaults", "__struct_defaults__", "_member_map_", "model_config"
    fields = [names.get(name) for name in tables]
    for table in "__dataclass_fields__", "__pydantic_fields__":
        for name, field in names.get(table, {}).items():
            settings = [getattr(field, it, None) for it in _FIELD_SETTINGS]
            # pydantic has resolved the annotations that are strings.
            fields.append((name, settings, _list_types(getattr(field, "annotation", None))))
    with suppress(NameError):  # Python 3.14 evaluates annotations here
        if names.keys() & {"__annotations__", "__annotate_func__"}:
            fields += [(name, _list_types(it)) for name, it in kind.__annotations__.items()]
    return fields


def _is_type_expression(value: Any) -> bool:
    kind = type(value)
    is_native = issubclass(kind, (types.GenericAlias, types.UnionType))
    is_of_typing = is_native or kind.__module__ == "typing"
    return is_of_typing and type(getattr(value, "__args__", None)) is tuple


def _list_types(annotation: Any) -> Any:
    """Leave out the class of a union, which differs between the versions of Python."""
    if not _is_type_expression(annotation):
        return annotation
    origin = getattr(annotation, "__origin__", None)
    outer = [origin] if isinstance(origin, type) and origin.__module__ != "typing" else []
    return [
        *outer,
        *map(_list_types, annotation.__args__),
        *getattr(annotation, "__metadata__", ()),
    ]
