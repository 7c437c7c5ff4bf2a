"""Pickles the functions, classes and initializer of a session for its nodes (_pool_state.py).

A callable with state is sent in two parts. A node retains the script's definitions with their
globals, and unpickles the small rest for each chunk. A loop over `partial(step, weights)` therefore
sends only the weights. The two parts share no object, so a callable that needs that stays whole.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from posix import urandom
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from dsm_native._tasks.shipping.functions import has_state
from dsm_native._tasks.shipping.namespaces import Afresh
from dsm_native._tasks.shipping.pickling import WRAPPER_REDUCERS, is_importable
from dsm_native._tasks.shipping.sharing import has_identity, is_mutable
from dsm_native._tasks.shipping.tables import Tables
from dsm_native._tasks.shipping.unchanged import Memo
from dsm_native.scale._batches import sent_classes
from dsm_native.scale._encoding import Needs
from dsm_native.scale._engines import Engine
from dsm_native.scale._messages import Retained, Stored
from dsm_native.scale._meters import name_function
from dsm_native.scale._value_store import ValueStore

_DEFINITIONS = (type, FunctionType, *WRAPPER_REDUCERS)
_PLAIN = frozenset((int, float, str, bytes, bool, type(None), tuple, frozenset))


class Sent(NamedTuple):
    """A retained value, with the parcels and classes that must outlive the calls that use it."""

    retained: Retained
    needs: Needs
    classes: list[Any]


class _Classes(list[Any]):
    """Receives a pickle's definitions by value. Unpickles as the classes, by their addresses."""

    def __reduce__(self) -> tuple[Any, ...]:
        classes = {id(one): one for one in self if isinstance(one, type)}
        sent_classes.update(classes)
        return dict, (classes,)


class _Parts:
    """The definitions and the other objects within a callable. `refer` is a `persistent_id`."""

    def __init__(self) -> None:
        self.definitions: list[Any] = []
        self.objects: dict[int, Any] = {}  # by address
        self._indexes: dict[int, int] = {}

    def restart(self) -> Callable[[Any], int | None]:
        self.objects.clear()
        return self.refer

    def refer(self, value: Any) -> int | None:
        if (kind := type(value)) in _PLAIN:
            return None
        if not issubclass(kind, _DEFINITIONS):
            if has_identity(kind) and not (callable(value) and is_importable(value)):
                self.objects[id(value)] = value
        elif id(value) not in self._indexes and not is_importable(value):
            self._indexes[id(value)] = len(self.definitions)
            self.definitions.append(value)
        return self._indexes.get(id(value))

    def has_captured_state(self) -> bool:
        """Return whether a call could change a closure, of which each chunk needs a copy."""
        return any(type(one) is FunctionType and is_mutable(one) for one in self.definitions)


def identify_function(function: Any) -> str:
    """Return a name that the versions of a callable have in common."""
    inner = function.func if type(function) is partial else function
    inner = inner.__func__ if type(inner) is MethodType else inner
    line = inner.__code__.co_firstlineno if type(inner) is FunctionType else 0
    return f"{name_function(inner)}:{line}"


class PoolCode:
    """The pickles of one pool. Safe from any thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self.store, self._tables = engine, ValueStore(engine), Memo()

    def send(self, value: Any, slot: str, apart: _Parts | None = None) -> Sent | None:
        """Pickle a value for the nodes to retain. Return None if it shares objects with `apart`."""
        tables, needs, classes = (
            Tables(self._tables, as_buffers=True),
            Needs(self._engine),
            _Classes(),
        )
        parts = needs.split((value, classes), tables=tables, by_value=classes)
        if apart is not None and tables.has_any(apart.objects):
            return None
        if not tables.are_apart:
            parts = needs.split((value, classes := _Classes()), by_value=classes)
        stored = self.store.store(parts, needs, slot)
        return Sent(Retained(stored, slot, tuple(needs.parcels)), needs, classes)

    def send_whole(self, value: Any, slot: str) -> Sent:
        """Pickle a value for the nodes to retain."""
        sent = self.send(value, slot)
        assert sent is not None
        return sent

    def send_function(self, function: Any, copies: str = "") -> tuple[Sent, Stored | None]:
        """Return a callable or its definitions, and in the second case the rest of it.

        Each entry gets a copy of a callable with state. If `copies` is "chunk", that also holds for
        a closure. If it is "map", all entries of this map share one copy on each node.
        """
        slot = identify_function(function)
        if copies == "map":
            whole = self.send_whole(function, slot)
            return whole._replace(retained=whole.retained._replace(copy_id=urandom(16))), None
        if not has_state(function):
            return self.send_whole(Afresh(function) if copies else function, slot), None
        needs, found = Needs(self._engine), _Parts()
        parts = needs.split(function, references=found.restart)
        sent = None if found.has_captured_state() else self.send(found.definitions, slot, found)
        if sent is None:
            return self.send_whole(Afresh(function), slot), None
        state = self.store.store(parts, needs, f"state of {slot}")
        return sent._replace(needs=Needs(self._engine, sent.needs, needs)), state
