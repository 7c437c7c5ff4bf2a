"""The values of the script's globals and class attributes on a node, for the running task.

A function that is pickled by value has its own copy of the globals, so a task would not see what an
initializer has stored. Here they share one namespace, as in a child of `multiprocessing`. Globals
and classes that the initializer uses or sets belong to the worker from then on. The others have the
value that they had at submission.

A class exists once per process, but cached functions may have brought it in different states. Each
function's state is restored when it is called. A thread is in at most one `Namespaces`.
Workers that have run the script's top level use script_globals.py instead.
"""

from __future__ import annotations

import dis
import threading
import weakref
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any

from dsm_native.nodes import script

ORIGIN = "__dsm_origin__"  # among copied globals: which ones they are a copy of
SENT = "__dsm_sent__"  # among shared globals: the values that came last, whatever became of them

Globals = dict[str, Any]


class Afresh:
    """Around a callable that is unpickled again for each task, since one may change it."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return _afresh, (), vars(self)


def _afresh() -> Afresh:
    """Called before what it holds is unpickled. Without an initializer, the first copy takes the
    place of one: so globals and classes keep what tasks leave there, as those of a function do."""
    if _here.loading is not None and not _here.loading.owned:
        _here.loading.initialized = False
    return Afresh(None)


class _Named:
    """The script's functions that have come with one: their names mean these copies for it."""

    in_force: tuple[object, int] | None = None

    def __init__(self) -> None:
        self.arrivals: dict[FunctionType, Callable[[], None]] = {}
        self._token = object()

    def restore(self) -> None:
        if _Named.in_force != (self._token, script.renewed):
            for arrive in self.arrivals.values():
                arrive()
            _Named.in_force = self._token, script.renewed


class _Here(threading.local):
    loading: Namespaces | None = None
    running: Namespaces | None = None
    brought: list[Callable[[], None]]  # each restores a part of what is being loaded
    named: _Named


_here = _Here()
_in_force: weakref.WeakKeyDictionary[type, weakref.ref[_Attributes]] = weakref.WeakKeyDictionary()


class _Attributes:
    """Those that a class has now, with what is done to them until others take their place."""

    def __init__(self, kind: type, names: Iterable[str]) -> None:
        self.kind = kind
        self.save(names)
        _in_force[kind] = weakref.ref(self)

    def save(self, names: Iterable[str]) -> None:
        now = vars(self.kind)
        self.values = {name: now[name] for name in names if name in now}

    def restore(self) -> None:
        if _in_force.get(self.kind) is not weakref.ref(self):
            _put_aside(self.kind)
            for name, value in self.values.items():
                if vars(self.kind).get(name, self) is not value:
                    setattr(self.kind, name, value)
            _in_force[self.kind] = weakref.ref(self)


def _put_aside(kind: type) -> None:
    former = _in_force.pop(kind, lambda: None)()
    if former is not None:
        former.save(former.values)


