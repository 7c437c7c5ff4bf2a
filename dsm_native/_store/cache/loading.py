"""One load per key for all callers: functions, coroutines and batches.

A caller that finds no value stores a placeholder that lists it as the holder, and the others wait
for the entry to change. The call removes its placeholder however it ends, because no other process
does so while this one is alive. `CacheCore` handles the common case of an uncontended miss.

After a failed load, one of the waiting callers tries again. After a second failure, all of them
load at once. A transient error thus causes no stampede, and a lasting one reaches every caller
within three load times.

An expired entry that is not written back yet is saved before its key is loaded, because the backing
store has an older value until then. If that save fails, the caller gets its error.
"""

from __future__ import annotations

import contextlib
import re
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from dsm_native._base.awaiting import recheck_after
from dsm_native._native.caches.cache import Entry, enclosing_loads
from dsm_native._native.parsing import Duration
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.cache.entry import CHANGE, LOAD, PID, PURPOSE, SERIAL, START_TICKS, Holder
from dsm_native._store.cache.storage import NO_VALUE, beside
from dsm_native._store.cache.waiting import RECHECK_S, await_change
from dsm_native._store.cache.writes import release_abandoned
from dsm_native._store.regions.holders import watch_holder
from dsm_native._store.regions.steps import run_step
from dsm_native._stored import stably_named
from dsm_native.exceptions import StoreFullError, VersionConflictError

if TYPE_CHECKING:
    from dsm_native._store.cache.state import CacheState

FAILED_LOADS_MAX = 2  # the most failed loads that a caller waits for


@stably_named
class Request:
    """One caller's attempt to get the value of a key.

    As a context manager, it removes its placeholder, and replaces a loader's error with the stale
    value that was being refreshed.
    """

    in_place = False  # whether a large value is a view, if it is fresh and no call holds it

    def __init__(
        self,
        cache: CacheState,
        key: Any,
        ttl: Duration | None = None,
        fresh: Duration | None = None,
    ) -> None:
        self.cache, self.key, self.lifetimes = cache, key, (ttl, fresh)
        self.done, self.value = False, NO_VALUE
        self.version = 0  # of the entry that was read last, or of the placeholder
        self.holder: Holder | None = None  # set while the entry may list this holder
        self.unsaved = False  # the entry that was read last is dirty and has expired
        self._started = cache._now()
        self._stale: Entry | None = None
        self._awaited: Holder | None = None
        self._failed_loads = 0

    def must_wait(self) -> bool:
        """Return True if another call is loading, or if the entry is `unsaved`.

        Otherwise the caller loads, unless `done`.
        """
        if self.done:
            return False
        cache, key = self.cache, self.key
        while True:
            entry = cache._entry(key, self.in_place)
            now, usable, self.version = cache._now(), cache._usable(entry), entry.version
            is_stale = now >= entry.fresh and not entry.dirty
            if self.in_place and usable and (is_stale or entry.holders):
                self.in_place = False  # the caller may write to such a value
                continue
            if usable and (now < entry.fresh or entry.holders or entry.dirty):
                cache._count_hit(entry)
                self.done, self.value = True, entry.value
                return False
            self.unsaved = entry.dirty
            if self.unsaved:
                return True
            self._count_failed_load(entry)
            if entry.holders:
                return self._may_wait_for(entry.holders, now)
            self.holder = holder = cache._holder(LOAD)
            try:
                self.version = cache._amend(key, entry, (holder,), keep_value=usable)
                self._stale = entry if usable else None
            except VersionConflictError:
                self.holder = None
                continue
            except StalledError:
                self.holder = None
                raise
            except StoreFullError:
                self.holder = None
                cache._warn_full()
            return False

    def pause(self) -> float:
        """Return the seconds after which a waiting caller must call `must_wait` again."""
        left = self._started + self.cache._settings.load_timeout - self.cache._now()
        return max(0.001, min(left, RECHECK_S))

    def _count_failed_load(self, entry: Entry) -> None:
        awaited = self._awaited
        if awaited and awaited not in entry.holders:
            self._awaited = None
            if awaited[PURPOSE] == LOAD and process_alive(awaited[PID], awaited[START_TICKS]):
                self._failed_loads += 1

    def _may_wait_for(self, holders: tuple[Holder, ...], now: float) -> bool:
        """If not, the caller loads for itself and stores nothing."""
        if (
            any(holder[PURPOSE] == CHANGE or _encloses(holder) for holder in holders)
            or now - self._started >= self.cache._settings.load_timeout
            or self._failed_loads >= FAILED_LOADS_MAX
        ):
            return False
        self._awaited = holders[0]
        watch_holder(self.cache._handle, holders[0][PID])
        return True

    def finish(self, loaded: Any) -> None:
        """Store the loaded value, unless the key has changed meanwhile and it may be outdated."""
        self.done, self.value = True, loaded
        if self.holder is None:
            return
        try:
            self.cache._store(self.key, loaded, self.cache._times(*self.lifetimes), self.version)
            self.holder = None
        except VersionConflictError:
            return
        except StoreFullError:
            self.cache._warn_full()

    def __enter__(self) -> Request:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if self.holder is not None:
            self.cache._release(self.key, self.holder)
            self.holder = None
        if self._stale is None or not isinstance(error, Exception):
            return False
        warnings.warn(
            f"cache {self.cache.name!r} could not refresh {self._name_subject()} and returns the "
            f"old value, because the load has raised {type(error).__name__}",
            RuntimeWarning,
            stacklevel=4,
        )
        self.done, self.value = True, self._stale.value
        return True

    def _name_subject(self) -> str:
        """A key may be a secret. That of a memoized call starts with the function's name."""
        call = re.match(r"([\w.<>]+)@[0-9a-f]{32}:?\(", self.key) if type(self.key) is str else None
        return f"a result of {call[1]}" if call else "a value"


