"""Pickles values for nodes, by name where a node can import them and otherwise by value.

cloudpickle sends `__main__` (or `__mp_main__`) by value. It also does so for modules that ran tasks
while they were imported, because a node that imported them would run those tasks again.
The C pickler handles everything else.

Safe from any thread. A module that has run tasks stays marked as unimportable.
"""

from __future__ import annotations

import contextlib
import copyreg
import enum
import functools
import io
import itertools
import operator
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType
from typing import Any, NewType
from weakref import WeakKeyDictionary

import cloudpickle  # type: ignore[import-untyped]

from dsm_native._native import containers, upstream
from dsm_native._native.retained import restore_modules
from dsm_native._native.values import generators, stored_names
from dsm_native._native.values.pickles import (
    OverridablePickler,
    array_reducers,
    has_any,
    is_read_only,
    needs_reducers,
    plain_pickle_may_copy,
    reducers,
)
from dsm_native._stored import stably_named
from dsm_native._tasks.shipping import (
    deferred,
    global_generators,
    inheritance,
    libraries,
    mapped,
    namespaces,
    symbols,
    tensors,
    text_files,
)
from dsm_native._tasks.shipping.import_guard import being_imported
from dsm_native._values.arrays import shared_views
from dsm_native._values.arrays.memory_files import Extent
from dsm_native.exceptions import UsageError

Extension = Callable[[Any], Any]  # returns an object's reduction, or None to decline
_StartReferences = Callable[[], Callable[[Any], Any]]
Encoded = tuple[bytes, int, Any]  # the payload, its codec, and the objects to keep alive

MAIN = ("__main__", "__mp_main__")
_EXTRA_REDUCERS = "multiprocessing.reduction:ForkingPickler._extra_reducers"
_unimportable: set[str] = set()
_encoded_names: list[bytes] = []  # the same names, encoded as in a pickle
_on_node = False
_uses_reducers = False  # whether a plain pickle has ever had to be redone
_arrive: Callable[[str, Any, int], None]
# The sequence number of each definition of `__main__`.
_numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
_next = itertools.count(1)
_is_original: WeakKeyDictionary[type, bool] = WeakKeyDictionary()  # for classes sent or received


def pickled(
    value: Any,
    buffer_callback: Callable[[pickle.PickleBuffer], Any] | None = None,
    on_restart: Callable[[], None] = lambda: None,
    arrays: Callable[[Any], Any] | None = None,
    by_value: list[Any] | None = None,
    extension: Extension | None = None,
    shared: list[Any] | None = None,
    views: shared_views.Reducer | None = None,
    observer: shared_views.Reducer | None = None,
    tables: Any = None,
    references: _StartReferences | None = None,
    is_remote: bool = False,
    exports: list[Any] | None = None,
) -> bytes:
    """Pickle a value for another process.

    Args:
        value: The value.
        buffer_callback: Called with each buffer. If it returns True, the buffer stays in-band.
        on_restart: Called when pickling restarts, which voids the buffers passed so far.
        arrays: Returns the reduction of a numpy array, or None for the default.
        by_value: Receives the classes and functions that are pickled by value.
        extension: Gets the first chance to reduce each object.
        shared: Receives the tensors in shared memory, which the caller must keep alive until they
            are unpickled. Without this list, such tensors are copied.
        views: Reduces the arrays of `share` and `zeros`. The default also follows `shared`.
        observer: Called with each object that is not of a built-in type, and may reduce it.
        tables: The `Tables` that provide the pickles of large globals.
        references: Returns the pickler's `persistent_id`, whenever pickling starts or restarts.
        is_remote: Whether the receiver is on another host, and so cannot map this host's files.
        exports: Keeps the descriptors open that wait for the receiver. The default is `shared`.
    """
    if not shared_views.are_present():
        views = None
    elif views is None and shared is not None:
        views = functools.partial(shared_views.refer, shared)
    if views is not None:
        buffer_callback = functools.partial(
            shared_views.check_buffer, buffer_callback=buffer_callback
        )
    if observer is not None:
        views = observer if views is None else functools.partial(_reduce_by_either, observer, views)

    if type(value) is str:  # searching a long text for names would take longer than copying it
        return pickle.dumps(value, 5)

    def plain_callback(buffer: pickle.PickleBuffer) -> Any:
        if is_read_only(buffer):
            raise _NeedsReducersError
        return buffer_callback is None or buffer_callback(buffer)

    if arrays is None and cloudpickle.list_registry_pickle_by_value() <= _unimportable:
        try:
            data = _dump_by_name(value, plain_callback, on_restart, shared, views, references)
            if not has_any(data, (b"main__", b"multiprocessing", *_encoded_names)):
                return data
        except (pickle.PicklingError, AttributeError, TypeError, ImportError):
            pass  # cloudpickle either succeeds or reports the error
        except RuntimeError as error:  # `multiprocessing` refuses with a plain RuntimeError
            if type(error) is not RuntimeError:
                raise
    on_restart()
    with io.BytesIO() as file:
        pickler = Pickler(file, buffer_callback, shared, is_remote)
        try:
            pickler.arrays, pickler.by_value = arrays, by_value
            pickler.extension, pickler.views, pickler.tables = extension, views, tables
            if references is not None:
                pickler.persistent_id = references()
            pickler.dump_holding(value, shared if exports is None else exports)
            if tables is not None:
                tables.check_sharing(pickler)
        except Exception as error:
            _add_advice(pickler, error)
            raise
        return file.getvalue()


