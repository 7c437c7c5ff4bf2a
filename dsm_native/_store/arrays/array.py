"""Shared arrays: N-dimensional memory that processes read and write in place.

An array is divided into *tiles*, which are runs of consecutive rows. `writing` locks the rows that
an index touches and commits them atomically. `snapshot` and `reading` see only committed blocks.
`np.asarray` returns the raw memory, for programs that order their accesses by other means. A block
whose writer is killed is rolled back. Any process and thread may call any
method at any time. numpy is imported on first use, so programs without arrays start faster.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.spare_nodes import remove_idle
from dsm_native._native.arrays.array import ArrayCore, ArrayMap, keeping_axes, locate
from dsm_native._native.arrays.array_directory import find_array, replace_array
from dsm_native._native.arrays.pages import copy_pages
from dsm_native._native.cluster.check import check_mapping, inspect_array, repair_array
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import node_state, node_table
from dsm_native._native.parsing import Count, Duration
from dsm_native._native.values.dtypes import dtype_of
from dsm_native._store.arrays.blocks import Reading, Writing
from dsm_native._store.arrays.exports import record_export
from dsm_native._store.arrays.indexing import close_gaps, find_runs, split_index
from dsm_native._store.arrays.operators import ArrayOperators
from dsm_native._store.attached import reattach_array
from dsm_native._values.arrays.geometry import TILE_BYTES, Tile, checked_shape, geometry_of, rows_of
from dsm_native._values.arrays.shared_views import watch_named
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    NoReplicasAvailableError,
    StoreFullError,
    UsageError,
)

if TYPE_CHECKING:
    import numpy as np

    from dsm_native._store.arrays.interop import ArraySegment, Notifier

PAGE_COPY_BYTES_MIN = 1 << 16  # below this, choosing the method costs more than it saves
GAP_BYTES_MAX = 1 << 16  # a snapshot copies this many bytes faster than it plans to skip them


def check_array(handle: Handle, name: str, repair: bool) -> tuple[int, int, list[str], list[str]]:
    """Check one array, and with `repair` recreate its lost or corrupt replicas from an intact one.

    Returns:
        The numbers of problems and repairs, all messages, and the messages about repairs.
    """
    try:
        recreated = repair_array(handle, name) if repair else 0
        seen = inspect_array(handle, name)
        if seen is None:
            return recreated, recreated, [], []
        problems, repaired, texts, repairs = check_mapping(seen, repair)
    except (NoReplicasAvailableError, LockTimeoutError, StoreFullError) as error:
        return 1, 0, [str(error)], []
    text = f"array {name!r}: {recreated} replicas or tile headers were recreated"
    notes = [text] if recreated else []
    return problems + recreated, repaired + recreated, notes + texts, notes + repairs


def _elements_of(mapping: ArrayMap) -> np.ndarray[Any, Any]:
    import numpy as np

    order: Any = "F" if mapping.fortran else "C"
    dtype = dtype_of(mapping.description)
    return np.ndarray(mapping.shape, dtype, memoryview(mapping), order=order)


def _assign(target: np.ndarray[Any, Any], source: np.ndarray[Any, Any]) -> None:
    """Do `target[...] = source` for a large target, and write only differing pages if possible."""
    import numpy as np

    if (
        (target.shape, target.strides) == (source.shape, source.strides)
        and target.dtype == source.dtype
        and target.flags.forc
        and not np.may_share_memory(target, source)
    ):
        copy_pages(target.ravel("K").view(np.uint8), source.ravel("K").view(np.uint8))
    else:
        target[...] = source


def _gather_if_idle(mapping: ArrayMap, elements: np.ndarray[Any, Any], index: Any) -> Any:
    """Copy scattered elements without those between them. Return None if a block interfered."""
    versions = mapping.versions()
    found = elements[index].copy()
    usage = mapping.usage()  # a concurrent writer is still listed, or has advanced a version
    if usage["writers"] or usage["torn_tiles"] or mapping.versions() != versions:
        return None
    return found if mapping.snapshot(0, 1, bytearray(1)) else None  # this checks the replica


class Array(ArrayOperators, ArrayCore):
    """A shared array of fixed-size elements. `Cluster.array` creates or opens one.

    `np.asarray(array)`, `memoryview(array)` and DLPack return the writable shared memory without a
    copy. Such a view stays valid after `delete`, `resize` and `close`. Writes through it are
    visible to all processes at once and in no particular order. A kill does not undo them, and they
    reach the backups with the next write block over these bytes. After `close`, a view keeps this
    process a client of the cluster, unless it is the owner and so has stopped the cluster.

    An `Array` can be pickled, and attaches to the cluster when it is unpickled.
    """

    _lends_blocks = False  # whether the program may have a writable view from `writing`

    # ---- memory ----------------------------------------------------------------------------------

    def _remember(self, mapping: ArrayMap) -> tuple[ArrayMap, np.ndarray[Any, Any]]:
        elements = _elements_of(mapping)
        if self._lends_blocks:
            watch_named(elements, self.name)
        self._opened = (mapping, elements)
        return self._opened

    def _find(self) -> tuple[ArrayMap, np.ndarray[Any, Any]] | None:
        found = find_array(self._handle, self.name)
        return None if found is None else self._remember(found)

    def _build(self) -> tuple[ArrayMap, np.ndarray[Any, Any]]:
        """Return the current mapping and its elements."""
        opened = self._opened
        if opened is not None and opened[0].current:
            return opened
        found = self._find()
        if found is None:
            raise KeyNotFoundError(
                f"cannot use array {self.name!r}: it was deleted; create it again with array()"
            )
        return found

    def _mapping(self) -> ArrayMap:
        return self._build()[0]

    def _exported(self) -> np.ndarray[Any, Any]:
        """Return the whole array as an ndarray on the shared memory, as `np.asarray` does."""
        mapping, elements = self._build()
        mapping.mark_raw()
        watch_named(elements, self.name)
        memory: Any = mapping  # views of the export then have it as their base, and not `elements`
        export = type(elements)(elements.shape, elements.dtype, memory, 0, elements.strides)
        record_export(self._handle, export, elements)
        return export

    def _buffer_source(self) -> np.ndarray[Any, Any]:
        """Return the ndarray behind `memoryview(array)`; BufferError for unsupported dtypes."""
        import numpy as np

        base = self._build()[1]
        try:
            notes = np.asarray(memoryview(base.data)).dtype
        except (ValueError, TypeError):
            notes = None
        if notes != base.dtype:
            raise BufferError(
                f"cannot export the array: the buffer protocol has no format for {base.dtype}"
            )
        return self._exported()

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray[Any, Any]:
        import numpy as np

        base = self._exported()
        wanted = base.dtype if dtype is None else np.dtype(dtype)
        if wanted == base.dtype:
            return base.copy(order="K") if copy else base
        if copy is False:
            raise ValueError(
                f"cannot convert {base.dtype} to {wanted} without a copy; pass copy=None"
            )
        return base.astype(wanted)

    def __dlpack__(self, **options: Any) -> Any:
        """Return a DLPack capsule of the writable shared memory, without a copy."""
        return self._exported().__dlpack__(**options)

    def __dlpack_device__(self) -> tuple[int, int]:
        return self._build()[1].__dlpack_device__()

    def shared_memory(self) -> ArraySegment:
        """Describe where the elements are, so that a program without dsm_native can map them.

        That program sees the raw memory, as `np.asarray` does. After a resize or a repair the
        array has a new segment, and existing mappings keep showing the old one.

        Returns:
            An `ArraySegment` with `name`, `offset`, `shape`, `dtype`, `order` and `open()`.

        Raises:
            KeyNotFoundError: If the array was deleted.
        """
        from dsm_native._store.arrays.interop import ArraySegment

        mapping, elements = self._find() or self._build()  # finding it restores a lost name
        mapping.mark_raw()
        return ArraySegment(
            mapping.segment_name,
            mapping.data_offset,
            mapping.shape,
            elements.dtype,
            "F" if mapping.fortran else "C",
        )

    def notifier(self) -> Notifier:
        """Create a named POSIX semaphore that is posted when the array changes.

        Any process that commits a write block posts it once. A resize, a repair and the deletion
        of the array post it too. Each notifier has its own semaphore, so use one per consumer::

            with grid.notifier() as changed:    # a posix_ipc.Semaphore
                changed.acquire(timeout=1)      # other programs open it by changed.name

        The name is removed when the notifier is closed, this process exits or is killed, the array
        is deleted, or the cluster stops.

        Returns:
            The notifier. Close it, or use it in a `with` block.

        Raises:
            KeyNotFoundError: If the array was deleted.
            LimitError: If the array already has 64 notifiers.
            StoreFullError: If /dev/shm has no space for the semaphore.
        """
        from dsm_native._native.arrays.array_notifier import register_notifier
        from dsm_native._store.arrays.interop import Notifier

        while (registration := register_notifier(self._mapping())) is None:
            pass
        return Notifier(registration)

    # ---- properties ------------------------------------------------------------------------------

    @property
    def shape(self) -> tuple[int, ...]:
        """The current length of each axis. Another process may resize the array."""
        return self._mapping().shape

    @property
    def dtype(self) -> np.dtype[Any]:
        """The element type."""
        found: np.dtype[Any] = self._build()[1].dtype
        return found

    @property
    def order(self) -> str:
        """The memory order: "C" if rows lie along the first axis, "F" if along the last."""
        return "F" if self._mapping().fortran else "C"

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.shape)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """Bytes of the elements in one replica."""
        return self._mapping().data_bytes

    @property
    def replication_factor(self) -> int:
        """Number of replicas."""
        return self._mapping().replicas

    @property
    def undo(self) -> bool:
        """Whether a write block is rolled back when its process is killed."""
        return self._mapping().undo

    @property
    def tile_rows(self) -> int:
        """The number of rows per tile. The last tile may have fewer."""
        mapping = self._mapping()
        rows = rows_of(mapping.shape, self.order)
        row_bytes = mapping.data_bytes // rows if rows else 0
        return mapping.tile_bytes // row_bytes if row_bytes else 1

    def __len__(self) -> int:
        if not self.shape:
            raise TypeError("len() of an array without axes")
        return self.shape[0]

    # ---- blocks ---------------------------------------------------------------------------------

    def writing(self, index: Any = ..., *, timeout: Duration | None = None) -> Writing:
        """Return a context manager that locks some rows and yields a writable view of them.

        Entering the block locks the rows from the first to the last that the index touches. On
        exit the whole block becomes visible to snapshots and readers at once, its tiles get new
        versions, and the changed pages are copied to the backups. An exception, Ctrl-C or a kill
        restores the previous contents. With `undo=False` an exception commits what was written, and
        a kill leaves the tiles torn. A thread may have one block of an array open at a time.

        Args:
            index: Slices, ints, None and Ellipsis, as in numpy's basic indexing. Defaults to all.
            timeout: Seconds to wait for the rows. Defaults to the cluster's `lock_timeout`.

        Raises:
            LockTimeoutError: If another block still holds the rows. The message names its process.
            StoreFullError: If there is no memory for the undo image. Nothing was changed.
            TornWriteError: If a tile is torn.
        """
        if not self._lends_blocks:
            self._lends_blocks = True
            if (opened := self._opened) is not None:
                watch_named(opened[1], self.name)
        return Writing(self, index, timeout)

    def reading(self, index: Any = ..., *, timeout: Duration | None = None) -> Reading:
        """Return a context manager that yields a stable, read-only view without a copy.

        The block waits for writers of its rows, and later writers wait until it ends. Any number
        of processes may read at once.

        Args:
            index: Slices, ints, None and Ellipsis, as in numpy's basic indexing. Defaults to all.
            timeout: Seconds to wait for the rows. Defaults to the cluster's `lock_timeout`.

        Raises:
            LockTimeoutError: If a writer still holds the rows.
            TornWriteError: If a tile is torn.
        """
        return Reading(self, index, timeout)

    def snapshot(
        self, index: Any = ..., *, timeout: Duration | None = None
    ) -> np.ndarray[Any, Any]:
        """Return a private copy of some elements as of one instant, without taking a lock.

        A block that is being written appears with its previous contents. The call waits as
        `reading` does only if 32 attempts fail because of fast writers, or if a tile without an
        undo image is being written.

        Args:
            index: Slices, ints, None and Ellipsis, as in numpy's basic indexing. Defaults to all.
            timeout: Seconds to wait for the rows. Defaults to the cluster's `lock_timeout`.

        Raises:
            LockTimeoutError: If the call had to wait and a writer still holds the rows.
            TornWriteError: If a tile is torn.
        """
        import numpy as np

        keeps = keeping_axes(index)
        while True:
            mapping, base = self._build()
            view, low, high, start = locate(mapping, base, keeps)
            size, offset, strides = high - low, start - low, [*view.strides]
            period, width = find_runs(view) if size - view.nbytes > GAP_BYTES_MAX else (0, 0)
            if period:
                distances = size, offset, *strides
                size, offset, *strides = map(close_gaps, distances, repeat(period), repeat(width))
            copy = np.empty(size, np.uint8)
            if mapping.snapshot(low, high, copy, timeout, period, width):
                break
        if view.size == 0:
            return np.empty(view.shape, view.dtype)
        shown = np.ndarray(view.shape, view.dtype, copy, offset, strides)
        return shown if shown.flags.forc else shown.copy()

    def __getitem__(self, index: Any) -> Any:
        """Return a read-only snapshot of the elements at any numpy index, or a single element.

        It is read-only so that `array[row][column] = value` fails instead of changing a copy.
        """
        import numpy as np

        while True:
            mapping, base = self._build()
            rows, within = split_index(index, base.shape, -mapping.fortran)
            found = None
            if rows is not index and base[rows].nbytes > TILE_BYTES:
                found = _gather_if_idle(mapping, base, index)
            if found is None:
                copy = self.snapshot(rows)
                copy.flags.writeable = False
                found = copy[within]
            if mapping.current:  # otherwise the index was split for another shape
                break
        if isinstance(found, np.ndarray):
            found.flags.writeable = False
        return found

    def __setitem__(self, index: Any, values: Any) -> None:
        """Assign to the elements at any numpy index, in one write block."""
        if isinstance(values, Array):  # numpy would assign the handle's truth to a single bool
            values = values._build()[1]
        if type(index) is int or type(index) is slice:  # these need no splitting
            with Writing(self, index, None) as block:
                block[()] = values
            return
        while True:
            mapping = self._mapping()
            rows, within = split_index(index, mapping.shape, -mapping.fortran)
            with Writing(self, rows, None) as block:
                if mapping.current:
                    block[within] = values
                    return

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the first axis of one read-only snapshot."""
        rows: Iterable[Any] = self[...]
        return iter(rows)

    def fill(self, value: Any) -> None:
        """Set all elements to `value` in one write block."""
        with Writing(self, ..., None) as block:
            block[...] = value

    def copy_from(self, source: Any, index: Any = ...) -> None:
        """Copy values into the array in one write block.

        A large source with the same layout as the target is compared page by page, and only the
        pages that differ are written.

        Args:
            source: Anything that broadcasts to the index.
            index: Slices, ints, None and Ellipsis, as in numpy's basic indexing. Defaults to all.
        """
        import numpy as np

        values = np.asarray(source)
        with Writing(self, index, None) as block:
            if block.nbytes < PAGE_COPY_BYTES_MIN:
                block[...] = values
            else:
                _assign(block, values)

    # ---- tiles ----------------------------------------------------------------------------------

    def tiles(self) -> Iterator[Tile]:
        """Yield the tiles in order, assigned to the live nodes in even, contiguous shares."""
        mapping = self._mapping()
        rows, step, count = rows_of(mapping.shape, self.order), self.tile_rows, mapping.tile_count
        remove_idle(self._handle)
        living = [
            entry["node"]
            for entry in self._handle.participants()
            if entry["node"] is not None
            and entry["alive"]
            and node_state(self._handle, entry["node"]) == "up"
        ] or list(node_table(self._handle))
        for number in range(count):
            part = slice(number * step, min((number + 1) * step, rows))
            index = (part,) if self.order == "C" else (..., part)
            node = living[number * len(living) // count]
            yield Tile(number, index if self.ndim else (), node, mapping.version(number))

    def versions(self) -> list[int]:
        """Return the version of each tile, which grows with every block that writes to it."""
        mapping = self._mapping()
        return [mapping.version(tile) for tile in range(mapping.tile_count)]

    def torn(self) -> dict[int, int]:
        """Return {tile: pid} for tiles that killed writers left torn. Needs `undo=False`."""
        return dict(self._mapping().torn())

    def accept(self, tiles: Iterable[int] | None = None) -> None:
        """Keep the contents of torn tiles, and copy them to the backups.

        Args:
            tiles: Tile numbers. Defaults to all torn tiles.
        """
        self._repair_torn(tiles, False)

    def restore(self, tiles: Iterable[int] | None = None) -> None:
        """Restore torn tiles from a backup.

        Args:
            tiles: Tile numbers. Defaults to all torn tiles.

        Raises:
            UsageError: If the array has no backup.
        """
        self._repair_torn(tiles, True)

    def _repair_torn(self, tiles: Iterable[int] | None, restores: bool) -> None:
        mapping = self._mapping()
        torn = dict(mapping.torn())
        if restores and mapping.replicas < 2:
            raise UsageError(
                f"array {self.name!r} has replication_factor=1 and undo=False, so there is "
                "nothing to restore from; call accept(), after rewriting the tiles if "
                "necessary"
            )
        for tile in sorted(torn) if tiles is None else tiles:
            if tile not in torn:
                continue
            low = tile * mapping.tile_bytes
            high = min(low + mapping.tile_bytes, mapping.data_bytes)
            block = mapping.begin(low, high, True, accepts_torn=True)
            if block is not None and restores:
                block.restore()
            elif block is not None:
                block.publish()

    # ---- the array as a whole --------------------------------------------------------------------

    def resize(self, shape: Count | Iterable[Count], *, timeout: Duration | None = None) -> None:
        """Change the shape, and keep the elements that both shapes have. New elements are zero.

        The call waits for open blocks. Other handles see the new shape at their next use. Existing
        views stay valid and show the old memory, and concurrent raw writes may be missed. A kill
        before the last step changes nothing. Tiles keep their number of rows, but an array that did
        not fill one tile gets the default for its new shape.

        Args:
            shape: The new shape, with the same number of axes.
            timeout: Seconds to wait for open blocks. Defaults to the cluster's `lock_timeout`.

        Raises:
            UsageError: If the number of axes differs.
            StoreFullError: If there is no memory for the new array. Nothing was changed.
        """
        sizes = checked_shape(shape)
        while True:
            mapping, old = self._build()
            if len(sizes) != old.ndim:
                raise UsageError(
                    f"cannot resize array {self.name!r} to {shape!r}: it has {old.ndim} axes; "
                    "pass a shape with as many"
                )
            rows = self.tile_rows if mapping.tile_bytes <= old.nbytes else None
            requested = geometry_of(
                sizes, old.dtype, self.order, rows, mapping.replicas, mapping.undo
            )

            def fill(replacement: ArrayMap, old: np.ndarray[Any, Any] = old) -> None:
                shared = tuple(slice(min(pair)) for pair in zip(sizes, old.shape, strict=True))
                _elements_of(replacement)[shared] = old[shared]

            replacement = replace_array(mapping, requested, fill, timeout)
            if replacement is not False:
                self._remember(replacement)
                return

    def delete(self, *, timeout: Duration | None = None) -> None:
        """Remove the array for all processes. Existing views stay valid.

        Args:
            timeout: Seconds to wait for open blocks. Defaults to the cluster's `lock_timeout`.

        Raises:
            KeyNotFoundError: If the array was already deleted.
        """
        while replace_array(self._mapping(), None, None, timeout) is False:
            pass

    def stats(self) -> dict[str, Any]:
        """Return the shape, sizes and open blocks as plain data."""
        mapping = self._mapping()
        return {
            "shape": self.shape,
            "dtype": str(self.dtype),
            "order": self.order,
            "bytes": self.nbytes,
            "replication_factor": self.replication_factor,
            "undo": self.undo,
            "tiles": mapping.tile_count,
            "tile_rows": self.tile_rows,
            **mapping.usage(),
        }

    def check(self, repair: bool = False) -> tuple[int, int, list[str]]:
        """Verify the replicas and tiles of this array.

        Args:
            repair: Whether to repair the problems that are found.

        Returns:
            The number of problems, the number repaired, and their descriptions.
        """
        return check_array(self._handle, self.name, repair)[:3]

    def __repr__(self) -> str:
        return f"<Array {self.name!r} of cluster {self._handle.name!r}>"

    def __copy__(self) -> Any:
        raise UsageError(
            f"cannot copy array {self.name!r}: the copy would refer to the same elements; call "
            "snapshot() for a copy of the elements, or use the same handle"
        )

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.__copy__()

    def __reduce__(self) -> tuple[Any, ...]:
        return reattach_array, (self._handle.name, self.name)
