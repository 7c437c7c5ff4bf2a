"""Refills objects that have no replica left with older values from checkpoints.

A stripe with losses takes its lost keys from the newest checkpoint. If it has lost unknown keys, it
takes all absent keys. Each key is checked and written under the stripe's lock, so a newer value is
never replaced, and another process can continue after a kill. If a checkpoint is corrupt in that
stripe, or the stripe already had losses then, the previous checkpoint is used too.
"""

from __future__ import annotations

from dataclasses import dataclass

from dsm_native._native.cluster.check import lost_stripes
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_filled
from dsm_native._store.checkpoints.chain import numbers_of
from dsm_native._store.checkpoints.pending import find_pending
from dsm_native._store.checkpoints.saved import SavedCheckpoint
from dsm_native.exceptions import DSMError


@dataclass(frozen=True)
class FillReport:
    """The result of `Cluster.recover_from`.

    Attributes:
        objects: The number of objects that were refilled, with new versions.
        value_bytes: The size of their values.
        stripes: The number of stripes that had losses.
        unfilled: The number that still have losses, such as objects newer than every checkpoint.
        checkpoints: The numbers of the checkpoints that were used, newest first.
    """

    objects: int
    value_bytes: int
    stripes: int
    unfilled: int
    checkpoints: tuple[int, ...]


class _FillAttempt:
    """The pending stripes, totals and errors of one attempt."""

    def __init__(self, handle: Handle, node: int) -> None:
        self._handle, self._node = handle, node
        self.pending = set(lost_stripes(handle))
        self.objects = self.value_bytes = 0
        self.used: list[int] = []
        self.errors: list[DSMError | OSError] = []

    def fill_from(self, source: str, number: int) -> None:
        """Refill the pending stripes from one checkpoint."""
        try:
            saved = SavedCheckpoint(source, number)
        except (DSMError, OSError) as error:
            self.errors.append(error)
            return
        with saved:
            reloader = saved.reloader(self._handle)
            filled, before = 0, 0
            try:
                for stripe in sorted(self.pending):
                    try:
                        saved.put_back(reloader, stripe)
                    except (DSMError, OSError) as error:
                        if (
                            reloader.refused
                        ):  # the cluster refused, so another checkpoint cannot help
                            raise
                        self.errors.append(error)
                    else:
                        if not saved.lacks(stripe):
                            self.pending.discard(stripe)
                    filled += reloader.objects > before
                    before = reloader.objects
            finally:
                self._record(saved, filled, reloader.objects, reloader.value_bytes)

    def _record(self, saved: SavedCheckpoint, stripes: int, objects: int, size: int) -> None:
        if objects:
            self.objects += objects
            self.value_bytes += size
            self.used.append(saved.number)
        taken_ns = int(saved.taken_at * 1e9)
        report_filled(self._handle, self._node, stripes, size, saved.number, taken_ns)


def fill_lost(handle: Handle, source: str, node: int = -1) -> FillReport:
    """Refill the cluster's losses from a checkpoint directory or file.

    If a needed checkpoint cannot be read, its error is raised after the others have been tried.
    """
    attempt = _FillAttempt(handle, node)
    stripes = len(attempt.pending)
    if stripes:
        numbers = {*numbers_of(find_pending(source) or source), *numbers_of(source)}
        for number in sorted(numbers, reverse=True) or [0]:  # [0] makes an empty directory raise
            if attempt.pending:
                attempt.fill_from(source, number)
    unfilled = set(lost_stripes(handle))
    if unfilled & attempt.pending and attempt.errors:
        raise attempt.errors[0]
    return FillReport(
        attempt.objects, attempt.value_bytes, stripes, len(unfilled), tuple(attempt.used)
    )
