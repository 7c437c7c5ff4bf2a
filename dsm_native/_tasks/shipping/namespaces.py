"""The values of the script's globals and class attributes on a node, for the running task.

A function that is pickled by value has its own copy of the globals, so a task would not see what an
initializer has stored. Here they share one namespace, as in a child of `multiprocessing`. Globals
and classes that the initializer uses or sets belong to the worker from then on. The others have the
value that they had at submission, or that an earlier call of the same function has assigned.

A class exists once per process, but cached functions may have brought it in different states. Each
function's state is restored when it is called. A thread is in at most one `Namespaces`.
"""

from __future__ import annotations

import contextlib
import dis
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any

from dsm_native._native.weak_set import WeakSet
from dsm_native._stored import stably_named
from dsm_native._tasks.shipping import script

ORIGIN = "__dsm_origin__"  # in copied globals: the id of the original globals
SENT = "__dsm_sent__"  # in shared globals: the values last received, even if since rebound
GIVEN = "__dsm_given__"  # in a task's other copied globals: the ids of the received values

Globals = dict[str, Any]
Name = tuple[int, str]  # the origin of a namespace, and a name in it
_ABSENT = object()


class Afresh:
    """Wraps a callable that is unpickled again for each task, because a task may mutate it."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return _afresh, (), vars(self)


@stably_named
def _afresh() -> Afresh:
    """Create an empty `Afresh` before its callable is unpickled.

    Without an initializer, the first copy acts as one. Globals and classes then retain the changes
    of tasks, as they do for a plain function.
    """
    if _state.loading is not None and not _state.loading.owned:
        _state.loading.initialized = False
    return Afresh(None)


class _NamedFunctions:
    """The script functions that arrived with a task function. Their names resolve to them."""

    active: tuple[object, int] | None = None

    def __init__(self) -> None:
        self.arrivals: dict[FunctionType, Callable[[], None]] = {}
        self._token = object()

    def restore(self) -> None:
        if _NamedFunctions.active != (self._token, script.renewed):
            for arrive in self.arrivals.values():
                arrive()
            _NamedFunctions.active = self._token, script.renewed


class _ThreadState(threading.local):
    loading: Namespaces | None = None
    running: Namespaces | None = None
    restorers: list[Callable[[], None]]  # each restores part of the state being loaded
    named: _NamedFunctions
    assigned: set[Name]  # the shared globals that the functions being loaded may assign


_state = _ThreadState()
_active_attributes: weakref.WeakKeyDictionary[type, weakref.ref[_Attributes]] = (
    weakref.WeakKeyDictionary()
)


class _Attributes:
    """A snapshot of a class's attributes. It tracks changes until another snapshot replaces it."""

    def __init__(self, cls: type, names: Iterable[str]) -> None:
        self.cls = cls
        self.save(names)
        _active_attributes[cls] = weakref.ref(self)

    def save(self, names: Iterable[str]) -> None:
        now = vars(self.cls)
        self.values = {name: now[name] for name in names if name in now}

    def restore(self) -> None:
        if _active_attributes.get(self.cls) is not weakref.ref(self):
            _deactivate(self.cls)
            for name, value in self.values.items():
                if vars(self.cls).get(name, self) is not value:
                    setattr(self.cls, name, value)
            _active_attributes[self.cls] = weakref.ref(self)


def _deactivate(cls: type) -> None:
    previous = _active_attributes.pop(cls, lambda: None)()
    if previous is not None:
        previous.save(previous.values)


