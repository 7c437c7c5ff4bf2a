"""Keeps a restore from writing an old value of a write-back cache over a newer one in its store.

A restore loads a cache's dirty entries only with a valid permit (permits.py), and each permit is
withdrawn before the backing store can get a newer value. The entries are then in doubt, and a
restore raises, until a complete flush has made them obsolete.

1. A checkpoint first asks each cache's users to flush it. If they succeed, the cache is *flushed*:
   its dirty entries are concurrent with the checkpoint, and a restore skips them. The checkpoint
   may hold writes that followed those entries, so it waits for a second flush before it ends. A
   final checkpoint cannot wait, so its flushed caches are those without dirty entries.
2. Otherwise, as during an outage of the backing store, an explicit checkpoint fails. A scheduled
   one creates a permit. The cache is *exposed* while the cluster lists any permit for it.
3. Before each save of an exposed cache, the saver takes a scheduled checkpoint if it can, and
   withdraws the earlier permits. A checkpoint in which the cache is flushed creates no new one.
   For values that were restored or have been tried before, it does so only after a successful save.

A permit is created and listed before the snapshot point, and a saver reads its entries before that
list. A saver that misses a permit therefore saves nothing newer than its checkpoint. A kill can
only leave a cache unflushed or exposed for longer.

The state of a cache's flush is one of these:

    absent      Values from before the latest request may be unsaved.
    a float     The time of a request that no saver has taken yet
    TAKEN       A saver is flushing. A new request overwrites this, so that flush does not count.
    FLUSHED     The backing store has every write that returned before the latest request.
    EXEMPT      The backing store is a dict or a region of the cluster. It cannot be newer than a
                restored cluster, so checkpoints retain the dirty entries.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import importing, sleep
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.hooks import resolve
from dsm_native._native.lifetime import limits
from dsm_native._store.checkpoints.permits import (
    create_permit,
    mark_obsolete,
    name_file,
    name_permit,
    withdraw_permit,
)
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native.exceptions import (
    CorruptError,
    DSMError,
    KeyNotFoundError,
    LimitError,
    StoreFullError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._native.caches.cache import CacheCore

ANSWER_S = 3.0  # each user of a cache checks for requests at least once a second
TAKEN, FLUSHED, EXEMPT = "taken", "flushed", "exempt"
_STATES = OWN_REGIONS + "write-back"  # the name of a cache -> the state of its flush
_PERMITS = "\0permits:"  # followed by the name of a cache, as a key of that region
_WITHDRAWN = "\0withdrawn:"  # likewise, for the permits whose values are in doubt
_POLL_S = 0.002
# By the name of a cache: has this process's saver check for requests at once.
WAKERS: HandleSlot[Callable[[], None]] = HandleSlot()
# Neither a loss nor a full store may stop checkpoints or saves.
_tolerating = contextlib.suppress(
    CorruptError, KeyNotFoundError, LimitError, StoreFullError, VersionConflictError
)


def _read(handle: Handle, key: str) -> tuple[Any, int]:
    with contextlib.suppress(CorruptError):
        if _STATES in handle.region_numbers():
            return versioned(cached_region(handle, _STATES), key)
    return None, 0


def _write(handle: Handle, key: str, value: object, if_version: int | None = None) -> int:
    """Return the new version, or 0 if nothing was stored."""
    with _tolerating:
        return cached_region(handle, _STATES).put(key, value, if_version=if_version)
    return 0


def _delete(handle: Handle, key: str, if_version: int | None = None) -> bool:
    with _tolerating:
        cached_region(handle, _STATES).delete(key, if_version=if_version)
        return True
    return False


# ---- the process that takes a checkpoint --------------------------------------------------------


def _change_permits(handle: Handle, key: str, change: Callable[[set[bytes]], set[bytes]]) -> bool:
    """Replace a list of permits atomically. Return False if it cannot be stored."""
    while True:
        paths, version = _read(handle, key)
        if changed := change({*(paths or ())}):
            if _write(handle, key, tuple(changed), version):
                return True
        elif not version or _delete(handle, key, version):
            return True
        if _read(handle, key)[1] == version:
            return False


def _list_caches(handle: Handle) -> list[Any]:
    """Return the write-back caches whose backing stores outlast a process."""
    if not any(name.startswith(SAVED_REGIONS + "marks:") for name in handle.region_names()):
        return []
    with importing:
        open_caches = resolve("saved caches").open_write_back
    with contextlib.suppress(CorruptError):
        return [cache for cache in open_caches(handle) if _read(handle, cache.name)[0] != EXEMPT]
    return []


def _is_flushed(handle: Handle, cache: CacheCore) -> bool:
    """A cache without dirty entries needs no saver's answer."""
    if not cache._dirty_count() and (token := start_flush(handle, cache.name)):
        _write(handle, cache.name, time.monotonic() if cache._dirty_count() else FLUSHED, token)
    return bool(_read(handle, cache.name)[0] == FLUSHED)


