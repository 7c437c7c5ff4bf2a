"""Named queues in etcd, with the interface of the queues in shared memory."""

from __future__ import annotations

import contextlib
import os
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, SupportsFloat, TypeVar

from dsm_native._base.deadline import deadline_after
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_count, check_object_name
from dsm_native._etcd.items import check_item, decode_item, encode_item
from dsm_native._etcd.keyspace import object_prefix
from dsm_native._etcd.queue_store import Claim, QueueState, QueueStore
from dsm_native._etcd.queue_waits import QueueWatcher
from dsm_native._native import open_items
from dsm_native._native.parsing import Count, Duration, optional_timeout
from dsm_native._store.health.log import log_setting
from dsm_native._store.sync.queues import (
    MAXSIZE_MAX,
    Delivery,
    Queue,
    check_acknowledged,
    is_interrupted,
)
from dsm_native.exceptions import (
    DSMError,
    ForkedError,
    NotOwnerError,
    QueueEmptyError,
    QueueFullError,
    UsageError,
)

if TYPE_CHECKING:
    import typing_extensions

    from dsm_native._etcd.application import Application

    Item = typing_extensions.TypeVar("Item", default=Any)
else:
    Item = TypeVar("Item")


def _refuse_order(action: str, name: str, argument: str) -> UsageError:
    return UsageError(
        f"cannot {action} queue {name!r} with a {argument}: a queue in etcd is only first in, "
        f"first out; omit `{argument}`, or use the queue of a cluster"
    )


class EtcdDelivery(Delivery[Item]):
    """The `Delivery` of an item from a queue in etcd. Created by `EtcdQueue.take`."""

    __slots__ = ("_etcd_claim", "_store")

    def __init__(self, queue: Any, claim: Claim, item: Item) -> None:
        self._queue, self._pid, self._etcd_claim = queue, os.getpid(), claim
        self._store: QueueStore = queue._store
        self.item, self.delivery_count, self._open = item, claim.deliveries, True

    def _finish(self, done: bool) -> None:
        try:
            if done:
                self._store.consume(self._etcd_claim, done=True)
            else:
                self._store.release(self._etcd_claim)
        except NotOwnerError:
            self._open = False
            raise
        except BaseException:  # a `with` block or `task_done` cannot try again
            self._store.release_later(self._etcd_claim)
            raise

    def _postpone(self, delay: Duration) -> None:
        raise _refuse_order("requeue an item of", self._queue.name, "delay")

    def _abandon(self) -> None:
        # A finalizer can interrupt a request on this thread's connection, so it must send none.
        self._store.gateway.check_open()
        self._store.release_later(self._etcd_claim)


