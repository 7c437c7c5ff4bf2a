"""A shared-memory store and task pool for Python processes on one Linux machine.

For a parallel script, import `dsm_native.mp` in place of `multiprocessing`. `freeze` gives all its
workers one read-only copy of a table or a frame, and `share` one writable copy of an array.
Workers count, sum and search together in a `HashTable`.

A cluster holds named regions of objects, caches, arrays, locks and queues, replicated across its
node processes. A completed write survives SIGKILL of any process at any instruction.

There are three ways to get a cluster:

- `open(name)` attaches to a cluster or creates it. No process owns it.
- `Cluster(...)` creates a cluster that stops when the calling process closes it.
- `attach(name)` attaches to a running cluster.

The public modules are `cachelib`, `channels`, `django`, `dogpile`, `exceptions`, `flask`,
`joblib_backend`, `limits`, `mp`, `prometheus`, `scale`, `socketio`, `stores`, `testing` and
`torch`. All others are internal.

PYTEST_DONT_REWRITE: pytest would otherwise warn if this package is imported before pytest starts.
"""

from __future__ import annotations

import importlib
import os

if os.path.exists(f"{__path__[0]}/../setup.py"):  # a source checkout, which may not be built
    from dsm_native._checkout import find_built_package

    __path__[0] = find_built_package(__path__[0])
    del find_built_package

from dsm_native._base import fork_imports as _fork_imports  # noqa: F401 - a fork handler
from dsm_native._native import hooks as _hooks
from dsm_native._native import upstream as _upstream
from dsm_native.exceptions import (
    ArgumentTypeError,
    BrokenBarrierError,
    ClosedError,
    ClusterExistsError,
    ClusterNotFoundError,
    CodeMismatchError,
    ConflictError,
    CorruptError,
    CounterOverflowError,
    DSMError,
    EnumMemberError,
    EnumModuleError,
    ForkedError,
    KeyNotFoundError,
    KeyTooLongError,
    KeyTypeError,
    LayoutError,
    LimitError,
    LockTimeoutError,
    MessagesLostError,
    NestingTooDeepError,
    NewerFormatError,
    NodeLostError,
    NoReplicasAvailableError,
    NotOwnerError,
    OutcomeUnknownError,
    ReplicaBehindError,
    StoreFullError,
    SystemCallError,
    TornWriteError,
    TransactionAbortedError,
    UnreachableError,
    UsageError,
    ValueTypeError,
    VersionConflictError,
    WaitTimeoutError,
)
from dsm_native.exceptions import ClockOffsetError as ClockOffsetError
from dsm_native.exceptions import ClockOverflowError as ClockOverflowError