def _add_advice(pickler: Pickler, error: Exception) -> None:
    """Add notes to the error of a value that could not be pickled."""
    if not inheritance.is_refused(error):
        pickler.name_culprit(error)
    inheritance.advise(error)
    if _encoded_names:
        error.add_note(
            f"{', '.join(sorted(_unimportable))} ran tasks or created an actor while it "
            "was imported, so its definitions are pickled by value; to let nodes import "
            'them, move those calls under `if __name__ == "__main__":`, into a function or '
            "into another module"
        )


def _describe_culprit(owner: Any, culprit: str, error: Exception) -> str:
    subject = owner.__qualname__ + "()" * (not isinstance(owner, type))
    if isinstance(error, UsageError):  # it has its own remedy
        return f"{subject} {culprit}, which cannot be sent"
    return (
        f"{subject} {culprit}, which cannot be pickled for the nodes; create it inside the "
        "function, or use Cluster.lock(name) for a lock"
    )


def _reduce_by_either(first: shared_views.Reducer, second: shared_views.Reducer, value: Any) -> Any:
    return second(value) if (reduction := first(value)) is NotImplemented else reduction


# Pickles a part of a call for another host. It raises UsageError for a writable shared array.
pickle_for_host = functools.partial(
    pickled, views=functools.partial(shared_views.refuse, "another host"), is_remote=True
)


class _NeedsReducersError(pickle.PicklingError):
    """An array would be unpickled read-only."""


class _ReferringPickler(OverridablePickler):
    """Python 3.13.0 can set `persistent_id` only on a pickler that has a dict."""


class _ScriptlessFile(io.BytesIO):
    """Ends a long pickle by name at its first frame, if that already names the script."""

    def write(self, data: Any, /) -> int:
        if not self.tell() and has_any(data, (b"main__",)):
            raise pickle.PicklingError("the value refers to the script")
        return super().write(data)


def _dump_by_name(
    value: Any,
    buffer_callback: Any,
    on_restart: Callable[[], None],
    shared: list[Any] | None,
    views: shared_views.Reducer | None,
    references: _StartReferences | None,
) -> bytes:
    """Pickle with the C pickler. The reducers cost microseconds, so they are used once needed."""
    global _uses_reducers
    if views is None and references is None and not _uses_reducers and not plain_pickle_may_copy():
        try:
            data = pickle.dumps(value, 5, buffer_callback=buffer_callback)
            if not needs_reducers(data) and not has_any(data, generators.MARKERS):
                return data
        except _NeedsReducersError:
            pass
        _uses_reducers = True
        on_restart()
    table = containers.reducers(False) | array_reducers() | generators.generator_reducers()
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    if tensor is not None:
        table[tensor] = functools.partial(_reduce_container, table[tensor], shared)
    table.update(copyreg.dispatch_table)
    with io.BytesIO() if references is None else _ScriptlessFile() as file:
        kind = OverridablePickler if references is None else _ReferringPickler
        pickler: Any = kind(file, 5, buffer_callback=buffer_callback)
        if references is not None:
            pickler.persistent_id = references()
        if views is not None:
            pickler.reducer_override = views
        pickler.dispatch_table = table
        pickler.dump(value)
        return file.getvalue()


