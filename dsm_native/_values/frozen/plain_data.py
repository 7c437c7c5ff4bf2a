"""Says what the value of an object consists of, for a fingerprint.

A *plain* object counts by its contents and its attributes. A *live* one, such as a connection, does
not count.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from types import FunctionType, MemberDescriptorType
from typing import Any

from dsm_native._values.frozen.bytecode import scan_names
from dsm_native._values.frozen.program import (
    ABSENT,
    Program,
    find_in_class,
    name_in_package,
    read_attributes,
)

LIVE: Any = object()
CONTAINERS = dict, list, set, frozenset
READABLE = {  # by package, the classes whose contents contents.py reads
    "array": ("array",),
    "builtins": ("bytearray", "dict_items", "dict_keys", "dict_values", "memoryview"),
    "collections": ("deque",),
    "configparser": ("RawConfigParser", "SectionProxy"),
    "dsm_native": ("View",),
    "mmap": ("mmap",),
    "numpy": ("ndarray",),
    "omegaconf": ("Container",),
    "pandas": ("CategoricalDtype", "DataFrame", "ExtensionArray", "Index", "Series"),
    "polars": ("DataFrame", "Series"),
    "pyarrow": ("Array", "ChunkedArray", "RecordBatch", "Table"),
    "pydantic": ("FieldInfo",),
    "scipy": ("sparray", "spmatrix"),
    "torch": ("Tensor",),
    "xarray": ("DataArray", "Dataset", "Variable"),
}
_LIVE_PACKAGES = {"asyncio", "concurrent", "dsm_native", "logging", "multiprocessing", "queue"}
_LIVE_PACKAGES |= {"thread", "threading"}
_LIVE_METHODS = "close", "__enter__", "__aenter__"
_STATELESS_PACKAGES = {"abc", "builtins", "collections", "types", "typing"}
_RECORDS = {  # the classes of libraries whose attributes all count
    ("argparse", "Namespace"),
    ("collections", "ChainMap"),
    ("collections", "UserDict"),
    ("collections", "UserList"),
    ("dateutil", "relativedelta"),
    ("dateutil", "weekday"),
    ("numpy", "poly1d"),
    ("optparse", "Values"),
    ("pydantic", "BaseModel"),
    ("sklearn", "BaseEstimator"),
    ("torch", "Module"),
    ("types", "SimpleNamespace"),
}


class Layout:
    """How to read the instances of one class.

    Attributes:
        is_own: Whether the class is the program's.
        is_plain: Whether a library's instance counts by value.
        is_live: Whether no attribute of an instance counts, even if the code names it.
        is_container: Whether the class extends a built-in container.
        is_sequence: Whether it is a deque or an array, whose items a program may assign.
        is_simple: Whether the class is the program's, and an instance has only attributes.
        readable: The package and name of its base in `READABLE`, or None.
    """

    def __init__(self, program: Program, kind: type) -> None:
        self._kind, self.is_own = kind, program.is_own_class(kind)
        own = [it for it in kind.__mro__ if program.is_own_class(it)]
        bases = [name_in_package(it) for it in kind.__mro__ if it not in own]
        self.readable = next((it for it in bases if it[1] in READABLE.get(it[0], ())), None)
        self.is_container = issubclass(kind, CONTAINERS)
        self.is_sequence = any(it[1] in ("deque", "bytearray", "array", "ndarray") for it in bases)
        tables = [find_in_class(kind, it) for it in ("__dataclass_fields__", "__attrs_attrs__")]
        is_record = not _RECORDS.isdisjoint(bases)
        self.is_live = ("thread", "_local") in bases or (
            not (self.is_own or self.readable or is_record)
            and (
                any(package in _LIVE_PACKAGES for package, _ in bases)
                or any(find_in_class(kind, it) is not ABSENT for it in _LIVE_METHODS)
            )
        )
        is_declared = any(it is not ABSENT for it in tables)
        self.is_plain = not self.is_live and bool(
            self.readable or self.is_container or is_record or is_declared
        )
        is_ordinary = all(it[1] in ("object", "ABC", "Generic", "BaseModel") for it in bases)
        self.is_simple = self.is_own and is_ordinary
        self._own, self._tables = own, tables
        self._counts_all = is_record or all(package in _STATELESS_PACKAGES for package, _ in bases)
        self._names: dict[tuple[Any, ...], list[str]] = {}  # those that count, by all names

    @cached_property
    def _slots(self) -> list[tuple[str, Any]]:
        return [
            (name, slot)
            for base in self._kind.__mro__
            if base in self._own or "__slots__" in vars(base)
            for name, slot in vars(base).copy().items()
            if type(slot) is MemberDescriptorType
        ]

    @cached_property
    def _declared(self) -> set[str]:
        """A library stores its counters and caches beside the attributes that the program names."""
        fields, attributes = (() if it is ABSENT else it for it in self._tables)
        names = {name for it in self._own for name in _list_own_names(it)}
        return {"__wrapped__", *names, *fields, *(it.name for it in attributes)}

    def list_attributes(self, value: Any) -> dict[str, Any]:
        """Return the attributes of an instance that count."""
        attributes = read_attributes(value).copy()
        for name, slot in self._slots:
            with suppress(AttributeError):
                attributes[name] = slot.__get__(value)
        if (names := self._names.get(key := (*attributes,))) is None:
            names = self._names[key] = sorted(filter(self._is_counted, key))
        return {name: attributes[name] for name in names}

    def _is_counted(self, name: Any) -> bool:
        return (
            type(name) is str
            and name not in ("__module__", "__doc__", "__annotations__", "__annotate__")
            and (self._counts_all or name in self._declared)
            and not is_cached_property(find_in_class(self._kind, name))
        )


def is_cached_property(descriptor: Any) -> bool:
    """Return whether a descriptor stores its result in the instance. Many libraries have one."""
    name = type(descriptor).__name__.lower().replace("_", "")
    return name.endswith(("cachedproperty", "memoizedproperty"))


def _list_own_names(kind: type) -> Iterator[str]:
    for name, member in vars(kind).copy().items():
        yield name
        if type(member) is FunctionType:
            yield from scan_names(member.__code__)
