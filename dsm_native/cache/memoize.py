"""`memoize`: results of a function, computed once for all processes.

The decorator runs when a module is imported, which may be before there is a cluster: the cache is
looked for when the function is called.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import io
import pickle
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native import attached
from dsm_native._native.near import Calls
from dsm_native._native.reader import missing
from dsm_native.cache.cache import Cache, CacheInfo
from dsm_native.cache.loading import obtain, obtain_async
from dsm_native.cache.opening import open_cache
from dsm_native.exceptions import KeyTypeError, UsageError

_PLAIN = (str, int, bytes, float, bool, type(None))  # equal only if they are written alike
_WRITTEN_MAX = 200  # characters of a call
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


def _digest(value: Any) -> str:
    file = io.BytesIO()
    pickler = _ByValue(file, 4)  # 5 tells arrays that are read-only from others
    pickler.fast = True
    try:
        pickler.dump(value)
    except (ValueError, RecursionError):  # it contains itself
        file = io.BytesIO(pickle.dumps(value, 4))
    return hashlib.blake2b(file.getbuffer(), digest_size=16).hexdigest()


def _key(prefix: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
    """The call as one would write it; in place of odd or long arguments a digest."""
    for one in (*arguments, *named.values()) if named else arguments:
        if type(one) not in _PLAIN:
            break
    else:
        text = f"{prefix}{arguments}{sorted(named.items()) if named else ''}"
        if len(text) <= _WRITTEN_MAX:
            return text
    try:
        return f"{prefix}(#{_digest((arguments, sorted(named.items())))})"
    except Exception as error:
        raise KeyTypeError(f"{prefix}: arguments must be picklable to be told apart") from error


def _identity(function: Callable[..., Any]) -> str:
    """By which all processes know the function. Those that one `def` makes differ in the plain
    values that they enclose or default to, and methods in their objects."""
    named = getattr(function, "__qualname__", "<lambda>")
    if named.endswith("<lambda>"):
        raise UsageError(
            "memoize knows functions by module and name, so that all processes mean the same: "
            f"define one by `def` in place of {function!r}"
        )
    module = "__main__" if function.__module__ == "__mp_main__" else function.__module__
    inner = inspect.unwrap(function)
    bound = [*(getattr(inner, "__defaults__", None) or ())]
    bound += (getattr(inner, "__kwdefaults__", None) or {}).values()
    for cell in getattr(inner, "__closure__", None) or ():
        with contextlib.suppress(ValueError):  # empty as yet
            bound.append(cell.cell_contents)
    bound = [one for one in bound if type(one) in _PLAIN]
    if inspect.ismethod(function):
        bound.append(function.__self__)
    return _key(f"{module}.{named} of ", tuple(bound), {}) if bound else f"{module}.{named}"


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
    str, bytes or number by their pickle. The function is known by its module and name, and by the
    numbers and texts that it encloses. As with `functools.lru_cache`, it has
    `cache_info()`, `cache_clear()` and `__wrapped__`.
    """
    if not isinstance(name, str):
        raise UsageError(f'write @memoize("name of a cache"), not memoize({name!r})')
    settings = {"maxsize": maxsize, "max_bytes": max_bytes, "live": live}
    return lambda function: _memoized(function, _Place(name, cluster, settings), ttl, fresh)


def _memoized(
    function: Callable[..., Any], place: _Place, ttl: float | None, fresh: float | None
) -> Callable[..., Any]:
    prefix = _identity(function)
    calls = Calls()
    at_hand = calls.found

    def called(*arguments: Any, **named: Any) -> Any:
        if not named and (found := at_hand(arguments)) is not _MISSING:
            return found
        return ask(arguments, named)

    def ask(arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        cache = place.open()
        key = _key(prefix, arguments, named)
        found = cache.at_hand(key)
        if found is _MISSING:
            found = obtain(cache, key, partial(function, *arguments, **named), ttl, fresh)
        if not named:
            calls.learn(cache, arguments, key)
        return found

    async def awaited(*arguments: Any, **named: Any) -> Any:
        key = _key(prefix, arguments, named)
        cache = place.open()
        found = cache.at_hand(key)
        if found is _MISSING:
            call = partial(function, *arguments, **named)
            found = await obtain_async(cache, key, call, ttl, fresh)
        return found

    def cache_info() -> CacheInfo:
        """Hits and misses of this function in this process; currsize is that of the cache."""
        return place.open().cache_info()

    def cache_clear() -> None:
        """Forgets the results of this function, in all processes; counts from zero here."""
        cache = place.open()
        cache.hits = cache.misses = 0
        cache.invalidate(*(key for key in cache.stored_keys() if str(key).startswith(prefix + "(")))

    made = functools.wraps(function)(awaited if inspect.iscoroutinefunction(function) else called)
    made.cache_info = cache_info  # type: ignore[attr-defined]
    made.cache_clear = cache_clear  # type: ignore[attr-defined]
    return made
