"""The methods of `Cluster` that verify its data, handle losses and take checkpoints."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_flag, check_lock_timeout
from dsm_native._cluster.data import Data
from dsm_native._cluster.nodes import Nodes
from dsm_native._native.parsing import AnyPath, Duration
from dsm_native._tasks.nodes.lifetimes import request_nodes
from dsm_native.exceptions import NodeLostError

if TYPE_CHECKING:
    from dsm_native._store.checkpoints.checkpoint import CheckpointReport
    from dsm_native._store.checkpoints.filling import FillReport
    from dsm_native._store.health.losses import LossReport
    from dsm_native._store.health.reports import CheckReport


class Maintenance(Data, Nodes):
    """The methods of `Cluster` that verify, recover and save objects and arrays."""

    def check(self, repair: bool = False) -> CheckReport:
        """Verify all segments while they are in use, locking one stripe at a time.

        Synchronization primitives are included, except for plain numbers: counters, atomic arrays
        and lock holders.

        Args:
            repair: Restore corrupt objects and tables from a valid replica, recompute counts and
                free unreferenced memory. A segment beyond repair is replaced, and the call waits up
                to `lock_timeout` for that.

        Returns:
            A `CheckReport`.

        Raises:
            LockTimeoutError: If a stopped process holds a stripe.
        """
        from dsm_native._store.arrays.array import check_array
        from dsm_native._store.health.checking import check_primitives

        report = self._check_objects(repair)
        report = report._extend(*check_primitives(self._handle, repair))
        for name in self.arrays:
            report = report._extend(*check_array(self._handle, name, repair))
        return report

    def _check_objects(self, repair: bool) -> CheckReport:
        from dsm_native._store.health.checking import check_objects

        def start_nodes() -> None:
            with contextlib.suppress(NodeLostError):  # the report then shows the broken segment
                request_nodes(self._handle)

        return check_objects(self._handle, repair, start_nodes if self.recovery != "none" else None)

    def lost(self) -> LossReport:
        """Report the objects that no replica has any more. If there are any, every key is read.

        Reading a lost key raises `NoReplicasAvailableError` until the key is written or deleted, or
        the loss is accepted. So does reading an absent key in a stripe that has lost unknown keys.

        Returns:
            A `LossReport`.
        """
        from dsm_native._store.health.losses import find_lost

        return find_lost(self._handle, self._all_regions())

    def accept_loss(self) -> LossReport:
        """Treat all lost objects as absent from now on, locking one stripe at a time.

        Returns:
            A `LossReport` of the accepted losses.

        Raises:
            LockTimeoutError: If a stopped process holds a stripe.
        """
        from dsm_native._store.health.losses import accept_lost

        return accept_lost(self._handle, self._all_regions())

    def recover_from(self, path: AnyPath) -> FillReport:
        """Replace each lost object with its older value from a checkpoint.

        Only the losses that `lost` reports are refilled, with new versions. In a stripe with
        unknown losses that means every absent key, including keys deleted since the checkpoint.
        Keys written in the meantime are unchanged, and so are arrays. An object stays lost if it is
        in no checkpoint, or belongs to a cache or a region with `ttl`.

        Any attached process may call this, and may repeat it, also after a kill. The call blocks
        while the saved stripes are read, and records a "filled" event.

        Args:
            path: A checkpoint directory or file.

        Returns:
            A `FillReport`.

        Raises:
            CorruptError: If a needed checkpoint is corrupt. Older ones are tried first.
            OSError: If a needed checkpoint cannot be read. Older ones are tried first.
            UsageError: If the checkpoint is from another cluster.
            LockTimeoutError: If a stopped process holds a stripe.
            StoreFullError: If there is not enough shared memory.
        """
        from dsm_native._store.checkpoints.directory import path_of
        from dsm_native._store.checkpoints.filling import fill_lost

        return fill_lost(self._handle, os.path.abspath(path_of(path)))

    def checkpoint(
        self, path_or_file: Any, *, full: bool = False, timeout: Duration | None = None
    ) -> CheckpointReport:
        """Save all objects and arrays as of one instant, while the cluster stays in use.

        Counters, atomic arrays, queues and detached tasks are saved too. Locks, channels, metrics
        and the state of actors are not. `dsm_native.restore` creates a cluster from the result.

        Any attached process may take a checkpoint, one at a time. Writers of objects do not wait.
        Writers of arrays, counters and queues pause while their data is copied. A failed checkpoint
        leaves earlier ones intact. The call waits up to 16 seconds for the users of
        write-back caches to flush them.

        Args:
            path_or_file: A directory, which is created if needed, or an object with `write(bytes)`,
                which receives a complete stream. A directory keeps the two latest checkpoints. If
                they share a file, it also keeps the latest that shares none with them.
            full: Write everything. By default, a directory receives only the changes if possible.
            timeout: Seconds to wait for another checkpoint. Defaults to `lock_timeout`.

        Returns:
            A `CheckpointReport`.

        Raises:
            LockTimeoutError: If another checkpoint is still running after the timeout.
            StoreFullError: If /dev/shm cannot hold the values that are replaced meanwhile.
            OSError: If writing fails.
            TornWriteError: If an array has a torn tile.
            CorruptError: If the data is corrupt.
            DSMError: If a write-back cache cannot be flushed. Nothing was written.
        """
        check_flag("full", full)
        if timeout is not None:
            timeout = check_lock_timeout(timeout, "timeout")
        if hasattr(path_or_file, "write"):
            from dsm_native._store.checkpoints.checkpoint import stream_checkpoint

            return stream_checkpoint(self._handle, path_or_file, timeout)
        from dsm_native._store.checkpoints.directory import path_of
        from dsm_native._store.checkpoints.explicit import write_explicit

        return write_explicit(self._handle, path_of(path_or_file), full, timeout)
