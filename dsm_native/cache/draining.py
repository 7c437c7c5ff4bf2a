"""Has other processes save their write-back caches before a cluster ends.

The process that ends the cluster may not know a cache's backing store, as when only tasks use it.
It stores a request. A process that uses the cache marks that as taken, flushes and deletes it. A
request that a kill leaves behind causes at most one early flush.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container

from dsm_native import attached
from dsm_native._base.log import warn
from dsm_native._base.threads import sleep
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._lifetime import limits
from dsm_native._lifetime.header import has_owner
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native.cache.contents import FAILURES, Entries, cache_names, lookup
from dsm_native.exceptions import DSMError
from dsm_native.regions.hidden import cached_region

REQUESTS = OWN_REGIONS + "draining"  # the name of a cache -> ASKED or TAKEN; see `note_opening`
ASKED, TAKEN = 1, 2
ANSWER_S = 3.0  # each user of a cache checks at least once a second
FLUSH_S = limits.CACHES_S  # when the cluster is closed
_POLL_S = 0.01


def serve_request(handle: Handle, name: str, flush: Callable[[float], object]) -> None:
    """Flush a cache if another process has asked for that."""
    with contextlib.suppress(DSMError):  # the regular saves must continue
        if lookup(handle, REQUESTS, name) == ASKED:
            requests = cached_region(handle, REQUESTS)
            requests[name] = TAKEN
            flush(FLUSH_S)
            if requests.get(name) == TAKEN:
                del requests[name]


def note_opening(handle: Handle, name: str) -> None:
    """Warn once if a task or actor opens a cache before the owner, which starts the standby."""
    own = attached.own()
    with contextlib.suppress(DSMError):  # another process was first, or the store is full
        if (handle.owner or (own and own._handle is handle)) and has_owner(handle.descriptor):
            cached_region(handle, REQUESTS).put((name, "opened"), True, if_version=0)
            if not handle.owner:
                warn(
                    "cache %r: if the cluster's owner is killed, no process saves the values that "
                    "are not written back yet; open the cache in the owner first",
                    name,
                )


def _list_dirty(handle: Handle, skipped: Container[str]) -> list[Entries]:
    regions = handle.region_numbers()
    names = [one for one in cache_names(handle) if FAILURES + one in regions and one not in skipped]
    return [cache for one in names if (cache := Entries(handle, one))._dirty_count()]


def await_saves(handle: Handle, skipped: Container[str] = ()) -> None:
    """Ask the users of each cache to flush it, and wait for that within a time limit."""
    caches, asked, began = _list_dirty(handle, skipped), set(), time.monotonic()
    for cache in caches:
        with contextlib.suppress(DSMError):  # in a full store, wait for the regular save
            cached_region(handle, REQUESTS)[cache.name] = ASKED
            asked.add(cache.name)
    for cache in caches:
        while cache._dirty_count():
            state = lookup(handle, REQUESTS, cache.name) if cache.name in asked else ASKED
            if state is None or time.monotonic() > began + ANSWER_S + FLUSH_S * (state == TAKEN):
                break
            sleep(_POLL_S)


def warn_if_unsaved(handle: Handle, skipped: Container[str] = ()) -> None:
    """Log a warning for each cache that has unsaved values."""
    for cache in _list_dirty(handle, skipped):
        warn(
            "cache %r: %d values were not saved to its backing store, and are lost unless cluster "
            "%r lingers or has checkpoints; call flush() where the cache is used",
            cache.name,
            cache._dirty_count(),
            handle.name,
        )