class Namespaces:
    """Those that one initializer shares with the tasks after it, or those of one function."""

    def __init__(self) -> None:
        self.shared: dict[int, Globals] = {}  # by origin
        self.classes: weakref.WeakSet[type] = weakref.WeakSet()
        self.own_names: set[tuple[int, str]] = set()
        self.own_classes: dict[type, _Attributes] = {}
        self.initialized = True
        self.owned = False  # whether it was said what is the worker's own

    def load(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """What is decoded; its functions live here."""
        try:
            _here.loading, _here.brought, _here.named = self, [], _Named()
            return decode(*encoded)
        finally:
            _here.loading, _here.brought = None, []
            vars(_here).pop("named", None)

    def load_function(self, decode: Callable[..., Any], *encoded: Any) -> Any:
        """The same for what is kept, and called again when others have brought other values."""
        function, brought, named = self.load(lambda: (decode(*encoded), _here.brought, _here.named))
        if type(function) is FunctionType and function.__name__ not in function.__globals__:
            named.arrivals.pop(function, None)  # it has no use for its own name
        if named.arrivals:
            brought.append(named.restore)
        name = name_of(function)
        if type(function) is Afresh:
            function = partial(self._call_afresh, [function], (decode, *encoded))
            if not self.owned:
                self._own()
        brought += [attributes.restore for attributes in self.own_classes.values()]
        if not brought:
            if _wrapped(function) is not None:
                function.__qualname__ = name
            return function

        def call(*args: Any, **kwargs: Any) -> Any:
            for restore in brought:
                restore()
            try:
                _here.running = self
                return function(*args, **kwargs)
            finally:
                _here.running = None

        call.__qualname__ = name
        return call

    def _call_afresh(self, unused: list[Afresh], how: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            copy = unused.pop()
        except IndexError:
            copy = None
        return (copy or self.load(*how)).function(*args, **kwargs)

    def initialize(self, decode: Callable[..., Any], *encoded: Any) -> None:
        """Runs the initializer."""
        self.initialized = False
        initializer, arguments = self.load(decode, *encoded)
        initializer(*arguments)
        self._own()

    def _own(self) -> None:
        self.own_names = {(at, name) for at, names in self.shared.items() for name in [*names]}
        self.initialized = self.owned = True

    def update(self, namespace: Globals, values: Globals) -> None:
        """Takes over what the script has changed, unless it is the worker's."""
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
    """What a callable is called in messages and on the dashboard: not by what wraps it."""
    while (inner := _wrapped(function)) is not None:
        function = inner
    return str(getattr(function, "__qualname__", None) or type(function).__qualname__)


@lru_cache(maxsize=1024)  # asked at each submit, of the same few functions
def globals_of(code: CodeType) -> frozenset[str]:
    """The names of the globals that the code uses, or the functions and classes in it."""
    steps = dis.get_instructions(code)
    names = [step.argval for step in steps if "GLOBAL" in step.opname or step.opname == "LOAD_NAME"]
    inner = [globals_of(one) for one in code.co_consts if type(one) is CodeType]
    return frozenset(names).union(*inner)


def function_among(make: Callable[..., Any], code: Any, copied: Globals, *more: Any) -> Any:
    """Makes a function that is being unpickled, among the globals that it is to have."""
    within = _here.loading
    if within is None:
        return make(code, copied, *more)
    if not within.initialized:
        within.shared.setdefault(copied[ORIGIN], {**copied, SENT: {}})
    return make(code, within.shared.get(copied[ORIGIN], copied), *more)


def name_function(made: FunctionType, arrive: Callable[[], None]) -> None:
    """Has the name of a function that is unpickled mean it: now, and for what has brought it."""
    _Named.in_force = None
    arrive()
    if _here.loading is not None:
        _here.named.arrivals[made] = arrive


def restore_before_calls(restore: Callable[[], None]) -> None:
    """Have the function that is being unpickled call `restore` before each of its tasks."""
    if _here.loading is not None:
        _here.brought.append(restore)


def take_globals(namespace: Globals, values: Globals) -> Globals:
    """Takes what such a function has brought, if it shares its globals; returns what is left."""
    if _here.loading is None or SENT not in namespace:
        return values
    _here.loading.update(namespace, values)
    _here.brought.append(partial(_here.loading.update, namespace, values))
    return {}


def globals_to_send(namespace: Globals, values: Globals) -> Globals:
    """What a function takes along from here: not the initializer's connections and models."""
    sent = namespace.get(SENT)
    return values if sent is None else {name: sent[name] for name in values if name in sent}


def set_up_class(kind: type, names: Iterable[str], set_up: Callable[[], None]) -> None:
    """Has these attributes of a class that is being unpickled set, unless they are to stay."""
    within = _here.loading
    if within is None and _here.running is not None and kind in _here.running.classes:
        return  # a stored object's, or a result's: the task has brought its own
    if within is not None and kind in within.own_classes:
        attributes = within.own_classes[kind]
        attributes.restore()
    else:
        _put_aside(kind)
        set_up()
        if within is None:
            return
        attributes = _Attributes(kind, names)
        within.classes.add(kind)
        if not within.initialized:
            within.own_classes[kind] = attributes
    _here.brought.append(attributes.restore)
