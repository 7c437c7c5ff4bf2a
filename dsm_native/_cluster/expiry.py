"""Ends an unused cluster whose `linger` has passed, unless its data holds it.

The guard does this too, but a program may start again before it has acted, and a batch scheduler
kills it with the job. Each caller keeps clients out meanwhile, and removes the memory last, so a
kill at any step leaves a cluster that the next caller ends.

Only a cluster that is marked in its header can be held (_native/lifetime/header.py).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from dsm_native._base.lifetime import stale_segments
from dsm_native._base.lifetime.ending import release_workers
from dsm_native._base.lifetime.refused_starts import is_cut_short, read_end
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of, excluding_clients
from dsm_native._base.lifetime.unit import is_locked
from dsm_native._base.validation import SAVED_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import LAYOUT_VERSION, sizes
from dsm_native._native.lifetime import header, rules
from dsm_native._store.checkpoints import schedule
from dsm_native._store.checkpoints.scope import DETACHED_TASKS
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native.exceptions import CorruptError, DSMError

TURN_S = 3.0  # the wait for another process that is deciding about the cluster


def has_write_back_cache(handle: Handle) -> bool:
    """Return whether any process has opened such a cache, without importing the caches.

    The values of one that was only restored are still in their checkpoint.
    """
    names = handle.region_names() if header.read(handle.descriptor, "held") else ()
    return any(one.startswith(SAVED_REGIONS + "marks:") for one in names)


def describe_hold(handle: Handle) -> str:
    """Name the data that would be lost if the cluster ended now, or return ""."""
    if not header.read(handle.descriptor, "held") or schedule.is_restored(handle):
        return ""
    with contextlib.suppress(CorruptError):  # that data is lost already
        if has_write_back_cache(handle):
            from dsm_native._store.cache.draining import list_dirty

            if caches := list_dirty(handle):
                return f"unsaved values of cache {caches[0].name!r}"
        if DETACHED_TASKS in handle.region_numbers():
            from dsm_native._tasks.residents.ledger import open_ledger

            if (ledger := open_ledger(handle)).has_work():
                return "unfinished detached tasks"
            # No later program knows a generated name.
            if not handle.name.startswith("anon.") and ledger.has_unread_outcomes():
                return "unread results of detached tasks"
    return ""


def _has_lingered(control: int) -> bool:
    """Return whether the time is up for a cluster that has no client."""
    is_finite = header.read_seconds(control, "linger") <= header.LINGER_MAX_S
    return is_finite and read_end(control) <= time.monotonic()


@contextlib.contextmanager
def _visiting_expired(name: str, wait_s: float) -> Iterator[Handle | None]:
    """Yield a visitor of an expired cluster, which no client can join meanwhile, or else None."""
    control = os.open(f"{FOLDER}/{control_of(name)}", os.O_RDWR | os.O_NOFOLLOW)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, control)

        def is_expired() -> bool:
            return (
                header.read(control, "magic") == header.CONTROL_MAGIC
                and header.read(control, "layout_version") == LAYOUT_VERSION
                and os.fstat(control).st_nlink > 0
                and not stale_segments.is_used(control)
                and _has_lingered(control)
            )

        if header.has_owner(control) and header.read(control, "held"):
            attach_reader(name).close()  # this makes the cluster of a dead owner ownerless
        handle = None
        if is_expired():
            adopt(name, control)
            if stack.enter_context(excluding_clients(control, wait_s)) and is_expired():
                handle = stack.enter_context(contextlib.closing(attach_reader(name)))
        # The core verifies the checksum of `linger`, and takes a corrupt one for "forever".
        is_intact = handle is not None and sizes(handle)["linger"] / 1000 <= header.LINGER_MAX_S
        yield handle if is_intact else None


def adopt(name: str, control: int) -> None:
    """Move the cluster to this PID namespace now, because that needs the clients' lock too."""
    with contextlib.suppress(DSMError, OSError):  # the next attachment reports it
        if header.read(control, "config.pid_namespace") != os.stat("/proc/self/ns/pid").st_ino:
            attach_reader(name).close()


def _flush_workers(handle: Handle) -> None:
    """Have the nodes and actors that have outlived the clients save their write-back caches."""
    with contextlib.suppress(CorruptError):
        if has_write_back_cache(handle) and schedule.has_other_processes(handle):
            from dsm_native._store.cache.draining import await_saves

            await_saves(handle)


def _end(handle: Handle) -> None:
    release_workers(handle)
    schedule.end_cluster(handle, has_writers=True)


def end_if_expired(name: str, event: str) -> None:
    """Apply an event of lifetime/rules.py. A cluster that cannot be checked or saved stays."""
    if name.endswith(stale_segments.MP_PRIVATE):  # its guard waits for a child that is starting
        return
    wait_s = 0 if event == rules.SWEEP else TURN_S
    with contextlib.suppress(DSMError, OSError), _visiting_expired(name, wait_s) as handle:
        if handle is None:
            return
        is_usable = event == rules.REOPEN and not is_cut_short(handle.descriptor)
        if is_usable and schedule.is_restored(handle):
            return  # that memory has the data that a restore would load, or newer data
        if event != rules.SWEEP:
            _flush_workers(handle)
        if describe_hold(handle):
            return
        action = rules.decide(event, stale_segments.read_state(name))
        if action == rules.SAVE:
            schedule.save_if_scheduled(handle)
        if action != rules.KEEP:
            _end(handle)


def end_as_guard(name: str, inode: int) -> None:
    """End a deserted and saved cluster, unless it is held. The guard keeps clients out meanwhile.

    Args:
        name: The cluster's name, which another cluster may have taken by now.
        inode: The inode of the deserted cluster's control segment.
    """
    with contextlib.closing(attach_reader(name)) as handle:
        if os.fstat(handle.descriptor).st_ino == inode:
            _flush_workers(handle)
            if not describe_hold(handle):
                _end(handle)


def sweep() -> None:
    """Remove the expired clusters whose guards were killed, and all stale segments."""
    for name in stale_segments.list_clusters():
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            control = os.open(f"{FOLDER}/{control_of(name)}", os.O_RDONLY | os.O_NOFOLLOW)
            stack.callback(os.close, control)
            if header.read(control, "held") and not is_locked(control, header.GUARDED):
                end_if_expired(name, rules.SWEEP)
    stale_segments.clean_expired()


def list_staying() -> list[str]:
    """Return the names of the clusters without an attached process that `clean` spares."""

    def stays(name: str) -> bool:
        with contextlib.suppress(DSMError, OSError), _visiting_expired(name, TURN_S) as handle:
            return handle is None or bool(describe_hold(handle))
        return True

    return list(filter(stays, stale_segments.left()))


def clean() -> list[str]:
    """Remove the segments that killed processes have left.

    A cluster that lingers or has unsaved data stays. `dsm stop NAME` removes it.

    Returns:
        The names of the removed segments.

    Raises:
        SystemCallError: If a segment cannot be checked.
    """
    unused = stale_segments.ownerless()
    for name in stale_segments.left():
        end_if_expired(name, rules.EXPIRY)
    ended = set(unused).difference(stale_segments.segments())
    return sorted(ended.union(stale_segments.clean_expired()))
