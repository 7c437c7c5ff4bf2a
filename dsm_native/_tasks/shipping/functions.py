"""Numbers and pickles task functions, so that each node receives a current copy once.

An importable function is pickled by name. Any other is pickled by value (cloudpickle), with its
globals and closure. Those may change between calls, so such a function is pickled for each call
unless everything that it refers to is known to be constant.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
import types
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dsm_native._native.tasks.payload import living
from dsm_native._native.tasks.worker_channel import Function
from dsm_native._native.values.generators import reduce_global_generator
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.regions.region import Region
from dsm_native._tasks.shipping.global_generators import note_initializer
from dsm_native._tasks.shipping.namespaces import Afresh, globals_of, list_wrapped, name_of
from dsm_native._tasks.shipping.pickling import Encoded, is_importable, tasks_are_submitted

KNOWN_MAX = 512  # the most unused functions that the nodes cache
KNOWN_BYTES_MAX = 1 << 20  # the limit on the total size of their pickles
LARGE_MAX = 16  # the most large functions that stay on the nodes between their tasks
_DEPTH_MAX, _SMALL_BYTES = 3, 4096
_CONSTANT = (types.ModuleType, types.BuiltinFunctionType, Region)
_ATOMS = (int, float, complex, str, bytes, bool, type(None))


class _Unstable(Exception):  # noqa: N818 - it never leaves this module
    pass


def fingerprint(function: Any) -> tuple[Any, ...] | None:
    """Return a value that changes whenever the function's pickle would, or None if unknown."""
    try:
        return tuple(_fingerprint_parts(function, _DEPTH_MAX))
    except _Unstable:
        return None


def _fingerprint_parts(function: Any, depth: int) -> list[Any]:
    if type(function) is not types.FunctionType or depth == 0 or function.__dict__:
        raise _Unstable
    # An id is unique only while its object is alive, so the fingerprint refers to the object.
    code = function.__code__
    parts: list[Any] = [(id(code), code)]
    values: list[Any] = []
    if function.__closure__:
        try:
            values += [cell.cell_contents for cell in function.__closure__]
        except ValueError:  # a cell that is still empty
            raise _Unstable from None
    if function.__defaults__:
        values += function.__defaults__
    if function.__kwdefaults__:
        values += function.__kwdefaults__.values()
    for name in globals_of(code):
        if name in function.__globals__:
            values.append(function.__globals__[name])
    for value in values:
        kind = type(value)
        if kind in _ATOMS:
            parts.append((kind, value or repr(value)))  # 0.0 equals -0.0
        elif kind is types.BuiltinMethodType and not _is_constant_owner(value.__self__):
            raise _Unstable  # as in `lookup = table.get`
        elif isinstance(value, _CONSTANT) or (
            isinstance(value, type | types.FunctionType) and is_importable(value)
        ):
            parts.append((id(value), value))
        elif value is not function:
            parts += _fingerprint_parts(value, depth - 1)
    return parts


def _is_constant_owner(owner: Any) -> bool:
    is_fixed = type(owner) in _ATOMS or isinstance(owner, (type, *_CONSTANT))
    return is_fixed or bool(reduce_global_generator(owner))


def has_state(value: Any) -> bool:
    """Return whether a callable holds mutable objects other than a function's globals."""
    if type(value) is partial:
        return any(map(has_state, (value.func, *value.args, *value.keywords.values())))
    if isinstance(value, types.MethodType | types.BuiltinMethodType):
        return has_state(value.__self__)
    if type(value).__module__.startswith("dsm_native."):  # handles and function wrappers
        return has_state(getattr(value, "__dict__", {}).get("function"))
    plain = type(value) in _ATOMS or isinstance(value, (type, types.FunctionType, *_CONSTANT))
    return not plain and not is_importable(value)


def _list_bindings(function: Any, seen: set[int]) -> list[tuple[dict[str, Any], str, int]]:
    """Return the address of each global that a function by value uses, also through others."""
    if type(function) is not types.FunctionType or id(function) in seen or is_importable(function):
        return []
    seen.add(id(function))
    bindings, namespace = [], function.__globals__
    for name in globals_of(function.__code__):
        value = namespace.get(name)
        bindings += [(namespace, name, id(value)), *_list_bindings(value, seen)]
    return bindings


def _captures_little(function: Any) -> bool:
    """Return whether a function or its partial holds only small constants, besides its globals."""
    if type(function) is partial:
        values = [*function.args, *function.keywords.values()]
        return _are_small(values) and _captures_little(function.func)
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    with contextlib.suppress(ValueError):  # a cell that is still empty
        return _are_small(values + [cell.cell_contents for cell in function.__closure__ or ()])
    return False


def _are_small(values: list[Any]) -> bool:
    return all(type(one) in _ATOMS and sys.getsizeof(one) < _SMALL_BYTES for one in values)