def _encloses(holder: Holder) -> bool:
    """Return whether the running code was called by that holder's loader."""
    loads = enclosing_loads.get()
    while loads and loads[0] != holder[SERIAL]:
        loads = loads[1]
    return bool(loads) and (holder[PID], holder[START_TICKS]) == process_self()


@contextlib.contextmanager
def _loading(*requests: Request) -> Iterator[None]:
    loads = enclosing_loads.get()
    for request in requests:
        request.cache._count_miss()
        if request.holder:
            loads = (request.holder[SERIAL], loads)
    token = enclosing_loads.set(loads)
    try:
        yield
    finally:
        enclosing_loads.reset(token)


def obtain(request: Request, load: Callable[[], Any]) -> Any:
    """Return the value, or NO_VALUE. No lock is held while waiting or loading."""
    try:
        with request:
            while request.must_wait():
                if request.unsaved:
                    request.cache._save_expired(request.key)
                else:
                    await_change(request.cache, request.key, request.version, request.pause())
            if not request.done:
                with _loading(request):
                    request.finish(load())
    finally:
        if request.holder is not None:  # an interrupt has ended `__exit__`
            request.cache._release(request.key, request.holder)
    return request.value


@stably_named
async def obtain_async(request: Request, load: Callable[[], Awaitable[Any]]) -> Any:
    """Return the value, or NO_VALUE, without blocking the event loop."""
    with request:
        try:
            while True:
                try:
                    must_wait = call_step(None, request.must_wait)
                except StalledError:
                    must_wait = await run_step(None, request.must_wait)
                if not must_wait:
                    break
                if request.unsaved:
                    await beside(request.cache._save_expired, request.key)
                else:
                    await recheck_after(
                        request.cache, request.key, request.version, request.pause()
                    )
            if not request.done:
                with _loading(request):
                    value = await load()
                try:
                    call_step(None, request.finish, value)
                except StalledError:
                    await run_step(None, request.finish, value)
        finally:
            if request.holder is not None:  # after a stall, the cache's maintenance removes it
                call_step(None, request.cache._release, request.key, request.holder)
                request.holder = None
    return request.value


def obtain_many(
    cache: CacheState, keys: Iterable[Any], load: Callable[[list[Any]], Mapping[Any, Any]]
) -> dict[Any, Any]:
    """Load in one call all keys that no other call is loading, and leave out the others.

    A call that holds keys must not wait, or two such calls could deadlock.
    """
    requests = [Request(cache, key) for key in keys]
    try:
        ours = {one.key: one for one in requests if not one.must_wait() and not one.done}
        failure = None
        try:
            with _loading(*ours.values()):
                loaded = load(list(ours)) if ours else {}
        except Exception as error:
            failure = error
        for key, request in ours.items():
            with request:
                if failure is not None:
                    raise failure
                request.finish(loaded.get(key, NO_VALUE))
    finally:
        cache._abandoned.extend([(one.key, one.holder) for one in requests if one.holder])
        release_abandoned(cache)
    return {request.key: request.value for request in requests if request.done}