# `typing` is slow to import, so the modules that a plain `mp.Pool` needs all define this name.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from dsm_native import exceptions as exceptions
    from dsm_native import mp as mp
    from dsm_native import scale as scale
    from dsm_native import stores
    from dsm_native._cluster.cluster import Cluster, attach, current
    from dsm_native._cluster.dashboard.server import Dashboard as Dashboard
    from dsm_native._cluster.expiry import clean
    from dsm_native._cluster.opening import open as open  # noqa: A004 - as dsm.open
    from dsm_native._cluster.pools.pool import Pool
    from dsm_native._cluster.restore import VerifyReport, restore, verify
    from dsm_native._etcd.application import Application as Application
    from dsm_native._etcd.counter import EtcdCounter as EtcdCounter
    from dsm_native._etcd.lock import EtcdLock as EtcdLock
    from dsm_native._etcd.near import NearRegion as NearRegion
    from dsm_native._etcd.queue import EtcdQueue as EtcdQueue
    from dsm_native._etcd.region import EtcdRegion as EtcdRegion
    from dsm_native._etcd.url import EtcdURL
    from dsm_native._managers.manager import Manager
    from dsm_native._native.cluster.ring import HashRing
    from dsm_native._native.frozen.frozen import FrozenDict, FrozenList, FrozenSet
    from dsm_native._native.parsing import AnyPath, Count, Duration, Size
    from dsm_native._native.replication.vector_clock import VectorClock
    from dsm_native._store.arrays.array import Array
    from dsm_native._store.arrays.interop import ArraySegment, Notifier
    from dsm_native._store.cache.cache import Cache, CacheInfo
    from dsm_native._store.cache.memoize import Memoized as Memoized
    from dsm_native._store.cache.memoize import memoize
    from dsm_native._store.cache.notifications import CacheMessage
    from dsm_native._store.checkpoints.checkpoint import CheckpointReport
    from dsm_native._store.checkpoints.filling import FillReport
    from dsm_native._store.checkpoints.saved import SavedCheckpoint, SavedObject
    from dsm_native._store.health.detection import Detection
    from dsm_native._store.health.failures import Failure, NodeEvent
    from dsm_native._store.health.injection import Damage
    from dsm_native._store.health.injection import Faults as Faults
    from dsm_native._store.health.links import Link as Link
    from dsm_native._store.health.links import Links as Links
    from dsm_native._store.health.losses import LossReport as LossReport
    from dsm_native._store.health.reports import CheckReport, NodeInfo
    from dsm_native._store.health.reports import Rebalance as Rebalance
    from dsm_native._store.health.subscription import Subscription
    from dsm_native._store.regions.clock import Clock as Clock
    from dsm_native._store.regions.consensus import ConsensusRegion, ConsensusStatus
    from dsm_native._store.regions.consensus_transaction import ConsensusTransaction
    from dsm_native._store.regions.key_lock import KeyLock
    from dsm_native._store.regions.region import Region
    from dsm_native._store.regions.replicated import (
        AntiEntropyReport,
        Lag,
        ReplicatedRegion,
        Sibling,
    )
    from dsm_native._store.regions.sessions import Session
    from dsm_native._store.regions.trace import TracedMessage
    from dsm_native._store.regions.transaction import Transaction, TransactionRegion
    from dsm_native._store.sync.atomics import AtomicArray, Counter
    from dsm_native._store.sync.barriers import Barrier
    from dsm_native._store.sync.channels import Channel
    from dsm_native._store.sync.locks import Condition, Event, Holder, Lock, Semaphore
    from dsm_native._store.sync.queues import Delivery, Queue
    from dsm_native._tasks.residents.actor_calls import ActorFuture as ActorFuture
    from dsm_native._tasks.residents.actors import Actor as Actor
    from dsm_native._tasks.residents.batching import batched
    from dsm_native._tasks.residents.detached import DetachedExecutor as DetachedExecutor
    from dsm_native._tasks.residents.detached import DetachedFuture as DetachedFuture
    from dsm_native._tasks.scheduling.executor import ClusterExecutor as ClusterExecutor
    from dsm_native._tasks.scheduling.future import TaskFuture as TaskFuture
    from dsm_native._values.arrays.anonymous import share
    from dsm_native._values.arrays.anonymous import zeros as zeros
    from dsm_native._values.arrays.geometry import Tile
    from dsm_native._values.frozen.api import freeze, thaw
    from dsm_native._values.frozen.files import open_frozen, save_frozen
    from dsm_native._values.tables.table import HashTable
    from dsm_native.exceptions import (
        InitializerError,
        QueueEmptyError,
        QueueFullError,
        QueueShutDownError,
        TaskTimeoutError,
        WorkerLostError,
    )

__version__ = "0.11.0"