class _Large(NamedTuple):
    """The latest version of a large function. The program can submit it again while it is current.

    Attributes:
        entry: Keeps it on the nodes.
        anchor: The callable, or its code if equal callables may come and go.
        bindings: The result of `_list_bindings`.
    """

    entry: Function
    anchor: weakref.ref[Any]
    bindings: list[tuple[dict[str, Any], str, int]]

    def is_current(self) -> bool:
        """Return False if the program has dropped the callable, or has rebound a global of it."""
        return self.anchor() is not None and all(
            id(namespace.get(name)) == address for namespace, name, address in self.bindings
        )


class Functions:
    """The function table of one process, or of one executor that has an initializer.

    A function retains its number and stays cached on the nodes while its entry is referenced,
    either by a task or by the list of recent functions. Thread-safe.
    """

    def __init__(self, encode: Callable[[Any], Encoded]) -> None:
        self.gone: list[int] = []  # numbers that the nodes may forget
        self._encode = encode
        self._numbers = itertools.count(1)
        self._setup: Function | None = None
        self._by_identity: dict[int, tuple[Any, Any, Function]] = {}
        self._by_payload: dict[Any, int] = {}  # see Noted
        self._latest: deque[tuple[int, Function]] = deque()  # each with its key in `_by_identity`
        self._latest_bytes = 0
        self._large: deque[Function] = deque(maxlen=1)  # the last one too large for a record
        self._current: dict[Any, _Large] = {}  # by anchor and wrappers; the oldest is first
        self._tables = WeakSet([self])  # with those of initializers
        self._lock = threading.Lock()  # guards `_latest` and `_latest_bytes`

    def with_initializer(self, initializer: Any, arguments: tuple[Any, ...]) -> Functions:
        """Return a table whose functions run after the initializer in each worker."""
        table = Functions(self._encode)
        table.gone, table._numbers, table._large = self.gone, self._numbers, self._large
        note_initializer(initializer)
        self._tables.add(table)
        call = (initializer, arguments)
        table._setup = table._new(self._encode(call), None, name_of(initializer))
        return table

    def entry(self, function: Any, mapped: bool = False) -> Function:
        """Return the function's number and pickle. Pickling errors are raised here.

        Each task gets a callable object in its current state. With `mapped`, only the map's first
        task on each node does.
        """
        cached = self._by_identity.get(id(function))
        if cached is not None and cached[0] is function:
            signature = cached[1]
            if signature is True or signature == fingerprint(function):
                return cached[2]
        tasks_are_submitted()
        signature = True if is_importable(function) else fingerprint(function)
        if signature is None and type(function) is not types.FunctionType and has_state(function):
            if mapped:
                return self._new(self._encode(function), self._setup, name_of(function))
            return self._numbered(self._encode(Afresh(function)), function)
        entry = self._numbered(self._encode(function), function)
        if signature is not None and not entry.payloads:
            self._by_identity[id(function)] = function, signature, entry
            self._retain(id(function), entry)
        return entry

    def _numbered(self, encoded: Encoded, function: Any) -> Function:
        setup = self._setup
        entry: Function | None = living(self._by_payload, (encoded[0], setup and setup.number))
        if entry is None:
            entry = self._new(encoded, setup, name_of(function))
            if not entry.payloads:
                self._retain(0, entry)
        if entry.payloads:
            self._large.append(entry)
            self._retain_large(function, entry)
        return entry

    def _retain_large(self, function: Any, entry: Function) -> None:
        """Retain a function in place of its earlier version, so that its caches persist."""
        *wrappers, anchor = list_wrapped(function)
        inner = anchor.func if type(anchor) is partial else anchor
        if type(inner) is types.MethodType and inner is anchor:
            anchor, inner = inner.__self__, inner.__func__
        elif type(inner) is types.FunctionType and _captures_little(anchor):
            anchor = inner.__code__
        key = id(anchor), *(one for one in wrappers if isinstance(one, type))
        with contextlib.suppress(TypeError):  # it has no weak references
            large = _Large(entry, weakref.ref(anchor), _list_bindings(inner, set()))
            self._current.pop(key, None)
            self._current[key] = large
        for old in [*self._current.copy()][:-LARGE_MAX]:
            self._current.pop(old, None)

    def _new(self, encoded: Encoded, setup: Function | None, name: str) -> Function:
        return Function(next(self._numbers), encoded, setup, name, self.gone, self._by_payload)

    def _retain(self, identity: int, entry: Function) -> None:
        evicted: list[Any] = []  # released after the lock, because finalizers may run any code
        with self._lock:
            self._latest.append((identity, entry))
            self._latest_bytes += len(entry.payload)
            while len(self._latest) > KNOWN_MAX or self._latest_bytes > KNOWN_BYTES_MAX:
                identity, entry = self._latest.popleft()
                self._latest_bytes -= len(entry.payload)
                evicted.append(entry)
                if identity in self._by_identity and self._by_identity[identity][2] is entry:
                    evicted.append(self._by_identity.pop(identity))

    def release_large(self, is_closing: bool = False) -> None:
        """Release the large functions that are outdated. Called when no task is in flight."""
        self._large.clear()
        for table in list(self._tables):
            for key, large in table._current.copy().items():
                if is_closing or not large.is_current():
                    table._current.pop(key, None)
