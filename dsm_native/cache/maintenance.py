"""What a cache needs now and then: expired values deleted, unsaved ones saved, reads told.

A thread in each process that has put something for a time, or uses a cache that has a bound or
writes back; of all processes one does the work that is needed once. A process that has only opened
the cache does not touch the storage: its children may inherit that, as those of a web server do.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
import weakref
from typing import TYPE_CHECKING

from dsm_native.cache.entry import look
from dsm_native.cache.keeping import drop
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    from dsm_native.cache.cache import Cache
    from dsm_native.sync.locks import Lock

PAUSE_S = 1.0
_LOOKED_AT = 200  # keys at a time, and on while a quarter of them has expired
_LOOKED_AT_MAX = 10_000
_FORK_S = 10.0  # that a fork waits for a storage

_all: weakref.WeakSet[Maintenance] = weakref.WeakSet()
_serial = itertools.count()
_kept = threading.local()  # the guards that this thread holds while it forks


class Maintenance:
    """The thread of one cache in this process, however often that is opened; `start` is cheap when
    it runs. It saves and sweeps by the settings that were given last."""

    def __init__(self, lock: Lock) -> None:
        self.lock, self._pause = lock, PAUSE_S
        self.pid = 0  # where the cache was opened last
        self.guard = threading.RLock()  # of the storage: a child would inherit it half way
        self._caches: weakref.WeakValueDictionary[int, Cache] = weakref.WeakValueDictionary()
        self._starting = threading.RLock()
        self._ended = threading.Event()
        self._thread = threading.Thread()
        self._stripe = 0
        _all.add(self)

    def serve(self, cache: Cache, pause: float) -> None:
        """For each opening."""
        self._caches[next(_serial)], self._pause, self.pid = cache, pause, os.getpid()

    def _served(self) -> list[Cache]:
        return [cache for ref in self._caches.valuerefs() if (cache := ref()) is not None]

    def start(self) -> None:
        """Has it run; also after a fork, which leaves threads behind."""
        if not self._thread.is_alive():
            with self._starting:
                if not self._thread.is_alive():
                    self._ended = threading.Event()
                    self._thread = threading.Thread(target=self._run, daemon=True)
                    self._thread.start()

    def begin_again(self) -> None:
        """In a forked child."""
        self.guard, self._starting = threading.RLock(), threading.RLock()
        for cache in self._served():
            cache.idle = True

    def end(self) -> None:
        """It does nothing more."""
        self._ended.set()

    def _run(self) -> None:
        while not self._ended.wait(self._pause) and self._work(self._served()):
            pass

    def _work(self, caches: list[Cache]) -> bool:
        """Whether there may be more."""
        if not caches or caches[-1].handle.closed:
            return False
        with contextlib.suppress(DSMError):  # the cluster ends, is full, or a lock is held for long
            if self.lock.acquire(blocking=False):
                try:
                    with self.guard:
                        caches[-1].save_due()
                    self._sweep(caches[-1])
                finally:
                    self.lock.release()
        with contextlib.suppress(DSMError):
            for cache in caches:
                if cache.bound is not None:
                    cache.bound.tell(cache)
        return True

    def _sweep(self, cache: Cache) -> None:
        """Deletes what has expired, and what killed loaders have left, among the next keys."""
        if not cache.stored_count():
            return
        looked = gone = 0
        for _ in range(cache.handle.stripes):
            for key in cache.stripe_keys(self._stripe):
                looked += 1
                with contextlib.suppress(Exception):  # changed meanwhile, or not ours to unpickle
                    entry, version = look(cache, key)
                    if version and not entry[4] and not cache.usable(key, entry):
                        drop(cache, key, version)
                        gone += 1
            self._stripe = (self._stripe + 1) % cache.handle.stripes
            if looked > _LOOKED_AT_MAX or (looked > _LOOKED_AT and gone * 4 < looked):
                return


def _before_fork() -> None:
    end = time.monotonic() + _FORK_S
    guards = [maintenance.guard for maintenance in list(_all)]
    _kept.guards = [one for one in guards if one.acquire(timeout=max(0, end - time.monotonic()))]


def _after_fork() -> None:
    for guard in _kept.guards:
        guard.release()


def _in_child() -> None:
    for maintenance in list(_all):
        maintenance.begin_again()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