class EtcdQueue(Generic[Item]):
    """A queue for all machines, with the interface of `Queue`. Created by `Application.queue`.

    Each call takes effect exactly once, even if a member of etcd dies during it. A `timeout` limits
    the wait for an item or for space. The application's `lock_timeout` limits each request.

    Attributes:
        name: The queue's name.
        acknowledge: Whether items must be acknowledged.
    """

    def __init__(
        self, application: Application, name: str, maxsize: int, acknowledge: bool
    ) -> None:
        self._application, self.name, self.acknowledge = application, name, acknowledge
        self._initial_maxsize = maxsize  # for a put after `delete`
        self._watchers = PerProcess(partial(_share_watcher, application, name))
        self._open_claims: dict[tuple[int, Any], deque[Claim]] = {}  # by process and consumer

    @property
    def _store(self) -> QueueStore:
        return self._watchers.get().store

    # ---- putting -------------------------------------------------------------------------------

    def _prepare_put(
        self, item: Item, priority: SupportsFloat, delay: Duration | None
    ) -> partial[QueueState | None]:
        if priority != 0 or delay is not None:
            raise _refuse_order("put into", self.name, "priority" if delay is None else "delay")
        data = encode_item(self.name, item, self._application._allow_pickle)
        return partial(self._store.append, data, self._initial_maxsize, self.acknowledge)

    def _check_put(self, refusal: QueueState | None) -> None:
        if refusal is not None:
            raise QueueFullError(
                f"cannot put into queue {self.name!r}: it is full (maxsize={refusal.maxsize})"
            )

    def put(
        self,
        item: Item,
        block: bool = True,
        timeout: Duration | None = None,
        *,
        priority: SupportsFloat = 0,
        delay: Duration | None = None,
    ) -> None:
        """Append an item to the queue.

        Args:
            item: A plain value or a container of such values. Other objects need
                `?allow_pickle=true` in the application's URL.
            block: Whether to wait while the queue is full.
            timeout: Seconds to wait. None waits without a limit.
            priority: Must be 0, because only the queues of one machine have priorities.
            delay: Must be None, for the same reason.

        Raises:
            UsageError: If a priority or a delay is given.
            QueueFullError: If the queue stayed full. This is a `queue.Full`.
            LimitError: If the item is larger than 1 MiB.
            ValueTypeError: If the item needs pickle, and that is not allowed.
        """
        deadline, attempt = (
            _parse_deadline(block, timeout),
            self._prepare_put(item, priority, delay),
        )
        self._check_put(self._watchers.get().wait(QueueState.has_space, attempt, deadline))

    def put_nowait(
        self, item: Item, *, priority: SupportsFloat = 0, delay: Duration | None = None
    ) -> None:
        """Append an item, or raise `QueueFullError` at once if the queue is full."""
        self.put(item, False, priority=priority, delay=delay)

    async def put_async(
        self,
        item: Item,
        timeout: Duration | None = None,
        *,
        priority: SupportsFloat = 0,
        delay: Duration | None = None,
    ) -> None:
        """Append an item like `put`, without blocking the event loop."""
        deadline, attempt = deadline_after(timeout), self._prepare_put(item, priority, delay)
        watcher = self._watchers.get()
        with self._application._fences.get().share_with_calls():
            self._check_put(await watcher.wait_async(QueueState.has_space, attempt, deadline))

    def shutdown(self, immediate: bool = False) -> None:
        """Raise `UsageError`, because only the queues of one machine can be shut down."""
        raise UsageError(
            f"cannot shut down queue {self.name!r}: a queue in etcd has no shutdown; put one end "
            "marker for each consumer instead"
        )

    # ---- taking --------------------------------------------------------------------------------

    def _try_receive(self) -> tuple[Claim, Item] | QueueState:
        store, allow_pickle = self._store, self._application._allow_pickle
        while isinstance(claim := store.claim(self.acknowledge), Claim):
            try:
                check_item(self.name, claim.data, allow_pickle)
                if self.acknowledge or self._consume(claim):
                    return claim, decode_item(claim.data, allow_pickle)
            except BaseException as error:
                store.release_later(claim)
                if isinstance(error, Exception) and not isinstance(error, ConnectionError):
                    with contextlib.suppress(DSMError):
                        self._application._leases.run_deferred(0)
                raise
        return claim

    def _consume(self, claim: Claim) -> bool:
        with contextlib.suppress(NotOwnerError):  # this process was stopped
            return self._store.consume(claim, done=False)
        return False

    def _undo_receive(self, received: tuple[Claim, Item]) -> None:
        claim = received[0]
        if not self.acknowledge:
            self._store.restore(claim)
            return
        try:
            self._store.release(claim, delivered=False)
        except DSMError:
            self._store.release_later(claim)

    def _check_received(self, result: tuple[Claim, Item] | QueueState) -> tuple[Claim, Item]:
        if isinstance(result, QueueState):
            raise QueueEmptyError(f"cannot get from queue {self.name!r}: it is empty")
        result[0].data = b""
        return result

    def _receive(self, block: bool, timeout: Duration | None) -> tuple[Claim, Item]:
        deadline, watcher = _parse_deadline(block, timeout), self._watchers.get()
        return self._check_received(watcher.wait(QueueState.has_item, self._try_receive, deadline))

    async def _receive_async(self, timeout: Duration | None) -> tuple[Claim, Item]:
        with self._application._fences.get().share_with_calls():
            result = await self._watchers.get().wait_async(
                QueueState.has_item, self._try_receive, deadline_after(timeout), self._undo_receive
            )
        return self._check_received(result)

    def _record_open(self, claim: Claim, item: Item) -> Item:
        if self.acknowledge:
            taker = os.getpid(), Queue._consumer()
            if open_items.tracking:
                entry = open_items.get_ident(), self, self._open_claims, taker, claim
                open_items.held[id(claim)] = entry
            self._open_claims.setdefault(taker, deque()).append(claim)
        return item

    def _requeue(self, claim: Claim) -> None:
        self._store.release_later(claim)
        self._application._leases.run_deferred()

    def get(self, block: bool = True, timeout: Duration | None = None) -> Item:
        """Remove and return the first item. With acknowledgement, call `task_done` afterward.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no item arrived in time. This is a `queue.Empty`.
        """
        return self._record_open(*self._receive(block, timeout))

    def get_nowait(self) -> Item:
        """Remove and return the first item, or raise `QueueEmptyError` at once."""
        return self.get(False)

    async def get_async(self, timeout: Duration | None = None) -> Item:
        """Remove and return the first item like `get`, without blocking the event loop."""
        return self._record_open(*await self._receive_async(timeout))

    def take(self, block: bool = True, timeout: Duration | None = None) -> Delivery[Item]:
        """Take the first item as a `Delivery`, which the caller must acknowledge.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: Seconds to wait. None waits without a limit.

        Raises:
            QueueEmptyError: If no item arrived in time.
            UsageError: If the queue was opened without `acknowledge=True`.
        """
        check_acknowledged(self.name, self.acknowledge)
        return EtcdDelivery(self, *self._receive(block, timeout))

    async def take_async(self, timeout: Duration | None = None) -> Delivery[Item]:
        """Take the first item like `take`, without blocking the event loop."""
        check_acknowledged(self.name, self.acknowledge)
        return EtcdDelivery(self, *await self._receive_async(timeout))

    # ---- finishing -----------------------------------------------------------------------------

    def task_done(self) -> None:
        """Report that one item has been processed, like `Queue.task_done`.

        Raises:
            UsageError: If no item is open. This is a `ValueError`.
            NotOwnerError: If the item has since been delivered to another consumer.
        """
        if not self.acknowledge:
            self._store.count_done()
            return
        consumer = os.getpid(), Queue._consumer()
        claims = self._open_claims.get(consumer)
        if not claims:
            if any(pid != os.getpid() for pid, _ in list(self._open_claims)):
                raise ForkedError(
                    f"cannot call task_done() on queue {self.name!r}: the parent process got the "
                    f"item, and must acknowledge it"
                )
            raise UsageError("task_done() called too many times")
        delivery = EtcdDelivery(self, claims.popleft(), None)
        if not claims:
            del self._open_claims[consumer]
        if is_interrupted(delivery._etcd_claim):
            delivery.nack()
        else:
            delivery.ack()

    def _read_unfinished(self) -> QueueState | None:
        state = self._store.read()
        return None if state.is_finished() else state

    def join(self, timeout: Duration | None = None) -> bool:
        """Wait until every item that was put is done. Return False if the timeout expires."""
        deadline, watcher = deadline_after(timeout), self._watchers.get()
        return not watcher.wait(QueueState.is_finished, self._read_unfinished, deadline)

    async def join_async(self, timeout: Duration | None = None) -> bool:
        """Wait like `join`, without blocking the event loop."""
        deadline, watcher = deadline_after(timeout), self._watchers.get()
        return not await watcher.wait_async(QueueState.is_finished, self._read_unfinished, deadline)

    def delete(self) -> None:
        """Remove the queue and its items from etcd. All of its handles then see an empty queue."""
        self._store.delete()

    # ---- inspecting ----------------------------------------------------------------------------

    @property
    def maxsize(self) -> int:
        """The maximum number of waiting items, or 0 for no limit."""
        state = self._store.read()
        return state.maxsize if state.created else self._initial_maxsize

    @property
    def unfinished_tasks(self) -> int:
        """The number of items that were put and are not done yet."""
        state = self._store.read()
        return state.tail - state.done

    def qsize(self) -> int:
        """Return the number of waiting items, including those to be delivered again."""
        return self._store.read().waiting

    def empty(self) -> bool:
        """Return whether no item is waiting. Another process can change that at any time."""
        return not self._store.read().has_item()

    def full(self) -> bool:
        """Return whether `maxsize` items are waiting. Another process can change that."""
        state = self._store.read()
        return 0 < state.maxsize <= state.waiting

    def __repr__(self) -> str:
        return f"<EtcdQueue {self.name!r} of {self._application.name!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return EtcdQueue, (self._application, self.name, self._initial_maxsize, self.acknowledge)


def _parse_deadline(block: bool, timeout: Duration | None) -> float:
    if not block:
        return 0.0
    if (optional_timeout(timeout) or 0) < 0:
        raise UsageError("'timeout' must be a non-negative number")
    return deadline_after(timeout)


def _share_watcher(application: Application, name: str) -> QueueWatcher:
    prefix = object_prefix(application._prefix, "queue", name)
    return application._share(prefix, lambda: QueueWatcher(QueueStore(application, name, prefix)))


def open_queue(
    application: Application, name: str, maxsize: Count | None, acknowledge: bool | None
) -> EtcdQueue:
    """Open or create a queue. See `Application.queue`."""
    name = check_object_name(name)
    limit = None if maxsize is None else max(0, check_count("maxsize", maxsize, -1, MAXSIZE_MAX))
    before = _share_watcher(application, name).store.configure(limit, acknowledge)
    if limit is None:
        limit = before.maxsize
    if before.created and limit != before.maxsize:
        log_setting(application.name, f"the maxsize of queue {name!r}", before.maxsize, limit)
    return EtcdQueue(application, name, limit, before.acknowledge or bool(acknowledge))