class Namespaces:
    """The globals and classes of one initializer and its tasks, or of one function."""

    def __init__(self) -> None:
        self.shared: dict[int, Globals] = {}  # by origin
        self.classes: WeakSet[type] = WeakSet()
        self.own_names: set[Name] = set()
        self._assigners: dict[Name, dict[Name, Any]] = {}  # see `_switch_caches`
        self.own_classes: dict[type, _Attributes] = {}
        self.initialized = True
        self.owned = False  # whether the worker's own names have been determined

    def load(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """Decode a value whose functions use these namespaces."""
        try:
            _state.loading, _state.restorers, _state.named = self, [], _NamedFunctions()
            _state.assigned = set()
            return decode(*encoded)
        finally:
            _state.loading, _state.restorers = None, []
            vars(_state).pop("named", None)

    def load_retained(
        self, decode: Callable[..., Any], *encoded: Any
    ) -> tuple[Any, list[Callable[[], None]]]:
        """Decode a value for a cache. Also return the functions that restore its state."""
        value, restorers, named, assigned = self.load(
            lambda: (decode(*encoded), _state.restorers, _state.named, _state.assigned)
        )
        if type(value) is FunctionType and value.__name__ not in value.__globals__:
            named.arrivals.pop(value, None)  # it does not refer to its own name
        if named.arrivals:
            restorers.append(named.restore)
        if not self.initialized:  # see `_afresh`
            self._claim_names()
        if names := assigned - self.own_names:
            restorers.append(partial(self._switch_caches, names, {}))
        return value, restorers + [attributes.restore for attributes in self.own_classes.values()]

    def _switch_caches(self, names: set[Name], saved: dict[Name, Any]) -> None:
        """Give a function the values that its own calls have assigned to these globals.

        Those of another function, or of an earlier version, may depend on other settings.
        """
        for key in names:
            if (previous := self._assigners.get(key)) is not saved:
                namespace, name = self.shared[key[0]], key[1]
                sent = namespace[SENT].get(name, _ABSENT)
                if (value := namespace.pop(name, sent)) is not sent and previous is not None:
                    previous[key] = value
                if (value := saved.pop(key, sent)) is not _ABSENT:
                    namespace[name] = value
                self._assigners[key] = saved

    def load_function(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """Decode a task function for the cache.

        Each call first restores the state that it came with.
        """
        function, restorers = self.load_retained(decode, *encoded)
        name = name_of(function)
        if type(function) is Afresh:
            function = partial(self._call_afresh, [function], (decode, *encoded))
        if not restorers:
            if _wrapped(function) is not None:
                function.__qualname__ = name
            return function

        def restoring(target: Callable[..., Any]) -> Any:
            def call(*args: Any, **kwargs: Any) -> Any:
                for restore in restorers:
                    restore()
                try:
                    _state.running = self
                    return target(*args, **kwargs)
                finally:
                    _state.running = None

            call.__qualname__ = name
            return call

        call = restoring(function)
        # A bundle restores the state once for all of its items (bundle_run.pxi).
        call.dsm_run_bundle = restoring(lambda bundle: bundle.call_each(function, None))
        return call

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run tasks in the block. The objects that they load do not change these classes."""
        try:
            _state.running = self
            yield
        finally:
            _state.running = None

    def _call_afresh(
        self, unused: list[Afresh], load_args: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        try:
            copy = unused.pop()
        except IndexError:
            copy = None
        return (copy or self.load(*load_args)).function(*args, **kwargs)

    def initialize(self, decode: Callable[..., Any], *encoded: Any) -> None:
        """Decode and run the initializer."""
        self.initialized = False
        initializer, arguments = self.load(decode, *encoded)
        initializer(*arguments)
        self._claim_names()

    def _claim_names(self) -> None:
        self.own_names = {(at, name) for at, names in self.shared.items() for name in [*names]}
        self.initialized = self.owned = True

    def update(self, namespace: Globals, values: Globals) -> None:
        """Apply the values that the script has changed, except those that the worker owns."""
        sent = namespace[SENT]
        for name, value in values.items():
            if name not in sent or sent[name] is not value:
                if (namespace[ORIGIN], name) not in self.own_names:
                    namespace[name] = value
                sent[name] = value


def _wrapped(function: Any) -> Any:
    if type(function).__module__.startswith("dsm_native."):
        return getattr(function, "function", None)
    return function.func if type(function) is partial else None


def name_of(function: Any) -> str:
    """Return the name of the unwrapped callable, for messages and the dashboard."""
    while (inner := _wrapped(function)) is not None:
        function = inner
    return str(getattr(function, "__qualname__", None) or type(function).__qualname__)


@lru_cache(maxsize=1024)  # each submit calls this, mostly for the same functions
def globals_of(code: CodeType) -> frozenset[str]:
    """Return the global names that the code and its nested functions and classes use."""
    steps = dis.get_instructions(code)
    names = [step.argval for step in steps if "GLOBAL" in step.opname or step.opname == "LOAD_NAME"]
    inner = [globals_of(one) for one in code.co_consts if type(one) is CodeType]
    return frozenset(names).union(*inner)


@lru_cache(maxsize=1024)
def globals_assigned_by(code: CodeType) -> frozenset[str]:
    """Return the global names that the code and its nested functions and classes assign."""
    names = [step.argval for step in dis.get_instructions(code) if step.opname == "STORE_GLOBAL"]
    inner = [globals_assigned_by(one) for one in code.co_consts if type(one) is CodeType]
    return frozenset(names).union(*inner)


def list_wrapped(function: Any) -> list[Any]:
    """Return the callable within this package's wrappers, after their types and settings."""
    if type(function) is partial or _wrapped(function) is None or not hasattr(function, "__dict__"):
        return [function]
    settings = [value for name, value in vars(function).items() if name != "function"]
    return [type(function), *settings, *list_wrapped(function.function)]


def find_active() -> tuple[Namespaces | None, Namespaces | None]:
    """Return the namespaces into which this thread unpickles, and those of its running task."""
    return _state.loading, _state.running


@stably_named
def function_among(make: Callable[..., Any], code: Any, copied: Globals, *more: Any) -> Any:
    """Create a function that is being unpickled, with shared globals if there are any."""
    loading = _state.loading
    if loading is None:
        return make(code, copied, *more)
    if not loading.initialized:
        loading.shared.setdefault(copied[ORIGIN], {**copied, SENT: {}})
    if (origin := copied[ORIGIN]) in loading.shared:
        _state.assigned.update((origin, name) for name in globals_assigned_by(code))
    return make(code, loading.shared.get(origin, copied), *more)


def name_function(function: FunctionType, arrive: Callable[[], None]) -> None:
    """Bind an unpickled function to its name, now and before each task that it arrived with."""
    _NamedFunctions.active = None
    arrive()
    if _state.loading is not None:
        _state.named.arrivals[function] = arrive


def take_globals(namespace: Globals, values: Globals) -> Globals:
    """Merge a function's values into its globals if they are shared. Return the unmerged values."""
    if _state.loading is None or SENT not in namespace:
        if _state.loading is not None and ORIGIN in namespace:
            namespace.setdefault(GIVEN, {}).update({name: id(values[name]) for name in values})
        return values
    _state.loading.update(namespace, values)
    _state.restorers.append(partial(_state.loading.update, namespace, values))
    return {}


def globals_to_send(namespace: Globals, values: Globals) -> Globals:
    """Return the globals to pickle with a function, without those that the initializer set."""
    sent = namespace.get(SENT)
    return values if sent is None else {name: sent[name] for name in values if name in sent}


def set_up_class(cls: type, names: Iterable[str], set_up: Callable[[], None]) -> None:
    """Set the attributes of a class that is being unpickled, unless the current ones must stay."""
    loading = _state.loading
    if loading is None and _state.running is not None and cls in _state.running.classes:
        return  # loaded with a stored object or a result; the task's own version wins
    if loading is not None and cls in loading.own_classes:
        attributes = loading.own_classes[cls]
        attributes.restore()
    else:
        _deactivate(cls)
        set_up()
        if loading is None:
            return
        attributes = _Attributes(cls, names)
        loading.classes.add(cls)
        if not loading.initialized:
            loading.own_classes[cls] = attributes
    _state.restorers.append(attributes.restore)
