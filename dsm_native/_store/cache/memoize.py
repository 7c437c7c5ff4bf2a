"""`memoize`: the results of a function, computed once for all processes.

The decorator runs when a module is imported, which may be before a cluster exists. The cache is
therefore opened at the first call.

A key has the function's name, a *variant* and the arguments. The variant is a hash of the
fingerprint and the closure. It is recorded in the cluster before its first use, so an invalidation
can reach all.

A hit only checks that the named parts are the same objects. A miss also hashes their contents,
before and after the call, so that no result is stored under the key of other data.

A saved task holds the wrapper's code by value, so what it calls must keep its parameters. That of
release 0.8.0 also calls `_key`, and that of 0.10.0 reads `unloaded`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from functools import partial
from posix import urandom
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, overload

from dsm_native._base.validation import check_name
from dsm_native._base.value_digest import CACHED, ByValue, digest_value, name_definition
from dsm_native._native.caches.cache import Calls, Omitted, Parameters, call_key
from dsm_native._native.frozen.frozen import View
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._native.regions.reader import missing
from dsm_native._store import attached
from dsm_native._store.cache.cache import Cache, CacheInfo
from dsm_native._store.cache.equal_calls import Call, are_simple, list_spellings
from dsm_native._store.cache.guards import Guard, OutdatedError, UnkeyedError
from dsm_native._store.cache.loading import Request, obtain_async
from dsm_native._store.cache.opening import open_cache
from dsm_native._store.cache.settings import CacheSettings, check_cache_name, optional_seconds
from dsm_native._store.cache.variants import add_note, has_note, list_variants, record_variant
from dsm_native._stored import stably_named
from dsm_native._values.fingerprints.bytecode import summarize
from dsm_native._values.fingerprints.contents import MEMOIZED_VERSION
from dsm_native._values.fingerprints.fingerprint import Fingerprint
from dsm_native._values.fingerprints.paths import is_definition
from dsm_native._values.fingerprints.program import is_deferred, is_lazy_settings
from dsm_native.exceptions import (
    ArgumentTypeError,
    ClusterNotFoundError,
    KeyTypeError,
    UsageError,
)

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

# Types whose values are equal only if their reprs are.
_PLAIN = frozenset({str, int, bytes, float, bool, type(None), Omitted})
_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_FORWARDING = [inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD]
_WRITTEN_MAX = 240  # the most characters in a call's key
_DEFINITIONS_MAX = 256  # whose fingerprints a process retains for arguments
_OBJECTS = "objects"  # the note that a call has had arguments that are not simple
_MISSING: Any = missing()


@stably_named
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


class _ByClosure(ByValue):
    """Gives functions equal pickles if they have the same names, closures and defaults."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.seen: list[FunctionType] = []

    def persistent_id(self, value: Any) -> Any:
        if (kind := type(value)) in _PLAIN:
            return None
        if is_deferred(kind) and not (issubclass(kind, View) or is_lazy_settings(kind)):
            raise TypeError("the pickle of a lazy object may run a query")
        if isinstance(value, ModuleType):
            return value.__name__
        if isinstance(value, _LOCKS):  # results do not depend on which object it is
            return "lock"
        if not isinstance(value, FunctionType):
            return super().persistent_id(value)
        if value.__globals__.get("__name__") == __name__:  # it is memoized itself
            return (vars(value).get("__wrapped__"),)
        if value in self.seen:
            return self.seen.index(value)
        self.seen.append(value)
        bound = [value.__defaults__, value.__kwdefaults__]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # an empty cell
                bound.append(cell.cell_contents)
        code = summarize(value.__code__).digest if value.__name__ == "<lambda>" else None
        return name_definition(value), code, bound


def _key(
    prefix: str,
    arguments: tuple[Any, ...],
    named: dict[str, Any],
    definitions: dict[Any, None] | None = None,
) -> str:
    """Return the call as one would write it, with a digest for unusual or long arguments."""
    return call_key(prefix, arguments, named) or _write_key(prefix, arguments, named, definitions)


