"""Decides whether a client saves before `os._exit`, and how long it waits for that save.

The kernel kills all processes of a container when its main process exits, including the guard. So a
client leaves its writes only to an older client, and otherwise saves if no lock prevents that. Only
a process that may be the last one able to save waits for locks.

A separate thread saves, because the caller may hold a lock that the checkpoint needs. Exiting
during that save has the effect of a kill, which a checkpoint survives at any step.
"""

from __future__ import annotations

import contextlib
import os
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Callable, Collection
from time import CLOCK_BOOTTIME, clock_gettime

from dsm_native._base.log import warn
from dsm_native._base.threads import Thread, sleep
from dsm_native._base.unit import GUARD, UNITS, is_locked
from dsm_native._lifetime import header, proc
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.array_directory import array_names, find_array
from dsm_native._native.cluster.handle import Handle
from dsm_native.checkpoints import timer
from dsm_native.checkpoints.directory import LOCK_POLL_S, has_writer, is_locked_by_backup
from dsm_native.checkpoints.final import retry_if_interrupted
from dsm_native.checkpoints.visits import list_savers
from dsm_native.exceptions import LockTimeoutError, UsageError

POLL_S = 0.25
STALL_S = 1.0  # after which a save that cannot advance is left to the guard
# The programs that start a container's command, and exit when it does.
_WRAPPERS = {
    "sh", "ash", "dash", "bash", "tini", "docker-init", "dumb-init", "catatonit", "podman-init",
    "uv", "timeout", "su", "runuser", "sudo",
}  # fmt: skip


def _is_wrapper(pid: int) -> bool:
    """Check the command's first word, which for a script of any name is its interpreter."""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        program = os.fsdecode(file.read().partition(b"\0")[0])
    return not _WRAPPERS.isdisjoint([os.path.basename(program), proc.Stat(pid).name])


def ends_container(pid: int) -> bool:
    """Return whether a process is PID 1, or has only shells and other wrappers above it."""
    with contextlib.suppress(OSError):  # an ancestor is hidden, or in another PID namespace
        while pid != 1:
            pid = proc.Stat(pid).parent
            if not _is_wrapper(pid):
                return False
        return True
    return False


def will_client_save(handle: Handle, ancestors: Collection[int]) -> bool:
    """Return whether another client can be expected to outlive this one, and to save."""
    savers, pid, parent = list_savers(handle), os.getpid(), os.getppid()
    if any(one == parent or one in ancestors for _, one in savers):
        return True
    own = proc.read_start(pid) or 0, pid
    return min(savers, default=own) < own and not ends_container(pid) and not ends_container(parent)


def _is_last(handle: Handle) -> bool:
    """Return whether no process could save the cluster after this one's exit."""
    descriptor = handle.descriptor
    has_guard = is_locked(descriptor, GUARD, UNITS) and not header.has_owner(descriptor)
    return ends_container(os.getpid()) or not (has_guard or list_savers(handle))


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


def _await_backup(handle: Handle, path: str) -> None:
    """In the last client below a container's main process, wait at most as long as it has run.

    This process cannot know whether its parent exits next, which would kill the guard. The bound
    lets a long-lived worker save at a shutdown, while a worker that forks for each job continues.
    """
    if ends_container(os.getppid()) and not list_savers(handle):
        deadline = time.monotonic() + min(_read_age(), timer.FINAL_TIMEOUT_S)
        while time.monotonic() < deadline and is_locked_by_backup(path):
            sleep(LOCK_POLL_S)


def _read_age() -> float:
    """Return the seconds since this process started."""
    started_at = (proc.read_start(os.getpid()) or 0) / os.sysconf("SC_CLK_TCK")
    return clock_gettime(CLOCK_BOOTTIME) - started_at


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


def _await_save(handle: Handle, paths: list[str], saver: Thread, is_last: bool) -> None:
    limit_s = max(timer.FINAL_TIMEOUT_S, handle.lock_timeout) if is_last else STALL_S
    advanced_at = time.monotonic()
    saver.join(POLL_S)
    while saver.is_alive():
        is_paused = any(one["process_state"] in "Tt" for one in handle.participants())
        if any(map(has_writer, paths)) and not is_paused:
            advanced_at = time.monotonic()
        if time.monotonic() > advanced_at + limit_s or _is_array_held(handle, is_last):
            return
        saver.join(POLL_S)


def _try_to_save(handle: Handle, paths: list[str], save: Callable[[], None], is_last: bool) -> bool:
    for path in filter(is_locked_by_backup, paths):
        had_lock = _drop_own_lock(path)  # if it stays locked, its holder may wait for this exit
        if not had_lock and not is_last:
            _await_backup(handle, path)
        if (had_lock or not is_last) and is_locked_by_backup(path):
            return False
    saver = Thread(save, name="dsm-exit", writes=False)
    try:
        saver.start()
    except RuntimeError:  # no thread is available, or the interpreter is exiting
        retry_if_interrupted(save)
        return True
    retry_if_interrupted(_await_save, handle, paths, saver, is_last)
    return not saver.is_alive()


def save_unless_blocked(handle: Handle, paths: list[str], save: Callable[[], None]) -> None:
    """Run `save`, which writes to these directories. The caller must exit afterward."""
    is_last = _is_last(handle)
    if not _try_to_save(handle, paths, save, is_last) and is_last:
        warn(
            "os._exit cannot save cluster %r, because an array or its directory is locked, so the "
            "writes since its last checkpoint may be lost; release the lock before the exit",
            handle.name,
        )
