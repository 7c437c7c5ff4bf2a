"""Says what an object consists of, for a fingerprint. `DataHash` hashes those parts in turn.

An object counts by its reduction for pickle, or else by its attributes. A lock, a socket, an open
file and a handle of this package are *live*, and so is a library's object that holds one. A live
object does not count. An object whose state cannot be read equals no other.

Any thread may use an instance.
"""

from __future__ import annotations

import copyreg
import functools
import gc
import sys
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from posix import urandom
from types import FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

from dsm_native._native.frozen.data_hash import DEFINITION, LIVE, DataHash
from dsm_native._values.fingerprints.accesses import scan_accesses
from dsm_native._values.fingerprints.bytecode import describe_literal
from dsm_native._values.fingerprints.program import (
    ABSENT,
    Program,
    find_in_class,
    has_native_methods,
    is_deferred,
    is_generated,
    is_global_generator,
    name_in_package,
    read_attributes,
    read_variable,
    sort_members,
)

MEMOIZED_VERSION = "_memoized_version"  # an attribute, which counts for the function's callers
_LIVE_PACKAGES = {"asyncio", "concurrent", "contextvars", "dsm_native", "multiprocessing"}
_LIVE_PACKAGES |= {"queue", "thread", "threading"}
_FIELD_SETTINGS = ["default", "default_factory", "metadata", "init", "repr", "compare", "kw_only"]
_FIELD_SETTINGS += "validation_alias", "serialization_alias", "exclude", "annotation"
# These hold the program's data, so a live item does not make them live.
_HOLDERS = {"dict", "list", "tuple", "deque", "Mapping", "partial", "Namespace", "SimpleNamespace"}
_HOLDERS.add("State")  # of Starlette
_SMALL_TABLE_KEYS = 1000  # these are read without importing numpy

_tokens: dict[int, tuple[Any, bytes]] = {}  # by identity: an unreadable object, and random bytes


class State(NamedTuple):
    """The hash of an object, or None if it is live, and the program's code that it holds."""

    digest: int | None
    definitions: list[Any]


def _read_bytes(reader: str, *arguments: Any) -> Any:
    from dsm_native._values.fingerprints import buffers

    return getattr(buffers, reader)(*arguments)


def _read_generator(value: Any) -> Any:
    variables = [it for it in gc.get_referents(value) if type(it) is not FrameType]
    return value.gi_frame and value.gi_frame.f_lasti, variables


def _read_field(field: Any) -> Any:
    return [getattr(field, name, None) for name in _FIELD_SETTINGS]


def _read_table(table: Any) -> Any:
    """The order of the entries differs for each table."""
    if len(table) <= _SMALL_TABLE_KEYS:
        return table._types, table.most_common()
    keys, values = table.to_numpy()
    if keys.dtype.hasobject:
        return frozenset(zip(keys.tolist(), values.tolist(), strict=True))
    return keys[order := keys.argsort()], values[order]