def request_flushes(handle: Handle, *, waits: bool) -> None:
    """Before a scheduled checkpoint, ask for flushes. With `waits`, wait for a limited time."""
    _request(handle, caches := _list_caches(handle), False)
    _await_answers(handle, caches, waits, False)


def require_flushes(handle: Handle) -> None:
    """Before an explicit checkpoint, have refused values retried too, and wait for longer.

    Raises:
        DSMError: If a cache has not been flushed.
    """
    _request(handle, caches := _list_caches(handle), True)
    for cache in _await_answers(handle, caches, True, True):
        if count := cache._dirty_count():
            cause = (
                "its backing store has refused some"
                if cache._has_refusals()
                else "no process has saved them in time"
            )
            raise DSMError(
                f"cannot take a checkpoint: write-back cache {cache.name!r} has {count} unsaved "
                f"values, and {cause}. A restore could write them over newer ones. Nothing was "
                "written; retry once the cache's flush() succeeds"
            )


def _request(handle: Handle, caches: list[Any], insists: bool) -> None:
    for cache in caches:
        state = _read(handle, cache.name)[0]
        if (type(state) is float and not insists) or (
            state == FLUSHED and not cache._dirty_count()
        ):
            continue
        is_due = insists or not cache._has_refusals()
        if not (is_due and _write(handle, cache.name, time.monotonic())) and state:
            _delete(handle, cache.name)  # this needs no free memory


def _await_answers(handle: Handle, caches: list[Any], waits: bool, insists: bool) -> list[Any]:
    """Return the caches that have not been flushed."""
    for cache in caches:
        if waits and (wake := WAKERS.peek(handle, cache.name)) and is_requested(handle, cache.name):
            wake()
    taken_until = time.monotonic() + ANSWER_S + limits.CACHES_S * insists

    def await_answer(cache: CacheCore) -> bool:
        while not _is_flushed(handle, cache):
            if not (state := waits and _read(handle, cache.name)[0]):
                return False
            if time.monotonic() > (state + ANSWER_S if type(state) is float else taken_until):
                return False
            sleep(_POLL_S)
        return True

    return [cache for cache in caches if not await_answer(cache)]


def list_flushed(handle: Handle) -> dict[str, bool]:
    """Return whether each cache that is not exempt is flushed, by its name."""
    return {one.name: _read(handle, one.name)[0] == FLUSHED for one in _list_caches(handle)}


@contextlib.contextmanager
def setting_point(
    handle: Handle, file: str, identity: int, is_final: bool
) -> Iterator[dict[str, bool]]:
    """Enclose the snapshot point. Yield what `list_flushed` is for the checkpoint after the block.

    Args:
        handle: The cluster.
        file: The path that a scheduled checkpoint will have, or "" after `require_flushes`.
        identity: That of the checkpoint's file.
        is_final: Whether no flush can follow.
    """
    flushed = {name: is_flushed or not file for name, is_flushed in list_flushed(handle).items()}
    names = [name for name in flushed if is_final or not flushed[name]]
    permits = {name: name_permit(file, identity, name) for name in names}
    for name, permit in permits.items():
        create_permit(permit)
        expose(handle, name, permit)
    yield flushed
    for cache in _list_caches(handle) if is_final else ():
        if flushed.get(cache.name) and cache._dirty_count():
            flushed[cache.name] = False
            _request(handle, [cache], False)  # or the next checkpoint would skip those entries
        elif flushed.get(cache.name):
            _unlist(handle, cache.name, (os.fsencode(permits[cache.name]),))


