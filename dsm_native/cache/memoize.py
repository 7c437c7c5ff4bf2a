"""`memoize`: the results of a function, computed once for all processes.

The decorator runs when a module is imported, which may be before a cluster exists. The cache is
therefore opened at the first call.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import pickle
import threading
import warnings
from collections.abc import Callable
from functools import partial
from posix import urandom
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, overload

from dsm_native import attached
from dsm_native._base.validation import check_name
from dsm_native._native.caches.cache import Calls, call_key
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._native.regions.reader import missing
from dsm_native.cache.cache import Cache, CacheInfo
from dsm_native.cache.loading import Request, obtain_async
from dsm_native.cache.opening import open_cache
from dsm_native.cache.settings import CacheSettings, check_cache_name, optional_seconds
from dsm_native.exceptions import ClusterNotFoundError, KeyTypeError, UsageError

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

# Types whose values are equal only if their reprs are.
_PLAIN = (str, int, bytes, float, bool, type(None))
_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_FROZEN_MODULE = "dsm_native._native.frozen.frozen"
_WRITTEN_MAX = 240  # the most characters in a call's key
_MISSING: Any = missing()


class _Place:
    """The cache of one function, opened on demand."""

    def __init__(self, name: str, cluster: str | None, settings: CacheSettings) -> None:
        self.name, self.cluster, self.settings = name, cluster, settings
        self.cache: Cache[str, Any] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Place, (self.name, self.cluster, self.settings)

    def open(self) -> Cache[str, Any]:
        if self.cache is None or self.cache._handle.closed:
            self.cache = open_cache(self._find_cluster()._handle, self.name, self.settings)
        return self.cache

    def _find_cluster(self) -> ClusterLike:
        """Attach to a named cluster that this process has not opened, as a worker must."""
        try:
            return attached.only(self.cluster, f"memoize({self.name!r})")
        except UsageError:
            if self.cluster is None:
                raise
        try:
            return attached.keep(attached.reattach(self.cluster))
        except ClusterNotFoundError as error:
            raise UsageError(
                f"memoize({self.name!r}) cannot use cluster {self.cluster!r}: it is not running "
                f"on this host; call dsm.open({self.cluster!r}) first"
            ) from error


class _ByValue(pickle.Pickler):
    """Gives equal arguments equal pickles, regardless of hash seed and object identity."""

    def persistent_id(self, value: Any) -> Any:
        if type(value) in (set, frozenset):
            return type(value).__name__, *sorted(map(_digest, value))
        if type(value).__module__ == _FROZEN_MODULE and hasattr(value, "copy"):
            return (value.copy(),)  # the pickle of a frozen container has a random seed
        return None


class _ByDefinition(_ByValue):
    """Gives equal functions equal pickles, including their closures and defaults."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.seen: list[FunctionType] = []

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            return value.__name__
        if isinstance(value, _LOCKS):  # results do not depend on which object it is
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
            with contextlib.suppress(ValueError):  # an empty cell
                bound.append(cell.cell_contents)
        return _name(value), bound


def _digest(value: Any, by: type[_ByValue] = _ByValue, fast: bool = True) -> str:
    digest = hashlib.blake2b(digest_size=16)
    # Protocol 5 would distinguish read-only arrays.
    pickler = by(SimpleNamespace(write=digest.update), 4)
    pickler.fast = fast
    try:
        pickler.dump(value)
    except (ValueError, RecursionError):  # it contains itself
        if not fast:
            raise
        return _digest(value, by, False)
    return digest.hexdigest()


