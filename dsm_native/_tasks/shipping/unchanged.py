"""Reuses the work of pickling or unpickling while the objects concerned are exactly as they were.

That can be known for built-in containers, constants, and the functions and classes that hold or use
nothing else (watch.pyx). Any other object makes its value count as changed. Any thread may use a
`Memo`. A race only repeats work.
"""

from __future__ import annotations

import abc
import copyreg
import enum
import gc
import pickle
import sys
import types
import zlib
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from dsm_native._native import upstream
from dsm_native._native.tasks.item_pickles import load_with_table
from dsm_native._native.tasks.watch import Watch
from dsm_native._native.values import stored_names
from dsm_native._native.values.record_codec import dump_call
from dsm_native._store.regions.region import Region
from dsm_native._tasks.shipping import namespaces, script
from dsm_native._tasks.shipping.pickling import has_modules_by_value, is_importable, number_of
from dsm_native._tasks.shipping.sharing import list_within

ENTRIES_MAX = 64
CONSTANTS_MAX, CONSTANT_LENGTH_MAX = 64, 64  # each task with an instance carries them
COMPRESSED_BYTES_MAX = 1 << 16  # of a table; a larger one mostly holds data, not code
RETRY_INTERVAL = 32  # for watching objects that have changed several times in a row

Result = TypeVar("Result")
_ABSENT = object()
_CONSTANTS = (
    complex, range, object, type(...), type(NotImplemented), types.CodeType,
    types.GetSetDescriptorType, types.MemberDescriptorType, types.MethodDescriptorType,
    types.WrapperDescriptorType,
)  # fmt: skip
_CONSTANT_NAMES = {
    "datetime.date", "datetime.timedelta", "datetime.timezone", "decimal.Decimal",
    "fractions.Fraction", "logging.Logger", "logging.RootLogger", "pathlib.PosixPath", "re.Pattern",
    "uuid.UUID", "zoneinfo.ZoneInfo", *upstream.CONSTANT_CLASSES,
}  # fmt: skip
# The garbage collector sees the complete state of these objects.
_HOLDERS = (
    classmethod, partial, property, staticmethod, types.BuiltinMethodType, types.CellType,
    types.GenericAlias, types.MappingProxyType, types.MethodType, types.UnionType,
)  # fmt: skip


def list_constant_parts(value: Any) -> Sequence[Any] | None:
    """Return the parts of an object that is known never to change, or None for any other."""
    kind = type(value)
    name = f"{kind.__module__}.{kind.__name__}"
    if name in _CONSTANT_NAMES or kind in _CONSTANTS:
        return ()
    if name in ("datetime.datetime", "datetime.time"):
        return (value.tzinfo,)
    is_number = kind.__module__ == "numpy" and issubclass(kind, sys.modules["numpy"].number)
    return () if is_number else None


def _inspect(watch: Watch, value: Any) -> Sequence[Any] | None:
    """Return the parts on which an object's pickle depends, or None if they are unknown."""
    kind = type(value)
    name = f"{kind.__module__}.{kind.__name__}"
    if kind is types.FunctionType or issubclass(kind, type):
        return _inspect_definition(watch, value)
    if (parts := list_constant_parts(value)) is not None:
        return parts
    if issubclass(kind, Region):
        return ()
    if kind is types.ModuleType:
        return () if watch.look_up(sys.modules.get, value.__name__) is value else None
    if name == "builtins.frozendict":
        return [*value, *value.values()]
    if name == "builtins.sentinel" and value.__module__ == "dataclasses":
        return ()
    if kind.__module__ in ("numpy", "typing") and is_importable(value):
        return ()
    if (
        kind in _HOLDERS
        or kind.__module__ in ("dataclasses", "typing")
        or issubclass(kind, enum.Enum)
    ):
        try:
            attributes = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else None
        except AttributeError:  # from Python 3.12 on, a type variable hides its dict
            return None
        return [attributes, *gc.get_referents(value)]
    return None


def _inspect_definition(watch: Watch, value: Any) -> Sequence[Any] | None:
    if number_of(value):  # a node's `__main__` binds the name at its first use
        getattr(sys.modules["__main__"], value.__qualname__, None)
    module = getattr(sys.modules.get(value.__module__), "__dict__", {})
    watch.look_up(module.get, value.__qualname__.partition(".")[0])
    if is_importable(value) or not gc.is_tracked(value):
        return ()
    if isinstance(value, type):
        watch.look_up(getattr, value, "__name__")
        watch.look_up(getattr, value, "__qualname__")
        return [type(value), *gc.get_referents(value)]
    namespace = value.__globals__
    if namespaces.SENT in namespace:
        return None
    used = [
        watch.look_up(namespace.get, name, _ABSENT)
        for name in namespaces.globals_of(value.__code__)
    ]
    used.append(vars(value))  # pickling would create these two, which would look like a change
    if getattr(value, "__annotate__", None) is None:
        used.append(value.__annotations__)
    whole = id(namespace), id(value.__builtins__)
    return [*used, *(part for part in gc.get_referents(value) if id(part) not in whole)]


