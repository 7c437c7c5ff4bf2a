"""Decides whether a client saves before `os._exit`, and how long it waits for that save.

The kernel kills all processes of a container when its main process exits, and any exit may lead to
that. In a container, a client therefore leaves its writes only to an ancestor or to PID 1. During a
backup, it saves next to the directory (checkpoints/pending.py). It waits for other locks only if it
may be the last process that can save.

A separate thread saves, because the caller may hold a lock that the checkpoint needs. Exiting
during that save has the effect of a kill, which a checkpoint survives at any step.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Collection

from dsm_native._base.lifetime.unit import GUARD, UNITS, is_locked
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.array_directory import array_names, find_array
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header, proc
from dsm_native._store.checkpoints import timer
from dsm_native._store.checkpoints.directory import has_writer, is_locked_by_backup
from dsm_native._store.checkpoints.final import retry_if_interrupted
from dsm_native._store.checkpoints.pending import name_pending, save_pending
from dsm_native._store.checkpoints.schedule import restores_from
from dsm_native._store.checkpoints.visits import list_savers
from dsm_native._store.sync.channel_numbers import seal_log
from dsm_native.exceptions import DSMError, LockTimeoutError, UsageError

POLL_S = 0.25
STALL_S = 1.0  # after which a save that cannot advance is left to the guard
_HOST_NAMESPACE = 0xEFFFFFFC  # the kernel's PROC_PID_INIT_INO


def is_in_container() -> bool:
    """Return whether this process may be in another PID namespace than the host's."""
    with contextlib.suppress(OSError):
        return os.stat("/proc/self/ns/pid").st_ino != _HOST_NAMESPACE
    return True


def will_client_save(handle: Handle, ancestors: Collection[int]) -> bool:
    """Return whether another client can be expected to outlive this one, and to save."""
    savers, pid = list_savers(handle), os.getpid()
    if any(one in (1, os.getppid(), *ancestors) for _, one in savers):
        return True
    own = proc.read_start(pid) or 0, pid
    return min(savers, default=own) < own and not is_in_container()


def _is_init() -> bool:
    """No process outlives PID 1, so it must leave a directory that is complete by itself."""
    return os.getpid() == 1


def _is_descendant(pid: int) -> bool:
    with contextlib.suppress(OSError):
        while pid := proc.Stat(pid).parent:
            if pid == os.getpid():
                return True
    return False


def _may_be_last(handle: Handle) -> bool:
    """Return whether no process can be expected to save the cluster after this one's exit."""
    descriptor, savers = handle.descriptor, list_savers(handle)
    if is_in_container():  # which may end with this process, and so kill its children
        return _is_init() or all(_is_descendant(pid) for _, pid in savers)
    has_guard = is_locked(descriptor, GUARD, UNITS) and not header.has_owner(descriptor)
    return _is_init() or not (savers or has_guard)


def _drop_own_lock(path: str) -> bool:
    """Give up the program's lock of a directory, as its exit would. Return whether it had one."""
    had_lock = False
    for descriptor in proc.list_numbers("self/fd"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), os.stat(os.path.join(path, "lock"))):
                with open(f"/proc/self/fdinfo/{descriptor}", "rb") as info:
                    if b"FLOCK" in info.read():
                        os.dup2(info.fileno(), descriptor)  # unlocking would affect a parent too
                        had_lock = True
    return had_lock


def _is_array_held(handle: Handle, is_last: bool) -> bool:
    """Return whether a block of an array is open that this exit does not wait for."""
    try:
        for name in array_names(handle):
            if (array := find_array(handle, name)) is not None:
                block = array.begin(0, array.data_bytes, False, 0 if is_last else POLL_S)
                if block is not None:
                    block.cancel()
    except LockTimeoutError:
        return not is_last
    except UsageError:  # the caller is inside that block
        return True
    return False


class _Save:
    """One save, which starts when the caller first waits for it."""

    def __init__(self, handle: Handle, path: str, save: Callable[[], None]) -> None:
        self._handle, self._path, self._save = handle, path, save
        self._thread: Thread | None = None
        self.is_done = self.has_met_backup = False

    def _run(self) -> None:
        try:
            self._save()
        finally:  # it reports its own failure
            self.is_done = True

    def wait(self, is_last: bool, awaits_backup: bool = True) -> None:
        """Wait while the save can advance."""
        if self._thread is None:
            self._thread = Thread(self._run, name="dsm-exit", writes=False)
            try:
                self._thread.start()
            except RuntimeError:  # no thread is available, or the interpreter is exiting
                retry_if_interrupted(self._run)
                return
        retry_if_interrupted(self._join, self._thread, is_last, awaits_backup)

    def _join(self, thread: Thread, is_last: bool, awaits_backup: bool) -> None:
        handle, advanced_at = self._handle, time.monotonic()
        limit_s = max(timer.FINAL_TIMEOUT_S, handle.lock_timeout) if is_last else STALL_S
        thread.join(POLL_S)
        while thread.is_alive():
            if not awaits_backup and is_locked_by_backup(self._path):
                self.has_met_backup = True
                return
            is_paused = any(one["process_state"] in "Tt" for one in handle.participants())
            if has_writer(self._path) and not is_paused:
                advanced_at = time.monotonic()
            if time.monotonic() > advanced_at + limit_s or _is_array_held(handle, is_last):
                return
            thread.join(POLL_S)


def _save_beside(handle: Handle, path: str, is_last: bool) -> bool:
    """Return whether the writes are now in a pending checkpoint, which the next start uses."""
    if not restores_from(handle, path):
        return False
    results = []

    def save() -> None:
        with contextlib.suppress(DSMError, OSError):  # the caller tries the directory itself
            seal_log(handle, during_backup=True)
            results.append(save_pending(handle, path, timer.FINAL_TIMEOUT_S))

    _Save(handle, name_pending(path), save).wait(is_last)
    return any(results)


def _try_to_save(handle: Handle, path: str, save: Callable[[], None], is_last: bool) -> bool:
    had_lock = is_locked_by_backup(path) and _drop_own_lock(path)
    regular = _Save(handle, path, save)
    if not is_locked_by_backup(path):
        regular.wait(is_last, awaits_backup=False)
        if not regular.has_met_backup:
            return regular.is_done
    is_pending = _save_beside(handle, path, is_last)
    if is_pending and not _is_init():
        return True
    # If the program's own lock is still held, its other holder may be waiting for this exit.
    if not is_locked_by_backup(path) or (is_last and not had_lock):
        regular.wait(is_last)
    return is_pending or regular.is_done


def save_unless_blocked(handle: Handle, path: str, save: Callable[[], None]) -> bool:
    """Run `save`, which writes to this directory. The caller must exit afterward.

    Returns:
        False if it is blocked, and no other process is sure to save later.
    """
    is_last = _may_be_last(handle)
    return _try_to_save(handle, path, save, is_last) or not (is_last or is_in_container())