def _key(prefix: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
    """Return the call as one would write it, with a digest for unusual or long arguments."""
    if simple := call_key(prefix, arguments, named):
        return simple
    for one in (*arguments, *named.values()) if named else arguments:
        if type(one) not in _PLAIN:
            break
    else:
        try:
            text = f"{prefix}{arguments}{sorted(named.items()) if named else ''}"
            if len(text) <= _WRITTEN_MAX:
                return text
        except ValueError:  # an int with too many digits to format
            pass
    try:
        return f"{prefix}(#{_digest((arguments, sorted(named.items())))})"
    except Exception as error:
        raise KeyTypeError(
            f"cannot memoize a call of {prefix}: its arguments must be picklable to be compared; "
            f"pass key= to leave out the others"
        ) from error


def _name(function: Callable[..., Any]) -> str:
    module = "__main__" if function.__module__ == "__mp_main__" else function.__module__
    return f"{module}.{function.__qualname__}"


def _identity(function: Callable[..., Any], otherwise: str) -> str:
    """Return the name by which all processes know the function.

    Functions of one `def` differ in their closures and defaults, and methods in their objects.
    """
    plain = inspect.unwrap(function, stop=lambda f: inspect.isfunction(f) or inspect.ismethod(f))
    try:
        return f"{_name(function)}@{_digest(plain, _ByDefinition)}"
    except Exception as error:
        warnings.warn(
            f"memoize cannot compare the closure of {_name(function)} ({error}), so other "
            "processes that define it will not share its results; make that object a global",
            RuntimeWarning,
            stacklevel=2,
        )
        return f"{_name(function)}@{otherwise}"


class Memoized(Protocol[P, R_co]):
    """A memoized function. At run time it is an ordinary function with these attributes."""

    __name__: str
    __qualname__: str

    if TYPE_CHECKING:  # `inspect.getsource` would follow the property

        @property
        def __wrapped__(self) -> Callable[P, R_co]: ...

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Return the cached result, or compute it."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Memoized[P, R_co]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Memoized[..., R_co]: ...

    def cache_info(self) -> CacheInfo:
        """Return this function's hits and misses in this process, and the size of the cache."""

    def cache_clear(self) -> None:
        """Drop all results of this function in all processes, and reset this process's counts."""

    def cache_invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Drop the result for these arguments in all processes. Pass them as in the call."""


class Decorator(Protocol):
    """The result of `memoize(...)`."""

    def __call__(self, function: Callable[P, R], /) -> Memoized[P, R]:
        """Memoize the function."""


def memoize(
    name: str,
    *,
    ttl: Duration | None = None,
    fresh: Duration | None = None,
    maxsize: Count | None = None,
    max_bytes: Size | None = None,
    live: bool = False,
    key: Callable[..., Any] | None = None,
    cluster: str | ClusterLike | None = None,
) -> Decorator:
    """Return a decorator that runs a function once per arguments, across all processes.

    ::

        @dsm.memoize("prices", ttl=300)
        def prices(day): ...

    It works on `async def` too. Errors are raised and not cached. Strings, bytes and numbers are
    compared by value, and other arguments by their pickle. A function is identified by its module,
    name and code, and by its closure and defaults at the first call.

    The decorated function has `cache_info()`, `cache_clear()` and `__wrapped__`, as with
    `functools.lru_cache`. Its `cache_invalidate(*args, **kwargs)` drops one result.

    Args:
        name: The name of the cache. Functions may share a cache and its bound.
        ttl: Seconds until a result expires. Defaults to never.
        fresh: Seconds after which one caller recomputes a result while the others get the old one.
        maxsize: The most results that the cache holds.
        max_bytes: The most bytes that the cache holds, as a number or a string such as "256M".
        live: Whether each process returns the same object until the result changes.
        key: Called with the function's arguments. Its result identifies the call in their place,
            so it can leave out arguments such as a connection.
        cluster: The cluster or its name. A process that has not opened it, such as a spawned
            worker, attaches at the first call. Defaults to the only open cluster.

    Raises:
        UsageError: If a setting is invalid, or the function is a lambda or has no name.
    """
    if not isinstance(name, str):
        raise UsageError(f'write @memoize("name of a cache"), not memoize({name!r})')
    if key is not None and not callable(key):
        raise UsageError(f"key must be a function of the memoized arguments, not {key!r}")
    settings: dict[str, Any] = {"maxsize": maxsize, "max_bytes": max_bytes, "live": live}
    place = (
        check_cache_name(name),
        None if cluster is None else check_name(cluster),
        CacheSettings(**settings).validated(),
    )
    optional_seconds("ttl", ttl)
    optional_seconds("fresh", fresh)
    return lambda function: _memoized(function, _Place(*place), ttl, fresh, key)


def _memoized(
    function: Callable[..., Any],
    place: _Place,
    ttl: Duration | None,
    fresh: Duration | None,
    key_function: Callable[..., Any] | None,
) -> Any:
    if getattr(function, "__qualname__", "<lambda>").endswith("<lambda>"):
        raise UsageError(
            f"cannot memoize {function!r}: processes identify a function by its module and name; "
            "define it with `def`"
        )
    calls, unique = Calls(), urandom(16).hex()
    call_natively = calls.call
    known: list[str] = []

    def prefix() -> str:
        if not known:  # wait for the first call, because the closure may be set after the `def`
            known.append(_identity(function, unique))
        return known[0]

    def key_of(arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
        if key_function is not None:
            return _key(f"{prefix()}:", (key_function(*arguments, **named),), {})
        return _key(prefix(), arguments, named)

    def called(*arguments: Any, **named: Any) -> Any:
        if (found := call_natively(arguments, named)) is not _MISSING:
            return found
        cache, key = place.open(), key_of(arguments, named)
        if key_function is None:
            calls.bind(cache, known[0], function, ttl, fresh)
        return cache._get_or_call(key, function, arguments, named, ttl, fresh)

    async def awaited(*arguments: Any, **named: Any) -> Any:
        cache, key = place.open(), key_of(arguments, named)
        found = cache._cached(key)
        if found is _MISSING:
            call = partial(function, *arguments, **named)
            found = await obtain_async(Request(cache, key, ttl, fresh), call)
        return found

    def cache_info() -> CacheInfo:
        return place.open().cache_info()

    def cache_clear() -> None:
        cache = place.open()
        cache._reset_counts()
        cache.invalidate(*(key for key in cache._stored_keys() if str(key).startswith(prefix())))

    def cache_invalidate(*arguments: Any, **named: Any) -> None:
        place.open().invalidate(key_of(arguments, named))

    wrapper = functools.wraps(function)(
        awaited if inspect.iscoroutinefunction(function) else called
    )
    for method in (cache_info, cache_clear, cache_invalidate):
        method.__doc__ = getattr(Memoized, method.__name__).__doc__
        setattr(wrapper, method.__name__, method)
    return wrapper
