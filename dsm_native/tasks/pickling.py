"""Pickles values for nodes, by name where a node can import them and otherwise by value.

cloudpickle sends `__main__` (or `__mp_main__`) by value. It also does so for modules that ran tasks
while they were imported, because a node that imported them would run those tasks again.
The C pickler handles everything else.

Safe from any thread. A module that is marked as unimportable stays so.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import io
import itertools
import pickle
import sys
from collections import ChainMap
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, FunctionType
from typing import Any, NewType
from weakref import WeakKeyDictionary

import cloudpickle  # type: ignore[import-untyped]

from dsm_native._native import containers
from dsm_native._native.pickles import (
    is_read_only,
    needs_reducers,
    plain_pickle_may_copy,
    reduce_array,
    reducers,
)
from dsm_native.exceptions import UsageError
from dsm_native.nodes.import_guard import being_imported
from dsm_native.tasks import inheritance, libraries, namespaces

# Called with each object and with cloudpickle's reducer. Returns a reduction, or None to decline.
Extension = Callable[[Any, Callable[[Any], Any]], Any]

MAIN = ("__main__", "__mp_main__")
_unimportable: set[str] = set()
_marks: list[bytes] = []  # their names, as pickles have them
_on_node = False
_uses_reducers = False  # whether a plain pickle has ever had to be redone
_arrive: Callable[[str, Any, int], None]
_numbers: WeakKeyDictionary[Any, int] = (
    WeakKeyDictionary()
)  # of what `__main__` defines: as it came
_next = itertools.count(1)
_is_original: WeakKeyDictionary[type, bool] = WeakKeyDictionary()  # of classes that went or came


def pickled(
    value: Any,
    keep: Callable[[pickle.PickleBuffer], Any] | None = None,
    begin_again: Callable[[], None] = lambda: None,
    arrays: Callable[[Any], Any] | None = None,
    by_value: list[Any] | None = None,
    extension: Extension | None = None,
    shared: list[Any] | None = None,
) -> bytes:
    """Pickle a value for another process.

    Args:
        value: The value.
        keep: Called with each buffer. It returns True to keep the buffer inside the pickle.
        begin_again: Called when pickling restarts, which voids the buffers passed so far.
        arrays: Returns the reduction of a numpy array, or None for the default.
        by_value: Receives the classes and functions that are pickled by value.
        extension: Gets the first chance to reduce each object.
        shared: Receives the tensors in shared memory, which the caller must keep alive until they
            are unpickled. Without this list, such tensors are copied.
    """

    def keep_plain(buffer: pickle.PickleBuffer) -> Any:
        if is_read_only(buffer):
            raise _NeedsReducersError
        return keep is None or keep(buffer)

    if arrays is None and cloudpickle.list_registry_pickle_by_value() <= _unimportable:
        try:
            data = _dump_by_name(value, keep_plain, begin_again, shared)
            special = b"main__" in data or b"multiprocessing" in data
            special = special or (extension is not None and (b"loguru" in data or b"tqdm" in data))
            if not special and not (_marks and any(mark in data for mark in _marks)):
                return data
        except (pickle.PicklingError, AttributeError, TypeError, ImportError):
            pass  # of those that cloudpickle cannot pickle either, it tells
        except RuntimeError as error:  # the same, as `multiprocessing` raises it
            if type(error) is not RuntimeError:
                raise
    begin_again()
    # In a spawned child; elsewhere that is another name for __main__.
    if getattr(sys.modules.get(MAIN[1]), "__name__", None) == MAIN[1] not in _unimportable:
        _send_by_value(MAIN[1])
    with io.BytesIO() as file:
        try:
            pickler = _Pickler(file, 5, buffer_callback=keep)
            pickler.arrays, pickler.by_value = arrays, by_value
            pickler.extension, pickler.shared = extension, shared
            pickler.containers = containers.reducers(False)
            pickler.dump(value)
        except Exception as error:
            if not isinstance(error, UsageError) and not inheritance.is_refused(error):
                _name_global(value, error)
            inheritance.advise(error)
            if _marks:
                error.add_note(
                    f"{', '.join(sorted(_unimportable))} had tasks run while it was imported, so "
                    f"what is in it travels by value; nodes import it once those are under "
                    f'`if __name__ == "__main__":` or in a function'
                )
            raise
        return file.getvalue()


class _NeedsReducersError(pickle.PicklingError):
    """An array would be unpickled read-only."""


def _dump_by_name(
    value: Any, keep: Any, begin_again: Callable[[], None], shared: list[Any] | None
) -> bytes:
    """Pickle with the C pickler. The reducers cost microseconds, so they are used once needed."""
    global _uses_reducers
    if not _uses_reducers and not plain_pickle_may_copy():
        try:
            data = pickle.dumps(value, 5, buffer_callback=keep)
            if not needs_reducers(data):
                return data
        except _NeedsReducersError:
            pass
        _uses_reducers = True
        begin_again()
    table = containers.reducers(False)
    if "numpy" in sys.modules:
        table = table | {kind: one for kind, one in reducers().items() if one is reduce_array}
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    if tensor is not None:
        table = {**table, tensor: functools.partial(_reduce_container, table[tensor], shared)}
    with io.BytesIO() as file:
        pickler = pickle.Pickler(file, 5, buffer_callback=keep)
        pickler.dispatch_table = {**table, **copyreg.dispatch_table}
        pickler.dump(value)
        return file.getvalue()


def _reduce_container(reducer: Any, shared: list[Any] | None, value: Any) -> Any:
    if shared is not None and (reduction := libraries.reduce_shared_tensor(value)):
        shared.append(value)
        return reduction
    return reducer(value)


class Pickled:
    """A pickle with the buffers that it lacks; sent on, it arrives as the value."""

    def __init__(self, data: bytes, *buffers: pickle.PickleBuffer) -> None:
        self._parts = pickle.PickleBuffer(data), *buffers

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickled, self._parts


def _unpickled(data: bytes, *buffers: Any) -> Any:
    return pickle.loads(data, buffers=buffers)


def _name_global(function: Any, error: Exception) -> None:
    """Notes which global of a function that goes by value, or of a method, cannot go along."""
    if isinstance(function, type):
        for method in vars(function).values():
            _name_global(method, error)
    if not isinstance(function, FunctionType):
        return
    for name in function.__code__.co_names:
        try:
            cloudpickle.dumps(function.__globals__.get(name))
        except Exception:
            error.add_note(
                f"{function.__qualname__}() takes the global {name!r} along to the nodes, which "
                f"cannot be pickled: make it inside the function; a lock is Cluster.lock(name)"
            )


# What `functools` and `typing` make of a function or class goes by value where that does.


def _cached(function: Any, maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _reduce_cached(value: Any) -> Any:
    if is_importable(value):
        return value.__reduce__()
    return _cached, (value.__wrapped__, *value.cache_parameters().values())


def _property(function: Any, name: str) -> Any:
    made = functools.cached_property(function)
    made.__set_name__(object, name)
    return made


def _reduce_property(value: Any) -> Any:  # Python 3.11 has a lock in it
    return _property, (value.func, value.attrname)


def _reduce_new_type(value: Any) -> Any:
    if is_importable(value):
        return value.__reduce__()
    return NewType, (value.__name__, value.__supertype__)


def _dispatching(registry: dict[type, Any]) -> Any:
    made = functools.singledispatch(registry[object])
    for kind, function in registry.items():
        made.register(kind, function)
    return made


_DISPATCH = _dispatching({object: _dispatching}).__code__


def _reduce_code(code: CodeType) -> Any:
    """With the name of its file, which newer versions of cloudpickle leave out: for tracebacks."""
    make, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return make, tuple(code.co_filename if one == "<dynamic-code>" else one for one in arguments)


MADE_OF_FUNCTIONS: dict[type, Callable[[Any], Any]] = {
    functools._lru_cache_wrapper: _reduce_cached,
    functools.cached_property: _reduce_property,
    NewType: _reduce_new_type,
}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """As cloudpickle's, and as that of `multiprocessing` for connections, sockets and the like.

    A manager's proxy takes its key along: whoever gets it may use it.
    """

    arrays: Callable[[Any], Any] | None
    by_value: list[Any] | None
    extension: Extension | None
    shared: list[Any] | None
    containers: containers.Reducers
    dispatch_table = ChainMap(
        {**MADE_OF_FUNCTIONS, CodeType: _reduce_code}, cloudpickle.Pickler.dispatch_table
    )

    def reducer_override(self, value: Any) -> Any:
        if type(value) in self.containers and type(value) not in copyreg.dispatch_table:
            return _reduce_container(self.containers[type(value)], self.shared, value)
        if self.extension and (extended := self.extension(value, super().reducer_override)):
            return extended
        if type(value) is FunctionType and value.__code__ is _DISPATCH and not is_importable(value):
            return _dispatching, (dict(vars(value)["registry"]),)
        arrays = getattr(sys.modules.get("numpy"), "ndarray", ())
        if isinstance(value, arrays) and (reducer := reducers().get(type(value))):
            return (self.arrays and self.arrays(value)) or reducer(value)
        reduction: Any = sys.modules.get("multiprocessing.reduction")
        if reduction is not None:
            if str(type(value).__module__).startswith("multiprocessing."):
                inheritance.note(value)
            reducer = reduction.ForkingPickler._extra_reducers.get(type(value))
            # PyTorch's would share a tensor with the sender, and for one receiver alone.
            if reducer is not None and not type(value).__module__.startswith("torch"):
                return reducer(value)
        managers: Any = sys.modules.get("multiprocessing.managers")
        if managers is None or not isinstance(value, managers.BaseProxy):
            reduced = super().reducer_override(value)
            if type(reduced) is not tuple or len(reduced) != 6:
                return reduced
            if self.by_value is not None:
                self.by_value.append(value)
            return _known_by_name(value, reduced)
        rebuild, (function, token, serializer, settings) = value.__reduce__()
        key = {"authkey": bytes(value._authkey)}
        return rebuild, (function, token, serializer, {**settings, **key})


# What goes by value out of `__main__` is known on a node by its name, too: see definitions.py.


def _known_by_name(value: Any, reduction: Any) -> Any:
    make, arguments, state, _, _, set_up = reduction
    if isinstance(value, type):
        _is_original.setdefault(value, True)
        if issubclass(value, enum.Enum):
            members = {name: _given_to(value[name]) for name in arguments[3]}
            set_up, state = _set_up_enum, (*state, set_up, members)
        elif vars(value).get("__slots__"):
            # Set afterwards they are none, and the copy's objects would not fit the original.
            arguments[3]["__slots__"] = vars(value)["__slots__"]
    else:
        among, slots = value.__globals__, state[1]
        arguments[1][namespaces.ORIGIN] = among.get(namespaces.ORIGIN, id(among))
        slots["__globals__"] = namespaces.globals_to_send(among, slots["__globals__"])
        make, arguments = namespaces.function_among, (make, *arguments)
    name = value.__qualname__
    number = 0
    if value.__module__ in MAIN and getattr(sys.modules[MAIN[0]], name, None) is value:
        number = _numbers.get(value) or _numbers.setdefault(value, next(_next))
    return make, arguments, (set_up, state, name, number), None, None, _set_up


def _given_to(member: enum.Enum) -> dict[str, Any]:
    """What its `__init__` has set, without which cloudpickle makes it again."""
    return {name: value for name, value in vars(member).items() if not name[0] == name[-1] == "_"}


def _set_up_enum(made: Any, state: Any) -> None:
    *state, set_up, members = state
    set_up(made, state)
    for name, attributes in members.items():
        vars(made[name]).update(attributes)


def number_of(made: Any) -> int:
    """What `serve` tells of: 0 for what is neither a class nor a function of a script."""
    return _numbers.get(made, 0) if isinstance(made, type | FunctionType) else 0


def _set_up(made: Any, state: Any) -> None:
    set_up, state, name, number = state
    if not isinstance(made, type):
        slots = state[1]
        slots["__globals__"] = namespaces.take_globals(made.__globals__, slots["__globals__"])
        set_up(made, state)
    elif not _is_original.setdefault(made, False):  # which is not to get its copy's attributes
        namespaces.set_up_class(made, state[0], functools.partial(set_up, made, state))
    made.__qualname__ = name  # that of classes in classes is not in their state
    if number and _on_node:
        _numbers[made] = number
        if isinstance(made, type):
            _arrive(name, made, number)
        else:
            namespaces.name_function(made, functools.partial(_arrive, name, made, number))


def goes_by_value(module: str) -> bool:
    """Whether what is in the module travels by value."""
    if module in MAIN:
        return True
    return bool(_unimportable) and any(
        module == name or module.startswith(name + ".") for name in _unimportable
    )


def is_importable(function: Any) -> bool:
    """Whether the name under which the function is known leads to it in another process too."""
    module = getattr(function, "__module__", None)
    if module is None or goes_by_value(module):
        return False
    found: Any = sys.modules.get(module)
    for part in getattr(function, "__qualname__", "").split("."):
        found = getattr(found, part, None)
    return found is function


def _send_by_value(module: str) -> None:
    cloudpickle.register_pickle_by_value(sys.modules[module])
    _unimportable.add(module)
    _marks.append(module.encode())


def tasks_are_submitted() -> None:
    """Notes modules that have tasks run while they are imported; UsageError if a node does that."""
    for module in being_imported():
        if _on_node:
            raise UsageError(
                f"module {module!r} is imported on a node for a task, and must not have tasks run "
                f'by that; put it under `if __name__ == "__main__":` or into a function'
            )
        if not goes_by_value(module):
            _send_by_value(module)


class _Finder:
    """Stands before Python's own finders on a node, and leaves nearly everything to them."""

    @staticmethod
    def find_spec(name: str, path: Any = None, _target: Any = None) -> ModuleSpec | None:
        """Nothing is imported while it is pickled: what is not imported here came by value."""
        frame = sys._getframe(1)
        while frame.f_back and frame.f_globals.get("__name__") == "importlib._bootstrap":
            frame = frame.f_back
        if frame.f_code in (pickled.__code__, _dump_by_name.__code__):
            raise ModuleNotFoundError(f"{name!r} is not imported on this node", name=name)
        if name not in _AMENDED:
            return None
        spec = PathFinder.find_spec(name, path)
        loader: Any = spec and spec.loader
        load = loader.exec_module

        def load_and_amend(module: Any) -> None:
            load(module)
            _AMENDED[name](module)

        loader.exec_module = load_and_amend
        return spec


