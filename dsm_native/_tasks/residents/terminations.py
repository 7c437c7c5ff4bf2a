"""Records which workers of detached tasks have received SIGTERM.

That distinguishes a worker that the stop of its unit has ended from one whose death has caused the
stop. No process may survive to read the exit status, so the worker's signal handler records it.
The log is an atomic array with a count, followed by a ring of the latest processes.

The kernel kills a deputy (_tasks/scheduling/deputies.py) if its node gets the signal first. A
deputy therefore enters itself in advance, and its node removes the entry if it sees another cause
of the exit.
"""

from __future__ import annotations

import contextlib
import signal

from dsm_native._base.per_process import PerHandle
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.atomics import DTYPES, AtomicCore
from dsm_native._native.tasks import sigterm
from dsm_native._native.waiting import process_self
from dsm_native._store import attached
from dsm_native._tasks.nodes.status import Process
from dsm_native._tasks.residents.finished import SIGNALS
from dsm_native.exceptions import DSMError

CAPACITY = 2047  # more than a cluster has workers
_PID_BITS = 22


def _open_log(handle: Handle) -> AtomicCore:
    return AtomicCore(handle, OWN_REGIONS + "terminations", DTYPES.index("uint64"), (1 + CAPACITY,))


def _encode(process: Process) -> int:
    return process[1] << _PID_BITS | process[0]


class _Recorder:
    """Enters this process into the log when it receives the signal."""

    def __init__(self, handle: Handle) -> None:
        self._log, self._is_entered = _open_log(handle), False
        self._is_deputy: bool = attached.require_own()._subtasks.is_deputy
        sigterm.record_in(self._log, _encode(process_self()))

    def install(self) -> None:
        """Install the handler. If it may not get to run, assume that the signal arrives."""
        if self._is_entered:
            return
        if self._is_deputy or not sigterm.install(callable(signal.getsignal(signal.SIGTERM))):
            self._is_entered = True
            self._log.store(_encode(process_self()), 1 + self._log.fetch_add(1, 0) % CAPACITY)


_recorders = PerHandle(_Recorder)


def start_recording(handle: Handle) -> None:
    """In a worker, record a SIGTERM from now on."""
    with contextlib.suppress(DSMError):  # the task must also run in a full store
        _recorders.get(handle).install()


def continue_recording(handle: Handle) -> None:
    """Install the handler again if a running task has replaced it."""
    if _recorders.peek(handle) is not None:
        start_recording(handle)


def forget_deputy(handle: Handle, pid: int) -> None:
    """In a node, remove the entry of a deputy that has died without SIGTERM."""
    with contextlib.suppress(DSMError):
        if SIGNALS in handle.region_numbers():
            log = _open_log(handle)
            for index in range(1, 1 + min(log.load(0), CAPACITY)):
                if log.load(index) % (1 << _PID_BITS) == pid:
                    log.store(0, index)


def was_terminated(handle: Handle, process: Process) -> bool:
    """Return whether a worker has received SIGTERM, or True if that cannot be determined."""
    try:
        log = _open_log(handle)
        return _encode(process) in map(log.load, range(1, 1 + min(log.load(0), CAPACITY)))
    except DSMError:
        return True
