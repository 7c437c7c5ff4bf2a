"""Background work for caches: sweeping expired entries, trimming and writing back.

One thread serves all caches that a process has used, and an idle cache costs it one native call a
second. A backing store may block, so a write-back cache gets a thread of its own while it has dirty
entries. A process that has only opened a cache starts no thread and does not touch the backing
store, because its children may inherit that store, as the workers of a web server do.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import weakref
from typing import TYPE_CHECKING, Any

from dsm_native._base.per_process import PerProcess
from dsm_native._base.threads import green, start_in_new_context
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.cache.reads import publish_reads
from dsm_native._store.cache.writes import release_abandoned
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    from dsm_native._store.cache.entry import Holder
    from dsm_native._store.cache.state import CacheState

PAUSE_S = 1.0
_PAUSE_MIN_S = 0.05  # between two checks of an idle write-back cache
_SAVER_LINGER_S = 10.0  # so that the backing store's per-thread connection is reused
_AUDIT_S = 60.0
_AUDIT_SLACK = 16  # entries and tickets are not counted at one instant
_FORK_S = 10.0  # how long a fork waits for a backing store

_all: WeakSet[Maintenance] = WeakSet()
_serial = itertools.count()
_forking = threading.local()  # the guards that this thread holds while it forks


class Maintenance:
    """The background work of one cache in this process, however often the cache is opened.

    It uses the handle that was opened last.
    """

    def __init__(self) -> None:
        self.pid = 0  # of the process that opened the cache last
        self.guard = threading.RLock()  # held while saving: no child inherits a store in use
        self.abandoned: list[tuple[Any, Holder]] = []  # see `CacheCore._release`
        self.next_run = 0.0
        self._pause = PAUSE_S
        self._next_audit = time.monotonic() + _AUDIT_S
        self._caches: weakref.WeakValueDictionary[int, CacheState] = weakref.WeakValueDictionary()
        self._saver: threading.Thread | None = None
        self._wakeup = threading.Event()  # ends the saver's pause
        self._stopped = False
        self._publishing = threading.Lock()
        _all.add(self)

    def serve(self, cache: CacheState, pause: float) -> None:
        """Register a newly opened handle."""
        self._caches[next(_serial)], self._pause, self.pid = cache, pause, os.getpid()

    def start(self) -> None:
        """Start the work, unless it runs."""
        self._stopped = False
        _scheduler.get().add(self, self.idle_pause())

    def stop(self) -> None:
        """Stop the work."""
        self._stopped = True
        self.publish_reads()

    def suspend(self) -> None:
        """Stop the work until this process uses the cache again."""
        self.stop()
        for cache in self._served():
            cache._idle = True

    def publish_reads(self) -> None:
        """Add this process's new hits and misses to the cache's totals."""
        if self._publishing.acquire(blocking=False):
            try:
                for cache in self._served():
                    publish_reads(cache)
            finally:
                self._publishing.release()

    def reset_in_child(self) -> None:
        """Forget the parent's threads and calls."""
        self.guard, self._saver = threading.RLock(), None
        self._publishing, self._wakeup = threading.Lock(), threading.Event()
        self.abandoned.clear()
        for cache in self._served():
            cache._idle = True
            cache._published_reads = [cache._hits, cache._misses]

    def _served(self) -> list[CacheState]:
        return [cache for ref in self._caches.valuerefs() if (cache := ref()) is not None]

    def needed(self) -> bool:
        """Return whether the cache is still open."""
        caches = self._served()
        return not self._stopped and bool(caches) and not caches[-1]._handle.closed

    def run(self, now: float) -> None:
        """Do one round of work."""
        self.next_run = now + self.idle_pause()
        if not (caches := self._served()):
            return
        self.publish_reads()
        # The cluster may be closing or full, or a lock may be held for long: try again next time.
        with contextlib.suppress(DSMError, RuntimeError):
            if caches[-1]._writes_back and caches[-1]._dirty_count():
                self._start_saver()
            for cache in caches:
                if cache._needs_maintenance():
                    release_abandoned(cache)
                    cache._sweep()
                    cache._prune_copies()
                    cache._trim(_PAUSE_MIN_S)
            if now >= self._next_audit:
                self._next_audit = now + _AUDIT_S
                audit(caches[-1], _AUDIT_SLACK)

    def wake_saver(self) -> None:
        """Have the saver check for work at once, if this process uses the cache."""
        # Under gevent, the saver is a greenlet, and the caller may be in another thread.
        if not green() and self.needed() and not all(cache._idle for cache in self._served()):
            self._wakeup.set()
            with contextlib.suppress(RuntimeError):  # no thread can start, as at the exit
                self._start_saver()

    def _start_saver(self) -> None:
        if not (self._saver and self._saver.is_alive()):
            self._saver = threading.Thread(target=self._save, name="dsm-cache-saver", daemon=True)
            start_in_new_context(self._saver.start)

    def _save(self) -> None:
        busy_at = time.monotonic()
        while not self._stopped and time.monotonic() - busy_at < _SAVER_LINGER_S:
            caches = self._served()
            if not caches or caches[-1]._handle.closed:
                return
            with contextlib.suppress(DSMError):
                if caches[-1]._dirty_count():
                    caches[-1]._save_due()
                    busy_at = time.monotonic()
            del caches
            pause = min(max(self._pause, time.monotonic() - busy_at, 0.001), self.idle_pause())
            self._wakeup.wait(pause)
            self._wakeup.clear()

    def idle_pause(self) -> float:
        """Return the seconds between two rounds of work."""
        return max(self._pause, _PAUSE_MIN_S)


