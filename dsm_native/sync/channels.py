"""Named broadcast channels: every reader gets every message, in the same order.

    (name,)             the number of messages so far
    (name, "history")   the number of messages that are retained
    (name, place)       a message and its number; the next round of the ring overwrites it

A put is one transaction, so a killed writer leaves no gap. Each reader has a private position and
stores nothing in shared memory. A slow, stopped or killed reader therefore delays no other process.
"""

from __future__ import annotations

from typing import Any

from dsm_native._base.awaiting import give_way
from dsm_native._base.deadline import time_left
from dsm_native._base.validation import OWN_REGIONS, check_count, check_object_name
from dsm_native._native.handle import Handle
from dsm_native._native.parsing import Count, Duration, deadline_of
from dsm_native.attached import reattach_object
from dsm_native.exceptions import (
    DSMError,
    MessagesLostError,
    QueueEmptyError,
    WaitTimeoutError,
)
from dsm_native.regions.hidden import versioned
from dsm_native.regions.key_wait import wait_for, wait_for_async
from dsm_native.regions.region import DirectRegion
from dsm_native.regions.sessions import handed
from dsm_native.regions.transaction import Transaction, await_commit, transact
from dsm_native.sync.locks import agree

REGION = OWN_REGIONS + "channels"
HISTORY, HISTORY_MAX = 1024, 1 << 30  # the default and the maximum number of retained messages


class Channel:
    """One reader of a named broadcast channel. Open one with `Cluster.channel`.

    Each call of `Cluster.channel` creates a reader, which gets the messages that are put from then
    on. Unpickling or forking creates a separate reader at the same position. Threads that share a
    reader divide its messages among themselves. `for message in channel` never ends.

    Attributes:
        name: The name of the channel.
        history: The number of messages that the channel retains.
    """

    def __init__(self, region: DirectRegion, name: str, history: int, read: int) -> None:
        self._region = region
        self._read = read  # the number of the last message that was read or missed
        self.name, self.history = name, history

    def put(self, message: Any) -> int:
        """Send a message without waiting for any reader, and return its number (from 1)."""
        message = handed(self._region._handle, message)

        def change(transaction: Transaction) -> int:
            number: int = transaction.add((self.name,))
            transaction.put((self.name, number % self.history), (number, message))
            return number

        return transact(self._region, change, 1 << 30, None)

    def get(self, block: bool = True, timeout: Duration | None = None) -> Any:
        """Return the next message. A message that cannot be unpickled raises once and is skipped.

        Args:
            block: Whether to wait for a message.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no message arrived in time. This is a `queue.Empty`.
            MessagesLostError: If the reader fell behind by more than the history. `lost` is the
                number of missed messages, and the next call returns the oldest retained one.
        """
        end = deadline_of(timeout)
        while not isinstance(found := self._next(), tuple):
            left = 0.0 if not block else time_left(end)
            try:
                wait_for(self._region, (self.name,), found, left)
            except WaitTimeoutError:
                raise self._empty() from None
        return found[0]

    async def get_async(self, timeout: Duration | None = None) -> Any:
        """Return the next message without blocking the event loop. See `get`.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no message arrived in time.
            MessagesLostError: If the reader fell behind by more than the history.
        """
        end = deadline_of(timeout)
        await give_way()
        while not isinstance(found := self._next(), tuple):
            left = time_left(end)
            try:
                await wait_for_async(self._region, (self.name,), found, left)
            except WaitTimeoutError:
                raise self._empty() from None
        return found[0]

    def _next(self) -> tuple[Any] | int:
        """Return the next message in a tuple, or the version of the count if there is none."""
        while True:
            read = self._read
            count, version = versioned(self._region, (self.name,), 0)
            if read == count:
                return version
            try:
                number, message = self._entry(read + 1)
            except (Exception, SystemExit):
                # Check again, because the wakeup may have come from a signal or from the slot's
                # previous message.
                await_commit(self._region, (self.name, (read + 1) % self.history))
                if not self._is_unreadable(read + 1) or self._advance(read, read + 1):
                    raise
                continue
            if number == read + 1:
                if self._advance(read, number):
                    return (message,)
                continue
            await_commit(self._region, (self.name,))  # the slot was written before the count
            lost = self._region.get((self.name,), 0) - self.history - read
            if self._advance(read, read + lost):
                break
        raise MessagesLostError(
            f"channel {self.name!r} retains {self.history} messages, and this reader has "
            f"missed {lost}; the next call continues with the oldest retained message",
            lost,
        )

    def _entry(self, number: int) -> Any:
        """Return the number and message in the place of `number`, which may be a later message."""
        place = self.name, number % self.history
        entry = self._region.get(place, (0, None))
        if entry[0] >= number:
            return entry
        await_commit(self._region, place)  # the count was written before the slot
        return self._region[place]

    def _is_unreadable(self, number: int) -> bool:
        try:
            self._entry(number)
        except (Exception, SystemExit) as error:
            return not isinstance(error, DSMError)
        return False

    def _advance(self, read: int, to: int) -> bool:
        """Return False if another thread was faster. It makes no call, so it is not interrupted."""
        if self._read != read:
            return False
        self._read = to
        return True

    def _empty(self) -> QueueEmptyError:
        return QueueEmptyError(f"channel {self.name!r} has no message after number {self._read}")

    def __iter__(self) -> Channel:
        return self

    __next__ = get

    def __aiter__(self) -> Channel:
        return self

    __anext__ = get_async

    def __repr__(self) -> str:
        return f"<Channel {self.name!r}, read up to message {self._read}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_object, (
            self._region._handle.name,
            "channel",
            self.name,
            self.history,
            self._read,
        )


def open_channel(handle: Handle, name: str, history: Count | None, read: int | None) -> Channel:
    """Open or create a channel. Raises UsageError if it exists with another history."""
    requested = HISTORY if history is None else check_count("history", history, 1, HISTORY_MAX)
    name = check_object_name(name)
    region = DirectRegion(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))
    has: int = region.setdefault((name, "history"), requested)
    agree("channel", name, history=(None if history is None else requested, has))
    return Channel(region, name, has, region.get((name,), 0) if read is None else read)
