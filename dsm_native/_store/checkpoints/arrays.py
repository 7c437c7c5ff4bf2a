"""Writes arrays to a checkpoint with a short pause for their writers.

Tiles are copied in passes while writers continue. Each pass copies the tiles that changed since the
previous one. When little remains, read blocks pause the writers of all arrays. The remainder is
then copied to private memory, and the snapshot point is set. A tile is skipped if its version and
segment number equal those in the previous checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import importing, sleep
from dsm_native._native import steady_time as time
from dsm_native._native.arrays.array import ArrayMap
from dsm_native._native.arrays.array_directory import array_names, find_array
from dsm_native._native.checkpoints.checkpoint import Cut
from dsm_native._native.checkpoints.frames import FRAME_PAYLOAD_MAX
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.frames import ARRAY, TILE, TILES, FrameWriter
from dsm_native.exceptions import LockTimeoutError

if TYPE_CHECKING:
    import numpy as np

REST_BYTES = 8 << 20  # the most to copy while writers wait; more causes another pass
PASSES = 6
HOLD_S = 0.02  # the first wait for active writers, after which the pause is released


@dataclass(frozen=True)
class SavedArray:
    """The state of an array in the previous checkpoint."""

    segment_number: int
    versions: bytes


def are_arrays_unchanged(handle: Handle, saved: dict[str, SavedArray]) -> bool:
    """Return whether the cluster has exactly these arrays, and none can have been written since."""
    current = {}
    for name in array_names(handle):
        mapping = find_array(handle, name)
        if mapping is None or mapping.raw:
            return False
        current[name] = SavedArray(mapping.segment_number, bytes(mapping.versions()))
    return current == saved


class ArraySaver:
    """Writes one array, with one segment number, to a checkpoint."""

    def __init__(self, mapping: ArrayMap, number: int, before: SavedArray | None) -> None:
        with importing:  # periodic checkpoints run on a background thread
            import numpy as np

        self.mapping = mapping
        self.number = number
        self.known: np.ndarray[Any, Any] = np.full(mapping.tile_count, 1 << 63, np.uint64)
        if (
            before is not None
            and before.segment_number == mapping.segment_number
            and not mapping.raw
        ):
            saved = np.frombuffer(before.versions, np.uint64)
            if saved.size == mapping.tile_count:
                self.known = saved.copy()
        self.rest: list[tuple[int, bytes]] = []
        self.announced = False

    def describe(self) -> dict[str, Any]:
        """Return the settings that recreate the array."""
        mapping = self.mapping
        return {
            "name": mapping.name,
            "build": mapping.segment_number,
            "shape": list(mapping.shape),
            "dtype": mapping.description,
            "order": "F" if mapping.fortran else "C",
            "tile_bytes": mapping.tile_bytes,
            "tiles": mapping.tile_count,
            "bytes": mapping.data_bytes,
            "replicas": mapping.replicas,
            "undo": mapping.undo,
        }

    def changed(self) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
        """Return the current tile versions, and the tiles that changed since they were copied."""
        import numpy as np

        versions: np.ndarray[Any, Any] = np.frombuffer(self.mapping.versions(), np.uint64)
        return versions, np.flatnonzero(versions != self.known)

    def ranges(self, tiles: np.ndarray[Any, Any]) -> list[tuple[int, int]]:
        """Return the contiguous byte ranges that cover the tiles."""
        import numpy as np

        if not tiles.size:
            return []
        size, end = self.mapping.tile_bytes, self.mapping.data_bytes
        cuts = np.flatnonzero(np.diff(tiles) != 1) + 1
        return [
            (int(run[0]) * size, min((int(run[-1]) + 1) * size, end))
            for run in np.split(tiles, cuts)
        ]

    def copy_ahead(self, writer: FrameWriter) -> bool:
        """Write the changed tiles. Return False if the array was replaced meanwhile."""
        if not self.announced:
            writer.add_text(ARRAY, self.describe(), self.number)
            self.announced = True
        versions, tiles = self.changed()
        scratch = bytearray(min(FRAME_PAYLOAD_MAX, self.mapping.data_bytes))
        for low, high in self.ranges(tiles):
            for start in range(low, high, FRAME_PAYLOAD_MAX):
                end = min(start + FRAME_PAYLOAD_MAX, high)
                part = memoryview(scratch)[: end - start]
                if not self.mapping.snapshot(start, end, part):
                    return False
                writer.add(TILE, part, self.number, start)
        self.known[tiles] = versions[tiles]
        return True

    def copy_rest(self, max_bytes: int) -> int:
        """Buffer the changed tiles during the pause. Return their size, or -1 if too large."""
        versions, tiles = self.changed()
        ranges = self.ranges(tiles)
        size = sum(high - low for low, high in ranges)
        if size > max_bytes:
            return -1
        memory = memoryview(self.mapping)
        self.rest = [(low, bytes(memory[low:high])) for low, high in ranges]
        self.known[tiles] = versions[tiles]
        return size

    def write_rest(self, writer: FrameWriter) -> None:
        """Write the buffered tiles."""
        for low, data in self.rest:
            for start in range(0, len(data), FRAME_PAYLOAD_MAX):
                part = data[start : start + FRAME_PAYLOAD_MAX]
                writer.add(TILE, part, self.number, low + start)
        self.rest = []


class ArraysSaver:
    """Writes all arrays of a cluster as of the snapshot point."""

    def __init__(self, handle: Handle, before: dict[str, SavedArray]) -> None:
        self._handle = handle
        self._before = before
        self._savers: dict[str, ArraySaver] = {}
        self._numbers = 0
        self.pause_seconds = 0.0

    def _refresh(self) -> None:
        """Update the list of arrays, keeping the progress of those that were not replaced."""
        savers: dict[str, ArraySaver] = {}
        for name in array_names(self._handle):
            mapping = find_array(self._handle, name)
            if mapping is None:
                continue
            known = self._savers.get(name)
            if known is None or known.mapping.segment_number != mapping.segment_number:
                known = ArraySaver(mapping, self._numbers, self._before.get(name))
                self._numbers += 1
            savers[name] = known
        self._savers = savers

    def open(self, cut: Cut, writer: FrameWriter, set_point: Callable[[int], bool]) -> None:
        """Copy the arrays, and then set the snapshot point while their writers are paused."""
        timeout = self._handle.lock_timeout
        deadline = time.monotonic() + timeout
        tries, hold = 0, HOLD_S
        while True:
            total = cut.arrays_sum
            self.write_rest(writer)  # data from a failed attempt is still valid
            self._refresh()
            if not all(saver.copy_ahead(writer) for saver in self._savers.values()):
                continue
            max_bytes = REST_BYTES if tries < PASSES else 1 << 62
            wait = hold if time.monotonic() < deadline else timeout
            started = time.perf_counter()
            held = False
            try:
                with ExitStack() as stack:
                    if (held := self._pause_writers(stack, wait, max_bytes)) and set_point(total):
                        return
            except LockTimeoutError:
                if held or wait == timeout:
                    raise
                hold = min(2 * hold, timeout / 10)  # the write blocks may be longer than the wait
                sleep(HOLD_S / 4)
            finally:
                paused = time.perf_counter() - started if self._savers else 0.0
                self.pause_seconds = max(self.pause_seconds, paused)
            tries += 1

    def _pause_writers(self, stack: ExitStack, wait: float, max_bytes: int) -> bool:
        """Pause the writers and buffer the remainder. Return False if it would take too long."""
        for saver in self._savers.values():
            mapping = saver.mapping
            block = mapping.begin(0, mapping.data_bytes, False, wait)
            if block is None:
                return False
            stack.callback(block.cancel)
        for saver in self._savers.values():
            size = saver.copy_rest(max_bytes)
            if size < 0:
                return False
            max_bytes -= size
        return True

    def write_rest(self, writer: FrameWriter) -> None:
        """Write the tiles that were buffered during the pause."""
        for saver in self._savers.values():
            saver.write_rest(writer)

    def write_state(self, writer: FrameWriter) -> None:
        """Write the final list of arrays and their tile versions."""
        for saver in self._savers.values():
            writer.add_text(ARRAY, saver.describe() | {"final": True}, saver.number)
            writer.add_words(TILES, saver.known.tobytes(), saver.number)

    @property
    def totals(self) -> tuple[int, int]:
        """The number of arrays and the total size of their elements."""
        return len(self._savers), sum(s.mapping.data_bytes for s in self._savers.values())
