"""Named queues with the interface of `queue.Queue`, for any number of producers and consumers.

Items are delivered by priority, and then first in, first out. A put or get in a killed process
either happened or did not. With `acknowledge=True`, items that a killed process had not
acknowledged are delivered again, so each is processed at least once. Without it, a killed process
loses only the items that it got.
A shutdown lasts until the queue is deleted. Checkpoints do not store it.
"""

from __future__ import annotations

import contextlib
import os
import struct
import sys
import threading
import warnings
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, SupportsFloat, TypeVar

from dsm_native._base.awaiting import give_way
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import open_items
from dsm_native._native.parsing import Duration
from dsm_native._native.primitives.queue import QueueCore
from dsm_native._native.primitives.sync import publish_session_for
from dsm_native._native.regions.region import RegionCore
from dsm_native._native.stalls import StalledError, call_plainly, call_step
from dsm_native._store.attached import reattach_object
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.steps import defer_step, run_step
from dsm_native._store.sync import queue_settings, waiting
from dsm_native.exceptions import (
    DSMError,
    ForkedError,
    LockTimeoutError,
    NotOwnerError,
    QueueEmptyError,
    QueueFullError,
    UsageError,
)

if TYPE_CHECKING:
    import typing_extensions

    Item = typing_extensions.TypeVar("Item", default=Any)
else:
    Item = TypeVar("Item")

MAXSIZE_MAX = 1 << 40
# Holds the items that are too large for the queue's own slots. Queues with their own replication
# factor use the region whose name continues with a period and that number.
REGION = OWN_REGIONS + "queues"

_KEY_START = struct.Struct("IIQ")  # the first fields of ItemKey in _native/primitives/queue.pyx
_MISSING = object()


def check_acknowledged(name: str, acknowledge: bool) -> None:
    """Raise UsageError unless a queue with this setting supports `take`."""
    if not acknowledge:
        raise UsageError(
            f"cannot take() from queue {name!r}: it has no acknowledgement; "
            f"use get(), or create the queue with acknowledge=True"
        )


class Delivery(Generic[Item]):
    """An item that was taken from a queue and must be finished with `ack` or `nack`.

    As a context manager it calls `ack` at the end of the block, or `nack` if the block raises.
    A delivery that is dropped unfinished is requeued, with a `ResourceWarning`.

    Attributes:
        item: The item.
        delivery_count: How often the item was delivered, including this time.
    """

    __slots__ = ("_claim", "_key", "_open", "_pid", "_queue", "_receipt", "delivery_count", "item")

    item: Item
    delivery_count: int
    _claim: int
    _receipt: int
    _key: bytes | None

    def __init__(self, queue: Queue[Item], block: bool, timeout: Duration | None) -> None:
        self._queue, self._open, self._pid = queue, False, os.getpid()
        queue._take_into(self, block, timeout)

    def __del__(self) -> None:
        if getattr(self, "_open", False) and os.getpid() == self._pid:
            with contextlib.suppress(DSMError):  # the cluster may have stopped
                call_plainly(self._abandon)  # the garbage collector may run during a step
                warnings.warn(
                    f"a delivery from queue {self._queue.name!r} was dropped without ack() or "
                    "nack(), so its item was requeued; finish it or use it in a `with` block",
                    ResourceWarning,
                    stacklevel=2,
                )

    def ack(self) -> None:
        """Acknowledge that the item has been processed.

        Raises:
            NotOwnerError: If the item has since been delivered to another consumer.
            UsageError: If the item was already acknowledged or requeued.
            ForkedError: If called in a forked child of the process that received the item.
        """
        self._check()
        self._finish(True)
        self._open = False

    def nack(self, delay: Duration | None = None) -> None:
        """Requeue the item with its priority, even if the queue is full or shut down.

        Args:
            delay: Seconds until the item joins the queue again, behind those of its priority. With
                None it returns at once, and goes before them.

        Raises:
            UsageError: If the delivery is already finished, or `delay` is negative or not finite.
            StoreFullError: If there is no memory for a delayed item. The delivery stays open.
        """
        self._check()
        if delay is None:
            self._finish(False)
        else:
            self._postpone(delay)
        self._open = False

    def _postpone(self, delay: Duration) -> None:
        self._queue._requeue((self._claim, self._receipt, self._key), delay)

    def _finish(self, done: bool) -> None:
        if done:
            self._queue._acknowledge(self._claim, self._receipt, self._key)
        else:
            self._queue._requeue((self._claim, self._receipt, self._key))

    def _abandon(self) -> None:
        self.nack()

    def _check(self) -> None:
        if os.getpid() != self._pid:
            raise ForkedError(
                f"cannot acknowledge or requeue the item in forked child {os.getpid()}: it "
                f"was delivered to process {self._pid}"
            )
        if not self._open:
            raise UsageError(
                f"cannot finish the delivery from queue {self._queue.name!r}: the item was "
                "already acknowledged or requeued; call ack() or nack() only once"
            )

    def __enter__(self) -> Item:
        return self.item

    def __exit__(self, kind: object, *exception: object) -> None:
        if self._open and kind is None:
            self.ack()
        elif self._open:
            self.nack()


