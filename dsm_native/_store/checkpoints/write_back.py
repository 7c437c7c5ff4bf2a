"""Keeps a restore from writing an old value of a write-back cache over a newer one in its store.

1. A checkpoint first asks each cache's users to flush it. If they succeed, the cache is *flushed*:
   its dirty entries are concurrent with the checkpoint, and a restore skips them. That also holds
   for a stream and for a backup, which can learn nothing about later saves. The checkpoint may
   hold writes that followed those entries, so it waits for a second flush before it ends.
2. Otherwise, as during an outage of the backing store, a restore must save the dirty entries. The
   cache is then *exposed*: each of its saves is preceded by a checkpoint in the schedule's
   directory, so the backing store is never ahead of that directory. The first checkpoint there in
   which the cache is flushed ends this state.
3. That leaves explicit checkpoints, and periodic ones that cannot be replaced. The next complete
   flush puts a receipt beside each of them (later_saves.py), and a restore then skips the entries.

A cache is marked as exposed before the snapshot point, and a saver reads its entries before that
mark. A saver that misses the mark therefore saves nothing newer than the checkpoint. A kill can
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
from dsm_native._native.lifetime import header, limits
from dsm_native._store.checkpoints.later_saves import create_receipt, has_checkpoint, name_receipt
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native.exceptions import (
    CorruptError,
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
_EXPOSED = "\0exposed:"  # followed by the name of a cache, as a key of that region
_RECEIPTS = "\0receipts:"  # likewise, for the paths that the cache's next flush creates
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


def _delete(handle: Handle, key: str, if_version: int | None = None) -> None:
    with _tolerating:
        cached_region(handle, _STATES).delete(key, if_version=if_version)


# ---- the process that takes a checkpoint --------------------------------------------------------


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


def request_flushes(handle: Handle, *, waits: bool, insists: bool = False) -> None:
    """Ask for the saves that a checkpoint needs. Every checkpoint starts with this call.

    Args:
        handle: The cluster.
        waits: Whether to wait for the answers, for a limited time.
        insists: Whether to retry refused values too, and to wait longer for a slow backing store.
    """
    _request(handle, caches := _list_caches(handle), insists)
    _await_answers(handle, caches, waits, insists)


def _request(handle: Handle, caches: list[Any], insists: bool) -> None:
    for cache in caches:
        state = _read(handle, cache.name)[0]
        if type(state) is float or (state == FLUSHED and not cache._dirty_count()):
            continue
        is_due = insists or not cache._has_refusals()
        if not (is_due and _write(handle, cache.name, time.monotonic())) and state:
            _delete(handle, cache.name)  # this needs no free memory


def _await_answers(handle: Handle, caches: list[Any], waits: bool, insists: bool) -> None:
    for cache in caches:
        if waits and (wake := WAKERS.peek(handle, cache.name)) and is_requested(handle, cache.name):
            wake()
    taken_until = time.monotonic() + ANSWER_S + limits.CACHES_S * insists
    for cache in caches:
        while not _is_flushed(handle, cache) and waits and (state := _read(handle, cache.name)[0]):
            if time.monotonic() > (state + ANSWER_S if type(state) is float else taken_until):
                break
            sleep(_POLL_S)


def list_flushed(handle: Handle, *, exposes_others: bool = False) -> set[str]:
    """Return the names of the flushed caches. Call this before the snapshot point is set."""
    flushed = set()
    for cache in _list_caches(handle):
        if _read(handle, cache.name)[0] == FLUSHED:
            flushed.add(cache.name)
        elif exposes_others:
            expose(handle, cache.name)
    return flushed


def order_receipts(handle: Handle, flushed: set[str], file: str, identity: int) -> None:
    """After the snapshot point, order the receipts of the caches that a restore would not skip."""
    for cache in _list_caches(handle):
        if cache.name not in flushed:
            earlier = map(os.fsdecode, _read(handle, _RECEIPTS + cache.name)[0] or ())
            paths = [*filter(has_checkpoint, earlier), name_receipt(file, identity, cache.name)]
            _write(handle, _RECEIPTS + cache.name, tuple(map(os.fsencode, paths)))


def save_skipped(handle: Handle, flushed: set[str]) -> None:
    """After the snapshot point, have the entries saved that a restore would skip."""
    # The saver of an exposed cache takes a checkpoint first, so it cannot answer during this one.
    names = {name for name in flushed if not is_exposed(handle, name)}
    caches = [cache for cache in _list_caches(handle) if cache.name in names]
    _request(handle, caches, False)
    _await_answers(handle, caches, True, False)


def expose(handle: Handle, name: str) -> None:
    """Note that a checkpoint may hold unsaved values of a cache."""
    _write(handle, _EXPOSED + name, True)


@contextlib.contextmanager
def ending_exposure(handle: Handle) -> Iterator[None]:
    """Enclose a checkpoint in the schedule's directory. A cache that it exposes stays exposed."""
    marks = {name: _read(handle, _EXPOSED + name)[1] for name in list_flushed(handle)}
    yield
    for name, version in marks.items():
        if version:
            _delete(handle, _EXPOSED + name, version)


# ---- the processes that use a cache -------------------------------------------------------------


def declare_store(handle: Handle, name: str, is_exempt: bool) -> None:
    """Record whether the backing store of a cache is a dict or a region of the cluster."""
    state, version = _read(handle, name)
    if is_exempt and state != EXEMPT:
        _write(handle, name, EXEMPT)
    elif not is_exempt and state == EXEMPT:
        _delete(handle, name, version)


def is_exposed(handle: Handle, name: str) -> bool:
    """Return whether a checkpoint must precede the save of entries that the caller has read."""
    if not _read(handle, _EXPOSED + name)[0] or _read(handle, name)[0] == EXEMPT:
        return False
    with contextlib.suppress(CorruptError, OSError):
        return header.read(handle.descriptor, "schedule") > 0
    return False


def read_receipts(handle: Handle, name: str) -> tuple[tuple[bytes, ...], int]:
    """Return the receipts that a flush earns if it lists the dirty keys later, and a version."""
    paths, version = _read(handle, _RECEIPTS + name)
    return (paths if paths and _read(handle, name)[0] != EXEMPT else ()), version


def issue_receipts(handle: Handle, name: str, paths: tuple[bytes, ...], version: int) -> None:
    """After a complete flush, create the receipts that `read_receipts` has returned."""
    for path in paths:
        create_receipt(os.fsdecode(path))
    if paths:
        _delete(handle, _RECEIPTS + name, version)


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
