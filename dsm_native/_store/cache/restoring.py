"""Turning the restored objects of caches into working entries, without unpickling any.

Checkpoints hold no tickets, so every entry gets a new one. The core does that as it loads the
entries, if the file describes the cache. For older files, this module rewrites each entry.

In checkpoint format 1, an entry is a bare value or the pickle of `(state, value, fresh, expires,
holders)`. Such a pickle stays as it is, and its new trailer says that the value is item 1.
"""

from __future__ import annotations

import contextlib
import math
import pickle
import struct
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from dsm_native._base.validation import EXPIRING, SAVED_REGIONS
from dsm_native._native.caches.cache import PRESENT, UNKNOWN, CacheCore
from dsm_native._native.checkpoints.checkpoint import is_evictable
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.values.keys import EncodedKey
from dsm_native._store.cache.contents import (
    BACKED,
    BOUNDS,
    CLOCK,
    ENTRIES,
    FAILURES,
    RETAINED,
    Entries,
    cache_names,
    clock_shift,
    list_encoded_keys,
    lookup,
)
from dsm_native._store.cache.contents import open_write_back as open_write_back  # for the hook
from dsm_native._store.checkpoints.write_back import declare_store, expose
from dsm_native._store.regions.hidden import cached_region
from dsm_native.exceptions import CorruptError, KeyNotFoundError, StoreFullError

# Format 1 has a region of eviction queues for each bounded cache. Two of its keys hold the bound.
QUEUES_OF_FORMAT_1 = SAVED_REGIONS + "books:"
LIMIT_KEY, COUNTS_ENTRIES_KEY = -2, -3
CODEC_PICKLE, CODEC_PICKLE_BUFFERS = 9, 10
TRAILER = struct.Struct("<qqIBBH")  # csrc/cache/entry.h
STATE_MASK, DIRTY_FLAG = 3, 4
_TUPLE_END = pickle.TUPLE + pickle.MEMOIZE + pickle.STOP


class Saved(NamedTuple):
    """What a checkpoint says about one entry."""

    state: int
    fresh: float = math.inf
    expires: float = math.inf
    held: bool = False
    dirty: bool = False
    wrapped: bool = False


def describe_cache(handle: Handle, region: str, flushed: Mapping[str, bool]) -> dict[str, Any]:
    """Return the settings that a restore needs before it loads the entries of a cache."""
    with contextlib.suppress(CorruptError):  # a loss must not stop checkpoints
        backed = lookup(handle, BACKED, name := region.removeprefix(ENTRIES), False)
        settings = {"backed": bool(backed), "shift": clock_shift(handle)}
        return settings | ({"flushed": flushed[name]} if name in flushed else {})
    return {}


def allow_eviction(handle: Handle, marked: list[str]) -> None:
    """Let a restore that runs out of memory drop the clean entries that it has loaded.

    Args:
        handle: The cluster, whose regions exist but are still empty.
        marked: The regions that the checkpoint marks as evictable. Earlier releases mark none, but
            all of their caches are evictable unless some were opened as regions.
    """
    regions = handle.region_numbers()
    for name in marked if EXPIRING in regions or RETAINED in regions else regions:
        if name.startswith(ENTRIES):
            region = cached_region(handle, name)
            replicas = region.replication_factor
            CacheCore(handle, name, region._index, replicas, False, True, restoring=True)


def resume_caches(
    handle: Handle, shift: float, file_format: int, ready: Container[int], permits: dict[str, str]
) -> None:
    """Prepare the caches of a cluster that was just filled and that no process uses yet.

    Values expire when they would have by the wall clock. Entries that a backing store has, or that
    a call was loading or changing, are dropped. Dirty entries stay dirty.

    Args:
        handle: The restored cluster.
        shift: Seconds to add to the saved times of the monotonic clock.
        file_format: The format number of the checkpoint.
        ready: The numbers of the regions whose entries have tickets already.
        permits: By its name, the permit of each cache that the checkpoint does not exempt, or "".
    """
    if names := cache_names(handle):
        cached_region(handle, CLOCK)["shift"] = clock_shift(handle) + shift
    for name in names:
        if file_format == 1:
            _migrate_bound(handle, name)
        _resume(handle, name, file_format, ready, permits.get(name))


