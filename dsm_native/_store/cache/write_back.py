"""Write-back: a put returns at once, and the backing store gets it within about `flush_delay`.

A put sets the entry's dirty flag in the same atomic step as its value. Every process that uses the
cache checks for dirty entries. The one that holds the saving lock saves them, and clears each flag
if the entry has not changed meanwhile. The backing store therefore sees one write of a key at a
time, with the latest value, and after a kill perhaps the same value twice. A refused value is
retried with pauses that grow up to a limit. checkpoints/write_back.py orders saves and checkpoints.

A dirty entry expires like any other, but stays until it is saved.
"""

from __future__ import annotations

import contextlib
import math
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.exit_steps import add_step
from dsm_native._base.lifetime.suspension import run_unsuspended
from dsm_native._base.per_process import HandleSlot
from dsm_native._native import hooks
from dsm_native._native import steady_time as time
from dsm_native._native.caches.cache import Entry
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._native.parsing import Duration, optional_timeout
from dsm_native._store import attached
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import FAILURES, has_refusals
from dsm_native._store.cache.draining import FLUSH_S, REFUSALS, serve_request
from dsm_native._store.cache.maintenance import PAUSE_S
from dsm_native._store.cache.settings import CacheSettings
from dsm_native._store.cache.storage import NO_VALUE, Storage
from dsm_native._store.cache.waiting import run_locked
from dsm_native._store.checkpoints import schedule
from dsm_native._store.checkpoints import write_back as checkpoints
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.region import Key, Region, Value
from dsm_native._store.sync.locks import Lock
from dsm_native.exceptions import (
    DSMError,
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    UsageError,
    VersionConflictError,
    WaitTimeoutError,
)

if TYPE_CHECKING:
    from subprocess import Popen

ATTEMPTS = 6  # failures after which a key is parked and its pauses stop growing
BATCH = 200
# Writers help to save if more entries than this are dirty and the oldest is overdue by LAG_MAX_S.
BACKLOG_MAX = 10_000
LAG_MAX_S = 5.0
_standbys: HandleSlot[Popen[bytes]] = HandleSlot()  # by the cache's name


class Failure(NamedTuple):
    """The failed saves of one version of a key. It is stored as a plain tuple.

    No checkpoint with a permit has an older value. A restore stores only the version, to say that.
    """

    version: int = 0
    attempts: int = 0
    error: str = "not saved yet"


@dataclass
class _Unsaved:
    """The entries that one round of saving has left dirty."""

    count: int = 0
    key: Any = None  # the first one that the backing store has refused
    error: Exception | None = None


def _is_own_region(handle: Handle, store: object) -> bool:
    """Return whether the cluster's checkpoints hold a backing store."""
    if isinstance(store, Cache) or not isinstance(store, Region):
        return False
    other = getattr(store, "_handle", None)
    return isinstance(other, Handle) and other.name == handle.name