def _reduce_container(reducer: Any, shared: list[Any] | None, value: Any) -> Any:
    if shared is not None and (reduction := tensors.reduce_shared_tensor(value)):
        shared.append(value)
        return reduction
    return reducer(value)


class Pickled:
    """A pickle and its out-of-band buffers. When pickled again, it unpickles as the value.

    `held` lists the shared memory to which the pickle refers. The enclosing call then retains it.
    """

    def __init__(self, data: Any, *buffers: pickle.PickleBuffer, held: Iterable[Any] = ()) -> None:
        self._parts = pickle.PickleBuffer(data), *buffers
        self._extents = [one for one in held if type(one) is Extent]

    def __reduce__(self) -> tuple[Any, ...]:
        if self._extents:
            return operator.getitem, ((self._extents, Pickled(*self._parts)), 1)
        return _unpickled, self._parts


@stably_named
def _unpickled(data: bytes, *buffers: Any) -> Any:
    return stored_names.loads(data, buffers=buffers)


# Wrappers from `functools` and `typing` are pickled by value if the wrapped definition is.


@stably_named
def _cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _reduce_cached(value: Any) -> Any:
    if is_importable(value):
        return value.__reduce__()
    return _cached, (value.__wrapped__, *value.cache_parameters().values())


@stably_named
def _property(function: Any, name: str) -> Any:
    descriptor = functools.cached_property(function)
    descriptor.__set_name__(object, name)
    return descriptor


def _reduce_property(value: Any) -> Any:  # Python 3.11 has a lock in it
    return _property, (value.func, value.attrname)


def _reduce_new_type(value: Any) -> Any:
    if is_importable(value):
        return value.__reduce__()
    return NewType, (value.__name__, value.__supertype__)


@stably_named
def _dispatching(registry: dict[type, Any]) -> Any:
    dispatcher = functools.singledispatch(registry[object])
    for kind, function in registry.items():
        dispatcher.register(kind, function)
    return dispatcher


_DISPATCH = _dispatching({object: _dispatching}).__code__


def is_dispatcher(value: Any) -> bool:
    """Return whether the value is a function of `functools.singledispatch`."""
    return type(value) is FunctionType and value.__code__ is _DISPATCH


def _reduce_code(code: CodeType) -> Any:
    """Reduce code with its file name, which tracebacks need and newer cloudpickle omits."""
    make, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return make, tuple(code.co_filename if one == "<dynamic-code>" else one for one in arguments)


WRAPPER_REDUCERS: dict[type, Callable[[Any], Any]] = {
    type(functools.cache(int)): _reduce_cached,
    functools.cached_property: _reduce_property,
    NewType: _reduce_new_type,
}


def _has_lost_module(definition: Any) -> bool:
    """Return whether a test has removed the module of one of our own functions or classes."""
    name = getattr(definition, "__module__", None)
    is_ours = type(name) is str and name.startswith(("dsm_native.", "cloudpickle."))
    return is_ours and name not in sys.modules


class _DefinitionPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """cloudpickle's pickler, plus reducers for more kinds of definitions."""

    dispatch_table = ChainMap(
        {**WRAPPER_REDUCERS, **deferred.REDUCERS, **symbols.REDUCERS, CodeType: _reduce_code},
        cloudpickle.Pickler.dispatch_table,
    )

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | FunctionType) and _has_lost_module(value):
            restore_modules()
        if type(value) in symbols.KINDS:
            return symbols.reduce_symbol(value, is_pickled_by_value)
        return deferred.reduce_with_annotations(super().reducer_override, value)


