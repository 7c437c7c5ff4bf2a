"""Takes periodic checkpoints, and a final one when the cluster is closed.

A thread of the owner takes them. In an ownerless cluster, each process that requested them has a
thread, and one of those is active. A failure causes a warning, unless the previous attempt failed
with the same type of error. The next interval retries, and existing checkpoints stay intact.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING

import dsm_native.checkpoints.directory  # noqa: F401 - a fork must not find the thread importing it
from dsm_native._base.threads import Thread
from dsm_native.exceptions import ClosedError

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike


class CheckpointTimer:
    """Takes a checkpoint `interval` seconds after the end of the previous one.

    `is_active` returns whether this process should take it. `latest_error` holds the exception of
    the latest attempt, or None if it succeeded.
    """

    def __init__(
        self,
        cluster: ClusterLike,
        interval: float,
        path: str,
        is_active: Callable[[], bool] = lambda: True,
    ) -> None:
        self._cluster = cluster
        self._interval = interval
        self._path = path
        self._is_active = is_active
        self._closing = threading.Event()
        self.latest_error: BaseException | None = None
        self.taken = 0
        self._thread = Thread(self._run, name="dsm-checkpoints", ends=True)
        self._thread.start()

    @property
    def running(self) -> bool:
        """Whether the timer's thread is running in this process."""
        return self._thread.is_alive()

    def _run(self) -> None:
        while not self._closing.wait(self._interval):
            try:
                self._take_checkpoint()
            except RuntimeWarning as error:  # warnings are errors: report it and continue
                threading.excepthook(
                    threading.ExceptHookArgs(
                        (type(error), error, error.__traceback__, threading.current_thread())
                    )
                )

    def _take_checkpoint(self) -> None:
        try:
            if not self._is_active():
                return
            self._cluster.checkpoint(self._path)
        except ClosedError:
            return
        except Exception as error:  # no failure stops the cluster or later checkpoints
            previous, self.latest_error = self.latest_error, error
            if type(error) is not type(previous):
                warnings.warn(
                    f"checkpoint of cluster {self._cluster.name!r} to {self._path} failed: "
                    f"{error}; earlier checkpoints are intact",
                    RuntimeWarning,
                    stacklevel=2,
                )
        else:
            self.latest_error = None
            self.taken += 1

    def close(self) -> None:
        """Stop the thread and take the final checkpoint."""
        self._closing.set()
        self._thread.join()
        self._take_checkpoint()
