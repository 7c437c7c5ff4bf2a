"""State that belongs to one process, or to one handle in one process.

A module declares its state once, and needs neither a fork handler nor a comparison of pids:

    _pool = PerProcess(ThreadPoolExecutor)              # `_pool.get()`
    _sweeper = PerHandle(Sweeper, close=Sweeper.stop)   # `_sweeper.get(handle)`

A value is created on first use, and again in a forked child. The child retains its parent's values
unused, so that their finalizers cannot close what the parent still needs.

No call takes a lock, so all are safe in signal handlers, finalizers and fork handlers. Threads that
race may each create a value. All of them then get the same one.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from dsm_native._native.forks import call_in_child
from dsm_native._native.values.pickles import get_pid

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle

Value = TypeVar("Value")

# The pid reveals a fork before the handler below has run, or if C code bypasses the handlers. The
# token distinguishes this process from a dead ancestor whose pid it has received.
_tokens: dict[int, object] = {}


def _get_token() -> object:
    pid = get_pid()
    return _tokens.get(pid) or _tokens.setdefault(pid, object())


def _forget_ancestors() -> None:
    for pid in _tokens.keys() - {os.getpid()}:
        del _tokens[pid]


call_in_child(_forget_ancestors)


class PerProcess(Generic[Value]):
    """One value in each process, created by `create()`."""

    def __init__(self, create: Callable[[], Value]) -> None:
        self._create = create
        self._values: dict[object, Value] = {}

    def get(self) -> Value:
        """Return this process's value, and create it if needed."""
        token = _get_token()
        if token not in self._values:
            return self._values.setdefault(token, self._create())
        return self._values[token]

    def peek(self) -> Value | None:
        """Return this process's value, or None if it has none."""
        return self._values.get(_get_token())


def declare_lock() -> PerProcess[threading.Lock]:
    """Return a lock that is free in a forked child. It follows a later monkey patch by gevent."""
    return PerProcess(lambda: threading.Lock())


class HandleSlot(Generic[Value]):
    """An optional value of a handle, such as a setting. A forked child inherits it.

    Further arguments of the methods select one of several values, for example by a cache's name.
    """

    def _build_key(self, names: tuple[Hashable, ...]) -> Hashable:
        return self, names

    def peek(self, handle: Handle, *names: Hashable) -> Value | None:
        """Return the value, or None if there is none."""
        value: Value | None = handle.kept.get(self._build_key(names))
        return value

    def set(self, handle: Handle, value: Value, *names: Hashable) -> None:
        """Store the value."""
        handle.kept[self._build_key(names)] = value

    def pop(self, handle: Handle, *names: Hashable) -> Value | None:
        """Remove and return the value, or return None if there is none."""
        value: Value | None = handle.kept.pop(self._build_key(names), None)
        return value


class PerHandle(HandleSlot[Value]):
    """One value for each handle and process, created by `create(handle, *names)`.

    Args:
        inherited: Whether a forked child uses its parent's value, as it can with an open region.
        close: Called with a value in the process that created it, when the handle closes or when
            another thread's value has won a race.
    """

    def __init__(
        self,
        create: Callable[..., Value],
        *,
        inherited: bool = False,
        close: Callable[[Value], object] | None = None,
    ) -> None:
        self._create, self._is_inherited, self._close = create, inherited, close

    def _build_key(self, names: tuple[Hashable, ...]) -> Hashable:
        return self, names, self._is_inherited or _get_token()

    def get(self, handle: Handle, *names: Hashable) -> Value:
        """Return the value, and create it if needed."""
        key = self._build_key(names)
        found: Value | None = handle.kept.get(key)
        if found is not None:
            return found
        candidate = self._create(handle, *names)
        value: Value = handle.kept.setdefault(key, candidate)
        if self._close is not None:
            if value is candidate:
                _closers.get(handle).append((self._close, value))
            else:
                self._close(candidate)
        return value


_closers: PerHandle[list[tuple[Callable[[Any], object], Any]]] = PerHandle(lambda handle: [])


def close_values(handle: Handle) -> None:
    """Close the values that this process has created for the handle, the newest first."""
    for close, value in reversed(_closers.pop(handle) or ()):
        close(value)
