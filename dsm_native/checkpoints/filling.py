"""Older copies from a checkpoint for objects of which no replica is left.

Each stripe that has lost something takes from the newest checkpoint what the cluster misses: keys
that are marked as lost, and, while the stripe has lost keys that nobody knows, keys that are
absent. Whether one is missed is decided under the stripe's lock with each put, so what was put
since is never replaced, and who is killed at it is followed by whoever looks next. A checkpoint
that was taken when the stripe had lost something already, or that is damaged there, is followed by
the one before it.
"""

from __future__ import annotations

from dataclasses import dataclass

from dsm_native._base.aliases.names import public
from dsm_native._native.check import lost_stripes
from dsm_native._native.handle import Handle
from dsm_native._native.members import report_filled
from dsm_native.checkpoints.chain import numbers_of
from dsm_native.checkpoints.saved import SavedCheckpoint
from dsm_native.exceptions import DSMError


@public
@dataclass(frozen=True)
class FillReport:
    """What came back from checkpoints.

    objects, value_bytes: put, with new versions. stripes: that had lost something. unfilled: of
    these, that still have: objects that were put after the checkpoint was taken are in none.
    checkpoints: numbers of those that were used, the newest first.
    """

    objects: int
    value_bytes: int
    stripes: int
    unfilled: int
    checkpoints: tuple[int, ...]


class _Filling:
    """One attempt: which stripes still want something, and what was met on the way."""

    def __init__(self, handle: Handle, node: int) -> None:
        self._handle, self._node = handle, node
        self.wanting = set(lost_stripes(handle))
        self.objects = self.value_bytes = 0
        self.used: list[int] = []
        self.errors: list[DSMError | OSError] = []

    def take(self, source: str, number: int) -> None:
        """What one checkpoint has for the stripes that want something."""
        try:
            saved = SavedCheckpoint(source, number)
        except (DSMError, OSError) as error:
            self.errors.append(error)
            return
        with saved:
            reloader = saved.reloader(self._handle)
            filled, before = 0, 0
            try:
                for stripe in sorted(self.wanting):
                    try:
                        saved.put_back(reloader, stripe)
                    except (DSMError, OSError) as error:
                        if reloader.refused:  # by the cluster: no other checkpoint is any better
                            raise
                        self.errors.append(error)
                    else:
                        if not saved.lacks(stripe):
                            self.wanting.discard(stripe)
                    filled += reloader.objects > before
                    before = reloader.objects
            finally:
                self._tell(saved, filled, reloader.objects, reloader.value_bytes)

    def _tell(self, saved: SavedCheckpoint, stripes: int, objects: int, size: int) -> None:
        if objects:
            self.objects += objects
            self.value_bytes += size
            self.used.append(saved.number)
        taken_ns = int(saved.taken_at * 1e9)
        report_filled(self._handle, self._node, stripes, size, saved.number, taken_ns)


def fill_lost(handle: Handle, source: str, node: int = -1) -> FillReport:
    """Puts back what the checkpoints of a directory, or a file, have of what the cluster has lost.

    Raises what a checkpoint that was needed raises, after the others were tried.
    """
    filling = _Filling(handle, node)
    stripes = len(filling.wanting)
    if stripes:
        for number in numbers_of(source) or [0]:  # that an empty directory holds none is told
            if filling.wanting:
                filling.take(source, number)
    left = set(lost_stripes(handle))
    if left & filling.wanting and filling.errors:
        raise filling.errors[0]
    return FillReport(filling.objects, filling.value_bytes, stripes, len(left), tuple(filling.used))
