"""The sources from which a worker reads a parcel.

A worker fetches one piece at a time, so that its host never holds a large value twice. The sources
are plain classes, because Dask would search a tuple or a dataclass for its own tasks.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import Any, Protocol

from dsm_native._tasks.shipping.packing import Parts
from dsm_native.exceptions import UsageError
from dsm_native.scale._boards import DaskBoard

PIECE_BYTES = 1 << 22  # a multiple of the size of a huge page
RAY_INLINE_BYTES = 1 << 16  # Ray sends a result below 100 KiB within its reply


class Source(Protocol):
    """Yields the pieces of a packed value of `size` bytes."""

    size: int

    def __iter__(self) -> Iterator[Parts]: ...


class Pieces:
    """A source that holds all pieces itself."""

    def __init__(self, pieces: list[Parts]) -> None:
        self.pieces, self.size = pieces, sum(len(view) for piece in pieces for view in piece)

    def __iter__(self) -> Iterator[Parts]:
        return iter(self.pieces)


class DaskSource:
    """The pieces that the client `owner` has stored in Dask's scheduler."""

    def __init__(self, owner: str, key: str, size: int) -> None:
        self._owner, self._key, self.size = owner, key, size

    def __iter__(self) -> Iterator[Parts]:
        board = DaskBoard(self._owner)
        for index in range(-(-self.size // PIECE_BYTES)):
            if (piece := board.get_piece(self._key, index)) is None:
                raise UsageError(
                    "cannot fetch a value for the call: the scheduler dropped it when it lost the "
                    "client; create a new HostsExecutor, and broadcast the value again"
                )
            yield piece


class RaySource:
    """`Pieces` in the object store of the Ray node `node`.

    Another node's store would retain a fetched object. Tasks on `node` therefore return each piece
    as many small results, which bypass the stores.
    """

    def __init__(self, reference: Any, node: str, size: int) -> None:
        self._reference, self._node, self.size = reference, node, size

    def __iter__(self) -> Iterator[Parts]:
        import numpy as np

        ray = import_module("ray")
        if ray.get_runtime_context().get_node_id() == self._node:
            yield from ray.get(self._reference)
            return
        for index in range(-(-self.size // PIECE_BYTES)):
            results = ray.get(_place_reader(ray, self._node).remote(self._reference, index))
            yield [np.frombuffer(result, "u1") for result in results]


def _read_piece(source: Pieces, index: int) -> Parts:
    piece = b"".join(source.pieces[index])
    return [piece[at : at + RAY_INLINE_BYTES] for at in range(0, PIECE_BYTES, RAY_INLINE_BYTES)]


@cache
def _place_reader(ray: Any, node: str) -> Any:
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    placement = NodeAffinitySchedulingStrategy(node, soft=True)
    count = PIECE_BYTES // RAY_INLINE_BYTES
    return ray.remote(num_cpus=0, num_returns=count, scheduling_strategy=placement)(_read_piece)