def is_interrupted(claim: object) -> bool:
    """Stop tracking an open item. Return whether an interrupt unwinds the task that got it.

    A `finally` clause then calls `task_done` for an item that the task has not processed.
    """
    is_of_task = open_items.held.pop(id(claim), None) is not None
    return is_of_task and isinstance(sys.exception(), KeyboardInterrupt)


def _try_put(put: Callable[[Item], None], item: Item) -> bool:
    try:
        put(item)
    except QueueFullError:
        return False
    return True


class Queue(QueueCore, Generic[Item]):
    """A named queue with the interface of `queue.Queue`. Open one with `Cluster.queue`.

    The queue allocates memory as items arrive and releases it as they leave. Annotate it as
    `Queue[Job]` to have the item type checked.

    With acknowledgement, use `with queue.take() as item:`, or `get` followed by `task_done`.
    Without it, a process that is killed in `get` loses at most that one item, and `join` keeps
    waiting for the `task_done` calls that a killed process did not make.
    """

    if TYPE_CHECKING:
        # ruff: noqa: D102 - the native methods have the docstrings

        def put(
            self,
            item: Item,
            block: bool = True,
            timeout: Duration | None = None,
            *,
            priority: SupportsFloat = 0,
            delay: Duration | None = None,
        ) -> None: ...
        def put_nowait(
            self, item: Item, *, priority: SupportsFloat = 0, delay: Duration | None = None
        ) -> None: ...
        def get(self, block: bool = True, timeout: Duration | None = None) -> Item: ...

    @property
    def replication_factor(self) -> int:
        """The number of replicas of each large item."""
        most = self._handle.replicas  # a restore may have lowered it
        return min(self._settings[2] or most, most)

    def _name_region(self) -> str:
        return f"{REGION}.{self._settings[2]}" if self._settings[2] else REGION

    def _items(self) -> RegionCore:
        return cached_region(self._handle, self._name_region(), self.replication_factor)

    def _release_later(self, claim: int, receipt: int, done: bool) -> None:
        """End a claim in a thread, once a stopped process has released the queue's lock."""

        def release() -> None:
            with contextlib.suppress(NotOwnerError):
                while True:
                    with contextlib.suppress(LockTimeoutError):
                        return self._complete(claim, receipt, done)

        stall = StalledError()
        stall.handle = self._handle
        defer_step(stall, release)

    def _acknowledge(self, claim: int, receipt: int, key: bytes | None) -> None:
        publish_session_for(self._handle, "queue", self.name)
        if key is not None:
            self._discard_large(key)
        self._complete(claim, receipt, True)

    def _requeue(self, claim: tuple[int, int, bytes | None], delay: Duration | None = None) -> None:
        if delay is None:
            self._complete(*claim[:2], False)
        else:
            self._postpone(*claim[:2], delay)
        if claim[2] is not None:
            with contextlib.suppress(LockTimeoutError):  # any later get deletes it too
                self._remove_dropped()

    def _in_use(self) -> bool:
        """Whether an item waits, or has a claim."""
        return any(self._count_claims())

    def _remove_orphans(self) -> int:
        """Delete the large items that were left in a deleted queue with the same record.

        The call deletes nothing unless the queue is empty after the dead producers were identified.
        At that point no reference to their items can exist or appear.

        Returns:
            The number of deleted items.
        """
        if self._name_region() not in self._handle.region_numbers():
            return 0
        region = self._items()
        if len(region) == 0 or self._in_use():
            return 0
        alive = {entry["pid"] for entry in self._handle.participants() if entry["alive"]}
        sources = ((key, *_KEY_START.unpack_from(key)) for key in region)
        orphans = [
            key
            for key, queue, pid, cluster in sources
            if (queue, cluster) == (self._index, self._cluster_id) and pid not in alive
        ]
        if self._in_use():
            return 0
        for key in orphans:
            self._discard_large(key)
        return len(orphans)

    def delete(self) -> None:
        """Release the name and discard the waiting items. See `Lock.delete`."""
        super().delete()
        self._remove_items()
        queue_settings.write_settings(self._handle, self.name, *queue_settings.DEFAULTS)

    @staticmethod
    def _consumer() -> Any:
        """Identify the consumer for `task_done`: the current asyncio task, or else the thread."""
        if "asyncio" in sys.modules:
            import asyncio

            if asyncio._get_running_loop() is not None:
                return asyncio.current_task() or threading.get_ident()
        return threading.get_ident()

    # ---- the interface of queue.Queue -----------------------------------------------------------

    def get_nowait(self) -> Item:
        """Remove and return the first item, or raise `QueueEmptyError` at once."""
        return self.get(False)

    def take(self, block: bool = True, timeout: Duration | None = None) -> Delivery[Item]:
        """Take the first item as a `Delivery`, which the caller must acknowledge.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            The delivery, which holds the item.

        Raises:
            QueueEmptyError: If no item arrived in time.
            QueueShutDownError: If the queue was shut down, and has no item left to deliver.
            UsageError: If the queue was opened without `acknowledge=True`.
        """
        check_acknowledged(self.name, self.acknowledge)
        return Delivery(self, block, timeout)

    def shutdown(self, immediate: bool = False) -> None:
        """Refuse all further puts, and wake the producers and consumers in all processes.

        `put` then raises `QueueShutDownError`. `get` raises it once no item waits or is
        unacknowledged. The queue stays shut down until `delete`, or until the cluster is restored.

        Args:
            immediate: Whether to discard the waiting items, and any that are requeued later. They
                count as done, and `get` raises at once.
        """
        self._shut_down(immediate)
        self._remove_dropped()

    def task_done(self) -> None:
        """Report that one item has been processed.

        With acknowledgement, this acknowledges the oldest open item that the calling thread or
        asyncio task received from `get`.

        Raises:
            UsageError: If no item is open. This is a `ValueError`.
        """
        if not self.acknowledge:
            self._count_done()
            return
        if is_interrupted(claim := self._next_open()):
            self._requeue(claim)
        else:
            self._acknowledge(*claim)

    def join(self, timeout: Duration | None = None) -> bool:
        """Wait until every item that was put is done.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if all items are done, False if the timeout expired.
        """
        return self._is_finished() or bool(self._await_finished(timeout))

    def qsize(self) -> int:
        """Return the number of waiting items, including delayed and requeued ones."""
        return int(self._counts()[0])

    @property
    def unfinished_tasks(self) -> int:
        """The number of items that were put and are not done yet."""
        return int(self._counts()[1])

    def empty(self) -> bool:
        """Return whether no item is waiting. Another process can change that at any time."""
        return self.qsize() == 0

    def full(self) -> bool:
        """Return whether `put` would wait. Another process can change that at any time."""
        reserved, _, items = self._count_claims()
        maxsize = self.maxsize
        if items < maxsize <= items + reserved:  # a dead producer may have reserved the space
            return maxsize <= self._count_occupied()
        return 0 < maxsize <= items

    # ---- in an event loop -----------------------------------------------------------------------

    async def put_async(
        self,
        item: Item,
        timeout: Duration | None = None,
        *,
        priority: SupportsFloat = 0,
        delay: Duration | None = None,
    ) -> None:
        """Add an item without blocking the event loop. See `put`.

        Args:
            item: The item, which is copied.
            timeout: Seconds to wait. None waits without a limit.
            priority: Any real number. The lowest leaves first.
            delay: Seconds until the item joins the queue.

        Raises:
            QueueFullError: If the queue stayed full until the timeout.
            QueueShutDownError: If the queue was shut down.
        """
        put: Callable[[Item], None] = self.put_nowait
        if type(priority) is not int or priority or delay is not None:
            put = partial(self.put_nowait, priority=priority, delay=delay)
        await give_way()
        try:
            call_step(self.name, put, item)
            return
        except QueueFullError:
            pass
        except StalledError:
            if await run_step(self.name, _try_put, put, item):
                return

        def attempt() -> bool:
            return (not self.full() or self.is_shutdown) and _try_put(put, item)

        if not await waiting.until(self, 1, attempt, timeout, in_line=True):
            # This also reclaims the items of dead processes, or raises.
            await run_step(self.name, put, item)

    async def _get_async(self, get: Callable[[bool], Any], timeout: Duration | None) -> Any:
        got = _MISSING

        def attempt() -> bool:
            nonlocal got
            if not self._counts()[0] and not self.is_shutdown:
                return False
            try:
                got = get(False)
            except QueueEmptyError:
                return False
            return True

        await give_way()
        try:
            has_item = call_step(self.name, attempt)
        except StalledError:
            has_item = await run_step(self.name, attempt)
        if has_item or await waiting.until(
            self, 0, attempt, timeout, in_line=True, retry_after=self._seconds_until_due
        ):
            return got
        # This also reclaims the items of dead processes, or raises.
        return await run_step(self.name, get, False)

    async def get_async(self, timeout: Duration | None = None) -> Item:
        """Remove and return the first item without blocking the event loop. See `get`.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no item arrived in time.
            QueueShutDownError: If the queue was shut down, and has no item left to deliver.
        """
        item: Item = await self._get_async(self.get, timeout)
        return item

    async def take_async(self, timeout: Duration | None = None) -> Delivery[Item]:
        """Take the first item as a `Delivery` without blocking the event loop. See `take`.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            The delivery, which the caller must acknowledge.

        Raises:
            QueueEmptyError: If no item arrived in time.
            QueueShutDownError: If the queue was shut down, and has no item left to deliver.
            UsageError: If the queue was opened without `acknowledge=True`.
        """
        delivery: Delivery[Item] = await self._get_async(self.take, timeout)
        return delivery

    async def join_async(self, timeout: Duration | None = None) -> bool:
        """Wait until every item is done, without blocking the event loop. See `join`.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if all items are done, False if the timeout expired.
        """
        is_finished = await run_step(self.name, self._is_finished)
        return is_finished or await waiting.until(self, 1, self._is_finished, timeout)

    def __repr__(self) -> str:
        bound = f" of at most {self.maxsize}" if self.maxsize else ""
        return f"<Queue {self.name!r}, {self.qsize()}{bound} items>"

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (self._handle.name, "queue", self.name, self.maxsize, self.acknowledge)
        return reattach_object, arguments
