"""Takes periodic checkpoints, and a final one when the cluster is closed.

A thread of the owner takes them. In an ownerless cluster, each process that requested them has a
thread, and one of those is active. All of them take the final one, because the active process may
have taken its last. A periodic one that fails causes a warning, unless the previous attempt
failed with the same type of error. The next interval retries, and existing checkpoints stay intact.
"""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from dsm_native._base.background import record_failure, record_success
from dsm_native._base.threads import Thread, unpatched
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.directory import (
    is_current,
    read_header,
    valid_manifests,
    write_generation,
    writing,
)
from dsm_native._store.checkpoints.ownership import (
    SupersededError,
    divert_if_superseded,
    find_recipient,
    pass_to_user,
    refuse_if_superseded,
)
from dsm_native._store.checkpoints.pending import protect_pending, remove_pending
from dsm_native._store.checkpoints.replacement import (
    choose_target,
    fill_empty,
    is_vacant,
    may_get_backup,
)
from dsm_native._store.checkpoints.set_aside import sweep_own
from dsm_native._store.checkpoints.write_back import request_flushes
from dsm_native._store.sync.channel_numbers import seal_log
from dsm_native.exceptions import ClosedError, CorruptError

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

FINAL_TIMEOUT_S = 60.0  # the wait for another checkpoint, if no later attempt follows
_STEP = "take a periodic checkpoint"


def save(
    handle: Handle, path: str, *, final: bool = False, restores: bool = False, flushes: bool = True
) -> None:
    """Ensure that the directory holds every write that has returned. Concurrent calls share one.

    Args:
        final: Whether no later attempt follows.
        restores: Whether the cluster's next start would be restored from the directory.
        flushes: Whether to ask for a flush of the write-back caches. Only their savers do not,
            and they get a new checkpoint even if nothing has changed.
    """
    if flushes:
        request_flushes(handle, waits=not final)
    requested_at = time.monotonic()
    timeout = max(FINAL_TIMEOUT_S, handle.lock_timeout) if final else None
    while True:
        with contextlib.suppress(SupersededError):
            chosen = divert_if_superseded(handle, path)
            check = partial(refuse_if_superseded, handle, path) if chosen == path else lambda: None
            if _try_to_save(handle, chosen, requested_at, timeout, restores, check, not flushes):
                return


def _try_to_save(
    handle: Handle,
    path: str,
    requested_at: float,
    timeout: float | None,
    restores: bool,
    check: Callable[[], None],
    is_forced: bool,
) -> bool:
    """Return False if a backup has arrived meanwhile. Only a final save has a `timeout`.

    `check` raises SupersededError if the save must go to another directory.
    """
    final = timeout is not None
    with writing(handle, path, timeout) as cut, contextlib.ExitStack() as finishing:
        check()
        finishing.callback(pass_to_user, handle, path)
        if restores:
            finishing.callback(seal_log, handle)
        protect_pending(handle, path)
        if restores and may_get_backup(handle, path) and is_vacant(handle.descriptor, path):
            if is_filled := fill_empty(handle, cut, path, final):
                remove_pending(path)
            return is_filled
        user = find_recipient(handle, path)
        path = choose_target(handle, path, restores)
        with contextlib.suppress(CorruptError, OSError):
            last = next(valid_manifests(path), None)
            is_own = last is not None and last.cluster == f"{cut.identity[0]:016x}"
            if last and is_own and read_header(path, last)["monotonic"] > requested_at:
                return True
        if is_forced or not is_current(handle, cut, path, final):
            manifest, _ = write_generation(handle, cut, path, False, final, user, check)
            sweep_own(handle, path, manifest)
        remove_pending(path)
    return True


class CheckpointTimer:
    """Takes a checkpoint `interval` seconds after the end of the previous one.

    `is_active` returns whether this process should take it, and `take(is_final)` writes it.
    `latest_error` holds the exception of the latest attempt, or None if it succeeded.
    """

    def __init__(
        self,
        cluster: ClusterLike,
        interval: float,
        path: str,
        take: Callable[[bool], None],
        is_active: Callable[[], bool],
    ) -> None:
        self._cluster = cluster
        self._interval = interval
        self.path = path
        self._take = take
        self._is_active = is_active
        self._open = unpatched("_thread", "allocate_lock")()  # held until `close`
        self._open.acquire()
        self._is_closed = False
        self.latest_error: BaseException | None = None
        self.taken = 0
        self._thread = Thread(self._run, name="dsm-checkpoints", ends=True, writes=False)
        self._thread.start()

    @property
    def running(self) -> bool:
        """Whether the timer's thread is running in this process."""
        return self._thread.is_alive()

    def _run(self) -> None:
        while not self._open.acquire(timeout=self._interval):
            try:
                self._take_checkpoint()
            except RuntimeWarning as error:  # warnings are errors: report it and continue
                threading.excepthook(
                    threading.ExceptHookArgs(
                        (type(error), error, error.__traceback__, threading.current_thread())
                    )
                )

    def _take_checkpoint(self, final: bool = False) -> None:
        try:
            if not final and not self._is_active():
                return
            self._take(final)
        except ClosedError:
            return
        except Exception as error:  # no failure stops the cluster or later checkpoints
            previous, self.latest_error = self.latest_error, error
            if final:  # the caller of `close` raises it
                return
            record_failure(self._cluster._handle, _STEP, error, self._interval)
            if type(error) is not type(previous):
                warnings.warn(
                    f"checkpoint of cluster {self._cluster.name!r} to {self.path} failed: "
                    f"{error}; earlier checkpoints are intact",
                    RuntimeWarning,
                    stacklevel=2,
                )
        else:
            record_success(self._cluster._handle, _STEP)
            self.latest_error = None
            self.taken += 1

    def stop(self) -> None:
        """Stop the thread, and wait for its checkpoint."""
        if not self._is_closed:
            self._is_closed = True
            self._open.release()
        self._thread.join()

    def close(self) -> None:
        """Stop the thread and take the final checkpoint. An interrupted call may be repeated."""
        self.stop()
        self._take_checkpoint(final=True)
