"""A replacement for `multiprocessing.queues`, whose queues store their items in shared memory.

There is no feeder thread: an item is in the queue when `put` returns. The classes derive from the
standard ones, but use none of their pipes and locks, which a killed process would leave unusable.

The blocks of a dead consumer stay until another process trims the queue. A child therefore ends its
loans before it exits. For the case of a kill, a producer polls a queue that has many blocks.
"""

from __future__ import annotations

import operator
import weakref
from multiprocessing import context, util
from multiprocessing import queues as standard
from multiprocessing.queues import SimpleQueue
from typing import Any

from dsm_native import exceptions
from dsm_native._base.per_process import PerProcess
from dsm_native._native.mp.blocks import end_loans
from dsm_native._native.mp.fifo import Fifo, open_event
from dsm_native._native.mp.spool import open_memory_file
from dsm_native.mp._descriptors import Descriptor
from dsm_native.mp._private_members import declare_absent

__all__ = ["JoinableQueue", "Queue", "SimpleQueue"]

UNLIMITED = 2**31 - 1  # as in the standard queue
_LAST_PRIORITY = -1000  # other finalizers may still get items

_polled = PerProcess(set[weakref.ref[Fifo]])
_finalizers: list[util.Finalize[Any]] = []


def _end_loans_at_exit() -> None:
    if not any(one.still_active() for one in _finalizers):  # a starting child clears them
        _finalizers[:] = [util.Finalize(None, end_loans, exitpriority=_LAST_PRIORITY)]


def _trim_periodically(fifo: Fifo) -> None:
    def trim() -> bool:
        is_needed = (live := reference()) is not None and live.trim()
        if not is_needed:
            polled.discard(reference)
        return is_needed

    polled, reference = _polled.get(), weakref.ref(fifo)
    if reference not in polled:
        from dsm_native._base.retention import poll_hidden

        polled.add(reference)
        try:
            poll_hidden(object(), trim)
        except RuntimeError:  # no thread can be started
            polled.discard(reference)