# `open` and `zeros` are omitted, so that `import *` hides neither the built-in nor numpy's. So are
# the classes that programs need only for annotations, and two errors of stored pickles.
__all__ = [
    "AntiEntropyReport",
    "AnyPath",
    "ArgumentTypeError",
    "Array",
    "ArraySegment",
    "AtomicArray",
    "Barrier",
    "BrokenBarrierError",
    "Cache",
    "CacheInfo",
    "CacheMessage",
    "Channel",
    "CheckReport",
    "CheckpointReport",
    "ClosedError",
    "Cluster",
    "ClusterExistsError",
    "ClusterNotFoundError",
    "CodeMismatchError",
    "Condition",
    "ConflictError",
    "ConsensusRegion",
    "ConsensusStatus",
    "ConsensusTransaction",
    "CorruptError",
    "Count",
    "Counter",
    "CounterOverflowError",
    "DSMError",
    "Damage",
    "Delivery",
    "Detection",
    "Duration",
    "EnumMemberError",
    "EnumModuleError",
    "EtcdURL",
    "Event",
    "Failure",
    "FillReport",
    "ForkedError",
    "FrozenDict",
    "FrozenList",
    "FrozenSet",
    "HashRing",
    "HashTable",
    "Holder",
    "InitializerError",
    "KeyLock",
    "KeyNotFoundError",
    "KeyTooLongError",
    "KeyTypeError",
    "Lag",
    "LayoutError",
    "LimitError",
    "Lock",
    "LockTimeoutError",
    "Manager",
    "MessagesLostError",
    "NestingTooDeepError",
    "NewerFormatError",
    "NoReplicasAvailableError",
    "NodeEvent",
    "NodeInfo",
    "NodeLostError",
    "NotOwnerError",
    "Notifier",
    "OutcomeUnknownError",
    "Pool",
    "Queue",
    "QueueEmptyError",
    "QueueFullError",
    "QueueShutDownError",
    "Region",
    "ReplicaBehindError",
    "ReplicatedRegion",
    "SavedCheckpoint",
    "SavedObject",
    "Semaphore",
    "Session",
    "Sibling",
    "Size",
    "StoreFullError",
    "Subscription",
    "SystemCallError",
    "TaskTimeoutError",
    "Tile",
    "TornWriteError",
    "TracedMessage",
    "Transaction",
    "TransactionAbortedError",
    "TransactionRegion",
    "UnreachableError",
    "UsageError",
    "ValueTypeError",
    "VectorClock",
    "VerifyReport",
    "VersionConflictError",
    "WaitTimeoutError",
    "WorkerLostError",
    "attach",
    "batched",
    "clean",
    "current",
    "freeze",
    "memoize",
    "open_frozen",
    "restore",
    "save_frozen",
    "share",
    "stores",
    "thaw",
    "verify",
]

# The module of each name, which is imported at first use. An empty one stands for the subpackage of
# that name. The modules that are marked True are imported together.
_EXPORTS = (
    ("_native.parsing", True, "AnyPath Count Duration Size"),
    ("_cluster.cluster", True, "Cluster attach current"),
    ("_cluster.expiry", True, "clean"),
    ("_cluster.opening", True, "open"),
    ("_store.health.subscription", True, "Subscription"),
    ("_store.regions.region", True, "Region"),
    ("_store.regions.transaction", True, "Transaction TransactionRegion"),
    ("_values.frozen.api", False, "freeze thaw"),
    ("_values.frozen.files", False, "open_frozen save_frozen"),
    ("_native.frozen.frozen", False, "FrozenDict FrozenList FrozenSet"),
    ("_native.cluster.ring", False, "HashRing"),
    ("_native.replication.vector_clock", False, "VectorClock"),
    ("_values.arrays.anonymous", False, "share zeros"),
    ("_values.tables.table", False, "HashTable"),
    ("_store.arrays.array", False, "Array"),
    ("_values.arrays.geometry", False, "Tile"),
    ("_store.arrays.interop", False, "ArraySegment Notifier"),
    ("_store.cache.cache", False, "Cache CacheInfo"),
    ("_store.cache.memoize", False, "Memoized memoize"),
    ("_store.cache.notifications", False, "CacheMessage"),
    ("_store.checkpoints.checkpoint", False, "CheckpointReport"),
    ("_store.checkpoints.filling", False, "FillReport"),
    ("_store.checkpoints.saved", False, "SavedCheckpoint SavedObject"),
    ("_cluster.restore", False, "VerifyReport restore verify"),
    ("_cluster.dashboard.server", False, "Dashboard"),
    ("_etcd.application", False, "Application"),
    ("_etcd.counter", False, "EtcdCounter"),
    ("_etcd.lock", False, "EtcdLock"),
    ("_etcd.near", False, "NearRegion"),
    ("_etcd.queue", False, "EtcdQueue"),
    ("_etcd.region", False, "EtcdRegion"),
    ("_etcd.url", False, "EtcdURL"),
    ("exceptions", False, "InitializerError QueueEmptyError QueueFullError TaskTimeoutError"),
    ("exceptions", False, "QueueShutDownError WorkerLostError"),
    ("_store.health.detection", False, "Detection"),
    ("_store.health.failures", False, "Failure NodeEvent"),
    ("_store.health.injection", False, "Damage Faults"),
    ("_store.health.links", False, "Link Links"),
    ("_store.health.losses", False, "LossReport"),
    ("_store.health.reports", False, "CheckReport NodeInfo Rebalance"),
    ("_managers.manager", False, "Manager"),
    ("_cluster.pools.pool", False, "Pool"),
    ("_store.regions.clock", False, "Clock"),
    ("_store.regions.consensus", False, "ConsensusRegion ConsensusStatus"),
    ("_store.regions.consensus_transaction", False, "ConsensusTransaction"),
    ("_store.regions.key_lock", False, "KeyLock"),
    ("_store.regions.replicated", False, "AntiEntropyReport Lag ReplicatedRegion Sibling"),
    ("_store.regions.sessions", False, "Session"),
    ("_store.regions.trace", False, "TracedMessage"),
    ("_tasks.residents.actor_calls", False, "ActorFuture"),
    ("_tasks.residents.actors", False, "Actor"),
    ("_tasks.residents.batching", False, "batched"),
    ("_tasks.residents.detached", False, "DetachedExecutor DetachedFuture"),
    ("_store.sync.atomics", False, "AtomicArray Counter"),
    ("_store.sync.barriers", False, "Barrier"),
    ("_store.sync.channels", False, "Channel"),
    ("_store.sync.locks", False, "Condition Event Holder Lock"),
    ("_store.sync.locks", False, "Semaphore"),
    ("_store.sync.queues", False, "Delivery Queue"),
    ("_tasks.scheduling.executor", False, "ClusterExecutor"),
    ("_tasks.scheduling.future", False, "TaskFuture"),
    ("", False, "mp scale stores"),
)

