"""Adapts the nodes' pickler to the workers of a pool. It is imported only when it is needed.

Only the definitions that the workers lack go by value. All other objects keep the meaning that
`multiprocessing` gives them, so this pickler writes nothing itself, and only provides reductions.
`_scopes.py` has the worker's side.
"""

from __future__ import annotations

import copyreg
import importlib
import io
import linecache
import os
import sys
from collections.abc import Callable, Iterator
from itertools import count
from operator import is_
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from dsm_native._base.notes import add_note
from dsm_native._native.mp.call_queue import is_definition
from dsm_native._tasks.shipping import mapped, pickling
from dsm_native._tasks.shipping.global_generators import refuse_bound_generators
from dsm_native._tasks.shipping.namespaces import globals_assigned_by, globals_of
from dsm_native._tasks.shipping.sharing import has_identity, is_mutable, list_captured
from dsm_native.exceptions import UsageError
from dsm_native.mp import _scopes as scopes
from dsm_native.mp._initializers import list_reached, name_module
from dsm_native.mp._script import CachedFunction, WorkerScript

if TYPE_CHECKING:
    Key = tuple[str, str]  # a module and one of its globals

_REDUCERS = {
    kind: reduce
    for kind, reduce in pickling.Pickler.dispatch_table.items()
    if reduce is not copyreg.dispatch_table.get(kind)
}
# A new cached function starts empty in the workers too, even at the address of an earlier one.
_cache_tokens: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
_serials = count(1)