class _ReportingInt:
    """Is pickled as an int, and calls `report` at that moment."""

    def __init__(self, number: int, report: Callable[[], object]) -> None:
        self._number, self._report = number, report

    def __reduce__(self) -> tuple[Any, ...]:
        self._report()
        return int, (self._number,)


# Most objects in the pickle of a definition only serve to rebuild it, and need no other reducer.
_INNER_REDUCERS: dict[type, Callable[[Any], Any]] = {
    **{kind: _DefinitionPickler.dispatch_table[kind] for kind in (CellType, CodeType)},
    _ReportingInt: _ReportingInt.__reduce__,
}
_HELPER_MODULES = "builtins", cloudpickle.Pickler.__module__, stably_named.__module__


def _is_helper(definition: Any) -> bool:
    """Return whether a function or class is built in or serves unpickling, and is importable."""
    if (module := getattr(definition, "__module__", None)) not in _HELPER_MODULES:
        return False
    return getattr(sys.modules.get(module), definition.__qualname__, None) is definition


class Pickler(_DefinitionPickler):
    """Sends definitions by value, with their globals. The pools of `mp` have a subclass.

    It also has the reducers of arrays, and those of `multiprocessing` for connections and sockets.
    A manager's proxy is pickled with its authentication key, so that any receiver can use it.
    """

    arrays: Callable[[Any], Any] | None = None
    by_value: list[Any] | None = None
    extension: Extension | None = None
    views: shared_views.Reducer | None = None
    tables: Any = None

    def __init__(
        self, file: io.BytesIO, buffer_callback: Any, shared: list[Any] | None, is_remote: bool
    ) -> None:
        super().__init__(file, 5, buffer_callback=buffer_callback)
        self.shared, self.containers = shared, containers.reducers(False)
        # The definitions whose globals or attributes are being pickled, by address.
        self.unfinished: dict[int, Any] = {}
        # The definitions in a result serve only to rebuild it, so copies lose no writes there.
        self._is_result = _on_node and shared is None and not is_remote
        self._mappings = mapped.Mappings(shared, is_remote)
        self._cells: dict[int, tuple[CellType, CellType]] = {}  # each with its copy, by address
        # `__mp_main__` is a real module only in a spawned child. Elsewhere it aliases `__main__`.
        if getattr(sys.modules.get(MAIN[1]), "__name__", None) == MAIN[1] not in _unimportable:
            _send_by_value(MAIN[1])

    def reducer_override(self, value: Any) -> Any:
        if reducer := _INNER_REDUCERS.get(kind := type(value)):
            return reducer(value)
        if (kind is FunctionType or kind is type) and _is_helper(value):
            return NotImplemented
        if self.extension and (extended := self.extension(value)):
            return extended
        if self.views and (reference := self.views(value)) is not NotImplemented:
            return reference
        if not (self._is_result and self.unfinished):
            text_files.refuse_writable_file(value)
            if self.unfinished and (reference := self._mappings.reduce(value)):
                return reference
        if by_name := libraries.reduce_shared_object(value):
            return by_name
        is_method = type(value) in (MethodType, BuiltinMethodType)
        if is_method and (by_name := libraries.reduce_random_function(value)):
            return by_name
        if is_dispatcher(value) and not is_importable(value):
            return _dispatching, (dict(vars(value)["registry"]),)
        if reduced := self._reduce_data(value):
            return reduced
        reduced = self._reduce_by_value(value)
        if type(reduced) is not tuple or len(reduced) != 6 or type(value) in symbols.KINDS:
            return reduced
        if self.by_value is not None:
            self.by_value.append(value)
        return self._track_definition(value, self._complete_definition(value, reduced))

    def _reduce_data(self, value: Any) -> Any:
        """Return the reduction of an array, a container or an object of `multiprocessing`."""
        if type(value) in self.containers and type(value) not in copyreg.dispatch_table:
            return _reduce_container(self.containers[type(value)], self.shared, value)
        arrays = getattr(sys.modules.get("numpy"), "ndarray", ())
        if isinstance(value, arrays) and (reducer := reducers().get(type(value))):
            return (self.arrays and self.arrays(value)) or reducer(value)
        reduction: Any = sys.modules.get("multiprocessing.reduction")
        if reduction is not None and not self._is_method_of_unfinished_class(value):
            if str(type(value).__module__).startswith("multiprocessing."):
                inheritance.note(value)
            reducer = upstream.find(_EXTRA_REDUCERS, {}).get(type(value))
            # PyTorch's reducer shares the tensor with the sender and supports only one receiver.
            if reducer is not None and not type(value).__module__.startswith("torch"):
                return reducer(value)
        managers = upstream.find_imported("multiprocessing.managers")
        # The proxies of `mp.Manager` have that base class too, but no server.
        if not (managers and isinstance(value, managers.BaseProxy) and "_token" in vars(value)):
            return None
        rebuild, (function, token, serializer, settings) = value.__reduce__()
        key = {"authkey": upstream.authkey_of(value)}
        return rebuild, (function, token, serializer, {**settings, **key})

    def dump_holding(self, value: Any, held: list[Any] | None) -> None:
        """Pickle a value. Its unfetched descriptors close on failure, or when `held` is freed."""
        if "multiprocessing.reduction" in sys.modules:  # it has their reducers
            from dsm_native._native.values.messages import run_pickler

            run_pickler(self, value, held)
        else:
            self.dump(value)

    def name_culprit(self, error: Exception) -> None:
        """Add a note that names the global or attribute at which pickling has failed."""
        if not self.unfinished:
            return
        owner = next(reversed(self.unfinished.values()))
        if isinstance(owner, type):
            role, values = "has the attribute", dict(vars(owner))
        else:
            names = sorted(namespaces.globals_of(owner.__code__) & owner.__globals__.keys())
            role, values = "uses the global", {name: owner.__globals__[name] for name in names}
        for name, value in values.items():
            if not (isinstance(value, type | FunctionType) or name.startswith(("__", "_abc_"))):
                trial = Pickler(
                    io.BytesIO(), lambda _: False, None if self.shared is None else [], False
                )
                trial.views, trial._mappings = self.views, self._mappings
                trial.unfinished[0] = owner
                try:
                    trial.dump_holding(value, [])
                except Exception as other:
                    if type(other) is type(error) and len(trial.unfinished) == 1:
                        error.add_note(_describe_culprit(owner, f"{role} {name!r}", error))

    def _track_definition(self, definition: Any, reduction: Any) -> Any:
        """Count a definition as unfinished until the last item of its state is pickled."""
        make, arguments, (*state, number), *others = reduction
        self.unfinished[id(definition)] = definition
        last = _ReportingInt(number, functools.partial(self.unfinished.pop, id(definition)))
        return make, arguments, (*state, last), *others

    def _is_method_of_unfinished_class(self, value: Any) -> bool:
        """A class may hold its bound methods, as pydantic's do, and cannot look them up yet.

        Any other method is looked up, so that it is the receiver's own and not a copy.
        """
        if type(value) is not MethodType or id(value.__self__) not in self.unfinished:
            return False
        is_own = getattr(value, "__name__", "") in vars(value.__self__)
        return is_own or getattr(value, "__module__", "") in MAIN

    def _reduce_by_value(self, value: Any) -> Any:
        text_files.refuse_temporary_file(value)
        return super().reducer_override(value)

    def _complete_definition(self, value: Any, reduction: Any) -> Any:
        """Complete cloudpickle's reduction. A node binds the script's names (definitions.py)."""
        make, arguments, state, _, _, set_up = reduction
        if isinstance(value, type):
            _is_original.setdefault(value, True)
            if issubclass(value, enum.Enum):
                members = {name: _member_attributes(value[name]) for name in arguments[3]}
                set_up, state = _set_up_enum, (*state, set_up, members)
            elif vars(value).get("__slots__"):
                # Slots take effect only at class creation. Without them, instances of the copy
                # would not match the original class.
                arguments[3]["__slots__"] = vars(value)["__slots__"]
        else:
            (code, copied, *others, cells), namespace, slots = (
                arguments,
                value.__globals__,
                state[1],
            )
            copied[namespaces.ORIGIN] = namespace.get(namespaces.ORIGIN, id(namespace))
            used = _add_globals_of_class_bodies(value, slots["__globals__"])
            copied, slots["__globals__"] = self._select_globals(value, copied, used)
            if cells:  # cloudpickle gives each function its own, so `nonlocal` would have no effect
                pairs = zip(value.__closure__, cells, strict=True)
                cells = tuple(self._cells.setdefault(id(pair[0]), pair)[1] for pair in pairs)
            make, arguments = namespaces.function_among, (make, code, copied, *others, cells)
        name = value.__qualname__
        number = 0
        if value.__module__ in MAIN and getattr(sys.modules[MAIN[0]], name, None) is value:
            number = _numbers.get(value) or _numbers.setdefault(value, next(_next))
        return make, arguments, (set_up, state, name, number), None, None, _set_up

    def _select_globals(self, function: Any, copied: Any, used: dict[str, Any]) -> tuple[Any, Any]:
        """Return the namespace of a function's copy, and the values to store in it."""
        used = namespaces.globals_to_send(function.__globals__, used)
        if not _on_node:  # a node's functions have passed this, or are imported there
            used = global_generators.replace_generators(function, used)
        if self.tables is not None:
            used = {name: self.tables.substitute(one) for name, one in used.items()}
        return copied, used