def _write_key(
    prefix: str,
    arguments: tuple[Any, ...],
    named: dict[str, Any],
    definitions: dict[Any, None] | None,
) -> str:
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
        call = arguments, sorted(named.items())
        return f"{prefix}(#{digest_value(call, {} if definitions is None else definitions)})"
    except Exception as error:
        raise KeyTypeError(
            f"cannot memoize a call of {prefix.partition('@')[0]}: its arguments must be picklable "
            "to be compared; pass key= to leave out the others"
        ) from error


@stably_named
def _identity(function: Callable[..., Any], variant: str) -> str:
    """Return the start of a function's keys."""
    return f"{name_definition(function)}@{variant}"


def _read_parameters(function: Callable[..., Any]) -> Parameters:
    """Return how to bind a call.

    A decorator may add arguments of its own, so the defaults of the function below it do not apply.
    """
    try:
        signature = inspect.signature(function, follow_wrapped=type(function) is CACHED)
        is_certain = [it.kind for it in signature.parameters.values()] != _FORWARDING
        parameters = (signature if is_certain else inspect.signature(function)).parameters.values()
    except (TypeError, ValueError):  # some built-in functions have none
        return Parameters((), 0, 0, (), ())
    named = [it for it in parameters if it.kind not in _FORWARDING]
    defaults = [
        _MISSING if it.default is it.empty or not is_certain else it.default for it in named
    ]
    return Parameters(
        tuple(it.name for it in named),
        sum(it.kind is it.POSITIONAL_ONLY for it in named),
        sum(it.kind is not it.KEYWORD_ONLY for it in named),
        tuple(defaults),
        tuple(repr(it) if _is_literal(it) else None for it in defaults),
    )


def _is_literal(value: Any) -> bool:
    return all(map(_is_literal, value)) if type(value) is tuple else type(value) in _PLAIN


