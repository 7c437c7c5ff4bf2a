"""One load per key, whoever asks: the steps, apart from how one calls and waits.

The steps are a generator, so that functions and coroutines take the same ones. It yields LOAD, and
is sent what was loaded (NO_VALUE if there is nothing), or a version, and is to be resumed when
the key has another one, or after a moment.
"""

from __future__ import annotations

import contextlib
import time
import warnings
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._native.region import RegionCore
from dsm_native._native.waiting import wait_version
from dsm_native.cache.entry import (
    CHANGE,
    LOAD,
    NOTHING,
    PRESENT,
    UNKNOWN,
    Entry,
    absent,
    holder,
    look,
    stored,
)
from dsm_native.cache.keeping import drop, keep
from dsm_native.cache.storage import NO_VALUE
from dsm_native.exceptions import DSMError, StoreFullError, VersionConflictError
from dsm_native.objects.holders import watch_holder
from dsm_native.objects.shared_wait import wait_version_async

if TYPE_CHECKING:
    from dsm_native.cache.reading import CacheReader

_SLICE_S = 0.05  # for the case that nobody is left to tell of a holder's death

Lives = tuple[float | None, float | None]  # ttl and fresh; None: the cache's
Steps = Generator[int | None, Any, Any]

# What is being loaded around here: a load that asks for its own key must not wait for itself.
_around: ContextVar[tuple[tuple[str, str, Any], ...]] = ContextVar("around", default=())


def steps(cache: CacheReader, key: Any, lives: Lives) -> Steps:
    """Returns the value, or NO_VALUE; loads it if need be, and if nobody else does."""
    began = None
    while True:
        entry, version = look(cache, key)
        state, value, fresh, expires, holders = entry
        now = time.monotonic()
        usable = cache.usable(key, entry)
        if usable and (now < fresh or holders or cache.unsaved(key)):
            cache.hit(key)
            return value if state == PRESENT else NO_VALUE
        began = began or now
        if (
            any(one[0] == CHANGE for one in holders)
            or _name(cache, key) in _around.get()
            or (holders and now - began >= cache.load_timeout)
        ):
            return (yield None)  # for this caller only
        if holders:
            watch_holder(cache.handle, holders[0][1])
            yield version
            continue
        placeholder = (*(entry if usable else NOTHING)[:4], (holder(LOAD),))
        try:
            token = RegionCore.put(cache, key, placeholder, if_version=version)
        except VersionConflictError:
            continue
        except StoreFullError as error:
            return _unkept(error, (yield None))
        except BaseException:  # an interrupt, perhaps after the put
            _give_up(cache, key, placeholder)
            raise
        return (yield from _fill(cache, key, placeholder, token, lives))


def _fill(cache: CacheReader, key: Any, placeholder: Entry, token: int, lives: Lives) -> Steps:
    try:
        loaded = yield None
        fresh, expires = cache.times(*lives)
        made = (absent if loaded is NO_VALUE else partial(stored, loaded))(fresh, expires)
        try:
            keep(cache, key, made, token)
        except VersionConflictError:
            cache.refused += 1  # changed meanwhile: what was loaded may be old
        except StoreFullError as error:
            _give_up(cache, key, placeholder)
            return _unkept(error, loaded)
        return loaded
    except BaseException as error:
        _give_up(cache, key, placeholder)
        if placeholder[0] != UNKNOWN and isinstance(error, Exception):
            warnings.warn(f"{key!r} stays as it was: {error!r}", RuntimeWarning, stacklevel=4)
            return placeholder[1] if placeholder[0] == PRESENT else NO_VALUE
        raise


def _give_up(cache: CacheReader, key: Any, placeholder: Entry) -> None:
    """The key as it was before the placeholder, if that is still there."""
    with contextlib.suppress(DSMError):
        entry, version = look(cache, key)
        if entry[4] == placeholder[4]:
            if placeholder[0] == UNKNOWN:
                drop(cache, key, version)
            else:
                RegionCore.put(cache, key, (*placeholder[:4], ()), if_version=version)


def _unkept(error: Exception, loaded: Any) -> Any:
    warnings.warn(f"the cache keeps nothing new: {error}", RuntimeWarning, stacklevel=4)
    return loaded


def _name(cache: CacheReader, key: Any) -> tuple[str, str, Any]:
    return cache.handle.name, cache.name, key


def obtain(
    cache: CacheReader,
    key: Any,
    load: Callable[[], Any],
    ttl: float | None = None,
    fresh: float | None = None,
) -> Any:
    """Takes the steps; load() is called, and waits block, without any lock."""
    taken = steps(cache, key, (ttl, fresh))
    try:
        wanted = next(taken)
        while True:
            if wanted is None:
                cache.misses += 1
                around = _around.set((*_around.get(), _name(cache, key)))
                try:
                    loaded = load()
                except BaseException as error:
                    wanted = taken.throw(error)
                else:
                    wanted = taken.send(loaded)
                finally:
                    _around.reset(around)
            else:
                wait_version(cache, key, wanted, _SLICE_S, True)
                wanted = next(taken)
    except StopIteration as end:
        return end.value


def obtain_many(
    cache: CacheReader, keys: Iterable[Any], load: Callable[[list[Any]], Mapping[Any, Any]]
) -> dict[Any, Any]:
    """One load for all of the keys that nobody else loads; the others are left out, since who
    holds a key must wait for nobody."""
    found, ours = {}, {}
    with contextlib.ExitStack() as stack:
        for key in keys:
            taken = stack.enter_context(contextlib.closing(steps(cache, key, (None, None))))
            try:
                if next(taken) is None:
                    ours[key] = taken
            except StopIteration as end:
                found[key] = end.value
        cache.misses += len(ours)
        names = (_name(cache, key) for key in ours)
        stack.callback(_around.reset, _around.set((*_around.get(), *names)))
        failure = None
        try:
            loaded = load(list(ours)) if ours else {}
        except Exception as error:
            failure = error
        for key, taken in ours.items():
            try:
                taken.send(loaded.get(key, NO_VALUE)) if failure is None else taken.throw(failure)
            except StopIteration as end:
                found[key] = end.value
    return found


async def obtain_async(
    cache: CacheReader,
    key: Any,
    load: Callable[[], Awaitable[Any]],
    ttl: float | None = None,
    fresh: float | None = None,
) -> Any:
    """As `obtain`, in an event loop, whose other tasks go on."""
    taken = steps(cache, key, (ttl, fresh))
    try:
        wanted = next(taken)
        while True:
            if wanted is None:
                cache.misses += 1
                around = _around.set((*_around.get(), _name(cache, key)))
                try:
                    loaded = await load()
                except BaseException as error:
                    wanted = taken.throw(error)
                else:
                    wanted = taken.send(loaded)
                finally:
                    _around.reset(around)
            else:
                await wait_version_async(cache, key, wanted, _SLICE_S)
                wanted = next(taken)
    except StopIteration as end:
        return end.value
