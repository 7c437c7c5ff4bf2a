"""Has other processes save their write-back caches before a cluster ends.

The process that ends the cluster may not know a cache's backing store, as when only tasks use it.
It stores a request. A process that uses the cache marks that as taken, flushes and deletes it. A
request that a kill leaves behind causes at most one early flush. Values that remain unsaved hold
the cluster (_cluster/expiry.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container

from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import sleep
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import limits
from dsm_native._store.cache.contents import Entries, lookup, open_write_back
from dsm_native._store.checkpoints.write_back import ANSWER_S
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import DSMError

REQUESTS = OWN_REGIONS + "draining"  # the name of a cache -> ASKED or TAKEN
ASKED, TAKEN = 1, 2
FLUSH_S = limits.CACHES_S  # when the cluster is closed
_POLL_S = 0.01
# By the cache's name: a key that the backing store has refused in the last flush, and the error.
REFUSALS: HandleSlot[str] = HandleSlot()


def serve_request(handle: Handle, name: str, flush: Callable[[float], object]) -> None:
    """Flush a cache if another process has asked for that."""
    with contextlib.suppress(DSMError):  # the regular saves must continue
        if lookup(handle, REQUESTS, name) == ASKED:
            requests = cached_region(handle, REQUESTS)
            requests[name] = TAKEN
            flush(FLUSH_S)
            if requests.get(name) == TAKEN:
                del requests[name]


def list_dirty(handle: Handle, skipped: Container[str] = ()) -> list[Entries]:
    """Return the caches that have unsaved values."""
    caches = open_write_back(handle)
    return [one for one in caches if one.name not in skipped and one._dirty_count()]


def await_saves(handle: Handle, skipped: Container[str] = ()) -> None:
    """Ask the users of each cache to flush it, and wait for that within a time limit."""
    caches, asked, began = list_dirty(handle, skipped), set(), time.monotonic()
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


def describe_unsaved(cache: Entries, handle: Handle) -> str:
    """Return the start of the error message for a cache with unsaved values."""
    cause = REFUSALS.peek(handle, cache.name) or "no process has saved them in time"
    return (
        f"cannot write back cache {cache.name!r} of cluster {handle.name!r}: "
        f"{cache._dirty_count()} values were not saved to its backing store ({cause})"
    )