# By package and name, the classes whose pickle is missing, or depends on more than their value.
_READERS: dict[tuple[str, str], Callable[[Any], Any]] = {
    ("builtins", "bytearray"): functools.partial(_read_bytes, "read_buffer"),
    ("builtins", "classmethod"): attrgetter("__class__", "__func__"),
    ("builtins", "code"): describe_literal,
    ("builtins", "frozenset"): lambda it: (type(it), frozenset(it), read_attributes(it)),
    ("builtins", "generator"): _read_generator,
    ("builtins", "memoryview"): functools.partial(_read_bytes, "read_buffer"),
    ("builtins", "method"): attrgetter("__func__", "__self__"),
    ("builtins", "property"): attrgetter("fget", "fset", "fdel"),
    ("builtins", "set"): lambda it: (type(it), set(it), read_attributes(it)),
    ("builtins", "staticmethod"): attrgetter("__class__", "__func__"),
    ("collections", "_tuplegetter"): lambda it: it.__reduce__()[1][0],
    ("dataclasses", "Field"): _read_field,
    ("django", "LazySettings"): attrgetter("DEBUG", "_wrapped"),  # the first one loads the second
    ("dsm_native", "HashTable"): _read_table,
    ("enum", "Enum"): attrgetter("__class__", "_name_", "_value_"),
    ("functools", "cached_property"): attrgetter("func"),
    ("functools", "singledispatchmethod"): attrgetter("dispatcher"),
    ("itertools", "count"): repr,
    ("logging", "Logger"): attrgetter("name"),
    ("mmap", "mmap"): functools.partial(_read_bytes, "read_buffer"),
    ("numpy", "RandomState"): lambda it: () if is_global_generator(it) else _reduce(it),  # SciPy's
    ("numpy", "ndarray"): functools.partial(_read_bytes, "read_array"),
    ("numpy", "ufunc"): lambda it: (it.__name__, [*filter(callable, gc.get_referents(it))]),
    ("os", "_Environ"): lambda it: frozenset(it._data.items()),
    ("pickle", "PickleBuffer"): lambda it: _read_bytes("read_buffer", it.raw()),
    ("pydantic", "FieldInfo"): _read_field,
    ("pydantic", "TypeAdapter"): attrgetter("_type", "_config"),
    ("random", "SystemRandom"): type,
    ("struct", "Struct"): attrgetter("format"),
    ("torch", "Tensor"): functools.partial(_read_bytes, "read_tensor"),
    ("typing", "ForwardRef"): attrgetter("__forward_arg__"),
    ("weakref", "ReferenceType"): lambda it: (type(it), it()),
}


