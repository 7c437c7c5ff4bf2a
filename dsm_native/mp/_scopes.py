"""The globals and caches of the functions that a worker has received by value.

A *scope* holds those of one version of a callable. The worker retains the latest version of a few
callables. Globals that the initializer has set stay the worker's, and each call borrows them.
A connection or a large shared array is released after each call, so that the program can free it.
Only the thread that runs the calls uses this module.
"""

from __future__ import annotations

import builtins
import gc
import linecache
import sys
import weakref
from collections.abc import Callable
from functools import lru_cache, partial, update_wrapper
from types import FunctionType
from typing import Any, NamedTuple

from dsm_native._native import steady_time as time
from dsm_native._tasks.shipping.mapped import may_be_own_memory
from dsm_native._tasks.shipping.namespaces import ORIGIN, Namespaces
from dsm_native._tasks.shipping.sharing import list_within
from dsm_native.mp._initializers import initialized, name_module
from dsm_native.mp._script import MAIN

SCOPES_MAX = 4
OLDER_BYTES_MAX = 64 << 20  # of the pickles of all scopes, unless only one is left
COLLECTED_BYTES = 8 << 20  # a larger scope is freed at once, although its functions form cycles
COLLECTED_AGE_S = 1.0  # likewise an older one whose tasks assign globals, which may be a model
PINNED_BYTES_MAX = 8 << 20  # of shared memory that a scope may keep alive between calls

Globals = dict[str, Any]

sent_classes: weakref.WeakValueDictionary[int, type] = weakref.WeakValueDictionary()  # the owner's
_received_classes: weakref.WeakKeyDictionary[type, int] = weakref.WeakKeyDictionary()


class Traits(NamedTuple):
    """Describes one version of a callable. A call's head holds it as a plain tuple."""

    version: Any = None
    size: int = 0  # of its pickles
    shared_bytes: int = 0  # to which its retained pickle refers
    assigns_globals: bool = False
    is_single_use: bool = False


class Scope:
    """The state that the calls of one version of a callable share.

    Attributes:
        definitions: Those of the retained pickle, or None until it has been loaded.
        namespaces: The copied globals, by their origin.
        borrowed: The names in each of those that stand for the worker's globals.
        caches: Each cached function, and the callable that computes its results.
        constant: The latest callable without state, and a key of its pickle.
    """

    def __init__(self, traits: Traits) -> None:
        self.traits, self._created_at = traits, time.monotonic()
        self.constant: tuple[Any, Any] = None, None
        self._pinning: list[tuple[Globals, str]] | None = None  # the globals with shared memory
        self.definitions: list[Any] | None = None
        self.namespaces: dict[int, Globals] = {}
        self.borrowed: dict[int, set[str]] = {}
        self.caches: dict[int, tuple[Any, Any]] = {}
        self._restorers: list[Callable[[], None]] = []

    def load(self, decode: Callable[[], Any]) -> None:
        """Load the retained pickle. The globals that `release` has left keep their values."""
        left = [(namespace, namespace.copy()) for namespace in self.namespaces.values()]
        (contents, first, others), self._restorers = Namespaces().load_retained(decode)
        for namespace, values in *contents, *left:
            namespace.update(values)
        self.definitions = [*first, *others]
        if self._pinning is None and self.traits.shared_bytes > PINNED_BYTES_MAX:
            self._pinning = [
                (namespace, name)
                for namespace in self.namespaces.values()
                for name, value in namespace.items()
                if name != "__builtins__"
                and any(map(may_be_own_memory, list_within(value, object)))
            ]

    def release(self) -> None:
        """Drop the objects that must not outlive a call. The next call loads them again."""
        if self._pinning and not self.traits.is_single_use:
            for namespace, name in self._pinning:
                namespace.pop(name, None)
        elif self.definitions is None or self.traits.is_single_use:
            self.namespaces, self.borrowed, self._pinning = {}, {}, None
        else:
            return
        self.definitions, self.constant, self._restorers = None, (None, None), []

    def may_hold_model(self) -> bool:
        """Return whether tasks have had the time to assign a large global."""
        return self.traits.assigns_globals and time.monotonic() - self._created_at > COLLECTED_AGE_S

    def restore(self) -> None:
        """Give each class its attributes, which another scope may have replaced."""
        for restore in self._restorers:
            restore()


_scopes: dict[Any, Scope] = {}  # by the callable's place in the source; the oldest is first


def open_scope(site: Any, traits: tuple[Any, ...]) -> Scope:
    """Return the scope of a callable. A new version replaces the earlier one."""
    if (scope := _scopes.pop(site, None)) is None or scope.traits[0] != traits[0]:
        dropped, scope = [scope] if scope else [], Scope(Traits(*traits))
        while _scopes and (
            len(_scopes) >= SCOPES_MAX
            or sum(one.traits.size for one in (scope, *_scopes.values())) > OLDER_BYTES_MAX
        ):
            dropped.append(_scopes.pop(next(iter(_scopes))))
        _free_scopes(dropped)
    _scopes[site] = scope
    return scope


