"""Pickling for pools whose workers have the script's top level.

Such a worker is a fork (snapshot.py) or has run the script (top_level.py). Both sides have the
script's top-level functions and classes, so those are pickled by reference. Every other function of
the script is pickled by value and uses the receiver's globals.

A function or class is sent with the globals that it uses, each with a digest of its pickle. So a
worker also sees values that the script set under its guard, as a forked worker does. The worker
keeps its own object in these cases:

- The value cannot be pickled.
- Its own object has the same digest. Sentinels and registries then keep their identity.
  If the worker has run the script, the digest of a global that only the top level binds omits the
  state of random generators. Each worker therefore draws from its own, as a spawned worker does.
- The script has neither changed nor replaced the object since the worker's last task. Caches and
  counters then persist. A worker may have missed a change, so the parent numbers them.
- The initializer uses or sets the global.

Results are sent without globals.
"""

from __future__ import annotations

import contextlib
import enum
import operator
import pickle
import re
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial, partialmethod, singledispatchmethod
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.tasks.payload import checksum
from dsm_native.exceptions import UsageError
from dsm_native.shipping import inheritance, libraries, namespaces, script
from dsm_native.shipping.mapped import MappedMemory
from dsm_native.shipping.pickling import MAIN, WRAPPER_REDUCERS, Pickled, is_importable, pickled
from dsm_native.shipping.sharing import is_mutable
from dsm_native.shipping.tables import CONTAINERS, Tables
from dsm_native.shipping.unchanged import Memo

