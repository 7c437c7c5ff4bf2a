"""The thread behind `Cluster(recover_from=)`, which refills lost objects from a checkpoint.

The owner and every node run one. Only the owner's thread acts, or, without a live owner, that of
the live node with the lowest number. Two threads may overlap safely (see `filling.py`).
"""

from __future__ import annotations

import os
import threading
import warnings
from typing import Any

from dsm_native._base.threads import join_unless_in_hub
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.check import counters, lost_stripes
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_unfilled
from dsm_native._native.parsing import is_path, parse_path
from dsm_native._store.checkpoints.filling import fill_lost
from dsm_native.exceptions import (
    ClosedError,
    LockTimeoutError,
    NoReplicasAvailableError,
    UsageError,
)

POLL_S = 0.1
RETRY_MAX_S = 30.0
QUIET_ATTEMPTS = 6  # the cluster refuses writes for a moment while it replaces a segment


def check_recover_from(source: Any, checkpoint_path: Any, recovery: str) -> str:
    """Return the absolute path that a `recover_from` setting names, or raise UsageError."""
    if recovery == "none":
        raise UsageError("recover_from cannot work with recovery='none'; leave one of them out")
    if source == "checkpoint":
        if checkpoint_path is None:
            raise UsageError("recover_from='checkpoint' needs a checkpoint_path; pass one")
        source = checkpoint_path
    if not is_path(source):
        raise UsageError(f"recover_from must be 'checkpoint' or a path, not {source!r}")
    return os.path.abspath(parse_path("recover_from", source))


class LossFiller:
    """Refills lost objects until `close`. `node` is this process's node, or -1 in the owner."""

    def __init__(self, handle: Handle, source: str, node: int = -1) -> None:
        self._handle, self._source, self._node = handle, source, node
        self._closing = threading.Event()
        self._handled = 0  # the count of lost objects at the last completed attempt
        self._failures = 0
        self._retry_at = 0.0
        self._reported: type | None = None
        self._thread = threading.Thread(target=self._run, name="dsm-filler", daemon=True)
        self._thread.ends_with_cluster = True  # type: ignore[attr-defined]
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._closing.wait(POLL_S):
                lost = counters(self._handle)["objects_lost"]
                if lost != self._handled and time.monotonic() >= self._retry_at and self._leads():
                    self._attempt(lost)
        except ClosedError:
            pass

    def _leads(self) -> bool:
        return self._node < 0 or not any(
            entry["kind"] == "owner" or (entry["node"] is not None and entry["node"] < self._node)
            for entry in self._handle.participants()
            if entry["alive"]
        )

    def _attempt(self, lost: int) -> None:
        try:
            report = fill_lost(self._handle, self._source, self._node)
        except ClosedError:
            raise
        except Exception as error:  # the objects stay lost, and the cluster keeps running
            self._failures += 1
            delay = min(RETRY_MAX_S, POLL_S * 2 ** min(self._failures, 16))
            self._retry_at = time.monotonic() + delay
            transient = isinstance(error, LockTimeoutError | NoReplicasAvailableError)
            if not transient or self._failures >= QUIET_ATTEMPTS:
                self._report(error)
        else:
            self._handled, self._failures, self._reported = lost, 0, None
            if report.unfilled:
                report_unfilled(self._handle, self._node, report.unfilled)

    def _report(self, error: Exception) -> None:
        """Record an event and warn, once for each type of error in a row."""
        if type(error) is self._reported:
            return
        self._reported = type(error)
        report_unfilled(self._handle, self._node, len(lost_stripes(self._handle)))
        try:
            warnings.warn(
                f"cannot refill the lost objects of cluster {self._handle.name!r} from checkpoint "
                f"{self._source!r}: {error}; they stay lost until a retry succeeds",
                RuntimeWarning,
                stacklevel=1,
            )
        except RuntimeWarning as warning:  # warnings are errors: report it and keep the thread
            details = RuntimeWarning, warning, warning.__traceback__, self._thread
            threading.excepthook(threading.ExceptHookArgs(details))

    def close(self) -> None:
        """Stop the thread after its current attempt."""
        self._closing.set()
        join_unless_in_hub(self._thread)