def _watch(values: Sequence[Any]) -> Watch | None:
    watch = Watch()
    return watch if watch.add(values, partial(_inspect, watch), {}) else None


def list_constants(definitions: Sequence[Any]) -> list[Any]:
    """Return small constants that instances may share with their classes, such as defaults."""

    def is_simple(value: Any) -> bool:
        parts = value if type(value) in (tuple, frozenset) else [value]
        return len(parts) <= CONSTANT_LENGTH_MAX and all(
            (type(one) in (str, bytes) and len(one) * len(parts) <= CONSTANT_LENGTH_MAX)
            or type(one) in (int, float, bool, types.NoneType)
            or type(one).__module__ in ("datetime", "decimal")
            for one in parts
        )

    constants = (_watch(definitions) or Watch()).collect_constants()
    return [*islice(filter(is_simple, constants.values()), CONSTANTS_MAX)]


def _describe_process() -> tuple[Any, ...]:
    """Pickles also depend on imported submodules, virtual subclasses and registered reducers."""
    return len(sys.modules), abc.get_cache_token(), [*copyreg.dispatch_table.values()]


class Memo:
    """Remembers results by key, and keeps the objects on which they depend alive."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, tuple[Watch, Any, Any, Any]] = {}
        self._misses: dict[Hashable, int] = {}  # in a row
        self._used: set[Hashable] = set()

    def find_shared_constants(self, key: Hashable, value: Any) -> dict[int, Any] | None:
        """Return an entry's constants in the value. None if it is absent or shares a container."""
        entry = self._entries.get(key)
        return None if entry is None else entry[0].find_shared_constants(list_within(value, object))

    def find(self, key: Hashable, state: Any, default: Any = None) -> Any:
        """Return an earlier result of `get` that is still valid, or else the default."""
        entry = self._entries.get(key)
        if (
            entry is None
            or entry[1] != (state, _describe_process())
            or has_modules_by_value()
            or not entry[0].is_unchanged()
        ):
            return default
        self._used.add(key)
        self._misses[key] = 1
        return entry[2]

    def get(
        self,
        key: Hashable,
        state: Any,
        compute: Callable[[], Result],
        inputs: Sequence[Any] | None,
        instead: Callable[[], Result] | None = None,
    ) -> Result:
        """Return the result of `compute`, or an earlier one that is still valid.

        Args:
            key: Identifies the result.
            state: Anything else on which the result depends. It is compared with `==`.
            compute: Computes the result.
            inputs: The objects that must not change. With None, the result itself must not.
            instead: Replaces `compute` if its result would not be remembered.
        """
        result: Result = self.find(key, state, _ABSENT)
        if result is not _ABSENT:
            return result
        if has_modules_by_value():
            return (instead or compute)()
        state = state, _describe_process()
        self._entries.pop(key, None)
        if len(self._misses) >= ENTRIES_MAX and key not in self._misses:
            self.expire()
            self._misses.clear()
        misses = self._misses[key] = self._misses.get(key, 0) + 1
        if misses == 1 or (misses > 4 and misses % RETRY_INTERVAL):
            return (instead or compute)()
        watch = None if inputs is None else _watch(inputs)  # first, as a thread may change them
        result = instead() if instead and not watch else compute()
        if watch := _watch([result]) if inputs is None else watch:
            self._entries[key] = watch, state, result, inputs
            self._used.add(key)
        return result

    def expire(self) -> None:
        """Drop the entries that were not used since the last call."""
        used, self._used = self._used, set()
        for key in [*self._entries]:
            if key not in used:
                self._entries.pop(key, None)


def wrap_definitions(data: bytes) -> bytes:
    """Wrap a pickled list of definitions, so that it is unpickled again only if they change."""
    return dump_call(_load_definitions, (data,)) if _has_copies(data) else data


def prepare_table(data: bytes) -> tuple[Callable[..., Any], bytes]:
    """For a pickled list of definitions, return a function like `load_with_table` and its table.

    Each task with an instance carries the table. Compression fits more of them into a mailbox.
    """
    if not _has_copies(data):
        return load_with_table, data
    return _load_instances, zlib.compress(data) if len(data) <= COMPRESSED_BYTES_MAX else data


def _has_copies(data: bytes) -> bool:
    """Return whether the pickle may hold a definition by value, which is slow to unpickle."""
    return b"dsm_native" in data


loaded = Memo()


def _load_definitions(data: bytes) -> Any:
    state = namespaces.find_active(), script.identify_served()
    return loaded.find(data, state) or loaded.get(data, state, partial(_unpickle, data), None)


def _load_instances(table: bytes, *record: Any) -> Any:
    return load_with_table(_load_definitions(table), *record)


def _unpickle(data: bytes) -> Any:
    return stored_names.loads(data if data.startswith(pickle.PROTO) else zlib.decompress(data))
