"""Named broadcast channels: every reader gets every message, in the same order.

csrc/channel/channel.h describes how messages are stored. Each reader has a private position, so a
slow, stopped or killed reader delays no other process.

Checkpoints hold no messages, so the stored numbers start at 1 after each restart. A channel may
then add an offset to the numbers that programs see (channel_numbers.py).
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections.abc import Callable
from typing import Any

from dsm_native._base.awaiting import give_way
from dsm_native._base.deadline import time_left
from dsm_native._base.per_process import HandleSlot
from dsm_native._base.threads import Thread
from dsm_native._base.validation import (
    OWN_REGIONS,
    check_count,
    check_object_name,
    check_seconds,
    check_size,
)
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import Count, Duration, Size, deadline_of
from dsm_native._native.primitives.channel import HISTORY, SWEEP_S, ChannelCore, sweep
from dsm_native._native.primitives.channel import UNMANAGED as UNMANAGED
from dsm_native._native.primitives.sync_limit import set_limit
from dsm_native._native.regions.region import RegionCore
from dsm_native._store.attached import reattach_object
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync import waiting
from dsm_native._store.sync.channel_numbers import POSITION_MAX as POSITION_MAX
from dsm_native._store.sync.channel_numbers import assign_offset
from dsm_native.exceptions import DSMError, UsageError

REGION = OWN_REGIONS + "channels"
HISTORY_MAX = 1 << 30
NUMBER_MAX = (1 << 44) - 1  # of a message, and of the milliseconds of a ttl

_LOOK_BACK = 10_000  # a program may subtract this much from a position; a restart takes longer
_NONE = object()


class Channel(ChannelCore):
    """One reader of a named broadcast channel. Open one with `Cluster.channel`.

    Each call of `Cluster.channel` creates a reader. Unpickling or forking creates a separate reader
    at the same position. Threads that share a reader divide its messages among themselves.
    `for message in channel` never ends.

    Attributes:
        name: The name of the channel.
    """

    @property
    def ttl(self) -> float | None:
        """Seconds for which the channel outlives its last handle, or None if it does not expire."""
        return self._ttl_ms / 1000 or None

    @property
    def max_bytes(self) -> int | None:
        """The most bytes that the channel retains, or None if it shares the default bound."""
        return None if (bound := self._bound) in (0, UNMANAGED) else bound

    async def get_async(self, timeout: Duration | None = None, *, newest: bool = False) -> Any:
        """Return the next message without blocking the event loop. See `get`.

        Args:
            timeout: Seconds to wait. None waits without a limit.
            newest: Whether to skip to the newest unread message.

        Raises:
            QueueEmptyError: If no message arrived in time.
            MessagesLostError: If the channel has dropped the next message. Never with `newest`.
        """
        end = deadline_of(timeout)
        await give_way()
        while (message := self._next(_NONE, newest)) is _NONE:
            if not await waiting.until(self, 0, self._has_unread, time_left(end)):
                raise self._empty_error()
        return message

    def delete(self) -> None:
        """Release the name and discard the retained messages.

        Opening the name again creates a new channel, whose numbers start again. Existing handles
        continue with the old one, and get `MessagesLostError` if they had unread messages.
        """
        super().delete()
        self._drop_through(self._span()[1])

    def _open_region(self) -> RegionCore:
        return _open_region(self._handle, self.replication_factor)

    def _retune(
        self, history: int | None, ttl_ms: int | None, max_bytes: int | None = None
    ) -> dict[str, tuple[Any, Any]]:
        """Apply the settings that are not None. Return the old and new value of each change."""
        changes: dict[str, tuple[Any, Any]] = {}
        if history is not None and (previous := set_limit(self, history)) != history:
            changes["history"] = previous, history
            if history < previous:
                self._drop_through(self._span()[0] - 1)
        if ttl_ms is not None and ttl_ms != self._ttl_ms:
            old, self._ttl_ms = self.ttl, ttl_ms
            changes["ttl"] = old, self.ttl
        if max_bytes is not None and max_bytes != self._bound:
            changes["max_bytes"] = self.max_bytes, max_bytes
            self._bound = max_bytes
            self._drop_through(0, max_bytes)
        return changes

    def _start_after(self, position: int) -> None:
        oldest, last = self._span()
        number = position - self._offset
        if number > last:
            raise UsageError(
                f"cannot read channel {self.name!r} after message {position}: its newest message "
                f"is {self._offset + last}. The channel may have been deleted or have expired; "
                "pass after=0 to read all that it retains"
            )
        if position and number < -_LOOK_BACK:
            raise UsageError(
                f"cannot read channel {self.name!r} after message {position}: the cluster has "
                "restarted since that message, and channels are not saved; pass after=0 to read "
                "the messages that were sent after the restart"
            )
        self._seek(number if position and number >= 0 else oldest - 1)

    def _continue_at(self, position: int) -> None:
        """Take the position of a pickled reader, or start over if the channel was recreated."""
        number = position - self._offset
        self._seek(number if 0 <= number <= self._span()[1] else 0)

    def __iter__(self) -> Channel:
        return self

    __next__ = ChannelCore.get

    def __aiter__(self) -> Channel:
        return self

    __anext__ = get_async

    def __repr__(self) -> str:
        return f"<Channel {self.name!r}, read up to message {self.position}>"

    def __reduce__(self) -> tuple[Any, ...]:
        settings = self.history, self.position, self.ttl, self._bound, self.replication_factor
        return reattach_object, (self._handle.name, "channel", self.name, *settings)

    def _identify_shared(self) -> tuple[Any, ...]:
        """Return what an actor's arguments compare, which excludes the reader's position."""
        return self._handle.name, self.name


class _Sweeper:
    """Frees expired channels in a cluster without an owner, which may have no node to do it."""

    def __init__(self, handle: Handle) -> None:
        self.handle = handle
        self.thread = Thread(self._run, (weakref.ref(self),), name="dsm-channels")
        self.thread.start()

    @staticmethod
    def _run(reference: Callable[[], _Sweeper | None]) -> None:
        with contextlib.suppress(DSMError):  # the cluster was closed
            while (sweeper := reference()) is not None:
                unfinished = sweep(sweeper.handle)
                del sweeper  # the pause must not keep the handle alive
                if not unfinished:
                    time.sleep(SWEEP_S)


_sweeper: HandleSlot[_Sweeper] = HandleSlot()


def _start_sweeper(handle: Handle) -> None:
    sweeper = _sweeper.peek(handle)
    if handle.detached and (sweeper is None or not sweeper.thread.is_alive()):
        _sweeper.set(handle, _Sweeper(handle))


def parse_history(history: Count | None) -> int | None:
    """Return the `history` setting as an int, or None if it is omitted."""
    return None if history is None else check_count("history", history, 1, HISTORY_MAX)


def parse_ttl(ttl: Duration | None) -> int | None:
    """Return the `ttl` setting in milliseconds: 0 if it is infinite, and None if it is omitted."""
    if ttl is None:
        return None
    milliseconds = check_seconds("ttl", ttl) * 1000
    return math.ceil(milliseconds) if milliseconds < NUMBER_MAX else 0


def parse_max_bytes(size: Size | None) -> int | None:
    """Return the `max_bytes` setting as an int, or None if it is omitted."""
    return None if size is None else min(check_size("max_bytes", size, 1, 1 << 62), UNMANAGED - 1)


def _open_region(handle: Handle, replicas: int) -> RegionCore:
    name = REGION if replicas == handle.replicas else f"{REGION}.{replicas}"
    return cached_region(handle, name, replicas)


def open_channel(
    handle: Handle,
    name: str,
    history: int | None = None,
    ttl_ms: int | None = None,
    max_bytes: int | None = UNMANAGED,
    replicas: int | None = None,
) -> Channel:
    """Return a reader of later messages. The settings apply only if this creates the channel.

    With UNMANAGED, each message is an object of its own, and the caller bounds their bytes.
    """
    name, region = check_object_name(name), _open_region(handle, replicas or handle.replicas)
    channel = Channel(region, name, history or HISTORY, ttl_ms or 0, max_bytes or 0)
    if ttl_ms or channel._ttl_ms:
        _start_sweeper(handle)
    return channel


def open_public_channel(
    handle: Handle,
    name: str,
    history: int | None = None,
    ttl_ms: int | None = None,
    max_bytes: int | None = None,
    replicas: int | None = None,
) -> Channel:
    """Return a reader for a program, whose numbers are not reused after a restart."""
    channel = open_channel(handle, name, history, ttl_ms, max_bytes, replicas)
    channel._offset = assign_offset(handle, channel.name, is_empty=not channel.position)
    return channel
