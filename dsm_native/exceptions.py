"""Every error that dsm_native raises. One base, `DSMError`; names say whose fault it is.

Where Python has a fitting built-in, the class derives from it too, so that code written against a
dict, a lock or a file goes on working.
"""

from __future__ import annotations

import queue
import threading
from typing import TYPE_CHECKING, Any

_EXECUTOR_ERRORS = ("InitializerError", "WorkerLostError")


class DSMError(Exception):
    """Base of all errors of this package."""


class UsageError(DSMError, ValueError):
    """An argument is outside its documented range, or settings conflict with the existing ones."""


class ClosedError(DSMError, ValueError):
    """The handle was closed, or its cluster has stopped."""


class ForkedError(UsageError):
    """A handle inherited by fork was used for something that only the parent may do."""


class KeyNotFoundError(DSMError, KeyError):
    """The region holds no object under that key."""

    def __str__(self) -> str:
        return repr(self.args[0]) if self.args else ""


class KeyTypeError(DSMError, TypeError):
    """Nothing can be stored under this object; the message tells what can be a key."""


class KeyTooLongError(UsageError):
    """A key takes more than 65,535 bytes once encoded."""


class NestingTooDeepError(UsageError, RecursionError):
    """A key or value is nested too deeply. Nothing was changed.

    Tuple keys and records may have 1,000 levels. Python's recursion limit bounds other values.
    """


class ValueTypeError(DSMError, TypeError):
    """The stored or given value is not of the type that the operation needs."""


class CounterOverflowError(DSMError, OverflowError):
    """A counter would leave the signed 64-bit range; it was left unchanged."""


class ClockOffsetError(DSMError, ValueError):
    """No longer raised, since all processes share one clock; the name stays for one version."""


class ClockOverflowError(DSMError, OverflowError):
    """No longer raised, since all processes share one clock; the name stays for one version."""


class VersionConflictError(DSMError):
    """The object is not at the version asked for; `version` is what it has (0: absent)."""

    def __init__(self, message: str = "", version: int = 0) -> None:
        super().__init__(message)
        self.version = version


class TransactionAbortedError(DSMError):
    """Something that the transaction had read was changed before its commit; nothing was changed.

    `key` and `region` name it; `expected` is the version that was read, `version` what was found
    (0: absent). Running the whole transaction again is right, and what `transact` does.
    """

    def __init__(
        self,
        message: str = "",
        *,
        key: Any = None,
        region: str | None = None,
        expected: int = 0,
        version: int = 0,
    ) -> None:
        super().__init__(message)
        self.key = key
        self.region = region
        self.expected = expected
        self.version = version


class WaitTimeoutError(DSMError, TimeoutError):
    """What was waited for did not happen in time."""


class LockTimeoutError(DSMError, TimeoutError):
    """A lock was not granted in time; nothing was changed. The message names the holder."""


class ReplicaBehindError(DSMError, TimeoutError):
    """A copy of a replicated region did not catch up in time; the message says whether a change is
    in the log. `replica` and `node` name the copy, `records` is how many it misses."""

    def __init__(
        self, message: str = "", *, replica: int = 0, node: int = 0, records: int = 0, seat: int = 0
    ) -> None:
        super().__init__(message)
        self.replica = replica or seat
        self.node = node
        self.records = records

    @property
    def seat(self) -> int:
        """The former name of `replica`."""
        return self.replica

    @seat.setter
    def seat(self, replica: int) -> None:
        self.replica = replica


class UnreachableError(DSMError, ConnectionError):
    """The link to the copy that had to take part is cut; nothing was changed."""


class OutcomeUnknownError(DSMError, ConnectionError):
    """The answer to a change was lost, by another machine or by a full or damaged store: it may
    have been made or not, or be made yet. Read the key before it is tried again."""


class ConflictError(DSMError):
    """The function that chooses among concurrent values failed; `siblings` are the values."""

    def __init__(self, message: str = "", siblings: tuple[Any, ...] = ()) -> None:
        super().__init__(message)
        self.siblings = siblings


