"""The tree of a list of `mp.Manager`. Its leaves are bytes, which hold hundreds of entries.

A negative number refers to the mirror image of a node. Reversing a list therefore only negates the
number of its top node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Any

from dsm_native._managers.owned.spare import free_spare, require_spare
from dsm_native._managers.tree import Result, Snapshot, StaleSnapshotError, Tree
from dsm_native._native.managers import entries as codec
from dsm_native.exceptions import StoreFullError

# ruff: noqa: D102 - the base class has the docstrings

LEAF_MAX = 256
LEAF_BYTES = 15000
SEARCH_WINDOW_MAX = 8192  # entries whose leaves a search reads at once
REMOVAL_WINDOW = 8  # leaves that are rewritten at once, so that they stay in the CPU's cache


class PackedTree(Tree):
    """One process's access to a list. All methods are thread-safe."""

    @property
    def leaf_max(self) -> int:
        return LEAF_MAX

    def fetch(self, numbers: list[int]) -> list[Any]:
        return super().fetch([*map(abs, numbers)])

    def delete(self, numbers: Iterable[int]) -> None:
        if listed := [*map(abs, numbers)]:
            for number in listed:
                self.cache.pop(number, None)
            self.delete_values(listed)

    def delete_values(self, numbers: list[int]) -> None:
        """Delete objects as `delete` does, but leave the cache of inner nodes alone."""
        if failed := codec.delete_objects(self.region, numbers):
            super().delete(failed)

    def inner_node(self, number: int) -> tuple[list[int], list[int], list[int]]:
        if node := self.cache.get(number):
            return node
        numbers, counts, _ = node = super().inner_node(abs(number))
        if number < 0:
            numbers, counts = [-child for child in reversed(numbers)], counts[::-1]
            node = self.cache[number] = numbers, counts, [*accumulate(counts)]
        return node

    def read_entry(self, number: int, index: int) -> Any:
        if (leaf := self.region.get(abs(number))) is None:
            raise StaleSnapshotError
        return codec.read_entry(leaf, ~index if number < 0 else index)

    def read_leaves(self, numbers: list[int], only_references: bool = False) -> list[Any]:
        if not numbers:
            return []
        return codec.decode_leaves(self.fetch(numbers), numbers, only_references)

    def build_leaves(self, entries: list[Any]) -> tuple[list[Any], list[int]]:
        return codec.encode_leaves(entries, LEAF_MAX, LEAF_BYTES)

    def replace_entry(self, number: int, index: int, entry: Any) -> tuple[Any, Any]:
        return codec.replace_entry(self.fetch([number])[0], ~index if number < 0 else index, entry)

    def run(self, operation: Callable[[Snapshot], Result], writes: bool = True) -> Result:
        latest: Snapshot | None = None
        refusals = 0

        def prepare(now: Snapshot) -> Result:
            nonlocal latest
            latest = now
            result = operation(now)
            if len(now.created) > len(now.retired) and not now.shrinks:
                require_spare(self.region)
            return result

        while True:
            try:
                return super().run(prepare, writes)
            except StoreFullError:
                refusals += 1
                if latest is None or not latest.shrinks or not free_spare(self.region, refusals):
                    raise

    def search(
        self, now: Snapshot, value: Any, start: int, stop: int, counts: bool
    ) -> Iterator[tuple[int, int]]:
        """Yield the offset of each window of a range, and its result of `Search.scan`.

        The windows grow, so that an early match does not read the whole list.
        """
        search, window = codec.Search(self.region, value), 1
        while start < stop:
            if start < now.size:
                end = min(start + window, stop, now.size)
                (numbers, lengths), offset = now.find_leaves(start, end)
                leaves = self.fetch(numbers)
            else:
                leaves, lengths = self.build_leaves(now.tail)
                numbers, offset = [0] * len(leaves), now.size
            try:
                yield offset, search.scan(leaves, numbers, start - offset, stop - offset, counts)
            except codec.MissingPartError:
                raise StaleSnapshotError from None
            start, window = offset + sum(lengths), min(4 * sum(lengths), SEARCH_WINDOW_MAX)

    def remove_range(self, now: Snapshot, positions: range) -> list[int]:
        """Remove the entries at ascending positions, and return the references among them."""
        now.shrinks = True
        now.flush_tail()
        (old, counts), offset = now.find_leaves(positions[0], positions[-1] + 1)
        leaves: list[int] = []
        lengths, references = [], []
        for start in range(0, len(old), REMOVAL_WINDOW):
            numbers = old[start : start + REMOVAL_WINDOW]
            first = max(positions[0] - offset, (positions[0] - offset) % positions.step)
            shifted = range(first, positions[-1] + 1 - offset, positions.step)
            part = codec.remove_cells(self.fetch(numbers), numbers, shifted, LEAF_MAX, LEAF_BYTES)
            leaves += map(now.store, part[0])
            lengths += part[1]
            references += part[2]
            offset += sum(counts[start : start + REMOVAL_WINDOW])
        now.replace_leaves(old, leaves, lengths)
        return references
