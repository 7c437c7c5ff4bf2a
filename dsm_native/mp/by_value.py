"""Pickles the functions and classes that a pool's workers cannot find by name.

A function carries the globals that it uses, and each copy has its own. Globals that the initializer
has set stay the worker's. Classes go through cloudpickle, which is too slow to import for a lambda.
"""

from __future__ import annotations

import builtins
import copyreg
import importlib
import io
import linecache
import marshal
import os
import sys
import weakref
from collections.abc import Callable
from functools import lru_cache
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any

from dsm_native._base.notes import add_note
from dsm_native.mp.initializers import initialized, list_reached, name_module
from dsm_native.mp.script import MAIN, CachedFunction, WorkerScript, list_names

_ATTRIBUTES = "__name__", "__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__"
_Key = tuple[str, str]  # a module and one of its globals

_sent_classes: weakref.WeakValueDictionary[int, type] = weakref.WeakValueDictionary()
_received_classes: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()
_receipts: list[Receipt] = []  # of the call that this worker loads or runs


class _Call:
    """Is unpickled as the result of a call, once in each pickle."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._reduction = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction


class Reducer:
    """A `reducer_override`. Later pickles get the globals that the first one had.

    Attributes:
        has_sent: Whether it has reduced any object.
        carried: The globals of the functions that it has reduced.
        assigns_globals: Whether any of those functions assigns a global.
    """

    def __init__(self, script: WorkerScript, initializer: Any, is_initializer: bool = False):
        self._script, self._initializer, self._is_initializer = script, initializer, is_initializer
        self.has_sent = self.assigns_globals = False
        self.carried: dict[_Key, Any] = {}
        self._omitted: set[_Key] | None = None
        self._reductions: dict[FunctionType, tuple[Any, ...]] = {}
        self._stand_ins: dict[int, _Call] = {}  # by the id of a function's globals or cell
        self._definitions: Any = None  # cloudpickle's pickler, once a class is sent

    def __call__(self, value: Any) -> Any:
        reduction = self._reduce(value)
        self.has_sent = self.has_sent or reduction is not NotImplemented
        return reduction

    def _reduce(self, value: Any) -> Any:
        kind = type(value)
        if kind is FunctionType:
            if not self._script.lacks(value):
                return NotImplemented
            if value not in self._reductions:
                self._reductions[value] = self._reduce_function(value)
            return self._reductions[value]
        if issubclass(kind, type):
            return self._reduce_class(value)
        if issubclass(kind, ModuleType) and sys.modules.get(name := value.__name__) is value:
            return importlib.import_module, (name,)
        if kind is CachedFunction and self._script.lacks(value):
            return _cache_function, (value.__wrapped__, value.cache_parameters())
        if self._definitions is None or kind in (MethodType, BuiltinMethodType):
            return NotImplemented
        reduce = self._definitions.dispatch_table.get(kind)
        is_standard = reduce is copyreg.dispatch_table.get(kind)
        return NotImplemented if is_standard else reduce(value)

    def _reduce_class(self, cls: type) -> Any:
        if not self._script.lacks(cls):
            is_unnamed = self._definitions is not None and cls.__module__ == "builtins"
            return self._definitions.reducer_override(cls) if is_unnamed else NotImplemented
        from dsm_native._tasks.shipping import pickling

        self._definitions = self._definitions or pickling._DefinitionPickler(io.BytesIO())
        reduction = self._definitions.reducer_override(cls)
        if reduction is NotImplemented or len(reduction) < 6:
            return reduction
        create, args, *rest = pickling.known_by_name(cls, reduction, None)
        _sent_classes[id(cls)] = cls
        return _receive_class, (id(cls), create, args), *rest

    def _reduce_function(self, function: FunctionType) -> tuple[Any, ...]:
        from dsm_native._tasks.shipping import global_generators, namespaces

        code, namespace = function.__code__, function.__globals__
        module, used = name_module(namespace), sorted(namespaces.globals_of(code))
        omitted = self._list_omitted()
        values = {
            name: namespace[name]
            for name in used
            if name in namespace and (module, name) not in omitted
        }
        values = global_generators.replace_generators(function, values)
        self.carried.update({(module, name): value for name, value in values.items()})
        assigned = {(module, name) for name in namespaces.globals_assigned_by(code)}
        self.assigns_globals = self.assigns_globals or not assigned <= omitted
        cells = function.__closure__ or ()
        contents = {index: found[0] for index, one in enumerate(cells) if (found := _read(one))}
        identity = {name: namespace.get(name) for name in ("__name__", "__package__", "__file__")}
        create = _find_globals if self._is_initializer else _create_globals
        new_globals = self._stand_ins.setdefault(id(namespace), _Call(create, identity))
        closure = tuple(self._stand_ins.setdefault(id(one), _Call(_create_cell)) for one in cells)
        attributes = {name: getattr(function, name) for name in _ATTRIBUTES} | vars(function)
        submodules = _list_submodules([*values.values(), *contents.values()], list_names(code))
        state = used, values, contents, attributes, submodules, _find_cell_source(code.co_filename)
        arguments = marshal.dumps(code), new_globals, closure
        return _create_function, arguments, state, None, None, _fill

    def _list_omitted(self) -> set[_Key]:
        """Return the globals that the workers have and the function does not carry."""
        from dsm_native._tasks.shipping.namespaces import globals_assigned_by

        if self._omitted is None:
            self._omitted = self._list_initializer_globals(globals_assigned_by)
        return self._omitted

    def _list_initializer_globals(self, list_globals: Callable[[Any], Any]) -> set[_Key]:
        from dsm_native._tasks.shipping.namespaces import globals_of

        if self._initializer is None or self._is_initializer:
            return set()
        functions = list_reached(self._initializer, globals_of)
        pairs = (
            (one.__globals__, name) for one in functions for name in list_globals(one.__code__)
        )
        return {(name_module(namespace), name) for namespace, name in pairs}

    def omit_unsendable(self, error: Exception, can_pickle: Callable[[Any], bool]) -> bool:
        """Return whether another attempt may succeed, or else name the globals that have failed.

        Globals that cannot be pickled stay the worker's if the initializer uses them.
        """
        from dsm_native._tasks.shipping.namespaces import globals_of

        failed = {key for key, value in self.carried.copy().items() if not can_pickle(value)}
        own = failed & self._list_initializer_globals(globals_of)
        if own:
            self._list_omitted().update(own)
            self._reductions.clear()
            self.carried.clear()
            return True
        for _, name in sorted(key for key in failed if type(self.carried[key]) is not FunctionType):
            add_note(
                error,
                f"a function that is sent by value uses the global {name!r}, which cannot be "
                "pickled; set it in the pool's initializer, or call a named function that uses it",
            )
        return False

    def copy(self) -> Reducer:
        """Return a reducer for the same pool that has reduced nothing."""
        return Reducer(self._script, self._initializer, self._is_initializer)


def _read(cell: CellType) -> list[Any]:
    try:
        return [cell.cell_contents]
    except ValueError:  # the variable is not assigned yet
        return []


def _find_cell_source(path: str) -> Any:
    """Return the entry of `linecache` for a notebook's cell, which tracebacks need, or None."""
    entry: Any = linecache.cache.get(path, ())
    return entry if len(entry) == 4 and entry[1] is None and not os.path.exists(path) else None