def audit(cache: CacheState, slack: int = 0) -> None:
    """Give tickets to entries that corruption has left without one, so that they can be evicted."""
    tickets = cache._ticket_count()
    if cache._stored_count() > max(tickets, cache._ticket_count()) + slack:
        cache._check_tickets()
        for key in cache._stored_keys():
            cache._reindex(key)


class _Scheduler:
    """The thread that runs every `Maintenance` of this process when it is due."""

    def __init__(self) -> None:
        self._active: dict[Maintenance, None] = {}
        self._changing = threading.RLock()
        self._wakeup = threading.Event()
        self._thread: threading.Thread | None = None

    def add(self, maintenance: Maintenance, pause: float) -> None:
        with self._changing:
            due = time.monotonic() + pause
            known = maintenance in self._active
            maintenance.next_run = min(maintenance.next_run, due) if known else due
            self._active[maintenance] = None
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="dsm-caches", daemon=True)
                with contextlib.suppress(RuntimeError):  # no thread: writers still sweep and evict
                    start_in_new_context(self._thread.start)
            elif pause < PAUSE_S:
                self._wakeup.set()

    def _run(self) -> None:
        while True:
            with self._changing:
                if not self._active:
                    self._thread = None
                    return
                due = min(maintenance.next_run for maintenance in self._active)
            self._wakeup.wait(max(due - time.monotonic(), 0))
            self._wakeup.clear()
            now = time.monotonic()
            for maintenance in list(self._active):
                # Running a little early lets all caches share one wakeup.
                if maintenance.next_run <= now + maintenance.idle_pause() / 2:
                    self._run_one(maintenance, now)

    def _run_one(self, maintenance: Maintenance, now: float) -> None:
        with self._changing:
            if not maintenance.needed():
                del self._active[maintenance]
                return
        maintenance.run(now)


_scheduler = PerProcess(_Scheduler)


def _before_fork() -> None:
    end = time.monotonic() + _FORK_S
    guards = [maintenance.guard for maintenance in list(_all)]
    _forking.guards = [one for one in guards if one.acquire(timeout=max(0, end - time.monotonic()))]


def _after_fork() -> None:
    for guard in getattr(_forking, "guards", ()):  # a fork may wait for the import of this module
        guard.release()


def _in_child() -> None:
    for maintenance in list(_all):
        maintenance.reset_in_child()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)
call_in_child(_in_child)
