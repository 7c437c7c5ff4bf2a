"""The backing store of a cache: a mapping, or functions that load, save and delete.

It is user code that may be slow or fail, so it is called without any lock of the engine. Each
function takes one key or many, and may be a coroutine function. Only those import asyncio.
"""

from __future__ import annotations

import contextlib
import inspect
import mmap
import os
from collections import ChainMap, OrderedDict, UserDict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from dsm_native._native.regions.reader import missing
from dsm_native.exceptions import UsageError

NO_VALUE: Any = missing()  # loaded for a missing key, and saved to delete a key
FUNCTIONS = ("load", "save", "delete", "load_many", "save_many", "delete_many")
# A subclass that overrides this method may write elsewhere.
_PRIVATE_SETTERS = [kind.__setitem__ for kind in (dict, OrderedDict, UserDict, ChainMap)]


class _PrivateStore:
    """Guards a store in the memory of one process. A forked child has a copy of that store.

    The child may read its copy until the owner's next save, and never writes to it.
    """

    def __init__(self, cache: str) -> None:
        self._cache, self._pid = cache, os.getpid()
        self._saves = 0
        self._owner_saves = memoryview(mmap.mmap(-1, 8)).cast("Q")  # shared with forked children

    def error(self, action: str) -> UsageError:
        return UsageError(
            f"cannot {action} cache {self._cache!r}: its backing store is a dict, and another "
            f"process has only a copy of that. Use a store that all processes share, such as "
            f"stores.SQLite(path, table) or a region, or pass load=mapping.__getitem__ if the "
            f"cache only reads"
        )

    def check_owner(self) -> None:
        if os.getpid() != self._pid:
            raise self.error("let a forked process write to")

    def begin_save(self) -> None:
        self.check_owner()
        self._owner_saves[0] = self._saves = self._saves + 1

    def load(self, load: Callable[[Any], Any], key: Any) -> Any:
        if self._saves != self._owner_saves[0] and os.getpid() != self._pid:
            raise self.error(f"load {key!r} from an outdated copy into")
        return load(key)


class Storage:
    """One interface to a mapping (`store`) or to the FUNCTIONS given."""

    def __init__(self, store: Any, functions: Mapping[str, Any], name: str = "") -> None:
        given = {role: functions[role] for role in FUNCTIONS if functions[role] is not None}
        for role, function in given.items():
            if store is not None or not callable(function):
                raise UsageError(
                    f"{role} must be a function, not {function!r}, and cannot be used with store="
                )
        self._given = given = given if store is None else _functions_of(store)
        self.loads_many = "load_many" in given
        self.loads = "load" in given or self.loads_many
        self.saves = "save" in given or "save_many" in given
        self.deletes = "delete" in given or "delete_many" in given
        owner = getattr(given.get("save"), "__self__", None)
        self._private: _PrivateStore | None = None
        if getattr(type(owner), "__setitem__", None) in _PRIVATE_SETTERS:
            self._private = _PrivateStore(name)
            if store is not None:
                given["load"] = partial(self._private.load, given["load"])
        if self.deletes and not self.saves:
            raise UsageError(
                "cannot open a cache that can delete from its backing store but not write to it; "
                "it needs save= as well"
            )

    def check_sendable(self) -> None:
        """Raise UsageError if the receiver of a pickle would write to its own copy of the store."""
        if self._private:
            raise self._private.error("pickle")

    def check_writable(self) -> None:
        """Raise UsageError if this process has only a copy of the store."""
        if self._private:
            self._private.check_owner()

    def prepare(self) -> None:
        """Start the event loop that saving needs, because no thread can start at exit."""
        if any(map(inspect.iscoroutinefunction, self._given.values())):
            from dsm_native._store.cache.coroutines import own_loop

            own_loop()

    def load(self, key: Any) -> Any:
        """Return the value, or NO_VALUE."""
        if "load" in self._given:
            return from_function(self._given["load"], key)
        return self.load_many([key]).get(key, NO_VALUE)

    async def load_async(self, key: Any) -> Any:
        """Return the value, or NO_VALUE, without blocking the event loop."""
        if "load" in self._given:
            return await from_function_async(self._given["load"], key)
        return await beside(self.load, key)

    def load_many(self, keys: list[Any]) -> Mapping[Any, Any]:
        """Return the values of those keys that have one."""
        found = _called(self._given["load_many"], keys)
        if not isinstance(found, Mapping):
            raise UsageError(f"load_many must return a dict by key, not {type(found).__name__}")
        return found

    def save(self, changes: Mapping[Any, Any]) -> None:
        """Store values and delete keys with NO_VALUE. After an error, any part may be done."""
        if self._private:
            self._private.begin_save()
        gone = [key for key, value in changes.items() if value is NO_VALUE]
        values = {key: value for key, value in changes.items() if value is not NO_VALUE}
        if values and "save_many" in self._given:
            _called(self._given["save_many"], values)
        else:
            for key, value in values.items():
                _called(self._given["save"], key, value)
        if gone and "delete_many" in self._given:
            _called(self._given["delete_many"], gone)
        else:
            for key in gone:  # the backing store may never have had the key
                from_function(self._given["delete"], key)


def _functions_of(store: Any) -> dict[str, Any]:
    if hasattr(store, "connection_pool") and hasattr(store, "mget"):
        raise UsageError(
            "cannot use a Redis client as store=: its keys need a prefix that no other program "
            'uses. Pass store=stores.Redis(client, "myapp:"), or the prefix "" for the data that '
            "was stored without one"
        )
    if isinstance(store, (str, bytes)):
        raise UsageError(
            "store must be a mapping, not a path or URL; "
            "pass stores.SQLite(path, table) or stores.Redis(url, prefix)"
        )
    if not hasattr(store, "__getitem__"):
        raise UsageError(f"store must be a mapping, not {store!r}")
    methods = {"load_many": "load_many", "save": "__setitem__", "save_many": "update"}
    found = {name: getattr(store, its) for name, its in methods.items() if hasattr(store, its)}
    found["load"] = partial(_if_there, store.__getitem__)
    if hasattr(store, "__delitem__"):
        found["delete"] = partial(_if_there, store.__delitem__)
    return found


def _if_there(method: Callable[[Any], Any], key: Any) -> Any:
    with contextlib.suppress(KeyError):  # any KeyError of a mapping means a missing key
        return method(key)
    return NO_VALUE


def _called(function: Callable[..., Any], *arguments: Any) -> Any:
    result = function(*arguments)
    if inspect.isawaitable(result):
        from dsm_native._store.cache.coroutines import result_of

        return result_of(result)
    return result


async def beside(function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """Call a blocking function in another thread."""
    from dsm_native._store.cache import coroutines

    return await coroutines.beside(partial(function, *arguments, **named))


def from_function(load: Callable[[Any], Any], key: Any) -> Any:
    """Return load(key), or NO_VALUE if it raises KeyError(key)."""
    try:
        return _called(load, key)
    except KeyError as error:
        if error.args[:1] == (key,):  # a KeyError for another key is a bug in the function
            return NO_VALUE
        raise


async def from_function_async(load: Callable[[Any], Any], key: Any) -> Any:
    """Await `from_function` without blocking the event loop."""
    if not inspect.iscoroutinefunction(load):
        return await beside(from_function, load, key)
    try:
        return await load(key)
    except KeyError as error:
        if error.args[:1] == (key,):
            return NO_VALUE
        raise