class NotOwnerError(UsageError, RuntimeError):
    """A lock or an item was to be given back by somebody who does not hold it (any more)."""


class BrokenBarrierError(DSMError, threading.BrokenBarrierError):
    """The barrier is broken: a party died, gave up waiting or aborted it."""


class QueueEmptyError(DSMError, queue.Empty):
    """No item came in time."""


class QueueFullError(DSMError, queue.Full):
    """The queue stayed full; nothing was put."""


class MessagesLostError(DSMError, LookupError):
    """A reader of a channel has fallen behind by more than its history; `lost` messages are gone
    for him."""

    def __init__(self, message: str = "", lost: int = 0) -> None:
        super().__init__(message)
        self.lost = lost


class StoreFullError(MemoryError, DSMError):  # in this order, or others' unpicklers refuse it
    """The kernel or the segment has no room for the value; nothing was changed."""


class LimitError(DSMError):
    """A fixed table of the control segment (participants, regions) is full."""


class ClusterExistsError(DSMError, FileExistsError):
    """A cluster of that name is running already."""


class ClusterNotFoundError(DSMError, FileNotFoundError):
    """No cluster of that name is running."""


class CorruptError(DSMError):
    """Bytes in a segment are damaged; the message names where. `Cluster.check` tells more."""


class LayoutError(CorruptError):
    """The cluster was created by a release with another segment layout.

    The data is intact, but only that release can attach. The message lists the upgrade steps. The
    base class is CorruptError because earlier releases raised that.
    """


class NewerFormatError(DSMError):
    """The checkpoint was written by a newer release, in a format that this one cannot read."""


class NoReplicasAvailableError(CorruptError):
    """The object, or what may have been it, is lost: no replica of it validates.

    The message names the key. `Cluster.lost()` lists what is lost, a put makes a key whole again,
    `Cluster.accept_loss()` lets lost keys be absent ones.
    """


class TornWriteError(DSMError):
    """A process was killed while it wrote to an array that keeps no undo image.

    The message names the tiles and the pid; `tiles` lists the former. `Array.accept` takes them as
    they are, `Array.restore` from a backup.
    """

    def __init__(self, message: str = "", tiles: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.tiles = tiles


class SystemCallError(DSMError, OSError):
    """The kernel refused a system call."""


class NodeLostError(DSMError):
    """A node process ended before it was ready."""


def _define_executor_errors() -> None:
    """Define the errors whose base class takes longer to import than a cluster takes to open."""
    from concurrent.futures import BrokenExecutor

    class WorkerLostError(DSMError, BrokenExecutor):
        """The process that ran a task ended, as often as the task may be repeated.

        The executor works on. `pid` is the latest process, `ending` says how it ended.
        """

        def __init__(self, message: str = "", pid: int = 0, ending: str = "") -> None:
            super().__init__(message)
            self.pid = pid
            self.ending = ending

    class InitializerError(DSMError, BrokenExecutor):
        """An executor's initializer failed on a node; the executor takes no more tasks."""

    for error in (WorkerLostError, InitializerError):
        error.__qualname__ = error.__name__
        globals().setdefault(error.__name__, error)  # the first thread wins


if TYPE_CHECKING:
    from concurrent.futures import BrokenExecutor

    class WorkerLostError(DSMError, BrokenExecutor):  # noqa: D101
        pid: int
        ending: str

        def __init__(self, message: str = "", pid: int = 0, ending: str = "") -> None: ...

    class InitializerError(DSMError, BrokenExecutor): ...  # noqa: D101

else:

    def __getattr__(name):
        if name == "__all__":
            return [name for name in __dir__() if name.endswith("Error")]
        if name not in _EXECUTOR_ERRORS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        _define_executor_errors()
        return globals()[name]

    def __dir__():
        return sorted({*globals(), *_EXECUTOR_ERRORS})