class _Keys:
    """Computes the keys of a function in one cache, for as long as its guard is current.

    Any thread may use it. A race only repeats work.
    """

    unloaded = True  # so the wrapper of release 0.10.0 calls `obtain`

    def __init__(self, subject: _Subject, cache: Cache[str, Any]) -> None:
        self._subject, self.cache = subject, cache
        self.parameters = _read_parameters(subject.function)
        has_code = subject.version is None
        roots = (subject.function, subject.key) if has_code else ()
        self._name = name_definition(subject.function)
        self.guard = Guard((code := Fingerprint(*roots, may_skip=True)).watch)
        variant = self._create_variant(subject.version, has_code and code.digest)
        is_builtin = inspect.isbuiltin(subject.function) and is_definition(subject.function)
        if is_builtin and has_code and subject.key is None:  # it reaches no code and no data
            variant = subject.closure
        recorded = self._record(self._check_sources(variant, code))
        self._has_objects = False  # whether this process has added that note
        self.prefix = recorded or _identity(subject.function, variant)
        self.is_recorded = recorded is not None
        self._start, self._normalize = self.prefix, self.parameters.normalize
        if (key := subject.key) is not None:
            self._start += ":"
            self._normalize = lambda arguments, named: ((key(*arguments, **named),), {})
        self.is_bound = False  # whether the native path uses these keys and bindings
        # By the functions and classes among the arguments: the prefix, and their guard.
        self._extended: dict[tuple[Any, ...], tuple[str, Guard]] = {}
        self._guards: dict[str, Guard] = {}  # the last one that was used for each of those prefixes

    @property
    def bindings(self) -> Any:
        """The check of a hit."""
        return self.guard.bindings

    def _create_variant(self, *parts: object) -> str:
        return digest_value(ascii((self._subject.closure, *parts)), {})

    def _check_sources(self, variant: str, code: Fingerprint) -> str:
        """Set a variant apart if a model's source may be newer than the class that was loaded.

        That is unnecessary if this program has had the same variant before the file was written.
        """
        if not (paths := [*code.source_files]):
            return variant
        from dsm_native._values.fingerprints.old_code import identify_loaders

        program, loader = identify_loaders(paths)
        note = self._create_variant(variant, program)
        if loader is None:
            add_note(self.cache, f"{self._name}@", note)
        elif not has_note(self.cache, f"{self._name}@", note):
            return self._create_variant(variant, loader)
        return variant

    def _record(self, variant: str) -> str | None:
        """Return the start of a variant's keys, or None if the store is full."""
        is_recorded = record_variant(self.cache, self._name, variant)
        return _identity(self._subject.function, variant) if is_recorded else None

    def find(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> str | None:
        """Return the key of a call, or None if the cluster has no space to record its variant."""
        arguments, named = self._normalize(arguments, named)
        if self.is_recorded and (simple := call_key(self._start, arguments, named)):
            return simple
        definitions: dict[Any, None] = {}
        key = _write_key(self._start, arguments, named, definitions)
        values = (*arguments, *named.values()) if named else arguments
        if not (self._has_objects or are_simple(values)):
            self._has_objects = add_note(self.cache, self._name, _OBJECTS)
            if not self._has_objects:
                return None
        if not definitions or self._subject.version is not None:
            return key if self.is_recorded else None
        known = self._extended.get(found := tuple(definitions))
        if not (known and known[1].is_current()) and not (known := self._extend(found)):
            return None
        prefix, self._guards[known[0]] = known
        return prefix + key[len(prefix) :]

    def _extend(self, definitions: tuple[Any, ...]) -> tuple[str, Guard] | None:
        package = str(self._subject.function.__module__).partition(".")[0]
        ordered = sorted(definitions, key=name_definition)  # they may come from a set
        code = Fingerprint(*ordered, package=package, may_skip=True)
        variant = self._check_sources(self._create_variant(self.prefix, code.digest), code)
        if (prefix := self._record(variant)) is None:
            return None
        if max(len(self._extended), len(self._guards)) >= _DEFINITIONS_MAX:
            self._extended, self._guards = {}, {}
        known = self._extended[definitions] = prefix, Guard(code.watch)
        return known

    def _list_guards(self, key: str) -> list[Guard]:
        if (prefix := key[: len(self.prefix)]) == self.prefix:
            return [self.guard]
        if (guard := self._guards.get(prefix)) is None:
            raise OutdatedError
        return [self.guard, guard]

    def obtain(self, key: str, arguments: tuple[Any, ...], named: Any, *times: Any) -> Any:
        """Return the result of a call, under a new key if its miss finds other data."""
        keys, function = self, self._subject.function
        while True:
            try:
                call: Any = function
                for guard in keys._list_guards(key):
                    call = partial(guard.call, guard.is_new, call)
                return keys.cache._get_or_call(key, call, arguments, named, *times)
            except UnkeyedError as error:
                return error.args[0]
            except OutdatedError:
                self._subject.repeated += 1
                keys = self._subject.get_keys(self.cache)
            if not (key := keys.find(arguments, named) or ""):
                return function(*arguments, **named)

    async def obtain_async(self, request: Request, call: partial[Any]) -> Any:
        """Return the result of a call of an `async def` that has missed, as `obtain` does."""
        keys = self
        while True:
            try:
                guarded = call
                for guard in keys._list_guards(request.key):
                    guarded = partial(guard.call_async, guard.is_new, guarded)
                return await obtain_async(request, guarded)
            except UnkeyedError as error:
                return error.args[0]
            except OutdatedError:
                self._subject.repeated += 1
                keys = self._subject.get_keys(self.cache)
            if (key := keys.find(call.args, call.keywords)) is None:
                return await call()
            request = Request(self.cache, key, *request.lifetimes)

    def list_all(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> list[str]:
        """Return the keys that a call with equal arguments may have, under every variant."""
        start, length = f"{self._name}@", len(self.prefix)
        if (spellings := self._list_spellings(arguments, named)) is None:
            return [*self.cache._stored_keys(start)]
        calls = {_key(self._start, *it)[length:] for it in spellings}
        has_objects = has_note(self.cache, self._name, _OBJECTS)
        if not has_objects and (variants := list_variants(self.cache, self._name)) is not None:
            return [f"{start}{variant}{call}" for variant in variants for call in calls]
        digested = f"{self._start[length:]}(#"
        return [
            key
            for key in self.cache._stored_keys(start)
            if key[length:] in calls or (has_objects and key.startswith(digested, length))
        ]

    def _list_spellings(self, arguments: tuple[Any, ...], named: Any) -> list[Call] | None:
        """Return the normalized calls that equal this one, or None if any call may."""
        call = self._normalize(arguments, named)
        if not are_simple((*call[0], *call[1].values())):
            return None
        if self._subject.key is not None:
            return list_spellings(*call)
        with contextlib.suppress(TypeError, ValueError):  # a call may also spell out a default
            signature = inspect.signature(self._subject.function, follow_wrapped=False)
            (bound := signature.bind(*arguments, **named)).apply_defaults()
            arguments, named = bound.args, bound.kwargs
        spellings = list_spellings(arguments, named)
        return spellings and [call, *(self._normalize(*it) for it in spellings)]


@stably_named
class _Subject:
    """A memoized function with its settings. Saved tasks hold its attributes, except two."""

    keys: _Keys | None = None
    repeated = 0  # the misses that have found other data, and so have started again

    def __init__(
        self, function: Callable[..., Any], key: Callable[..., Any] | None, version: str | None
    ) -> None:
        self.function, self.key, self.version = function, key, version
        self.unique, self.closure = urandom(16).hex(), ""

    def __getstate__(self) -> dict[str, Any]:
        return {
            name: value for name, value in vars(self).items() if name not in ("keys", "repeated")
        }

    def get_keys(self, cache: Cache[str, Any]) -> _Keys:
        """Return the keys for the code that a call would run now."""
        keys = self.keys
        if keys and keys.cache is cache and keys.is_recorded:
            if keys.guard.bindings.are_current():
                keys.guard.is_new = False
                return keys
            if keys.guard.is_current():
                keys.is_bound = False
                return keys
        # This waits for the first call, because the closure may be set after the `def`.
        self.closure = self.closure or self._digest_closure() or self.unique
        keys = self.keys = _Keys(self, cache)
        return keys

    def clear(self, cache: Cache[str, Any]) -> None:
        """Drop all results, and have the next call take a new fingerprint."""
        cache._reset_counts()
        self.repeated = 0
        if keys := self.keys:
            keys.guard.expire()
        cache.invalidate(*cache._stored_keys(_identity(self.function, "")))

    def _digest_closure(self) -> str | None:
        """Functions of one `def` differ in their closures and defaults, and methods in objects."""
        plain = inspect.unwrap(
            self.function, stop=lambda it: inspect.isfunction(it) or inspect.ismethod(it)
        )
        try:
            return digest_value(plain, {}, _ByClosure)
        except Exception:  # so only the copies of this function share its results
            return None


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
        """Drop all results of this function in all processes, and reset this process's counts.

        This process also takes the fingerprint again, so it notices every change of its data.
        """

    def cache_invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Drop the results for equal arguments in all processes, whatever code has computed them.

        An object such as a model may equal any argument, so it drops all results of the function.
        """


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
    version: str | None = None,
    cluster: str | ClusterLike | None = None,
) -> Decorator:
    """Return a decorator that runs a function once per arguments, across all processes.

    ::

        @dsm.memoize("prices", ttl=300)
        def prices(day): ...

    It works on `async def` too. Errors are raised and not cached. Strings, bytes and numbers are
    compared by value, and other arguments by their pickle. A result belongs to the code that has
    computed it: the function, and all code and data that it reaches by name.

    The decorated function has `cache_info()`, `cache_clear()` and `__wrapped__`, as with
    `functools.lru_cache`. Its `cache_invalidate(*args, **kwargs)` drops the results of equal calls.

    Args:
        name: The name of the cache. Functions may share a cache and its bound.
        ttl: Seconds until a result expires. Defaults to never.
        fresh: Seconds after which one caller recomputes a result while the others get the old one.
        maxsize: The most results that the cache holds.
        max_bytes: The most bytes that the cache holds, as a number or a string such as "256M".
        live: Whether each process returns the same object until the result changes.
        key: Called with the function's arguments. Its result identifies the call in their place,
            so it can leave out arguments such as a connection.
        version: A string that stands for the code and the settings. Results then outlast every
            edit, until you change the string.
        cluster: The cluster or its name. A process that has not opened it, such as a spawned
            worker, attaches at the first call. Defaults to the only open cluster.

    Raises:
        UsageError: If a setting is invalid, or the function is a lambda or has no name.
    """
    if not isinstance(name, str):
        raise UsageError(f'write @memoize("name of a cache"), not memoize({name!r})')
    if key is not None and not callable(key):
        raise UsageError(f"key must be a function of the memoized arguments, not {key!r}")
    if version is not None and not isinstance(version, str):
        raise ArgumentTypeError(f"version must be a str or None, not {version!r}")
    settings: dict[str, Any] = {"maxsize": maxsize, "max_bytes": max_bytes, "live": live}
    place = (
        check_cache_name(name),
        None if cluster is None else check_name(cluster),
        CacheSettings(**settings).validated(),
    )
    optional_seconds("ttl", ttl)
    optional_seconds("fresh", fresh)
    return lambda function: _memoized(function, _Place(*place), ttl, fresh, key, version)


def _memoized(
    function: Callable[..., Any],
    place: _Place,
    ttl: Duration | None,
    fresh: Duration | None,
    key_function: Callable[..., Any] | None,
    version: str | None,
) -> Any:
    if getattr(function, "__qualname__", "<lambda>").endswith("<lambda>"):
        raise UsageError(
            f"cannot memoize {function!r}: processes identify a function by its module and name; "
            "define it with `def`"
        )
    calls, subject = Calls(), _Subject(function, key_function, version and str.__str__(version))
    call_natively = calls.call

    def called(*arguments: Any, **named: Any) -> Any:
        try:
            if (found := call_natively(arguments, named)) is not _MISSING:
                return found
        except UnkeyedError as error:
            return error.args[0]
        except OutdatedError:
            subject.repeated += 1
        keys = subject.get_keys(cache := place.open())
        if not keys.is_bound and keys.is_recorded:
            keys.is_bound, guarded = True, partial(keys.guard.call, False, function)
            calls.bind(cache, keys.prefix, guarded, ttl, fresh, keys.parameters, keys.bindings)
        if (key := keys.find(arguments, named)) is None:
            return function(*arguments, **named)
        found = cache._cached(key)
        return keys.obtain(key, arguments, named, ttl, fresh) if found is _MISSING else found

    def keyed(*arguments: Any, **named: Any) -> Any:  # `key=` has no native path
        keys = subject.get_keys(cache := place.open())
        if (key := keys.find(arguments, named)) is None:
            return function(*arguments, **named)
        found = cache._cached(key)
        return keys.obtain(key, arguments, named, ttl, fresh) if found is _MISSING else found

    async def awaited(*arguments: Any, **named: Any) -> Any:
        keys = subject.get_keys(cache := place.open())
        if (key := keys.find(arguments, named)) is None:
            return await function(*arguments, **named)
        found = cache._cached(key)
        if found is _MISSING:
            call = partial(function, *arguments, **named)
            found = await keys.obtain_async(Request(cache, key, ttl, fresh), call)
        return found

    def cache_info() -> CacheInfo:
        info = place.open().cache_info()
        return info._replace(misses=max(info.misses - subject.repeated, 0))

    def cache_clear() -> None:
        subject.clear(place.open())

    def cache_invalidate(*arguments: Any, **named: Any) -> None:
        cache = place.open()
        cache.invalidate(*subject.get_keys(cache).list_all(arguments, named))

    plain = called if key_function is None else keyed
    wrapper = functools.wraps(function)(awaited if inspect.iscoroutinefunction(function) else plain)
    if version is not None:
        setattr(wrapper, MEMOIZED_VERSION, subject.version)
    for method in (cache_info, cache_clear, cache_invalidate):
        method.__doc__ = getattr(Memoized, method.__name__).__doc__
        setattr(wrapper, method.__name__, method)
    return wrapper