class Queue(standard.Queue):  # type: ignore[type-arg]
    """A queue between processes. Killing one of them neither blocks nor corrupts it.

    Args:
        maxsize: The most items that the queue holds. 0 or less means no limit.
        ctx: Unused, because the queue works with every start method.
    """

    def __init__(self, maxsize: int = 0, *, ctx: Any = None) -> None:
        self._maxsize = UNLIMITED if maxsize <= 0 else operator.index(maxsize)
        self._attach(Fifo(Descriptor(open_memory_file()), Descriptor(open_event()), self._maxsize))

    def _attach(self, fifo: Fifo) -> None:
        self._fifo = fifo
        self._closed = self._has_put = False
        util.register_after_fork(self, Queue._inherit)

    def _inherit(self) -> None:
        self._closed = self._has_put = False
        _end_loans_at_exit()

    def __getstate__(self) -> Any:
        context.assert_spawning(self)
        return self._maxsize, self._fifo

    def __setstate__(self, state: Any) -> None:
        self._maxsize, fifo = state
        self._attach(fifo)
        self._inherit()

    def put(self, obj: Any, block: bool = True, timeout: float | None = None) -> None:
        """Append a copy of an item. If it cannot be pickled, raise what `pickle` raises.

        Raises:
            queue.Full: If there is no space within `timeout` seconds, or at once without `block`.
                A producer that is stopped within its own `put` has the same effect.
            QueueShutDownError: If the queue is shut down.
            ValueError: If this process has closed the queue.
        """
        if self._closed:
            raise ValueError(f"Queue {self!r} is closed")
        if self._fifo.put(obj, block, timeout):
            _trim_periodically(self._fifo)
        self._has_put = True

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item.

        Raises:
            queue.Empty: If there is no item within `timeout` seconds, or at once without `block`.
                A consumer that is stopped within its own `get` has the same effect.
            QueueShutDownError: If the queue is shut down, and has no item left.
            ValueError: If this process has closed the queue.
        """
        if self._closed:
            raise ValueError(f"Queue {self!r} is closed")
        return self._fifo.get(block, timeout)

    def shutdown(self, immediate: bool = False) -> None:
        """End the queue for all processes, and wake those that wait in `put` or `get`.

        From now on, `put` raises `QueueShutDownError`. So does `get` once no item is left.

        Args:
            immediate: Whether to drop the waiting items. They count as done for `join`.
        """
        self._fifo.shut_down(immediate)

    @property
    def is_shutdown(self) -> bool:
        """Whether any process has called `shutdown`."""
        return self._fifo.is_shut

    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._fifo)

    def empty(self) -> bool:
        """Return whether the queue has no item.

        Raises:
            OSError: If this process has put an item and then closed the queue.
        """
        if self._closed and self._has_put:
            raise OSError("handle is closed")
        return not self._fifo.poll(0)

    def full(self) -> bool:
        """Return whether the queue holds `maxsize` items."""
        return len(self._fifo) >= self._maxsize

    def close(self) -> None:
        """End this process's use of the queue. Other processes can still get its items.

        The queue returns its memory as soon as it is empty.
        """
        self._closed = True
        self._fifo.note_closing()

    def join_thread(self) -> None:
        """Return at once, because no item waits for a thread. The queue must be closed."""
        if not self._closed:
            raise AssertionError(f"Queue {self!r} not closed")

    def cancel_join_thread(self) -> None:
        """Do nothing, because a process never waits for its items when it exits."""

    @property
    def _reader(self) -> _Reader:
        # Programs wait for several queues by passing this private field to `select` or `wait`.
        reader: _Reader = vars(self).setdefault("_reader", _Reader(self._fifo))
        return reader


class _Reader:
    """Stands in for the reading end of a standard queue's pipe."""

    def __init__(self, fifo: Fifo) -> None:
        self._fifo = fifo

    def fileno(self) -> int:
        self._fifo.update_event()
        return int(self._fifo.event.fileno())

    def poll(self, timeout: float | None = 0) -> bool:
        return self._fifo.poll(timeout) or self._fifo.is_shut

    def recv(self) -> Any:
        return self._fifo.get(True, None)


class _Consumer:
    """One process's entry in a joinable queue. Only a kill ends it without notice."""

    def __init__(self, fifo: Fifo) -> None:
        self.number = fifo.enter()
        util.Finalize(self, fifo.leave, (self.number,), exitpriority=-5)


class JoinableQueue(Queue, standard.JoinableQueue):  # type: ignore[type-arg]
    """A `Queue` that counts the items whose processing is unfinished."""

    def _attach(self, fifo: Fifo) -> None:
        super()._attach(fifo)
        self._consumer = PerProcess(lambda: _Consumer(fifo))
        self._reported_losses = 0

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item, as `Queue.get` does. `task_done` must follow."""
        if self._closed:
            raise ValueError(f"Queue {self!r} is closed")
        return self._fifo.get(block, timeout, self._consumer.get().number)

    @property
    def unfinished_tasks(self) -> int:
        """The number of items for which `join` waits."""
        return self._fifo.open_tasks

    def task_done(self) -> None:
        """Report that one item has been processed.

        Raises:
            ValueError: If all items have been reported already.
        """
        if not self._fifo.finish_task(self._consumer.get().number):
            raise ValueError("task_done() called too many times")

    def join(self) -> None:
        """Wait until each item has been processed.

        Raises:
            WorkerLostError: If a consumer was killed before `task_done`, once all other items are
                done. Each process gets this error once for each loss.
        """
        reported, lost = self._reported_losses, self._fifo.join()
        self._reported_losses = lost
        if lost > reported:
            raise exceptions.WorkerLostError(
                f"cannot join the queue: {lost - reported} item(s) were lost, because a consumer "
                "was killed before task_done(); all others are done. Put the missing work again, "
                "or use a Pool with retries="
            )


declare_absent(Queue, JoinableQueue, extra=("_buffer", "_thread", "_notempty", "_poll"))


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(standard, name)
