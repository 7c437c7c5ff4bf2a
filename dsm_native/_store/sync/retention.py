"""Bounds the bytes that a channel retains, for the adapters of Django Channels and Socket.IO.

A shared counter estimates the bytes. Writers add to it, and deletions are ignored. When it reaches
the bound, a writer measures the messages and corrects it. No lock is held, and the next measurement
repairs what a kill has left. Concurrent writers can exceed the bound by one message each.

The default bound follows a memory limit only once the writer has found the store full, so that no
message is dropped or refused while all of them fit.
"""

from __future__ import annotations

import hashlib
import os
from typing import Any

from dsm_native._base.lifetime.stale_segments import FOLDER
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.budget import Budget
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import sizes
from dsm_native._store.sync.atomics import Counter
from dsm_native._store.sync.channels import Channel

_OVERHEAD_BYTES = 96  # about the header, key and table slot of a message
_STORE_SHARE = 4  # by default, all replicas of a channel take at most this part of the store
_COUNTERS = OWN_REGIONS + "retained:"


def _compute_default(handle: Handle) -> int:
    memory, segment = os.statvfs(FOLDER), int(sizes(handle)["segment_bytes"])
    store = min(memory.f_blocks * memory.f_frsize or segment, segment)
    return store // handle.replicas // _STORE_SHARE


class Retention:
    """The bound of one UNMANAGED channel. All of its writers must put through such an object."""

    def __init__(self, channel: Channel, max_bytes: int | None) -> None:
        self.channel = channel
        self.max_bytes = max_bytes or _compute_default(channel._handle)
        self._is_default = max_bytes is None
        digest = hashlib.sha256(channel.name.encode()).hexdigest()[:32]
        self._estimate = Counter(channel._handle, _COUNTERS + digest)

    def put(self, message: Any) -> int:
        """Append a message and count its bytes. Return its number."""
        number = self.channel.put(message)
        self._estimate.add(self.channel._size(number) + _OVERHEAD_BYTES)
        return number

    def follow_memory_limit(self) -> bool:
        """Lower a default bound after StoreFullError. Return whether the memory limit sets it."""
        share = Budget().ceiling // self.channel._handle.replicas // _STORE_SHARE
        if not self._is_default or share >= _compute_default(self.channel._handle):
            return False
        self.max_bytes = share
        return True

    def may_exceed(self, limit: float) -> bool:
        """Check the estimate, which takes constant time."""
        return self._estimate.get() > limit

    def exceeds(self, limit: float) -> bool:
        """Return whether the messages take more than `limit` bytes."""
        return self.may_exceed(limit) and self._measure(None)[0] > limit

    def trim(self, incoming: int = 0) -> bool:
        """Drop the oldest messages if the bound requires it, and return whether any was dropped.

        Without `incoming` bytes, the newest message stays, whatever its size.
        """
        if not self.may_exceed(self.max_bytes - incoming):
            return False
        # The spare eighth pays for the measurement.
        return self._measure(self.max_bytes * 7 // 8 - incoming, spare_newest=not incoming)[1]

    def _measure(self, limit: int | None, spare_newest: bool = False) -> tuple[int, bool]:
        """Drop the messages beyond `limit`. Return the remaining bytes, and whether any was."""
        before, total, has_dropped = self._estimate.get(), 0, False
        oldest, last = self.channel._span()
        for number in range(last, oldest - 1, -1):
            if size := self.channel._size(number):
                size += _OVERHEAD_BYTES
                if limit is not None and total + size > limit and (total or not spare_newest):
                    self.channel._drop_through(number)
                    has_dropped = True
                    break
                total += size
        self._estimate.reset(total + max(0, self._estimate.get() - before))
        return total, has_dropped
