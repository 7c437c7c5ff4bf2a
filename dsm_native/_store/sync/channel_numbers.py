"""Chooses the offset that a channel adds to its stored numbers, which start at 1 after a restart.

The offset of a restored cluster comes from the wall clock, and grows faster than any channel's
numbers, so a position from before the restart is below it. It applies to the names that have
started at 1 in an earlier run (channel_log.py). Once those are unknown, it applies to all names in
all later runs. The choice for a name never changes during a cluster's life.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict

from dsm_native._base.files.beside import can_write_beside
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.lifetime import header
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.atomics import Counter
from dsm_native._store.sync.channel_backlog import InnerLog
from dsm_native._store.sync.channel_log import ChannelLog, compute_token, hash_name
from dsm_native.exceptions import DSMError, LimitError, StoreFullError

POSITION_MAX = (1 << 63) - 1  # with the offset

_OFFSET = OWN_REGIONS + "channel offset"  # a counter, which is 0 in a new cluster
_TOKEN = OWN_REGIONS + "channel log"  # a counter, which is 0 unless the log has all names
_EARLIER = OWN_REGIONS + "earlier channels"  # a region: bucket -> the hashes of its names
_BUCKETS = 1024
_OFFSET_EPOCH_S = 1_600_000_000
_OFFSET_PER_S = 4_000_000  # JavaScript holds the positions exactly until the year 2091

_numbering: HandleSlot[tuple[int, ChannelLog | None]] = HandleSlot()


def _read_counter(handle: Handle, name: str) -> int:
    try:
        return Counter(handle, name).get()
    except (LimitError, StoreFullError):  # so the counter does not exist
        return 0


def _open_log(path: str, token: int) -> ChannelLog:
    return ChannelLog(path, token) if token & 1 else InnerLog(path, token)


def continue_numbering(handle: Handle, saved_at: float) -> None:
    """Number the messages of a restored cluster above all that were sent before it."""
    seconds = max(time.time(), saved_at, _OFFSET_EPOCH_S + 1) - _OFFSET_EPOCH_S
    Counter(handle, _OFFSET).reset(int(min(seconds * _OFFSET_PER_S, POSITION_MAX // 2)))


def resume_log(handle: Handle, path: str, saved: object) -> None:
    """In a restored cluster, load the names. `saved` is the checkpoint's `describe_log`."""
    match saved:
        case [int(token), int(size)] if 0 < token < 1 << 32:
            with contextlib.suppress(DSMError, OSError):  # all names then get the offset
                if (names := _open_log(path, token).read_names(size)) is not None:
                    buckets: dict[int, bytearray] = defaultdict(bytearray)
                    for name in names:
                        buckets[name % _BUCKETS] += name.to_bytes(8)
                    for number, bucket in buckets.items():
                        cached_region(handle, _EARLIER)[number] = bytes(bucket)
                    Counter(handle, _TOKEN).reset(token)


def start_log(handle: Handle, path: str, is_data_dir: bool) -> None:
    """In a cluster that starts empty, continue the log of a run that has saved nothing."""
    with contextlib.suppress(OSError):
        token = compute_token(path, is_data_dir and can_write_beside(path))
        ChannelLog(path, token).remove_if_stale()
        resume_log(handle, path, [token, 0])


def _read_numbering(handle: Handle) -> tuple[int, ChannelLog | None]:
    if (numbering := _numbering.peek(handle)) is None:
        path = header.read_directory(handle.descriptor)
        token = _read_counter(handle, _TOKEN) if path else 0
        log = _open_log(path, token) if token else None
        numbering = _read_counter(handle, _OFFSET), log
        _numbering.set(handle, numbering)
    return numbering


def _find_log(handle: Handle) -> ChannelLog | None:
    with contextlib.suppress(DSMError):  # a corrupt cluster must still be saved
        if header.read(handle.descriptor, "schedule"):
            return _read_numbering(handle)[1]
    return None


def describe_log(handle: Handle) -> list[int]:
    """Return the log's token and size for a checkpoint, or nothing if names are unknown."""
    return [log.token, log.read_size()] if (log := _find_log(handle)) else []


def seal_log(handle: Handle, during_backup: bool = False) -> None:
    """Make the names so far survive a power failure."""
    if (log := _find_log(handle)) and not (during_backup and isinstance(log, InnerLog)):
        log.seal()


def _is_earlier(handle: Handle, name: str) -> bool:
    with contextlib.suppress(DSMError):  # a lost name may be an earlier one
        if _EARLIER not in handle.region_numbers():
            return False
        number = hash_name(name)
        return number.to_bytes(8) in cached_region(handle, _EARLIER).get(number % _BUCKETS, b"")
    return True


def assign_offset(handle: Handle, name: str, is_empty: bool) -> int:
    """Return the offset of an opened channel, and record its name if it is about to start at 1."""
    offset, log = _read_numbering(handle)
    if log is None or (offset and _is_earlier(handle, name)):
        return offset
    if is_empty:
        log.add(name)
    return 0