class Contents:
    """Hashes the objects of one program.

    Attributes:
        readers: By the identity of a class: that class, a function that returns the parts of an
            instance or None for its reduction, and whether a live part makes the instance live.
            None in the last place leaves that to the instance's holder.
    """

    sort_members = staticmethod(sort_members)

    def __init__(self, program: Program) -> None:
        self._program = program
        self.readers: dict[int, tuple[type, Callable[[Any], Any] | None, bool | None]] = {}

    def hash(self, value: Any, shared: dict[int, Any]) -> State:
        """Return the state of an object. Calls that pass one dict visit common data only once."""
        walk = DataHash(self, shared)
        try:
            return tuple.__new__(State, (walk.hash(value), walk.definitions))  # which is faster
        except Exception:  # a library's object has failed as it was read
            return State(walk.hash(_get_token(value)), [])

    def add_reader(self, kind: type) -> Any:
        """Return a new entry of `readers`."""
        bases = [name_in_package(it) for it in kind.__mro__ if not self._program.is_own_class(it)]
        read = self._choose_reader(kind, bases)
        is_holder = read in _READERS.values() or any(name in _HOLDERS for _, name in bases)
        is_holder |= issubclass(kind, type | FunctionType)
        is_of_library = False if self._program.is_own_class(kind) else None if is_holder else True
        entry = self.readers[id(kind)] = kind, read, is_of_library
        return entry

    def _choose_reader(self, kind: type, bases: list[tuple[str, str]]) -> Any:
        if kind is int:  # of more than 64 bits
            return hex
        if kind is FunctionType:
            return self._read_function
        if issubclass(kind, type):
            return self._read_class
        if issubclass(kind, ModuleType):
            return self._read_module
        if ("dsm_native", "View") in bases:
            return lambda it: _read_bytes("read_view", it, lambda data: self.hash(data, {}).digest)
        if read := next(filter(None, map(_READERS.get, bases)), None):
            return read
        is_own = self._program.is_own_class(kind)
        is_file = find_in_class(kind, "fileno") is not ABSENT and not hasattr(kind, "getvalue")
        is_live = any(package in _LIVE_PACKAGES for package, _ in bases)
        if is_live or (is_file and not is_own):
            return self._read_own_attributes if is_own else lambda _: LIVE
        if is_deferred(kind):
            return self.read_unpicklable
        if not is_own and any(
            find_in_class(kind, it) is not ABSENT for it in ("__call__", "__get__")
        ):
            return self._read_callable
        return _reduce if kind in copyreg.dispatch_table else None

    def _read_callable(self, value: Any) -> Any:
        """A library's wrapper, such as Numba's, counts by its function and not by its caches."""
        if (wrapped := read_attributes(value).get("__wrapped__")) is not None:
            return type(value), wrapped
        owner = getattr(value, "__self__", None) if type(value) is type(len) else None
        if type(value) is type(len) and issubclass(type(owner), ModuleType | type(None)):
            return name_in_package(value)
        return _reduce(value)

    def _read_class(self, kind: type) -> Any:
        """A library may create a class around one of the program, as `from_queryset` does."""
        if self._program.is_own_class(kind):
            return DEFINITION
        name = name_in_package(kind)
        names = read_attributes(sys.modules.get(kind.__module__)) if name[0] else {}
        if name[0] in sys.stdlib_module_names or names.get(kind.__name__) is kind:
            return name
        members = [it for it in vars(kind).copy().values() if issubclass(type(it), type)]
        return name, [*filter(self._program.is_own_class, members)]

    def _read_module(self, module: ModuleType) -> Any:
        names = read_attributes(module)
        return DEFINITION if self._program.is_own_namespace(names) else [names.get("__name__")]

    def _read_function(self, function: FunctionType) -> Any:
        """A library's function counts by its name, and by what the program has passed to it."""
        if is_generated(function):
            return ()
        if self._program.is_own_namespace(function.__globals__):
            return DEFINITION
        attributes, package = vars(function), str(function.__globals__.get("__name__"))
        name = package.partition(".")[0].lstrip("_"), function.__qualname__
        if "registry" in attributes and "dispatch" in attributes:  # of `functools.singledispatch`
            return name, [*attributes["registry"].items()]
        if "__wrapped__" in attributes:
            return name, attributes["__wrapped__"], attributes.get(MEMOIZED_VERSION)
        is_local = "<locals>" in function.__qualname__ and name[0] != "dsm_native"
        return name, [*map(read_variable, function.__closure__ or ())] if is_local else ()

    def _read_own_attributes(self, value: Any) -> Any:
        """Of the program's subclass of a live class, only the attributes that it names count."""
        own = filter(self._program.is_own_class, type(value).__mro__)
        methods = [it for kind in own for it in vars(kind).values() if type(it) is FunctionType]
        names = {name for it in methods for name in scan_accesses(it.__code__).names}
        return type(value), {key: it for key, it in _list_attributes(value).items() if key in names}

    def read_unpicklable(self, value: Any) -> Any:
        """Return the parts of an object that has no reduction."""
        kind = type(value)
        if (native := next(filter(has_native_methods, kind.__mro__[:-1]), None)) is None:
            return kind, _list_attributes(value)
        if is_deferred(kind):  # a proxy of wrapt
            return kind, gc.get_referents(value)
        if any(hasattr(native, it) for it in ("close", "__enter__", "__aenter__")):
            return LIVE
        if native.__module__ in ("builtins", "_json") and (referents := gc.get_referents(value)):
            return kind, referents  # such as a view of a dict
        return kind, _list_attributes(value), _get_token(value)


def _reduce(value: Any) -> Any:
    kind: Any = type(value)
    reduce = copyreg.dispatch_table.get(kind)
    reduction = reduce(value) if reduce else kind.__reduce_ex__(value, 5)
    return (kind, reduction) if type(reduction) is str else reduction


def _list_attributes(value: Any) -> dict[str, Any]:
    attributes = read_attributes(value).copy()
    for base in type(value).__mro__:
        for name, slot in vars(base).copy().items() if "__slots__" in vars(base) else ():
            with suppress(AttributeError):
                if type(slot) is MemberDescriptorType:
                    attributes[name] = slot.__get__(value)
    return attributes


def _get_token(value: Any) -> bytes:
    if id(value) not in _tokens:
        for key, entry in _tokens.copy().items():
            if is_unused(entry[0]):
                _tokens.pop(key, None)
    return _tokens.setdefault(id(value), (value, urandom(8)))[1]


def is_unused(value: Any) -> bool:
    """Return whether only one reference to an object exists, beside that of this call."""
    return sys.getrefcount(value) <= _count_references(object()) + 1


def _count_references(value: Any) -> int:
    return sys.getrefcount(value)
