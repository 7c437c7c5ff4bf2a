"""The exceptions of dsm_native. All of them derive from `DSMError`.

Most also derive from the matching built-in exception, so that code written for a dict, a lock or a
file handles them unchanged.
"""

from __future__ import annotations

import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class DSMError(Exception):
    """The base class of all exceptions of this package.

    Attributes:
        outcome: The effect of the write that raised this error. "unchanged" means that it has none
            and never will, so a retry is safe. "committed" means that it takes effect in spite of
            the error. "partial" means that a call on many keys has made some of its writes, or
            all. "unknown" means that it may have taken effect, or may still do so.
    """

    outcome: str = "unchanged"

    def _in_batch(self, earlier_writes: bool) -> None:
        """Turn the outcome of one write into that of the call on many keys that it ended."""
        if self.outcome == "committed" or (earlier_writes and self.outcome == "unchanged"):
            self.outcome = "partial"


class UsageError(DSMError, ValueError):
    """An argument is outside its documented range, or settings conflict with the existing ones."""

    _conflict = ""  # the message without its remedy, if a running cluster has another setting


class ArgumentTypeError(UsageError, TypeError):
    """A count, a duration or a path has a type that the call does not accept."""


class ClosedError(DSMError, ValueError):
    """The handle was closed, or its cluster has stopped."""


class ForkedError(UsageError):
    """A forked child used an inherited handle for an operation that only the parent may do."""


class CodeMismatchError(DSMError):
    """A task did not run, because its node holds other code and cannot be restarted for it."""


class KeyNotFoundError(DSMError, KeyError):
    """The key is not in the region."""

    def __str__(self) -> str:
        return repr(self.args[0]) if self.args else ""


class KeyTypeError(DSMError, TypeError):
    """The object cannot be used as a key. The message lists the supported types."""


class EnumModuleError(DSMError, ModuleNotFoundError):
    """A stored key is a member of an enum whose module this process cannot import."""


class EnumMemberError(DSMError, AttributeError):
    """A stored key is a member of an enum, and this process lacks that enum or that member."""


class KeyTooLongError(UsageError):
    """A key takes more than 65,535 bytes once encoded."""


class NestingTooDeepError(UsageError, RecursionError):
    """A key or value is nested too deeply. Nothing was changed.

    Tuple keys and records may have 1,000 levels. Python's recursion limit bounds other values.
    """


class ValueTypeError(DSMError, TypeError):
    """The stored or given value is not of the type that the operation needs."""


class CounterOverflowError(DSMError, OverflowError):
    """A counter would leave the signed 64-bit range. Its value was not changed."""


class ClockOffsetError(DSMError, ValueError):
    """Never raised, because all processes share one clock. Stored pickles may name it."""


class ClockOverflowError(DSMError, OverflowError):
    """Never raised, because all processes share one clock. Stored pickles may name it."""


class VersionConflictError(DSMError):
    """The object does not have the expected version. Nothing was changed.

    Attributes:
        version: The object's actual version, or 0 if it is absent.
    """

    def __init__(self, message: str = "", version: int = 0) -> None:
        super().__init__(message)
        self.version = version


class TransactionAbortedError(DSMError):
    """An object that the transaction read was changed before the commit.

    The transaction changed nothing. Run it again from the start, as `transact` does.

    Attributes:
        key: The key of the changed object.
        region: The name of its region.
        expected: The version that the transaction read.
        version: The version at the commit, or 0 if the object is absent.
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
    """A wait timed out."""


class LockTimeoutError(DSMError, TimeoutError):
    """A lock was not acquired in time. Nothing was changed. The message names the holder."""

    _holder_pid: int | None = None  # if the core has reported it


class ReplicaBehindError(DSMError, TimeoutError):
    """A replica did not catch up in time. `outcome` says whether a write still takes effect.

    Attributes:
        replica: The index of the replica.
        node: The node that holds the replica.
        records: The number of changes that the replica is missing.
    """

    def __init__(
        self, message: str = "", *, replica: int = 0, node: int = 0, records: int = 0
    ) -> None:
        super().__init__(message)
        self.replica = replica
        self.node = node
        self.records = records

    def __setstate__(self, state: dict[str, Any] | None) -> None:
        super().__setstate__(state)
        if "seat" in vars(self):  # the name of `replica` in stored pickles
            self.replica = vars(self).pop("seat")


class UnreachableError(DSMError, ConnectionError):
    """The link to a required replica is cut. Nothing was changed."""


class OutcomeUnknownError(DSMError, ConnectionError):
    """A write may or may not have been applied, and may still be applied later.

    Its reply was lost on the network, or because the store is full or corrupt. Read the key before
    retrying.
    """

    outcome = "unknown"


class ConflictError(DSMError):
    """The function that resolves concurrent writes failed.

    Attributes:
        siblings: The concurrent values.
    """

    def __init__(self, message: str = "", siblings: tuple[Any, ...] = ()) -> None:
        super().__init__(message)
        self.siblings = siblings


class NotOwnerError(UsageError, RuntimeError):
    """The caller tried to release a lock or a queue item that it does not hold."""


class BrokenBarrierError(DSMError, threading.BrokenBarrierError):
    """The barrier is broken, because a party died, timed out or aborted it."""


class MessagesLostError(DSMError, LookupError):
    """A channel has dropped messages that this reader had not read yet.

    Attributes:
        lost: The number of messages that this reader missed.
    """

    def __init__(self, message: str = "", lost: int = 0) -> None:
        super().__init__(message)
        self.lost = lost


class StoreFullError(MemoryError, DSMError):  # other libraries' unpicklers need this order
    """There is not enough shared memory for the operation, or etcd's database is full.

    Nothing was changed, unless the error is also an `OutcomeUnknownError`. A write to a full etcd
    raises such an error, because etcd may still apply it.
    """


class LimitError(DSMError):
    """A fixed limit of the cluster was reached, such as its processes, nodes or regions.

    The message names the limit. Nothing was changed.
    """


class ClusterExistsError(DSMError, FileExistsError):
    """A cluster of that name is already running."""


class ClusterNotFoundError(DSMError, FileNotFoundError):
    """No cluster of that name is running."""


class CorruptError(DSMError):
    """A segment, a checkpoint or a frozen file is corrupt. The message gives the location.

    `Cluster.check` and `verify` report details.
    """


class LayoutError(DSMError):
    """The cluster was created by a release with another segment layout.

    The data is intact, but only that release can attach. The message lists the upgrade steps.
    """


class NewerFormatError(DSMError):
    """A checkpoint or a frozen file has the format of a newer release."""


class NoReplicasAvailableError(CorruptError):
    """The object is lost, or may be: it has no valid replica. The message names the key.

    `Cluster.lost()` lists the losses. Writing the key makes it usable again, and
    `Cluster.accept_loss()` turns lost keys into absent ones.
    """


class TornWriteError(DSMError):
    """A process was killed while it wrote to an array that has no undo image.

    The message names the tiles and the process. `Array.accept` keeps the tiles as they are, and
    `Array.restore` replaces them from a backup.

    Attributes:
        tiles: The indexes of the torn tiles.
    """

    def __init__(self, message: str = "", tiles: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.tiles = tiles


class SystemCallError(DSMError, OSError):
    """A system call failed. The message names it."""


class NodeLostError(DSMError):
    """A node's process or segment is gone, or the process exited before it was ready."""