class WriteBackCache(Cache[Key, Value]):
    """A `Cache` that was opened with `write="back"`."""

    # Arranges the flush at SIGTERM, which a forked child does not inherit.
    _protect_writes: Callable[[], None] | None = None

    def __init__(
        self, handle: Handle, name: str, settings: CacheSettings, storage: Storage
    ) -> None:
        self._failures = cached_region(handle, FAILURES + name)
        self._saving = Lock(handle, FAILURES + name, False)
        self._writes_back = True
        self._opener_pid = os.getpid()
        super().__init__(handle, name, settings, storage)
        self._backlog_limit_ms = int(min(1000 * (settings.flush_delay + LAG_MAX_S), 2e9))
        _caches[id(self)] = self
        is_exempt = bool(storage._private) or _is_own_region(handle, settings.store)
        checkpoints.declare_store(handle, name, is_exempt)
        if storage._private:  # that store ends with this process, so no other could save to it
            return
        header.mark_held(handle.descriptor)
        if header.has_owner(handle.descriptor):
            # The guard ends the cluster if the owner is killed.
            hooks.resolve("ensure_guard")(handle, starts=True)
        if handle.owner and not handle.detached:
            self._ensure_standby()

    def _maintenance_pause(self) -> float:
        return min(PAUSE_S, self._settings.flush_delay / 4)

    def _start(self) -> None:
        self._storage.prepare()
        super()._start()
        checkpoints.WAKERS.set(self._handle, self._maintenance.wake_saver, self.name)
        if self._protect_writes and os.getpid() != self._opener_pid:
            self._protect_writes()

    def changing(self, *_keys: Key) -> NoReturn:
        """Raise UsageError. Only the cache itself may change its backing store."""
        raise UsageError(
            f"cache {self.name!r} writes back, so changing() cannot guard its backing store; "
            f"make the change through the cache"
        )

    # ---- saving ---------------------------------------------------------------------------------

    def parked(self) -> dict[Key, str]:
        """Return the keys that the backing store has refused repeatedly. See `Cache.parked`."""
        if not len(self._failures):  # iterating scans the tables that all regions share
            return {}
        failures = {key: self._failure(key, self._entry(key)) for key in self._failures}
        return {key: found.error for key, found in failures.items() if found.attempts >= ATTEMPTS}

    def flush(self, timeout: Duration | None = None) -> dict[Key, str]:
        """Save all dirty entries now. See `Cache.flush`."""
        unsaved = self._try_flush(timeout := optional_timeout(timeout))
        if not unsaved.count:
            return self._describe_dirty()
        problem = f"cannot flush cache {self.name!r}: {unsaved.count} values were not saved"
        if (error := unsaved.error) is None:
            raise WaitTimeoutError(
                f"{problem} within {timeout:g} s. They stay in the cache; call flush() again"
            )
        raise DSMError(
            f"{problem}, and the backing store has refused {unsaved.key!r} with "
            f"{type(error).__name__}: {error}. They stay in the cache and are retried; correct the "
            "cause, or put another value"
        ) from error

    def _try_flush(self, timeout: float | None) -> _Unsaved:
        end, results = time.monotonic() + (math.inf if timeout is None else timeout), []
        if self._run_saving(timeout, lambda: results.append(self._save_all(end))):
            return results[0]
        return _Unsaved(len(self._keys_of(self._dirty_tickets())))

    def _describe_dirty(self) -> dict[Key, str]:
        keys = self._keys_of(self._dirty_tickets())
        return {key: self._failure(key, self._entry(key)).error for key in keys}

    def _run_saving(self, timeout: float | None, save: Callable[[], object]) -> bool:
        """Call `save` with the saving lock held. Return False if it was not granted in time."""
        return run_unsuspended(partial(run_locked, self._saving, timeout, save))

    def _flush_in_background(self, timeout: float) -> None:
        def save() -> None:
            with self._maintenance.guard:
                self._save_all(time.monotonic() + timeout)

        self._run_saving(timeout, save)

    def _save_due(self) -> None:
        def save() -> None:
            tickets = self._dirty_tickets(self._settings.flush_delay)
            for first in range(0, len(tickets), BATCH):
                with self._maintenance.guard:
                    if checkpoints.is_requested(self._handle, self.name):  # it cannot wait for all
                        self._save_all(time.monotonic() + FLUSH_S)
                        return
                    self._save(tickets[first : first + BATCH])

        serve_request(self._handle, self.name, self._flush_in_background)
        if checkpoints.is_requested(self._handle, self.name) or (
            self._is_exposed() and not has_refusals(self)
        ):
            self._flush_in_background(FLUSH_S)
        elif self._dirty_tickets(self._settings.flush_delay, 1):
            refusals = len(self._failures)
            self._run_saving(0, save)
            if len(self._failures) < refusals and self._is_exposed():  # an outage has ended
                self._flush_in_background(FLUSH_S)

    def _save_expired(self, key: Any) -> None:
        def save() -> None:
            if (entry := self._entry(key)).dirty:
                is_replaced = self._checkpoint_if_newer({key: entry.version})
                try:
                    self._storage.save({key: entry.value})
                except Exception as error:
                    self._record_failure(key, entry, error)
                    raise
                self._record_success(key, entry)
                if not is_replaced:
                    self._checkpoint_if_exposed()

        end = time.monotonic() + self._handle.lock_timeout
        while (found := self._entry(key)).dirty and self._has_expired(found):
            if self._run_saving(SLICE_S, save):
                return
            if time.monotonic() >= end:
                raise LockTimeoutError(
                    f"cannot save the expired value of {key!r} of cache {self.name!r}: "
                    f"{self._saving.holder} has been saving for {self._handle.lock_timeout:g} s. "
                    "Nothing was changed; check the backing store"
                )

    def _save_backlog(self, timeout: float | None, store_is_full: bool) -> None:
        """Slow a writer down to the pace of the backing store."""
        if store_is_full or self._dirty_count() > BACKLOG_MAX:
            limit = self._handle.lock_timeout if timeout is None else timeout
            most = None if store_is_full else BATCH
            self._run_saving(limit, lambda: self._save(self._dirty_tickets(0, most)))

    def _keys_of(self, tickets: list[int]) -> list[Any]:
        return [key for key in map(self._dirty_key, tickets) if key is not NO_VALUE]

    def _failure(self, key: Any, entry: Entry) -> Failure:
        failure = Failure(*self._failures.get(key, ()))
        return failure if entry.dirty and failure.version == entry.version else Failure()

    def _read_dirty(self, tickets: list[int]) -> dict[Any, Entry]:
        return {key: entry for key in self._keys_of(tickets) if (entry := self._entry(key)).dirty}

    def _is_exposed(self) -> bool:
        return bool(checkpoints.list_permits(self._handle, self.name))

    def _checkpoint_if_exposed(self) -> None:
        """Replace the checkpoints that have older unsaved values than the caller has read."""
        if permits := checkpoints.list_permits(self._handle, self.name):
            # The periodic checkpoints report a failure. Values then need the backing store most.
            with contextlib.suppress(DSMError, OSError):
                schedule.save_if_scheduled(self._handle, final=False, flushes=False)
            checkpoints.withdraw(self._handle, self.name, permits)

    def _checkpoint_if_newer(self, versions: dict[Any, int]) -> bool:
        """Replace the checkpoints if they may lack a version, and return whether that is so.

        Otherwise they stay until a save succeeds, because it may be impossible to write another.
        """
        if not self._is_exposed():
            return False
        if is_newer := any(self._failures.get(key, (0,))[0] != versions[key] for key in versions):
            self._checkpoint_if_exposed()
        return is_newer

    def _save_all(self, end: float) -> _Unsaved:
        """Save all dirty entries with the saving lock held. This answers a checkpoint's request."""
        token = checkpoints.start_flush(self._handle, self.name)
        superseded = checkpoints.list_committed(self._handle, self.name)
        unsaved = self._save(self._dirty_tickets(), end)
        checkpoints.finish_flush(self._handle, self.name, token, not unsaved.count)
        if not unsaved.count:  # other programs may change the saved rows
            self._checkpoint_if_exposed()
            checkpoints.retire(self._handle, self.name, superseded)
        return unsaved

    def _save(self, tickets: list[int], end: float = math.inf) -> _Unsaved:
        """Save entries with the saving lock held, and start no batch after `end`."""
        unsaved, covered, is_replaced, has_saved = _Unsaved(), {}, False, False
        if len(tickets) > BATCH and self._is_exposed():  # one checkpoint serves a whole backlog
            covered = {key: self._entry(key).version for key in self._keys_of(tickets)}
            is_replaced = self._checkpoint_if_newer(covered)
        for first in range(0, len(tickets), BATCH):
            if time.monotonic() >= end:
                unsaved.count += len(self._keys_of(tickets[first:]))
                break
            entries = self._read_dirty(tickets[first : first + BATCH])
            versions = {key: entry.version for key, entry in entries.items()}
            changed = {key: it for key, it in versions.items() if covered.get(key) != it}
            is_replaced |= self._checkpoint_if_newer(changed)
            unsaved_before = unsaved.count
            self._save_batch(entries, end, unsaved)
            has_saved |= unsaved.count - unsaved_before < len(entries)
        if has_saved and not is_replaced:  # other programs may change the saved rows
            self._checkpoint_if_exposed()
        self._trim()
        return unsaved

    def _save_batch(self, entries: dict[Any, Entry], end: float, unsaved: _Unsaved) -> None:
        """Retry a failed batch key by key, so that one bad value does not hold up the others."""
        try:
            self._storage.save({key: entry.value for key, entry in entries.items()})
        except Exception as error:
            for key, entry in entries.items():
                if len(entries) > 1 and time.monotonic() < end:
                    self._save_batch({key: entry}, end, unsaved)
                    continue
                unsaved.count += 1
                if unsaved.error is None:
                    unsaved.key, unsaved.error = key, error
                if len(entries) == 1:
                    self._record_failure(key, entry, error)
            return
        for key, entry in entries.items():
            self._record_success(key, entry)

    def _record_success(self, key: Any, entry: Entry) -> None:
        try:
            try:
                self._mark_saved(key, entry)
            except StoreFullError:  # no space for the clean entry; the backing store has the value
                self._drop(key, entry.version)
        except (VersionConflictError, KeyNotFoundError):
            self._postpone(key, None, 0)  # it changed meanwhile, and is no longer the oldest change
        if key in self._failures:
            del self._failures[key]

    def _record_failure(self, key: Any, entry: Entry, error: Exception) -> None:
        attempts = self._failure(key, entry).attempts
        failure = Failure(entry.version, attempts + 1, f"{type(error).__name__}: {error}")
        pause = self._settings.flush_delay * 2 ** min(attempts, ATTEMPTS)
        with contextlib.suppress(VersionConflictError, StoreFullError):
            self._postpone(key, entry.version, pause)
            self._failures[key] = tuple(failure)

    # ---- process exit ----------------------------------------------------------------------------

    def _ensure_standby(self) -> None:
        """Start a process that saves if the cluster's owner is killed.

        Without one, the unsaved values hold the cluster until a process opens the cache.
        """
        if _standbys.peek(self._handle, self.name) or isinstance(self._settings.store, dict):
            return
        start_standby = hooks.resolve("start_standby")
        with contextlib.suppress(Exception):  # from pickling the user's objects, or from the kernel
            standby = start_standby(self._handle, self.name, self._settings._asdict())
            _standbys.set(self._handle, standby, self.name)

    def _suspend(self) -> None:
        """Stop saving until this process uses the cache again, unless entries are dirty."""
        if not self._dirty_count():
            self._maintenance.suspend()

    def _leave_saving_to_others(self) -> None:
        """Skip the last save if the cache is not in use here, as a forked child does."""
        self._maintenance.pid = 0

    def _close(self) -> None:
        super()._close()
        try:
            self._save_last()
        finally:
            standby = _standbys.pop(self._handle, self.name)
            if standby is not None and self._handle.owner and self._maintenance.pid == os.getpid():
                standby.kill()
                standby.wait()

    def _must_save_last(self) -> bool:
        """A child that has only inherited the cache leaves its parent's backing store alone."""
        inherited = self._idle and self._maintenance.pid != os.getpid()
        return not inherited and not self._handle.closed and bool(self._dirty_count())

    def _save_last(self) -> None:
        """Flush, and record a refusal by the backing store. The cluster reports it."""
        REFUSALS.pop(self._handle, self.name)
        if self._must_save_last():
            self._try_flush(FLUSH_S)
            if os.getppid() == self._opener_pid:  # the parent has the cache too, and retries
                return
            for key, problem in self._describe_dirty().items():
                if problem != Failure().error:  # or another process has just written it
                    REFUSALS.set(self._handle, f"{key!r}: {problem}", self.name)
                    break


_caches: weakref.WeakValueDictionary[int, WriteBackCache[Any, Any]] = weakref.WeakValueDictionary()
_saved_at_exit: set[int] = set()  # pids


def _save_before_exit() -> None:
    """Save while a backing store can still use threads. Closing retries and reports failures."""
    if os.getpid() in _saved_at_exit - attached.closing_last:  # a worker's handlers may write more
        return
    _saved_at_exit.add(os.getpid())
    for reference in _caches.valuerefs():
        with contextlib.suppress(DSMError):
            if (cache := reference()) is not None and cache._must_save_last():
                cache.flush(FLUSH_S)


add_step("caches", _save_before_exit)
