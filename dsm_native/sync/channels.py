"""Broadcast by name: what one process puts, every reader gets, in the same order.

    (name,)             how many messages there were
    (name, "history")   how many are kept
    (name, place)       number and message; the next round of the ring puts another in its place

A put is one transaction, so a writer that is killed leaves no gap. Readers have a position of their
own and leave nothing in shared memory: one that is slow, stopped or killed holds nobody up, and who
has fallen behind by more than the history is told how many messages he has lost.
"""

from __future__ import annotations

import time
from typing import Any

from dsm_native._base.validation import OWN_REGIONS, check_count, check_object_name
from dsm_native._native.handle import Handle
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
HISTORY, HISTORY_MAX = 1024, 1 << 30  # messages that are kept by default, and at most


class Channel:
    """A broadcast by name, and this reader's place in it. Made by `Cluster.channel`.

    Each call of `Cluster.channel` makes a reader, who gets what is put from then on. Where a
    pickled one arrives, or in a forked child, it is another reader, who goes on from the same
    place. `for message in channel` waits for ever; threads that share a reader share the messages.
    """

    def __init__(self, region: DirectRegion, name: str, history: int, read: int) -> None:
        self._region = region
        self._read = read  # the number of the latest message that was got or lost
        self.name, self.history = name, history

    def put(self, message: Any) -> int:
        """Sends a message to all readers; its number, from 1 on. Waits for no reader."""
        message = handed(self._region.handle, message)

        def change(transaction: Transaction) -> int:
            number: int = transaction.add((self.name,))
            transaction.put((self.name, number % self.history), (number, message))
            return number

        return transact(self._region, change, 1 << 30, None)

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """The next message. QueueEmptyError (a queue.Empty) if there is none in time.

        MessagesLostError if it is no longer kept; `lost` says how many are gone. The next call goes
        on with the oldest that is. A message that cannot be unpickled raises once, and is passed.
        """
        end = None if timeout is None else time.monotonic() + timeout
        while not isinstance(found := self._next(), tuple):
            left = 0.0 if not block else None if end is None else max(0.0, end - time.monotonic())
            try:
                wait_for(self._region, (self.name,), found, left)
            except WaitTimeoutError:
                raise self._empty() from None
        return found[0]

    async def get_async(self, timeout: float | None = None) -> Any:
        """As `get`, in an event loop."""
        end = None if timeout is None else time.monotonic() + timeout
        while not isinstance(found := self._next(), tuple):
            left = None if end is None else max(0.0, end - time.monotonic())
            try:
                await wait_for_async(self._region, (self.name,), found, left)
            except WaitTimeoutError:
                raise self._empty() from None
        return found[0]

    def _next(self) -> tuple[Any] | int:
        """The next message; or, if there is none, the version of their count."""
        while True:
            read = self._read
            count, version = versioned(self._region, (self.name,), 0)
            if read == count:
                return version
            try:
                number, message = self._entry(read + 1)
            except (Exception, SystemExit):
                # Once more: it may have been a signal's, or the former round's message's.
                await_commit(self._region, (self.name, (read + 1) % self.history))
                if not self._is_unreadable(read + 1) or self._advance(read, read + 1):
                    raise
                continue
            if number == read + 1:
                if self._advance(read, number):
                    return (message,)
                continue
            await_commit(self._region, (self.name,))  # the place was changed first
            lost = self._region.get((self.name,), 0) - self.history - read
            if self._advance(read, read + lost):
                break
        raise MessagesLostError(
            f"channel {self.name!r} keeps {self.history} messages, and this reader has missed "
            f"{lost}; the next call goes on with the oldest that is kept",
            lost,
        )

    def _entry(self, number: int) -> Any:
        """Number and message in the place of one that is counted: its own, or later ones."""
        place = self.name, number % self.history
        entry = self._region.get(place, (0, None))
        if entry[0] >= number:
            return entry
        await_commit(self._region, place)  # the count was changed first
        return self._region[place]

    def _is_unreadable(self, number: int) -> bool:
        try:
            self._entry(number)
        except (Exception, SystemExit) as error:
            return not isinstance(error, DSMError)
        return False

    def _advance(self, read: int, to: int) -> bool:
        """False if another thread was faster. Without a call in it, no thread comes between."""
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
            self._region.handle.name,
            *("channel", self.name, self.history, self._read),
        )


def open_channel(handle: Handle, name: str, history: int | None, read: int | None) -> Channel:
    """Opens or makes the channel; UsageError if it exists with another history."""
    asked = HISTORY if history is None else check_count("history", history, 1, HISTORY_MAX)
    check_object_name(name)
    region = DirectRegion(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))
    has: int = region.setdefault((name, "history"), asked)
    agree("channel", name, history=(history, has))
    return Channel(region, name, has, region.get((name,), 0) if read is None else read)
