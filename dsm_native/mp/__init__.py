"""`multiprocessing` with its standard meaning, through shared memory and safe under kills.

`Pool`, `ProcessPoolExecutor`, `Queue`, `JoinableQueue`, `Pipe`, `Manager` and the contexts are
ours, and so are the classes of a pool's report. Every other name and submodule is the standard
library's.
"""

# This folder imports `_base` and the layers below that, and `_tasks.shipping` at its first use.
# Only _manager.py imports more, because a pool needs no cluster.

from __future__ import annotations

import importlib
import multiprocessing
import sys
from multiprocessing import *  # noqa: F403

from dsm_native._native.upstream import repairing_locks as _repairing_locks
from dsm_native.mp._standard_modules import forward_submodules
from dsm_native.mp.context import ModuleContext

TYPE_CHECKING = False
if TYPE_CHECKING:
    from multiprocessing import connection as connection
    from multiprocessing import dummy as dummy
    from multiprocessing import forkserver as forkserver
    from multiprocessing import heap as heap
    from multiprocessing import managers as managers
    from multiprocessing import process as process
    from multiprocessing import reduction as reduction
    from multiprocessing import resource_sharer as resource_sharer
    from multiprocessing import resource_tracker as resource_tracker
    from multiprocessing import shared_memory as shared_memory
    from multiprocessing import sharedctypes as sharedctypes
    from multiprocessing import spawn as spawn
    from multiprocessing import synchronize as synchronize
    from multiprocessing import util as util
    from typing import Any

    from dsm_native.mp import context as context
    from dsm_native.mp import pool as pool
    from dsm_native.mp import queues as queues
    from dsm_native.mp._executor import ProcessPoolExecutor as ProcessPoolExecutor
    from dsm_native.mp._report import ChunkReport as ChunkReport
    from dsm_native.mp._report import PoolReport as PoolReport
    from dsm_native.mp._report import WorkerReport as WorkerReport
else:
    __all__ = [*multiprocessing.__all__, "ProcessPoolExecutor"]

# The module of each name that is imported at first use, so that a script starts sooner.
_EXPORTS = {
    "ProcessPoolExecutor": "_executor",
    "ChunkReport": "_report",
    "PoolReport": "_report",
    "WorkerReport": "_report",
}

_context = ModuleContext()
get_context = _context.get_context  # type: ignore[assignment]
Pool = _context.Pool
Manager = _context.Manager
if not TYPE_CHECKING:
    Pipe, Queue, JoinableQueue = _context.Pipe, _context.Queue, _context.JoinableQueue

_import_submodule = forward_submodules(__name__, __path__)  # noqa: F405

# A fork server imports the main script once, but each of its workers would import this again.
if "multiprocessing.forkserver" in sys.modules:
    importlib.import_module(f"{__name__}._worker")


@_repairing_locks()
def _load_name(name: str) -> Any:
    if name in _EXPORTS:
        return getattr(importlib.import_module(f"{__name__}.{_EXPORTS[name]}"), name)
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _import_submodule(name) or getattr(multiprocessing, name)


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _load_name


def __dir__() -> list[str]:
    return sorted({*globals(), *_EXPORTS})