def _resume(
    handle: Handle, name: str, file_format: int, ready: Container[int], permit: str | None
) -> None:
    entries = Entries(handle, name)
    backed = lookup(handle, BACKED, name, False)
    writes_back = FAILURES + name in handle.region_numbers()
    marks = cached_region(handle, FAILURES + name) if writes_back else None
    for key in () if entries._index in ready else list_encoded_keys(entries._objects):
        with contextlib.suppress(KeyNotFoundError):  # evicted to make space for another entry
            if file_format == 1:  # its marks list every dirty key
                saved = _read_format_1(*entries._raw(key))
                saved = saved._replace(dirty=marks is not None and key in marks)
            else:
                saved = _read_trailer(entries._raw(key, TRAILER.size)[1])
            _resume_entry(entries, key, saved, backed)
    if marks is not None:
        _clear(marks)
        declare_store(handle, name, is_exempt=permit is None)  # until a process opens the cache
        if entries._dirty_count():  # a crash would restore them again
            expose(handle, name, permit or "")
            with contextlib.suppress(StoreFullError):  # see `Failure` in write_back.py
                for key in list_encoded_keys(entries._objects) if permit else ():
                    marks[key] = (entries._entry(key).version,)
    if bound := lookup(handle, BOUNDS, name):
        entries._set_bound(*bound)
        entries._trim()


def _resume_entry(entries: Entries, key: EncodedKey, saved: Saved, backed: bool) -> None:
    if saved.state == UNKNOWN or (not saved.dirty and (backed or saved.held)):
        entries._drop(key, None)
        return
    try:
        entries._adopt(key, saved.state, saved.fresh, saved.expires, saved.dirty, saved.wrapped)
    except StoreFullError:  # adopting writes the entry again
        if saved.dirty or not is_evictable(entries._handle, entries._index):
            raise
        entries._drop(key, None)


def _clear(region: RegionCore) -> None:
    for key in list_encoded_keys(region):
        del region[key]


def _migrate_bound(handle: Handle, name: str) -> None:
    if QUEUES_OF_FORMAT_1 + name in handle.region_numbers():
        queues = cached_region(handle, QUEUES_OF_FORMAT_1 + name)
        if LIMIT_KEY in queues:
            counts_entries = queues.get(COUNTS_ENTRIES_KEY, False)
            cached_region(handle, BOUNDS)[name] = (counts_entries, queues[LIMIT_KEY])
        _clear(queues)


def _read_trailer(data: bytes) -> Saved:
    if len(data) != TRAILER.size:
        return Saved(UNKNOWN)
    fresh, expires, _ticket, _codec, flags, holders = TRAILER.unpack(data)
    return Saved(
        flags & STATE_MASK, fresh / 1e9, expires / 1e9, holders > 0, flags & DIRTY_FLAG > 0
    )


def _read_format_1(codec: int, data: bytes) -> Saved:
    if codec == CODEC_PICKLE_BUFFERS:
        count, length = struct.unpack_from("<I4xq", data)
        data = data[16 + 8 * count :][:length]
    elif codec != CODEC_PICKLE:
        return Saved(PRESENT)
    start = 11 if data[2:3] == pickle.FRAME else 2
    if data[start : start + 2] != pickle.MARK + pickle.BININT1 or not _may_end_tuple(data):
        return Saved(PRESENT)
    state = data[start + 2]
    if len(data) - start > 25:
        first, fresh, second, expires, rest = struct.unpack_from(">cdcd4s", data, len(data) - 22)
        if first + second + rest == 2 * pickle.BINFLOAT + pickle.EMPTY_TUPLE + _TUPLE_END:
            return Saved(state, fresh, expires, wrapped=True)
    return _read_opcodes(state, data)


def _may_end_tuple(data: bytes) -> bool:
    """A frame header can stand between any two of the last opcodes."""
    return data.endswith(_TUPLE_END) or pickle.FRAME in data[-12:-9]


def _read_opcodes(state: int, data: bytes) -> Saved:
    """Parse an entry that has holders, or in whose last items a frame of the pickle ends."""
    import pickletools

    opcodes: list[tuple[str, Any]] = [
        (opcode.name, argument)
        for opcode, argument, _position in pickletools.genops(data)
        if opcode.name not in ("FRAME", "MEMOIZE")
    ][-5:]
    names = [name for name, _argument in opcodes]
    if names[-2] != "TUPLE":
        return Saved(PRESENT)
    if names[:3] != ["BINFLOAT", "BINFLOAT", "EMPTY_TUPLE"]:
        return Saved(state, held=True, wrapped=True)
    return Saved(state, opcodes[0][1], opcodes[1][1], wrapped=True)