def _add_globals_of_class_bodies(function: FunctionType, found: dict[str, Any]) -> dict[str, Any]:
    """Add the globals that cloudpickle misses: those of nested class bodies and their annotations.

    The function may never evaluate such a name, so a value that cannot be pickled is left out.
    """
    namespace = function.__globals__
    for name in sorted(namespaces.globals_of(function.__code__).difference(found)):
        if name in namespace and not name.startswith("__"):
            trial = _DefinitionPickler(io.BytesIO(), 5, buffer_callback=lambda _: False)
            with contextlib.suppress(Exception):
                trial.dump(namespace[name])
                found = {**found, name: namespace[name]}
    return found


def _member_attributes(member: enum.Enum) -> dict[str, Any]:
    """Return the attributes that the member's `__init__` set, which cloudpickle omits."""
    return {name: value for name, value in vars(member).items() if not name[0] == name[-1] == "_"}


@stably_named
def _set_up_enum(cls: Any, state: Any) -> None:
    *state, set_up, members = state
    set_up(cls, state)
    for name, attributes in members.items():
        vars(cls[name]).update(attributes)


def is_received(kind: type) -> bool:
    """Return whether a class has arrived in this process by value."""
    return _is_original.get(kind) is False


def number_of(definition: Any) -> int:
    """Return the sequence number of a script's class or function, or 0 for any other value."""
    return _numbers.get(definition, 0) if isinstance(definition, type | FunctionType) else 0


