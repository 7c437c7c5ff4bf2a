"""One load per key, whoever asks: a function, a coroutine, or somebody who wants many keys.

Who finds no value puts a placeholder, and the others wait for that to change. However the call
ends, the placeholder goes: as long as its process lives, nobody else would remove it.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from dsm_native._native.region import RegionCore
from dsm_native.cache.entry import (
    CHANGE,
    LOAD,
    NOTHING,
    UNKNOWN,
    Entry,
    absent,
    holder,
    look,
    stored,
    value_of,
)
from dsm_native.cache.keeping import drop, keep
from dsm_native.cache.storage import NO_VALUE
from dsm_native.cache.waiting import SLICE_S, await_change
from dsm_native.exceptions import DSMError, StoreFullError, VersionConflictError
from dsm_native.regions.holders import watch_holder
from dsm_native.regions.shared_wait import wait_version_async

if TYPE_CHECKING:
    from dsm_native.cache.reading import CacheReader

# What is being loaded around here: a load that asks for its own key must not wait for itself.
_around: ContextVar[tuple[tuple[str, str, Any], ...]] = ContextVar("around", default=())


class Request:
    """One caller's way to the value of a key. As a context manager, it puts the value that was to
    be refreshed in place of an error."""

    def __init__(
        self, cache: CacheReader, key: Any, ttl: float | None = None, fresh: float | None = None
    ) -> None:
        self.cache, self.key, self._lives = cache, key, (ttl, fresh)
        self.done, self.value = False, NO_VALUE
        self.version = 0  # that was seen last, or of the placeholder
        self._began = cache.now()
        self._placeholder: Entry | None = None  # while it may be there

    def waits(self) -> bool:
        """Whether another one loads. If not, the request is done, or the caller is to load."""
        cache, key = self.cache, self.key
        while True:
            entry, self.version = look(cache, key)
            now, holders, usable = cache.now(), entry[4], cache.usable(key, entry)
            if usable and (now < entry[2] or holders or cache.unsaved(key)):
                cache.hit(key)
                self.done, self.value = True, value_of(entry)
                return False
            if (
                any(one[0] == CHANGE for one in holders)
                or _name(cache, key) in _around.get()
                or (holders and now - self._began >= cache.load_timeout)
            ):
                return False  # for this caller only
            if holders:
                watch_holder(cache.handle, holders[0][1])
                return True
            made = self._placeholder = (*(entry if usable else NOTHING)[:4], (holder(LOAD),))
            try:
                self.version = RegionCore.put(cache, key, made, if_version=self.version)
            except VersionConflictError:
                self._placeholder = None
                continue
            except StoreFullError as error:
                self._placeholder = None
                _warn(f"the cache keeps nothing new: {error}")
            return False

    def finish(self, loaded: Any) -> None:
        """Keeps what was loaded, unless the key has changed meanwhile: then it may be old."""
        self.done, self.value = True, loaded
        if self._placeholder is None:
            return
        times = self.cache.times(*self._lives)
        made = absent(*times) if loaded is NO_VALUE else stored(loaded, *times)
        try:
            with contextlib.suppress(VersionConflictError):
                keep(self.cache, self.key, made, self.version)
            self._placeholder = None
        except StoreFullError as error:
            _warn(f"the cache keeps nothing new: {error}")

    def give_up(self) -> None:
        """The key as it was before the placeholder, if that is still there."""
        cache, key, placeholder = self.cache, self.key, self._placeholder
        if placeholder is None:
            return
        with contextlib.suppress(DSMError):
            entry, version = look(cache, key)
            if entry[4] == placeholder[4]:
                with contextlib.suppress(StoreFullError):
                    if placeholder[0] != UNKNOWN:
                        RegionCore.put(cache, key, (*placeholder[:4], ()), if_version=version)
                        return
                drop(cache, key, version)

    def __enter__(self) -> Request:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        self.give_up()
        old, self._placeholder = self._placeholder or NOTHING, None
        if old[0] == UNKNOWN or not isinstance(error, Exception):
            return False
        _warn(f"{self.key!r} stays as it was: {error!r}")
        self.done, self.value = True, value_of(old)
        return True


def _warn(text: str) -> None:
    warnings.warn(text, RuntimeWarning, stacklevel=5)


def _name(cache: CacheReader, key: Any) -> tuple[str, str, Any]:
    return cache.handle.name, cache.name, key


@contextlib.contextmanager
def _loading(cache: CacheReader, *keys: Any) -> Iterator[None]:
    cache.misses += len(keys)
    around = _around.set((*_around.get(), *(_name(cache, key) for key in keys)))
    try:
        yield
    finally:
        _around.reset(around)


def obtain(request: Request, load: Callable[[], Any]) -> Any:
    """The value, or NO_VALUE; load() is called, and waits block, without any lock."""
    with request:
        while request.waits():
            await_change(request.cache, request.key, request.version)
        if not request.done:
            with _loading(request.cache, request.key):
                request.finish(load())
    return request.value


async def obtain_async(request: Request, load: Callable[[], Awaitable[Any]]) -> Any:
    """As `obtain`, in an event loop, whose other tasks go on."""
    with request:
        while request.waits():
            await wait_version_async(request.cache, request.key, request.version, SLICE_S)
        if not request.done:
            with _loading(request.cache, request.key):
                request.finish(await load())
    return request.value


def obtain_many(
    cache: CacheReader, keys: Iterable[Any], load: Callable[[list[Any]], Mapping[Any, Any]]
) -> dict[Any, Any]:
    """One load for all of the keys that nobody else loads; the others are left out, since who
    holds a key must wait for nobody."""
    requests = [Request(cache, key) for key in keys]
    try:
        ours = {one.key: one for one in requests if not one.waits() and not one.done}
        failure = None
        try:
            with _loading(cache, *ours):
                loaded = load(list(ours)) if ours else {}
        except Exception as error:
            failure = error
        for key, request in ours.items():
            with request:
                if failure is not None:
                    raise failure
                request.finish(loaded.get(key, NO_VALUE))
    finally:
        for request in requests:
            request.give_up()
    return {request.key: request.value for request in requests if request.done}