def _free_scopes(dropped: list[Scope]) -> None:
    size = sum(scope.traits.size for scope in dropped)
    is_large = size > COLLECTED_BYTES or any(map(Scope.may_hold_model, dropped))
    for clear in [cached.cache_clear for scope in dropped for cached, _ in scope.caches.values()]:
        clear()
    dropped.clear()
    if is_large:
        gc.collect()


class Receipt:
    """The definitions that one call has brought by value. Create it before the call is loaded."""

    current: Receipt | None = None

    def __init__(self, scope: Scope | None) -> None:
        self.scope = scope or Scope(Traits())
        self._loans: list[tuple[Globals, Globals, str, Any]] = []
        Receipt.current = self
        if self.scope.definitions is None:  # an earlier call may have failed to load
            self.scope.release()

    @property
    def result_reducer(self) -> Callable[[Any], Any] | None:
        """The `reducer_override` that returns the program's classes to it, if any has arrived."""
        return _reduce_received_class if _received_classes else None

    def enter(self) -> None:
        """Prepare the loaded scope for the call."""
        self.scope.restore()
        for origin, names in self.scope.borrowed.items():
            self.lend(self.scope.namespaces[origin], names)

    def lend(self, copy: Globals, names: set[str]) -> None:
        """Store some of the worker's globals in a copy, for the time of the call."""
        own = find_own_globals(*copy.items())
        for name in names & own.keys():
            copy[name] = own[name]
            self._loans.append((own, copy, name, own[name]))
        if self.scope.namespaces.get(origin := copy.get(ORIGIN, 0)) is copy:
            self.scope.borrowed.setdefault(origin, set()).update(names)

    def finish(self) -> None:
        """Store the worker's globals that the call has assigned in its copy."""
        for own, copy, name, value in self._loans:
            if copy.get(name, value) is not value:
                own[name] = copy[name]
        self._loans.clear()
        self.scope.release()
        Receipt.current = None


def _find_scope() -> Scope:
    assert Receipt.current is not None
    return Receipt.current.scope


# ---- pickles name these functions ----------------------------------------------------------------


def create_globals(*identity: tuple[str, Any]) -> Globals:
    """Return new globals."""
    return dict(identity)


def find_retained_globals(*identity: tuple[str, Any]) -> Globals:
    """Return the scope's copy of a module's globals."""
    created = dict(identity)
    return _find_scope().namespaces.setdefault(created[ORIGIN], created)


def find_own_globals(*identity: tuple[str, Any]) -> Globals:
    """Return the globals of a module's own functions, or new ones if the worker lacks it."""
    name = name_module(created := dict(identity))
    if name in initialized:
        return initialized[name][0]
    if name not in sys.modules:
        return created
    members = vars(sys.modules[name])
    if name == MAIN[0]:  # a spawned worker's module has only a copy of them
        for one in members.values():
            if type(one) is FunctionType and one.__globals__.get("__name__") in MAIN:
                return one.__globals__
    return members


def find_retained(index: int) -> Any:
    """Return a definition of the retained pickle."""
    return (_find_scope().definitions or [])[index]


def find_cache(token: int | None, function: Any, parameters: dict[str, Any]) -> Any:
    """Return a function with a cache. With a token, an earlier copy leaves its results to it."""
    caches = {} if token is None else _find_scope().caches
    if token not in caches:
        target = partial(function)  # unlike a function, it adds no frame to a recursion
        caches[token or 0] = lru_cache(**parameters)(target), target
    cached, target = caches[token or 0]
    target.__setstate__((function, (), {}, None))
    return update_wrapper(cached, function)


def set_up_function(function: FunctionType, state: tuple[Any, ...]) -> None:
    """Complete a function, and lend it the globals that it does not carry."""
    used, source, set_up, inner_state = state
    set_up(function, inner_state)
    if source is not None:
        linecache.cache[function.__code__.co_filename] = source
    copy = function.__globals__
    own_names = initialized.get(name_module(copy), (None, ()))[1]
    missing = {name for name in used if name not in copy and not hasattr(builtins, name)}
    if (names := missing.union(name for name in used if name in own_names)) and Receipt.current:
        Receipt.current.lend(copy, names)


def receive_class(token: int, create: Callable[..., type], args: tuple[Any, ...]) -> type:
    """Create a class whose instances return to the program as those of its original."""
    cls = create(*args)
    _received_classes[cls] = token
    return cls


def _reduce_received_class(value: Any) -> Any:
    if issubclass(type(value), type) and value in _received_classes:
        return _find_sent_class, (_received_classes[value],)
    return NotImplemented


def _find_sent_class(token: int) -> type:
    return sent_classes[token]