DEFINITIONS = (type, FunctionType, *WRAPPER_REDUCERS)
_ABSENT = object()
_GENERATOR_MARK = re.compile(rb"[Rr]andom|Generator|main__")  # a pickle without it has no generator
# Attributes through which a decorator or descriptor refers to a function.
_WRAPPERS: dict[type, tuple[str, ...]] = {
    property: ("fget", "fset", "fdel"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    cached_property: ("func",),
    partialmethod: ("func",),
    singledispatchmethod: ("dispatcher",),
}

Key = tuple[type | None, str]  # the owner (None for a global, or a class) and the name
# Owner, name, digest, number of changes, value. Without a digest, the value is a string that says
# why it could not be pickled.
_Binding = tuple[type | None, str, int | None, int, Any]

# On a worker, by owner and name:
_versions: dict[Key, tuple[int, int]] = {}  # the digest and changes of the value that arrived last
_first_digests: dict[Key, int] = {}  # of the worker's own objects that it has kept
_owned: set[Key] = set()  # used or set by the initializer
_originals: dict[Key, Any] = {}  # the worker's own objects that arrived values have replaced
_unpicklable: dict[str, str] = {}  # the reason, by the name of the global


def _script_namespace() -> dict[str, Any]:
    return vars(sys.modules["__main__"]) if script.top_level is None else script.top_level


def look_up(qualname: str) -> Any:
    """Return the script's definition of that name."""
    first, *rest = qualname.split(".")
    found = _script_namespace().get(first, _ABSENT)
    if found is _ABSENT:
        found = getattr(sys.modules["__main__"], first)
    for name in rest:
        found = getattr(found, name)
    return found


def _make_function(make: Any, code: CodeType, _globals: Any, *more: Any) -> Any:
    return make(code, _script_namespace(), *more)


class Known:
    """The parts of the script that a worker has because it has run the top level.

    Args:
        names: The globals that mean the same definition in the script and in its workers.
    """

    restores_originals = False  # whether `has_object` or `has_value` can be true
    mapped: MappedMemory | None = None  # only a fork has its parent's shared memory

    def __init__(self, names: frozenset[str]) -> None:
        self.names = names
        self._sent: dict[Key, tuple[int, int, Callable[[], Any]]] = {}
        self._all_changes = 0
        self.measured = Memo()  # the digests of containers

    def get_state(self) -> Any:
        """Return a value that changes when the same objects would get another pickle."""
        return self._all_changes

    def count_changes(self, key: Key, value: Any, digest: int) -> int:
        """Record a global that is being sent. Return how often the script has changed it."""
        before, changes, previous = self._sent.get(key, (digest, 0, lambda: value))
        if before != digest or (previous() is not value and is_mutable(value)):
            changes, self._all_changes = changes + 1, self._all_changes + 1
        try:
            self._sent[key] = digest, changes, weakref.ref(value)
        except TypeError:
            self._sent[key] = digest, changes, lambda: value
        return changes

    def has(self, definition: Any) -> bool:
        """Return whether both sides have the function or class."""
        qualname = getattr(definition, "__qualname__", "")
        is_of_script = getattr(definition, "__module__", "") in MAIN
        if is_of_script and qualname.partition(".")[0] in self.names:
            with contextlib.suppress(AttributeError):
                return look_up(qualname) is definition
        return False

    def reduce(self, definition: Any) -> Any:
        """Return the reduction of a definition that both sides have."""
        return look_up, (definition.__qualname__,)

    def list_new_methods(self, kind: type) -> list[str]:
        """Return the methods that the script is known to have set since the workers started."""
        return []

    def has_own_generators(self, key: Key) -> bool:
        """Return whether a worker has created the random generators in this global itself."""
        return key[0] is not None or key[1] in self.names

    def has_object(self, key: Key, value: Any) -> bool:
        """Return whether a worker's own object stands for this one, whatever its contents are."""
        return False

    def has_value(self, key: Key, digest: int, size: int) -> bool:
        """Return whether a worker is known to have started with a value of this digest."""
        return False


class _Original:
    """Stands for the value that a worker has started with.

    Args:
        definitions: The script's functions and classes within the value, which bring their globals.
    """

    def __init__(self, definitions: list[Any]) -> None:
        self.definitions = definitions


class _WithDefinitions:
    """Unpickles as the value, after the script's definitions in it have brought their globals."""

    def __init__(self, definitions: list[Any], value: Pickled) -> None:
        self._parts = definitions, value

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, (self._parts, 1)


class ByName:
    """A pickler extension that sends the script's definitions without their globals."""

    def __init__(self, known: Known) -> None:
        self.known = known
        self.definitions: list[Any] = []  # those that it has reduced
        self.held: list[Any] = []  # the shared memory to which its pickle refers
        self.mapped: Callable[[Any], Any] | None = None  # reduces shared memory to references

    def __call__(self, value: Any, by_value: Any) -> Any:
        """Return the value's reduction or None. `by_value(value)` returns cloudpickle's."""
        if not isinstance(value, DEFINITIONS):
            if self.known.restores_originals and self.known.has(value):  # a compiled function
                return self.known.reduce(value)
            return (self.mapped and self.mapped(value)) or libraries.reduce_for_pool(value)
        if self.known.has(value):
            self.definitions.append(value)
            return self.known.reduce(value)
        if type(value) is not FunctionType or value.__globals__ is not _script_namespace():
            return None
        reduction = by_value(value)
        if reduction is NotImplemented:  # functools.wraps has given it an importable name
            return None
        make, arguments, state, *rest = reduction
        state[1]["__globals__"] = {}
        self.definitions.append(value)
        return _make_function, (make, arguments[0], None, *arguments[2:]), state, *rest


class _OfGlobal(ByName):
    """A pickler extension for one global. Its shared memory is pickled by reference."""

    def __call__(self, value: Any, by_value: Any) -> Any:
        reduction = super().__call__(value, by_value)
        # The search for shared memory stops at classes, but this one brings its attributes.
        if reduction is None and isinstance(value, type) and not is_importable(value):
            self.search([*vars(value).values()])
        return reduction

    def search(self, value: Any) -> None:
        """Prepare for the shared memory within a value that is about to be pickled."""
        if self.mapped is None and self.known.mapped is not None:
            self.mapped = self.known.mapped.find_reducer(value)


class _WithoutGenerators(ByName):
    """A pickler extension for digests. It replaces each random generator by its class."""

    def __call__(self, value: Any, by_value: Any) -> Any:
        if libraries.is_random_generator(value):
            return tuple, ([type(value)],)
        return super().__call__(value, by_value)


class WithGlobals(ByName):
    """A pickler extension for one pickle of tasks. It adds the globals that definitions use."""

    def __init__(self, known: Known) -> None:
        super().__init__(known)
        self._bindings: dict[Key, _Binding] = {}
        self.tables: Tables | None = None

    def __call__(self, value: Any, by_value: Any) -> Any:
        reduction = super().__call__(value, by_value)
        if reduction is None or not isinstance(value, DEFINITIONS):
            return reduction
        namespace = _script_namespace()
        codes: list[CodeType] = []
        related: list[Any] = []
        attributes: list[tuple[type, str]] = []
        self._collect(value, codes, related, attributes, set())
        names = sorted({name for code in codes for name in namespaces.globals_of(code)})
        used = {name: namespace[name] for name in names if name in namespace}
        modules = [one for one in used.values() if isinstance(one, ModuleType)]
        if submodules := upstream.find("cloudpickle.cloudpickle:_find_imported_submodules"):
            related += [one for code in codes for one in submodules(code, modules)]
        bindings = [self._bind(None, name, one) for name, one in used.items() if name[:2] != "__"]
        bindings += [self._bind(owner, name, vars(owner)[name]) for owner, name in attributes]
        if not related and not bindings:
            return reduction
        make, arguments, state, _, _, set_state = (*reduction, None, None, None, None)[:6]
        return make, arguments, (set_state, state, related, bindings), None, None, _set_state

    def _collect(
        self,
        value: Any,
        codes: list[CodeType],
        related: list[Any],
        attributes: list[tuple[type, str]],
        seen: set[int],
    ) -> None:
        """Find the script's code and class attributes within one definition."""
        if id(value) in seen:
            return
        if seen and isinstance(value, DEFINITIONS) and self.known.has(value):
            related.append(value)  # it is pickled with its own globals
            return
        seen.add(id(value))
        parts: list[Any] = []
        if isinstance(value, type):
            if value.__module__ in MAIN:
                parts = [*value.__bases__, type(value), *vars(value).values()]
                if self.known.has(value):
                    names = [*_data_attributes(value), *self.known.list_new_methods(value)]
                    attributes += [(value, name) for name in names]
        elif type(value) is FunctionType:
            if value.__globals__ is _script_namespace():
                codes.append(value.__code__)
            parts = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
            parts += vars(value).get("registry", {}).values() if "dispatch" in vars(value) else ()
            for cell in value.__closure__ or ():
                with contextlib.suppress(ValueError):  # an empty cell
                    parts.append(cell.cell_contents)
        elif type(value) in WRAPPER_REDUCERS and type(value) is not cached_property:
            parts = [getattr(value, "__wrapped__", None)]
        else:
            parts = [getattr(value, name) for name in _WRAPPERS.get(type(value), ())]
        for part in parts:
            self._collect(part, codes, related, attributes, seen)

    def _bind(self, owner: type | None, name: str, value: Any) -> _Binding:
        binding = self._bindings.get((owner, name))
        if binding is None:
            try:
                binding = owner, name, *self._pack((owner, name), value)
            except Exception as error:
                # A lock or queue that each worker created for itself would silently not work.
                module = str(type(value).__module__)
                if isinstance(error, UsageError) and module.startswith("multiprocessing."):
                    raise
                binding = owner, name, None, 0, f"{type(error).__name__}: {error}"
            self._bindings[owner, name] = binding
        return binding

    def _pack(self, key: Key, value: Any) -> tuple[int, int, Any]:
        """Return the value's digest, its number of changes, and the object to pickle for it."""
        if self.known.has_object(key, value):
            return 0, 0, _Original([])
        measure = partial(_measure, key, value, self.known)
        if issubclass(type(value), CONTAINERS):
            measure = partial(self.known.measured.get, key, id(value), measure, [value])
        digest, size, definitions, substitute = measure()
        changes = self.known.count_changes(key, value, digest)
        # After a change, tasks may have changed the object that their worker has started with.
        if not changes and self.known.has_value(key, digest, size):
            return digest, changes, _Original(definitions)
        if substitute is None and self.tables is not None:
            return digest, changes, self.tables.substitute(value)
        return digest, changes, substitute or value

    def list_used(self, function: Any) -> set[Key]:
        """Return the globals and class attributes that a callable may use, also indirectly."""
        namespace, waiting, seen, used = _script_namespace(), [function], set(), set()
        while waiting:
            if id(value := waiting.pop()) in seen:
                continue
            seen.add(id(value))
            if type(value) is partial:
                waiting += [value.func, *value.args, *value.keywords.values()]
            elif type(value) is MethodType:
                waiting += [value.__func__, value.__self__]
            elif not isinstance(value, DEFINITIONS):
                waiting.append(type(value))
            else:
                codes: list[CodeType] = []
                attributes: list[tuple[type, str]] = []
                self._collect(value, codes, waiting, attributes, set())
                names = {name for code in codes for name in namespaces.globals_of(code)}
                used |= {*attributes, *((None, name) for name in names if name in namespace)}
                waiting += [namespace[name] for name in names if name in namespace]
        return used


def _data_attributes(kind: type) -> list[str]:
    """Return the attributes that the script may have set after it defined the class."""
    if issubclass(kind, enum.Enum):
        return []
    ctypes = upstream.find_imported("ctypes")
    if ctypes and issubclass(kind, ctypes.Array.__base__):  # its layout, as in `_fields_`, is final
        names = [name for name in vars(kind) if not (name.startswith("_") and name.endswith("_"))]
    else:
        names = [*vars(kind)]
    return [
        name
        for name in names
        if not name.startswith(("__", "_abc_")) and not hasattr(type(vars(kind)[name]), "__get__")
    ]


def _measure(key: Key, value: Any, known: Known) -> tuple[int, int, list[Any], Any]:
    """Return a global's digest, its size, its definitions, and a substitute if it needs one."""
    extension = _OfGlobal(known)
    digest, parts, is_spawned = _digest(key, value, extension)
    size = 0 if is_spawned else sum(memoryview(part).nbytes for part in parts)
    if extension.mapped and not is_spawned:  # a worker's own object is valid without its file
        size = sys.maxsize
    substitute = None
    if is_spawned or extension.mapped:  # the task's pickler would refuse or copy a part
        substitute = _WithDefinitions(extension.definitions, Pickled(*parts, held=extension.held))
    return digest, size, extension.definitions, substitute


def time_globals(functions: list[Any], extension: Any) -> Iterator[tuple[float, str]]:
    """Yield the CPU time for the digest of each global that the functions use, and its name."""
    known = getattr(extension, "known", None) or Known(frozenset())
    for owner, name in {key for one in functions for key in WithGlobals(known).list_used(one)}:
        if not isinstance(_find_own((owner, name)), DEFINITIONS):
            start = time.thread_time()
            find_own_digest((owner, name), known)
            yield time.thread_time() - start, f"{owner.__name__}.{name}" if owner else name


def _digest(key: Key, value: Any, extension: _OfGlobal) -> tuple[int, list[Any], bool]:
    """Return a checksum of the value's pickle, its parts, and whether it needs a spawn."""
    known = extension.known
    extension.search(value)
    with inheritance.spawning() as inherited:
        compared = parts = _pickle(value, extension, always=extension.mapped is not None)
        if known.has_own_generators(key) and _GENERATOR_MARK.search(parts[0]):
            compared = _pickle(value, _WithoutGenerators(known), always=True)
    digest = hash((checksum(compared[0]), *(checksum(buffer.raw()) for buffer in compared[1:])))
    return digest, parts, bool(inherited)


def _pickle(value: Any, extension: ByName, always: bool = False) -> list[Any]:
    """Return the pickle and its buffers. With `always`, the extension sees every object."""
    buffers: list[pickle.PickleBuffer] = []
    arrays = (lambda _: None) if always else None  # this rules out the plain pickler
    data = pickled(
        value, buffers.append, buffers.clear, arrays, extension=extension, shared=extension.held
    )
    return [data, *buffers]


# ---- on a worker -------------------------------------------------------------------------------


def _set_state(definition: Any, packed: tuple[Any, Any, Any, list[_Binding]]) -> None:
    set_state, state, _, bindings = packed
    if set_state is not None:
        set_state(definition, state)
    if bindings:
        # A worker caches functions, and another task may change the globals in between.
        namespaces.restore_before_calls(partial(_apply, bindings))
        _apply(bindings)


def _apply(bindings: list[_Binding]) -> None:
    for owner, name, digest, changes, value in bindings:
        key = owner, name
        last_digest, last_changes = _versions.get(key, (None, 0))
        if digest is None:
            _unpicklable[name] = value
        elif (digest != last_digest or changes > last_changes) and key not in _owned:
            own = _find_own(key)
            original = _originals.get(key, own)
            may_match = last_digest is None or _first_digests.get(key) == digest
            if type(value) is _Original or (
                may_match and original is not value and _try_digest(key, original, _known) == digest
            ):
                value, _first_digests[key] = original, digest
            if own is not value:
                if _known.restores_originals:
                    _originals.setdefault(key, own)
                if owner is None:
                    _script_namespace()[name], script.given[name] = value, id(value)
                else:
                    setattr(owner, name, value)
            _versions[key] = digest, changes


def _find_own(key: Key) -> Any:
    holder: Mapping[str, Any] = _script_namespace() if key[0] is None else vars(key[0])
    return holder.get(key[1], _ABSENT)


def find_own_digest(key: Key, known: Known) -> int | None:
    """Return the digest of this process's value, or None if it has none or cannot pickle it."""
    return _try_digest(key, _find_own(key), known)


def _try_digest(key: Key, value: Any, known: Known) -> int | None:
    try:
        return None if value is _ABSENT else _digest(key, value, _OfGlobal(known))[0]
    except Exception:
        return None


_known = Known(frozenset())


def serve(known: Known) -> None:
    """Record what this worker has of the script, whose module it has adopted."""
    global _known
    _known, script.result_extension = known, partial(ByName, known)
    script.is_inherited = known.has
    script.record_given()


@contextlib.contextmanager
def initializing(inherited: Any = None) -> Iterator[None]:
    """Give the worker the globals that the initializer, which runs in the block, uses or sets.

    Args:
        inherited: The initializer, if it was not unpickled together with its globals.
    """
    before = dict(_script_namespace())
    _owned.update(WithGlobals(_known).list_used(inherited))
    yield
    _owned.update(_versions)
    for name, value in [*_script_namespace().items()]:
        if before.get(name, _ABSENT) is not value:
            _owned.add((None, name))


def explain(error: BaseException) -> None:
    """Add the cause to a NameError for a global that could not be sent."""
    if isinstance(error, NameError) and error.name in _unpicklable:
        error.add_note(
            f"the global {error.name!r} is set under the script's main guard and cannot be pickled "
            f"({_unpicklable[error.name]}); create it at the top level or in the pool's initializer"
        )