class _Call:
    """Is unpickled as the result of a call, once in each pickle."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._reduction = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction


class Submission:
    """The state that all pickles of one callable have in common.

    A later pickle gets the values to which the globals and closures were bound in the first.

    Attributes:
        carried: The globals of the functions that have been reduced.
        cells: The reduction of each cell of their closures, with the cell, by its address.
        omitted: The globals that the workers have, and the functions do not carry.
        assigns_globals: Whether any of those functions assigns another global.
    """

    def __init__(self, script: WorkerScript, initializer: Any) -> None:
        self.script, self._initializer = script, initializer
        self.carried: dict[Key, Any] = {}
        self.cells: dict[int, tuple[CellType, Any]] = {}
        self.omitted = self._list_initializer_globals(globals_assigned_by)
        self.assigns_globals = False

    def _list_initializer_globals(self, list_globals: Callable[[Any], Any]) -> set[Key]:
        functions = [] if self._initializer is None else list_reached(self._initializer, globals_of)
        return {
            (name_module(one.__globals__), name)
            for one in functions
            for name in list_globals(one.__code__)
        }

    def refuse_generators(self, function: Any, iterables: Any) -> None:
        """Raise UsageError if a map would repeat the numbers of a generator in a closure."""
        refuse_bound_generators(function, iterables, lambda one: not self.script.lacks(one))

    def list_bindings(self, function: FunctionType) -> Bindings:
        """Return the bindings of a function, with the globals that it has carried."""
        module, namespace = name_module(function.__globals__), function.__globals__
        values = [
            self.carried.get((module, name), namespace) for name in globals_of(function.__code__)
        ]
        return Bindings(function, values, self.script)

    def omit_unsendable(self, error: Exception, can_pickle: Callable[[Any], bool]) -> bool:
        """Return whether another attempt may succeed, or else name the globals that have failed.

        Globals that cannot be pickled stay the worker's if the initializer uses them.
        """
        failed = {key: one for key, one in self.carried.copy().items() if not can_pickle(one)}
        data = {key for key, value in failed.items() if not is_definition(value)}
        candidates = data if isinstance(error, UsageError) else failed.keys()
        if own := candidates & self._list_initializer_globals(globals_of):
            self.omitted |= own
            self.carried.clear()
            return True
        for _, name in sorted(data):
            add_note(
                error,
                f"a function that is sent by value uses the global {name!r}, which cannot be "
                "pickled; create it in the pool's initializer, so that each worker has its own",
            )
        return False


class Bindings:
    """The objects that decide the pickle of a function that has only constants and names."""

    def __init__(self, function: FunctionType, values: list[Any], script: WorkerScript) -> None:
        self._objects, self._script = [*_list_own(function), *values], script
        self._named = [one for one in values if is_definition(one)]
        self._module_count = len(sys.modules)  # the pickle lists the submodules that it may use

    def match(self, function: Any) -> bool:
        """Return whether a callable would have the same pickle."""
        if type(function) is not FunctionType or function.__code__ is not self._objects[0]:
            return False
        namespace, objects = function.__globals__, _list_own(function)
        objects += [namespace.get(name, namespace) for name in globals_of(function.__code__)]
        if len(objects) != len(self._objects) or not all(map(is_, objects, self._objects)):
            return False
        is_named = not any(map(self._script.lacks, self._named))
        return is_named and len(sys.modules) == self._module_count


def _list_own(function: FunctionType) -> list[Any]:
    names = function.__qualname__, *vars(function), None, *(function.__kwdefaults__ or ())
    return [function.__code__, function.__globals__, *names, *list_captured(function)]


class PoolPickler(pickling.Pickler):
    """Reduces the objects of one pickle.

    Args:
        submission: That of the callable.
        find_globals: Returns the namespace of a function in the worker.
        retained: The definitions that are in the retained pickle, or None if there is none.
        is_apart: Whether to leave all globals to that pickle, and to add to `retained`.

    Attributes:
        by_value: The functions and classes that it has reduced.
        held_back: With `is_apart`, each namespace and the globals to store in it, by its address.
    """

    by_value: list[Any]

    def __init__(
        self,
        submission: Submission,
        find_globals: Callable[..., Any],
        retained: list[Any] | None = None,
        is_apart: bool = False,
    ) -> None:
        super().__init__(io.BytesIO(), None, [], False)
        self._mappings = mapped.Mappings(self.shared, refers_to_read_only=True)
        self._submission, self._find_globals, self._is_apart = submission, find_globals, is_apart
        self.by_value, self.retained = [], [] if retained is None else retained
        self._indexes = {id(one): index for index, one in enumerate(self.retained)}
        self.held_back: dict[int, tuple[_Call, dict[str, Any]]] = {}
        self._namespaces: dict[int, _Call] = {}
        self._plain_kinds: set[int] = set()  # the addresses of types that need no reducer

    def reducer_override(self, value: Any) -> Any:
        """Return a reduction, or NotImplemented for that of `multiprocessing`."""
        if id(kind := type(value)) in self._plain_kinds:
            return NotImplemented
        if is_definition(value):
            is_named = kind is FunctionType and value in self._submission.script.named
            return NotImplemented if is_named else self._reduce_definition(value)
        if issubclass(kind, ModuleType) and sys.modules.get(name := value.__name__) is value:
            return importlib.import_module, (name,)
        if not self.unfinished:
            return NotImplemented
        if kind is CodeType and self._is_apart:  # other code must not share the retained globals
            return self._refer(value)
        if kind is CellType:
            cells = self._submission.cells
            return cells.setdefault(id(value), (value, super().reducer_override(value)))[1]
        if kind is io.TextIOWrapper and value is not sys.stdout and value is not sys.stderr:
            return NotImplemented  # each chunk would read the same lines from its copy
        if (reduction := super().reducer_override(value)) is not NotImplemented:
            return reduction
        if kind is MethodType and not self._is_method_of_unfinished_class(value):
            return NotImplemented
        if type(kind).__hash__ is not None and kind in _REDUCERS:
            return _REDUCERS[kind](value)
        if _is_plain(kind):
            self._plain_kinds.add(id(kind))
        return NotImplemented

    def _reduce_data(self, value: Any) -> Any:
        return None

    def _reduce_definition(self, value: Any) -> Any:
        if not self._submission.script.lacks(value):
            is_unnamed = self.unfinished and value.__module__ == "builtins"  # such as `NoneType`
            return self._reduce_by_value(value) if is_unnamed else NotImplemented
        if id(value) in self._indexes or self._is_retained(value):
            return self._refer(value)
        if type(value) is CachedFunction:
            arguments = vars(value)["__wrapped__"], vars(value)["cache_parameters"]()
            is_retained = self._find_globals is scopes.find_retained_globals
            token = _cache_tokens.setdefault(value, next(_serials)) if is_retained else None
            return scopes.find_cache, (token, *arguments)
        reduction = super().reducer_override(value)
        if reduction is NotImplemented or len(reduction) < 6:
            return reduction
        create, arguments, state, _, _, set_up = reduction
        if type(value) is not FunctionType:
            scopes.sent_classes[id(value)] = value
            return scopes.receive_class, (id(value), create, arguments), state, None, None, set_up
        code = value.__code__
        state = sorted(globals_of(code)), _find_cell_source(code.co_filename), set_up, state
        return create, arguments, state, None, None, scopes.set_up_function

    def _is_retained(self, definition: Any) -> bool:
        """Return whether a definition has a cache, or is a global without a mutable closure."""
        if not self._is_apart or type(definition) is CachedFunction:
            return self._is_apart
        members = getattr(sys.modules.get(definition.__module__), "__dict__", {})
        return members.get(definition.__qualname__) is definition and not is_mutable(definition)

    def _refer(self, value: Any) -> Any:
        if id(value) not in self._indexes:
            self._indexes[id(value)] = len(self.retained)
            self.retained.append(value)
        return scopes.find_retained, (self._indexes[id(value)],)

    def _select_globals(self, function: Any, copied: Any, used: dict[str, Any]) -> tuple[Any, Any]:
        submission, module = self._submission, name_module(function.__globals__)
        assigned = {(module, name) for name in globals_assigned_by(function.__code__)}
        submission.assigns_globals |= not assigned <= submission.omitted
        used = {
            name: submission.carried.get((module, name), value)
            for name, value in used.items()
            if (module, name) not in submission.omitted
        }
        copied, used = super()._select_globals(function, copied, used)
        submission.carried.update({(module, name): value for name, value in used.items()})
        if id(copied) not in self._namespaces:
            self._namespaces[id(copied)] = _Call(self._find_globals, *copied.items())
        namespace = self._namespaces[id(copied)]
        if not self._is_apart:
            return namespace, used
        self.held_back.setdefault(id(copied), (namespace, {}))[1].update(used)
        return namespace, {}

    def list_variables(self, definition: Any) -> Iterator[Any]:
        """Yield the values that a definition by value will carry in this pickle."""
        if self._is_retained(definition) or pickling.is_dispatcher(definition):
            return
        if type(definition) is CachedFunction:
            yield vars(definition)["__wrapped__"]
        elif type(definition) is FunctionType:
            yield from (one for one in list_captured(definition) if type(one) is not CellType)
            namespace, module = definition.__globals__, name_module(definition.__globals__)
            for name in () if self._is_apart else sorted(globals_of(definition.__code__)):
                if name in namespace and (module, name) not in self._submission.omitted:
                    yield self._submission.carried.setdefault((module, name), namespace[name])


def _is_plain(kind: Any) -> bool:
    """Return whether no instance of a type can need a reducer, if one has needed none."""
    is_default = kind.__reduce_ex__ is object.__reduce_ex__ and kind.__reduce__ is object.__reduce__
    return (is_default and bool(kind.__dictoffset__)) or not has_identity(kind)


def _find_cell_source(path: str) -> Any:
    """Return the entry of `linecache` for a notebook's cell, which tracebacks need, or None."""
    entry: Any = linecache.cache.get(path, ())
    return entry if len(entry) == 4 and entry[1] is None and not os.path.exists(path) else None
