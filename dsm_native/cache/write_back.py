"""Write-back: a put returns at once, and the storage learns of it within `flush_delay` seconds.

A put marks its key as unsaved, in a region beside the cache's and in the same transaction, so the
mark survives whatever the value does. Every process that uses the cache looks for marks now and
then; who holds the lock saves them, and removes each mark if it has not changed meanwhile. So the
storage sees one write of a key at a time, the latest value, and after a kill perhaps the same one
twice. What the storage refuses is tried again with pauses that grow up to a limit.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import warnings
from typing import Any, NoReturn, TypeAlias

from dsm_native._native.region import RegionCore
from dsm_native.cache.cache import Cache
from dsm_native.cache.entry import UNKNOWN, look, value_of
from dsm_native.cache.keeping import keep
from dsm_native.cache.waiting import run_locked
from dsm_native.exceptions import KeyNotFoundError, UsageError, VersionConflictError
from dsm_native.nodes.lifetimes import start_heir
from dsm_native.regions.transaction import await_commit
from dsm_native.tasks.pickling import pickled

Mark: TypeAlias = tuple[float, int, float, str]  # since, attempts, next attempt, what went wrong

ATTEMPTS = 6  # then it is parked, and the pauses grow no more
BATCH = 200
UNSAVED_MAX = 10_000  # from then on, who puts a value saves it too
FLUSH_S = 10.0  # when the cluster is closed
STANDBY = "standby:"  # among what the attachment keeps


class WriteBackCache(Cache):
    """Made by `Cluster.cache(write="back")`: what it says of itself is in `Cache`."""

    marks: RegionCore
    flush_delay: float

    def _write(self, key: Any, made: Any, if_version: int | None, timeout: float | None) -> int:
        if self.idle:
            self.begin()  # whoever adds to a counter has not read it by a call that does
        version = keep(self, key, made, if_version, timeout, self.marks)
        if len(self.marks) > UNSAVED_MAX:
            limit = self.handle.lock_timeout if timeout is None else timeout
            run_locked(self.maintenance.lock, limit, lambda: self._save([key]))
        return version

    def unsaved(self, key: Any) -> bool:
        """Whether the storage does not have it yet: then it neither expires nor is forgotten."""
        await_commit(self.marks, key)  # of the value that was read, whose mark may come after it
        return key in self.marks

    def changing(self, *_keys: Any) -> NoReturn:
        """Not for caches that write back: UsageError."""
        raise UsageError(
            f"cache {self.name!r} writes back, so it is the one that changes the storage"
        )

    # ---- saving ---------------------------------------------------------------------------------

    def parked(self) -> dict[Any, str]:
        """Keys that the storage refused again and again, and what it said. `flush` tries them."""
        return {key: mark[3] for key, mark, _ in self._marked() if mark[1] >= ATTEMPTS}

    def flush(self, timeout: float | None = None) -> dict[Any, str]:
        """Saves everything now; returns what is left unsaved, and why. {}: nothing is.

        Blocks while another process saves, and while the storage works; begins no more of it after
        `timeout` seconds.
        """
        end = time.monotonic() + (math.inf if timeout is None else timeout)
        run_locked(self.maintenance.lock, timeout, lambda: self._save(list(self.marks), end))
        return {key: mark[3] or "not saved yet" for key, mark, _ in self._marked()}

    def _marked(self) -> list[tuple[Any, Mark, int]]:
        found = []
        for key in self.marks:
            try:
                found.append((key, *self.marks.get_versioned(key)))
            except KeyNotFoundError:
                continue
        return found

    def save_due(self) -> None:
        """Has the storage learn what has waited long enough; with the lock held."""
        if len(self.marks):
            now = time.monotonic()
            times = ((key, mark[0] + self.flush_delay, mark[2]) for key, mark, _ in self._marked())
            self._save([key for key, due, again in times if max(due, again) <= now])

    def _save(self, keys: list[Any], end: float = math.inf) -> None:
        """With the lock held; begins nothing after `end`."""
        for first in range(0, len(keys), BATCH):
            if time.monotonic() < end:
                self._save_batch(keys[first : first + BATCH], end)

    def _save_batch(self, keys: list[Any], end: float) -> None:
        """One that fails is tried key by key, so that one bad value keeps nobody back."""
        marks = {}
        for key in keys:
            with contextlib.suppress(KeyNotFoundError):
                marks[key] = self.marks.get_versioned(key)  # before the value, which may be newer
                await_commit(self, key)  # … and must not be older
        try:
            entries = {key: look(self, key)[0] for key in marks}
            self._storage.save({k: value_of(v) for k, v in entries.items() if v[0] != UNKNOWN})
        except Exception as error:
            if len(marks) != 1:
                for key in marks:
                    self._save([key], end)
                return
            (key,) = marks
            (since, attempts, _, _), version = marks[key]
            again = time.monotonic() + self.flush_delay * 2 ** min(attempts, ATTEMPTS)
            mark = (since, attempts + 1, again, f"{type(error).__name__}: {error}")
            _if_unchanged(self.marks.put, key, mark, if_version=version)
            return
        for key, (_, version) in marks.items():
            _if_unchanged(self.marks.delete, key, if_version=version)

    def ensure_standby(self) -> None:
        """By the cluster's owner: has a process wait to save for it, or warns that none does."""
        if STANDBY + self.name in self.handle.kept or isinstance(self._settings["store"], dict):
            return
        program = os.path.join(os.path.dirname(__file__), "standby.py")
        try:
            standby = start_heir(self.handle, program, pickled(self._settings), self.name)
        except Exception as error:  # of whatever is pickled, or of the kernel
            need = "a new process" if isinstance(error, OSError) else "a storage that pickles"
            warnings.warn(
                f"cache {self.name!r}: if this process is killed, nobody saves what is not written "
                f"back yet ({error}); that takes {need}, or write='through'",
                RuntimeWarning,
                stacklevel=4,
            )
        else:
            self.handle.kept[STANDBY + self.name] = standby

    def end(self) -> None:
        """Saves what there is, before the cluster is left."""
        super().end()
        try:
            self._save_last()
        finally:
            standby = self.handle.kept.pop(STANDBY + self.name, None)
            if standby is not None and self.handle.owner and self.maintenance.pid == os.getpid():
                standby.kill()
                standby.wait()

    def _save_last(self) -> None:
        """Not in a child that has only inherited the cache, and with it a storage that is perhaps
        its parent's alone."""
        inherited = self.idle and self.maintenance.pid != os.getpid()
        if inherited or self.handle.closed or not len(self.marks):
            return
        left = self.flush(FLUSH_S)
        if left:
            key, problem = next(iter(left.items()))
            warnings.warn(
                f"cache {self.name!r}: {len(left)} values are not in its storage, as {key!r}: "
                f"{problem}; who opens the cache next saves them, if the cluster is still there",
                RuntimeWarning,
                stacklevel=2,
            )


def _if_unchanged(change: Any, *arguments: Any, if_version: int) -> None:
    with contextlib.suppress(VersionConflictError, KeyNotFoundError):
        change(*arguments, if_version=if_version)