def save_skipped(handle: Handle, flushed: dict[str, bool]) -> None:
    """After the snapshot point, have the entries saved that a restore would skip."""
    # The saver of an exposed cache takes a checkpoint first, so it cannot answer during this one.
    names = {name for name in flushed if flushed[name] and not list_permits(handle, name)}
    caches = [cache for cache in _list_caches(handle) if cache.name in names]
    _request(handle, caches, False)
    _await_answers(handle, caches, True, False)


def expose(handle: Handle, name: str, permit: str) -> None:
    """List a permit for the cache's savers, or else withdraw it. An earlier release's is ""."""

    def add(paths: set[bytes]) -> set[bytes]:
        return {*filter(os.path.exists, paths), os.fsencode(permit)}

    if not _change_permits(handle, _PERMITS + name, add):
        withdraw_permit(permit)


# ---- the processes that use a cache -------------------------------------------------------------


def declare_store(handle: Handle, name: str, is_exempt: bool) -> None:
    """Record whether the backing store of a cache is a dict or a region of the cluster."""
    state, version = _read(handle, name)
    if is_exempt and state != EXEMPT:
        _write(handle, name, EXEMPT)
    elif not is_exempt and state == EXEMPT:
        _delete(handle, name, version)


def list_permits(handle: Handle, name: str) -> tuple[bytes, ...]:
    """Return the permits of the checkpoints that may be older than entries that were read."""
    paths = _read(handle, _PERMITS + name)[0]
    return paths if paths and _read(handle, name)[0] != EXEMPT else ()


def _unlist(handle: Handle, name: str, permits: tuple[bytes, ...]) -> None:
    for permit in permits:
        withdraw_permit(os.fsdecode(permit))
    _change_permits(handle, _PERMITS + name, lambda paths: paths.difference(permits))


def _has_file(permit: bytes) -> bool:
    return os.path.exists(name_file(os.fsdecode(permit)))


def withdraw(handle: Handle, name: str, permits: tuple[bytes, ...]) -> None:
    """Withdraw some permits of a cache, which leaves their values in doubt."""
    _unlist(handle, name, permits)
    _change_permits(handle, _WITHDRAWN + name, lambda old: {*filter(_has_file, {*old, *permits})})


def list_committed(handle: Handle, name: str) -> set[bytes]:
    """Return the permits, valid or withdrawn, whose values a flush that starts now supersedes."""

    def is_committed(permit: bytes) -> bool:
        return os.path.exists(os.path.splitext(name_file(os.fsdecode(permit)))[0] + ".json")

    withdrawn = _read(handle, _WITHDRAWN + name)[0] or ()
    return {*filter(is_committed, (*list_permits(handle, name), *withdrawn))}


def retire(handle: Handle, name: str, permits: set[bytes]) -> None:
    """After a complete flush, mark the values of an earlier `list_committed` as obsolete."""
    for permit in filter(_has_file, permits):
        with contextlib.suppress(OSError):  # they stay in doubt
            mark_obsolete(os.fsdecode(permit))
    if permits:
        _change_permits(handle, _WITHDRAWN + name, lambda old: old - permits)


def is_requested(handle: Handle, name: str) -> bool:
    """Return whether a checkpoint has asked for a flush that has not started."""
    return type(_read(handle, name)[0]) is float


def start_flush(handle: Handle, name: str) -> int:
    """With the saving lock held, return the token for `finish_flush`. Then list the dirty keys."""
    state, version = _read(handle, name)
    return 0 if state in (FLUSHED, EXEMPT) else _write(handle, name, TAKEN, version)


def finish_flush(handle: Handle, name: str, token: int, is_complete: bool) -> None:
    """Report the result of a flush, unless another request has arrived meanwhile."""
    if token and is_complete:
        _write(handle, name, FLUSHED, token)
    elif token:
        _delete(handle, name, token)
