"""Queues that processes share by name, with the interface of `queue.Queue`.

First in, first out; any number of producers and consumers. A put or a get of a process that is
killed happened or did not. With `acknowledge=True` what a killed process had taken and not
acknowledged is delivered again, so that each item is dealt with at least once; without it, at most
once: a killed process takes what it got with it, and nothing else.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.queue import QueueCore
from dsm_native._native.region import RegionCore
from dsm_native._native.sync import give_by
from dsm_native.attached import reattach_object
from dsm_native.exceptions import (
    DSMError,
    ForkedError,
    KeyNotFoundError,
    QueueEmptyError,
    QueueFullError,
    UsageError,
)
from dsm_native.regions.hidden import hidden_region
from dsm_native.sync import waiting

MAXSIZE_MAX = 1 << 40
REGION = OWN_REGIONS + "queues"  # holds the items that are too large for the ring

_serial = itertools.count()
_MISSING = object()


class Delivery:
    """An item that was taken and is to be acknowledged: `item`, `times`, `ack`, `give_back`.

    As a context manager it acknowledges at the end of the block, and gives the item back if the
    block raises; so it does when nobody refers to it any more. `times` is how often the item was
    delivered, this time included.
    """

    __slots__ = ("_key", "_open", "_pid", "_place", "_queue", "_receipt", "item", "times")

    item: Any
    times: int
    _place: int
    _receipt: int
    _key: bytes | None

    def __init__(self, queue: Queue, block: bool, timeout: float | None) -> None:
        self._queue, self._open, self._pid = queue, False, os.getpid()
        queue.take_into(self, block, timeout)

    def __del__(self) -> None:
        if getattr(self, "_open", False) and os.getpid() == self._pid:
            with contextlib.suppress(DSMError):  # the cluster may have stopped
                self.give_back()

    def ack(self) -> None:
        """The item has been dealt with. NotOwnerError if it is delivered to another by now."""
        self._check()
        self._queue._acknowledge(self._place, self._receipt, self._key)
        self._open = False

    def give_back(self) -> None:
        """The item will be the next one to be taken, by whomever."""
        self._check()
        self._queue.complete(self._place, self._receipt, False)
        self._open = False

    def _check(self) -> None:
        if os.getpid() != self._pid:
            raise ForkedError(
                f"the item was taken by process {self._pid}; this is its forked child {os.getpid()}"
            )
        if not self._open:
            raise UsageError("the item was acknowledged or given back already")

    def __enter__(self) -> Any:
        return self.item

    def __exit__(self, kind: object, *exception: object) -> None:
        if self._open and kind is None:
            self.ack()
        elif self._open:
            self.give_back()


class Queue(QueueCore):
    """A queue by name, as `queue.Queue`. Made by `Cluster.queue`.

    It takes memory as items come, and gives it back as they go. With acknowledgement: `with
    queue.take() as item:` or `get` and `task_done` (which acknowledges the oldest open item of this
    thread, or of this task of an event loop). Without: a `get` of a process that is killed loses at
    most the item that it was taking, and `join` counts the `task_done` of the living only.
    """

    def _items(self) -> RegionCore:
        return hidden_region(self.handle, REGION)

    # ---- items that are too large for the ring ------------------------------------------------

    def put_large(self, item: Any, block: bool, timeout: float | None) -> None:
        """Puts the item into the hidden region, and its key into the ring."""
        key = f"{self.index}.{os.getpid()}.{next(_serial)}.{os.urandom(4).hex()}"
        region = self._items()
        region.put(key, item)
        try:
            self.put_reference(key.encode(), block, timeout)
        except BaseException:
            self.discard_large(key)
            raise

    def fetch_large(self, key: bytes) -> tuple[bool, Any]:
        """The item, which leaves the region unless it is still to be acknowledged."""
        items, text = self._items(), key.decode()
        item = items.get(text, _MISSING)  # a KeyNotFoundError of this is the item's own
        if item is not _MISSING and not self.acknowledge:
            try:
                items.delete(text)
            except KeyNotFoundError:  # another taker was faster
                return False, None
        return item is not _MISSING, item

    def discard_large(self, key: str) -> None:
        """Removes an item, without unpickling it."""
        with contextlib.suppress(KeyNotFoundError):
            self._items().delete(key)

    def _acknowledge(self, place: int, receipt: int, key: bytes | None) -> None:
        give_by(self.handle, "queue", self.name)
        if key is not None:
            self.discard_large(key.decode())
        self.complete(place, receipt, True)

    def _in_use(self) -> bool:
        """Whether an item waits, or is still to be acknowledged."""
        return self.counts()[1 if self.acknowledge else 0] > 0

    def remove_orphans(self) -> int:
        """Removes what producers left that were killed between the two steps of a put; how many.

        Nothing is removed unless the queue is seen empty after the dead were found out: a dead
        producer refers to nothing any more, and an empty queue to nothing at all.
        """
        if REGION not in self.handle.region_numbers():
            return 0
        region = self._items()
        if len(region) == 0 or self._in_use():
            return 0
        alive = {entry["pid"] for entry in self.handle.participants() if entry["alive"]}
        mine = [key.split(".") for key in region if key.startswith(f"{self.index}.")]
        orphans = [".".join(parts) for parts in mine if int(parts[1]) not in alive]
        if self._in_use():
            return 0
        for key in orphans:
            self.discard_large(key)
        return len(orphans)

    def delete(self) -> None:
        """Gives the name back, and removes the items that wait; see `Lock.delete`."""
        super().delete()
        self.remove_items()

    @staticmethod
    def taker() -> Any:
        """Who takes an item and is to say that it is done: an event loop's task, or a thread."""
        if "asyncio" in sys.modules:
            import asyncio

            if asyncio._get_running_loop() is not None:
                return asyncio.current_task() or threading.get_ident()
        return threading.get_ident()

    # ---- the interface of queue.Queue -----------------------------------------------------------

    def put_nowait(self, item: Any) -> None:
        """As `put(item, block=False)`."""
        self.put(item, False)

    def get_nowait(self) -> Any:
        """As `get(block=False)`."""
        return self.get(False)

    def take(self, block: bool = True, timeout: float | None = None) -> Delivery:
        """Takes the first item, to be acknowledged; for queues with acknowledgement."""
        self._acknowledged()
        return Delivery(self, block, timeout)

    def task_done(self) -> None:
        """One item that this thread got has been dealt with. UsageError (a ValueError) if none is
        left."""
        if not self.acknowledge:
            self.count_done()
            return
        self._acknowledge(*self.next_open())

    def join(self, timeout: float | None = None) -> bool:
        """Waits until every item that was put is done; False after `timeout` seconds."""
        return self.finished() or bool(self.await_finished(timeout))

    def qsize(self) -> int:
        """Items that wait to be taken, those to be delivered again included."""
        return int(self.counts()[0])

    @property
    def unfinished_tasks(self) -> int:
        """Items that were put and are not done."""
        return int(self.counts()[1])

    def empty(self) -> bool:
        """Whether no item waits to be taken, as of about now."""
        return self.qsize() == 0

    def full(self) -> bool:
        """Whether a put would wait, as of about now."""
        return 0 < self.maxsize <= self.qsize()

    def _acknowledged(self) -> None:
        if not self.acknowledge:
            raise UsageError(f"queue {self.name!r} has no acknowledgement; use get()")

    # ---- in an event loop -----------------------------------------------------------------------

    async def put_async(self, item: Any, timeout: float | None = None) -> None:
        """As `put`, in an event loop."""

        def attempt() -> bool:
            try:
                self.put(item, False)
            except QueueFullError:
                return False
            return True

        if not attempt() and not await waiting.until(self, 1, attempt, timeout):
            raise QueueFullError(f"queue {self.name!r} has {self.maxsize} items")
        if not self.full():
            self.pass_on(1)

    async def _get_async(self, get: Callable[[bool], Any], timeout: float | None) -> Any:
        got = _MISSING

        def attempt() -> bool:
            nonlocal got
            try:
                got = get(False)
            except QueueEmptyError:
                return False
            return True

        if not attempt() and not await waiting.until(self, 0, attempt, timeout):
            raise QueueEmptyError(f"queue {self.name!r} has no item")
        if not self.empty():
            self.pass_on(0)
        return got

    async def get_async(self, timeout: float | None = None) -> Any:
        """As `get`, in an event loop."""
        return await self._get_async(self.get, timeout)

    async def take_async(self, timeout: float | None = None) -> Delivery:
        """As `take`, in an event loop."""
        delivery: Delivery = await self._get_async(self.take, timeout)
        return delivery

    async def join_async(self, timeout: float | None = None) -> bool:
        """As `join`, in an event loop."""
        return await waiting.until(self, 1, self.finished, timeout)

    def __repr__(self) -> str:
        bound = f" of at most {self.maxsize}" if self.maxsize else ""
        return f"<Queue {self.name!r}, {self.qsize()}{bound} items>"

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (self.handle.name, "queue", self.name, self.maxsize, self.acknowledge)
        return reattach_object, arguments