def _list_submodules(values: list[Any], names: set[str]) -> list[ModuleType]:
    """Return the submodules that a function may reach as attributes of its packages."""
    packages = [one for one in values if type(one) is ModuleType and "__path__" in vars(one)]
    count = len(packages)
    for package in packages:
        found = (sys.modules.get(f"{package.__name__}.{name}") for name in sorted(names))
        packages += [one for one in found if type(one) is ModuleType and one not in packages]
    return packages[count:]


# ---- in a worker ---------------------------------------------------------------------------------


class Receipt:
    """The definitions that one call has brought by value. Create it before the call is loaded."""

    def __init__(self) -> None:
        self.borrowed: list[tuple[dict[str, Any], dict[str, Any], str, Any]] = []
        _receipts[:] = [self]

    @property
    def result_reducer(self) -> Callable[[Any], Any] | None:
        """The `reducer_override` that returns the program's classes to it, if any has arrived."""
        return _reduce_received_class if _received_classes else None

    def finish(self) -> None:
        """Store the worker's globals that the call has assigned in its copy."""
        for own, copy, name, value in self.borrowed:
            if copy.get(name, value) is not value:
                own[name] = copy[name]
        self.borrowed.clear()


def _create_cell() -> CellType:
    return CellType()


def _create_globals(identity: dict[str, Any]) -> dict[str, Any]:
    return {**identity, "__builtins__": builtins}


def _find_globals(identity: dict[str, Any]) -> dict[str, Any]:
    """Return the globals of a module's own functions, or new ones if the worker lacks it."""
    name = name_module(identity)
    if name in initialized:
        return initialized[name][0]
    if name not in sys.modules:
        return _create_globals(identity)
    members = vars(sys.modules[name])
    if name == MAIN[0]:  # a spawned worker's module has only a copy of them
        for one in members.values():
            if type(one) is FunctionType and one.__globals__.get("__name__") in MAIN:
                return one.__globals__
    return members


def _create_function(code: bytes, namespace: dict[str, Any], closure: Any) -> FunctionType:
    return FunctionType(marshal.loads(code), namespace, None, None, closure)


def _fill(function: Any, state: tuple[Any, ...]) -> None:
    used, values, contents, attributes, _, source = state
    if source is not None:
        linecache.cache[function.__code__.co_filename] = source
    copy = function.__globals__
    own_names = initialized.get(name_module(copy), (None, ()))[1]
    copy.update({name: value for name, value in values.items() if name not in own_names})
    if missing := [name for name in used if name not in copy and not hasattr(builtins, name)]:
        own = _find_globals(copy)
        for name in missing:
            if name in own:
                copy[name] = own[name]
            if _receipts and name in own:
                _receipts[0].borrowed.append((own, copy, name, own[name]))
    for index, value in contents.items():
        function.__closure__[index].cell_contents = value
    for name, value in attributes.items():
        setattr(function, name, value)


def _cache_function(function: Any, parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)


def _receive_class(token: int, create: Callable[..., type], args: tuple[Any, ...]) -> type:
    cls = create(*args)
    _received_classes[cls] = token
    return cls


def _reduce_received_class(value: Any) -> Any:
    if issubclass(type(value), type) and value in _received_classes:
        return _find_sent_class, (_received_classes[value],)
    return NotImplemented


def _find_sent_class(token: int) -> type:
    return _sent_classes[token]