def _define_executor_errors() -> None:
    """Define the errors whose base class takes longer to import than a cluster takes to open."""
    from concurrent.futures import BrokenExecutor

    class WorkerLostError(DSMError, BrokenExecutor):
        """A task lost its worker process on every allowed attempt. The executor stays usable.

        Attributes:
            pid: The last process that ran the task.
            ending: A description of how that process exited.
        """

        outcome = "unknown"  # the task may have run in part
        _is_culprit = False  # whether the task's own process died, and not for another task's sake

        def __init__(self, message: str = "", pid: int = 0, ending: str = "") -> None:
            super().__init__(message)
            self.pid = pid
            self.ending = ending

    class TaskTimeoutError(WorkerLostError, TimeoutError):
        """A task ran for longer than `task_timeout` on its last attempt. Its worker was killed."""

        def __new__(cls, *args: object, **kwargs: object) -> TaskTimeoutError:
            # The inherited method is that of RuntimeError, which cannot allocate an OSError.
            return TimeoutError.__new__(cls, *args[:1])

    class InitializerError(DSMError, BrokenExecutor):
        """An executor's initializer failed on a node. The executor accepts no more tasks."""

    _publish(WorkerLostError, TaskTimeoutError, InitializerError)


def _define_queue_errors() -> None:
    """Define the errors whose base classes only a program with queues needs."""
    import queue

    class QueueEmptyError(DSMError, queue.Empty):
        """The queue stayed empty until the timeout."""

    class QueueFullError(DSMError, queue.Full):
        """The queue stayed full until the timeout. The item was not added."""

    bases = (DSMError, queue.ShutDown) if hasattr(queue, "ShutDown") else (DSMError,)

    class QueueShutDownError(*bases):  # type: ignore[misc]
        """The queue was shut down, so it accepts no item, or has none left to deliver.

        From Python 3.13 on, this is a `queue.ShutDown`.
        """

    _publish(QueueEmptyError, QueueFullError, QueueShutDownError)


def _publish(*errors: type) -> None:
    for error in errors:
        error.__qualname__ = error.__name__
        globals().setdefault(error.__name__, error)  # the first thread wins


_LATE = {
    "InitializerError": _define_executor_errors,
    "QueueEmptyError": _define_queue_errors,
    "QueueFullError": _define_queue_errors,
    "QueueShutDownError": _define_queue_errors,
    "TaskTimeoutError": _define_executor_errors,
    "WorkerLostError": _define_executor_errors,
}


if TYPE_CHECKING:
    import queue
    from concurrent.futures import BrokenExecutor

    class WorkerLostError(DSMError, BrokenExecutor):  # noqa: D101
        pid: int
        ending: str
        _is_culprit: bool

        def __init__(self, message: str = "", pid: int = 0, ending: str = "") -> None: ...

    class TaskTimeoutError(WorkerLostError, TimeoutError): ...  # noqa: D101

    class InitializerError(DSMError, BrokenExecutor): ...  # noqa: D101

    class QueueEmptyError(DSMError, queue.Empty): ...

    class QueueFullError(DSMError, queue.Full): ...

    class QueueShutDownError(DSMError): ...  # noqa: D101

else:

    def __getattr__(name):
        if name == "__all__":
            return [name for name in __dir__() if name.endswith("Error")]
        if name not in _LATE:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        _LATE[name]()
        return globals()[name]

    def __dir__():
        return sorted({*globals(), *_LATE})