_hooks.register("attach", lambda: _import("_cluster.cluster").attach)
_hooks.register("publish_main_names", lambda: _import("_tasks.shipping.definitions").publish)
_hooks.register("frozen_images", lambda: _import("_values.frozen.images"))
_hooks.register("frozen_pickles", lambda: _import("_values.frozen.unpickling"))
_hooks.register("sessions", lambda: _import("_store.regions.sessions"))
_hooks.register("key locks", lambda: _import("_store.regions.key_lock"))
_hooks.register("ensure_guard", lambda: _import("_tasks.nodes.lifetimes").ensure_guard)
_hooks.register("start_standby", lambda: _import("_cluster.standby").start_standby)
_hooks.register("saved caches", lambda: _import("_store.cache.restoring"))
_hooks.register("saved tasks", lambda: _import("_tasks.residents.restoring"))
_hooks.register("sent tensors", lambda: _import("_tasks.shipping.sent_tensors").reduce_sent)
_hooks.register("open", lambda: _import("_cluster.opening").open)
_hooks.register("message_class", lambda: _import("testing.protocol").Message)


def _import(module: str) -> Any:
    with _upstream.repairing_locks():
        return importlib.import_module(f"{__name__}.{module}")


def _import_core() -> None:
    for module, is_core, names in _EXPORTS:
        for name in names.split() if is_core else ():  # the program may have replaced one
            globals().setdefault(name, getattr(_import(module), name))


def _load_name(name: str) -> Any:
    for module, is_core, names in _EXPORTS:
        if name in names.split():
            if is_core:
                _import_core()
            value = getattr(_import(module), name) if module else _import(name)
            globals()[name] = value
            return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _load_name


def __dir__() -> list[str]:
    imported = {"TYPE_CHECKING", "Any", "annotations", "importlib", "os"}
    exported = (name for module, _, names in _EXPORTS if module for name in names.split())
    return sorted({*globals(), *__all__, *exported, "mp", "scale"} - imported)


# The exit and fork handlers of these modules must precede those that the program registers later.
# `dsm_native.mp` needs no cluster, and its import is faster without them.
if not _upstream.has_import_started(f"{__name__}.mp"):
    for _module in "_base.threads", "_native.cluster.members", "_base.per_process", "_base.startup":
        _import(_module)
    del _module
    if _import("_base.startup").may_lose_access(__path__[0]):
        _import_core()
