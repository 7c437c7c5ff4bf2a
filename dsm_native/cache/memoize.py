"""`memoize`: results of a function, computed once for all processes.

The decorator runs when a module is imported, which may be before there is a cluster: the cache is
looked for when the function is called.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import os
import pickle
import threading
import warnings
from collections.abc import Callable
from functools import partial
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from dsm_native import attached
from dsm_native._native.near import Calls
from dsm_native._native.reader import missing
from dsm_native.cache.cache import Cache, CacheInfo
from dsm_native.cache.loading import Request, obtain, obtain_async
from dsm_native.cache.opening import open_cache
from dsm_native.exceptions import KeyTypeError, UsageError

_PLAIN = (str, int, bytes, float, bool, type(None))  # equal only if they are written alike
_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_WRITTEN_MAX = 240  # characters of a call
_MISSING: Any = missing()


class _Place:
    """Where the results of one function are."""

    def __init__(self, name: str, cluster: str | None, settings: dict[str, Any]) -> None:
        self.name, self.cluster, self.settings = name, cluster, settings
        self.cache: Cache | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Place, (self.name, self.cluster, self.settings)

    def open(self) -> Cache:
        if self.cache is None or self.cache.handle.closed:
            cluster = attached.only(self.cluster, f"memoize({self.name!r})")
            self.cache = open_cache(cluster._handle, self.name, **self.settings)
        return self.cache


class _ByValue(pickle.Pickler):
    """Equal arguments get equal pickles, whatever the hash seed, and whichever are one object."""

    def persistent_id(self, value: Any) -> Any:
        if type(value) in (set, frozenset):
            return type(value).__name__, *sorted(map(_digest, value))
        return None


class _ByDefinition(_ByValue):
    """The same for functions, with whatever they enclose or default to."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.seen: list[FunctionType] = []

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            return value.__name__
        if isinstance(value, _LOCKS):  # no result depends on which
            return "lock"
        if isinstance(value, CodeType):
            return value.co_code, value.co_consts, value.co_names
        if not isinstance(value, FunctionType):
            return super().persistent_id(value)
        if value.__globals__.get("__name__") == __name__:  # it is memoized itself
            return (vars(value).get("__wrapped__"),)
        if value in self.seen:
            return self.seen.index(value)
        self.seen.append(value)
        bound = [value.__code__, value.__defaults__, value.__kwdefaults__]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # empty as yet
                bound.append(cell.cell_contents)
        return _name(value), bound


def _digest(value: Any, by: type[_ByValue] = _ByValue, fast: bool = True) -> str:
    digest = hashlib.blake2b(digest_size=16)
    pickler = by(SimpleNamespace(write=digest.update), 4)  # 5 tells read-only arrays from others
    pickler.fast = fast
    try:
        pickler.dump(value)
    except (ValueError, RecursionError):  # it contains itself
        if not fast:
            raise
        return _digest(value, by, False)
    return digest.hexdigest()


def _key(prefix: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
    """The call as one would write it; in place of odd or long arguments a digest."""
    for one in (*arguments, *named.values()) if named else arguments:
        if type(one) not in _PLAIN:
            break
    else:
        try:
            text = f"{prefix}{arguments}{sorted(named.items()) if named else ''}"
            if len(text) <= _WRITTEN_MAX:
                return text
        except ValueError:  # an int of more digits than Python writes
            pass
    try:
        return f"{prefix}(#{_digest((arguments, sorted(named.items())))})"
    except Exception as error:
        raise KeyTypeError(f"{prefix}: arguments must be picklable to be told apart") from error


def _name(function: Callable[..., Any]) -> str:
    module = "__main__" if function.__module__ == "__mp_main__" else function.__module__
    return f"{module}.{function.__qualname__}"


def _identity(function: Callable[..., Any], otherwise: str) -> str:
    """By which all processes know the function. Those that one `def` makes differ in what they
    enclose or default to, and methods in their objects."""
    plain = inspect.unwrap(function, stop=lambda f: inspect.isfunction(f) or inspect.ismethod(f))
    try:
        return f"{_name(function)}@{_digest(plain, _ByDefinition)}"
    except Exception as error:
        warnings.warn(
            f"memoize cannot compare what {_name(function)} encloses ({error}), so a process that "
            f"defines it again shares no results with this one; make that object a global",
            RuntimeWarning,
            stacklevel=2,
        )
        return f"{_name(function)}@{otherwise}"


def memoize(
    name: str,
    *,
    ttl: float | None = None,
    fresh: float | None = None,
    maxsize: int | None = None,
    max_bytes: int | str | None = None,
    live: bool = False,
    cluster: str | None = None,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorator: the function runs once for the same arguments, in all processes together.

        @dsm.memoize("prices", ttl=300)
        def prices(day): ...

    name: of the cache, which functions may share, with its bound. ttl, fresh, maxsize, max_bytes,
    live: as for `Cluster.cache`. cluster: its name, if the process has several open. Errors are
    raised and not kept. `async def` works too. Arguments are told apart by value; those that are no
    str, bytes or number by their pickle. The function is known by its module, name and code, and by
    what it encloses or defaults to when it is first called. As with `functools.lru_cache`, it has
    `cache_info()`, `cache_clear()` and `__wrapped__`.
    """
    if not isinstance(name, str):
        raise UsageError(f'write @memoize("name of a cache"), not memoize({name!r})')
    settings = {"maxsize": maxsize, "max_bytes": max_bytes, "live": live}
    return lambda function: _memoized(function, _Place(name, cluster, settings), ttl, fresh)


def _memoized(
    function: Callable[..., Any], place: _Place, ttl: float | None, fresh: float | None
) -> Callable[..., Any]:
    if getattr(function, "__qualname__", "<lambda>").endswith("<lambda>"):
        raise UsageError(
            "memoize knows functions by module and name, so that all processes mean the same: "
            f"define one by `def` in place of {function!r}"
        )
    calls, unique = Calls(), os.urandom(16).hex()
    at_hand = calls.found
    known: list[str] = []

    def prefix() -> str:
        if not known:  # not before the first call: what it encloses may be set after its `def`
            known.append(_identity(function, unique))
        return known[0]

    def called(*arguments: Any, **named: Any) -> Any:
        if not named and (found := at_hand(arguments)) is not _MISSING:
            return found
        return ask(arguments, named)

    def ask(arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        cache = place.open()
        key = _key(prefix(), arguments, named)
        found = cache.at_hand(key)
        if found is _MISSING:
            found = obtain(Request(cache, key, ttl, fresh), partial(function, *arguments, **named))
        if not named:
            calls.learn(cache, arguments, key)
        return found

    async def awaited(*arguments: Any, **named: Any) -> Any:
        key = _key(prefix(), arguments, named)
        cache = place.open()
        found = cache.at_hand(key)
        if found is _MISSING:
            call = partial(function, *arguments, **named)
            found = await obtain_async(Request(cache, key, ttl, fresh), call)
        return found

    def cache_info() -> CacheInfo:
        """Hits and misses of this function in this process; currsize is that of the cache."""
        return place.open().cache_info()

    def cache_clear() -> None:
        """Forgets the results of this function, in all processes; counts from zero here."""
        cache = place.open()
        cache.hits = cache.misses = 0
        cache.invalidate(*(key for key in cache.stored_keys() if str(key).startswith(prefix())))

    made = functools.wraps(function)(awaited if inspect.iscoroutinefunction(function) else called)
    made.cache_info = cache_info  # type: ignore[attr-defined]
    made.cache_clear = cache_clear  # type: ignore[attr-defined]
    return made