@stably_named
def _set_up(definition: Any, state: Any) -> None:
    set_up, state, name, number = state
    if not isinstance(definition, type):
        slots = state[1]
        slots["__globals__"] = namespaces.take_globals(definition.__globals__, slots["__globals__"])
        set_up(definition, state)
    elif not _is_original.setdefault(definition, False):  # the original must not be overwritten
        namespaces.set_up_class(definition, state[0], functools.partial(set_up, definition, state))
    if definition.__qualname__ != name:  # an equal string would count as a change (unchanged.py)
        definition.__qualname__ = name  # the state of a nested class lacks it
    if number and _on_node:
        _numbers[definition] = number
        if isinstance(definition, type):
            _arrive(name, definition, number)
        else:
            namespaces.name_function(
                definition, functools.partial(_arrive, name, definition, number)
            )


def is_pickled_by_value(module: str) -> bool:
    """Return whether the module's definitions are pickled by value."""
    if module in MAIN:
        return True
    return bool(_unimportable) and any(
        module == name or module.startswith(name + ".") for name in _unimportable.copy()
    )


def has_modules_by_value() -> bool:
    """Return whether any module other than the script is pickled by value."""
    modules = cloudpickle.list_registry_pickle_by_value()
    return len(modules) > (MAIN[1] in modules)