# A pool or process that a task starts would look in the node's __main__ for what is the script's.


def _amend(reduction: Any) -> None:
    reduction.ForkingPickler.reducer_override = _reduce_for_children


def _reduce_for_children(_pickler: Any, value: Any) -> Any:
    if isinstance(value, (type, FunctionType, *MADE_OF_FUNCTIONS)) and value.__module__ == MAIN[0]:
        return _arrive_in_child, (pickled(value), id(value), number_of(value))
    return NotImplemented


def _arrive_in_child(data: bytes, address: int, number: int) -> Any:
    _amend(sys.modules["multiprocessing.reduction"])  # it may be sent on, or back
    for known in _numbers.keyrefs():  # a forked child has it, among its initializer's globals
        if id(made := known()) == address and number_of(made) == number:
            return made
    return cloudpickle.loads(data)


def _track_no_memory(tracker: Any) -> None:
    """A node's resource tracker would delete every `SharedMemory` that a task has opened."""

    def but_memory(tell: Callable[[str, str], None], name: str, rtype: str) -> None:
        if rtype != "shared_memory":
            tell(name, rtype)

    tracker.register = functools.partial(but_memory, tracker.register)
    tracker.unregister = functools.partial(but_memory, tracker.unregister)


_AMENDED = {
    "multiprocessing.reduction": _amend,
    "multiprocessing.resource_tracker": _track_no_memory,
}


def serve(arrive: Callable[[str, Any, int], None]) -> None:
    """This process is a node: it imports modules for tasks, and never for their results.

    arrive: told of each class and function of a script's top level that has come by value, with a
    number that is greater for what was defined later.
    """
    global _on_node, _arrive
    _on_node, _arrive = True, arrive
    sys.meta_path.insert(0, _Finder)