def is_importable(function: Any) -> bool:
    """Return whether another process can import the function by its qualified name."""
    module = getattr(function, "__module__", None)
    if module is None or is_pickled_by_value(module):
        return False
    found: Any = sys.modules.get(module)
    for part in getattr(function, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found is function


def _send_by_value(module: str) -> None:
    cloudpickle.register_pickle_by_value(sys.modules[module])
    _unimportable.add(module)
    _encoded_names.append(module.encode())


def tasks_are_submitted() -> None:
    """Mark the modules now being imported as pickled by value. Raise UsageError on a node."""
    for module in being_imported():
        if _on_node:
            raise UsageError(
                f"cannot submit tasks while module {module!r} is being imported on a node; "
                'move the call under `if __name__ == "__main__":` or into a function'
            )
        if not is_pickled_by_value(module):
            _send_by_value(module)


def is_importing_on_node() -> bool:
    """Return whether this thread of a node or an actor is running the top level of a module."""
    return _on_node and bool(being_imported())


@contextlib.contextmanager
def importing_modules_by_value() -> Iterator[None]:
    """Pickle the modules now being imported by value, but only within the block."""
    modules = [module for module in being_imported() if not is_pickled_by_value(module)]
    registered = cloudpickle.list_registry_pickle_by_value()  # the program may have done that
    try:
        tasks_are_submitted()
        yield
    finally:
        for module in _unimportable.intersection(modules):
            _encoded_names.remove(module.encode())
            if module not in registered:
                cloudpickle.unregister_pickle_by_value(sys.modules[module])
            _unimportable.remove(module)


class _Finder:
    """A node's first import finder. It defers to the standard finders for most modules."""

    @staticmethod
    def find_spec(name: str, path: Any = None, _target: Any = None) -> ModuleSpec | None:
        """Refuse imports by the pickler, and patch the modules in `_PATCHES` as they load.

        If a definition's module is not imported on this node, the definition arrived by value.
        """
        frame = sys._getframe(1)
        while frame.f_back and upstream.is_import_frame(frame):
            frame = frame.f_back
        if frame.f_code in (pickled.__code__, _dump_by_name.__code__):
            raise ModuleNotFoundError(f"{name!r} is not imported on this node", name=name)
        if name not in _PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        upstream.patch_after_load(spec and spec.loader, _PATCHES[name])
        return spec


# A child that a task starts would search the node's `__main__` for the script's definitions.


def _patch_reduction(reduction: Any) -> None:
    upstream.override_child_pickling(reduction, _reduce_for_children)


def _reduce_for_children(_pickler: Any, value: Any) -> Any:
    if isinstance(value, (type, FunctionType, *WRAPPER_REDUCERS)) and value.__module__ == MAIN[0]:
        views = functools.partial(shared_views.refer, [])  # the definition retains its arrays
        return _arrive_in_child, (pickled(value, views=views), id(value), number_of(value))
    return NotImplemented


def _arrive_in_child(data: bytes, address: int, number: int) -> Any:
    _patch_reduction(sys.modules["multiprocessing.reduction"])  # the child may pickle it again
    for known in _numbers.keyrefs():  # a forked child has it, with the initializer's globals
        if id(definition := known()) == address and number_of(definition) == number:
            return definition
    return stored_names.loads(data)


_PATCHES = {
    "multiprocessing.reduction": _patch_reduction,
    "multiprocessing.resource_tracker": upstream.track_no_shared_memory,
}


def serve(arrive: Callable[[str, Any, int], None]) -> None:
    """Set up a node, which imports modules for tasks but never to pickle their results.

    Args:
        arrive: Called with the name, the object and the sequence number of each top-level class or
            function of a script that arrives by value. Later definitions have higher numbers.
    """
    global _on_node, _arrive
    _on_node, _arrive = True, arrive
    sys.meta_path.insert(0, _Finder)
    for name in _PATCHES.keys() & sys.modules.keys():
        _PATCHES[name](sys.modules[name])
