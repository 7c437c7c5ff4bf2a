"""The storage of a managed list: a copy-on-write B-tree with a short tail in its root object.

Every object is stored under a number in the managed region:

    root        (top node, height, entries in the tree, tail, reserved), under the list's number
    inner node  (numbers of the children, entries below each child)
    leaf        a list of entries

Nodes never change. A writer stores new nodes, commits with one conditional put of the root, and
then deletes the nodes that it replaced. A kill thus leaves the list as it was before or after the
change, and at worst some unreferenced nodes. A reader sees the list of one root. If one of its
nodes is gone, the root has changed, and the reader starts again.

A long operation could lose against a stream of appends forever. After a few attempts, it takes the
root's key lock and sets `reserved`, which makes other writers wait for that lock. The next commit
clears the flag. Correctness never depends on the lock, only on the conditional put.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import accumulate, chain
from typing import Any, TypeVar

from dsm_native._managers.proxy import MISSING, new_number
from dsm_native._store.regions.region import DirectRegion
from dsm_native.exceptions import (
    CorruptError,
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    UsageError,
    VersionConflictError,
)

LEAF_MAX = 32  # entries in a leaf, and in the tail
CHILDREN_MAX = 64
OPTIMISTIC_ATTEMPTS = 4
CACHED_NODES_MAX = 512

Root = tuple[int, int, int, list[Any], bool]
Children = tuple[list[int], list[int]]  # numbers, and entries below each
Result = TypeVar("Result")
EMPTY_ROOT: Root = (0, 0, 0, [], False)


class StaleSnapshotError(Exception):
    """An object of the snapshot was deleted, because the list has changed."""


class Tree:
    """One process's access to a list. All methods are thread-safe."""

    def __init__(self, region: DirectRegion, number: int) -> None:
        self.region, self.number = region, number
        # Inner nodes as (numbers, counts, running totals). They are immutable, so never stale.
        self.cache: dict[int, tuple[list[int], list[int], list[int]]] = {}

    def fetch(self, numbers: list[int]) -> list[Any]:
        """Read objects that a snapshot refers to."""
        found = self.region.get_many(numbers, MISSING)
        for value in found:
            if value is MISSING:
                raise StaleSnapshotError
        return found

    def delete(self, numbers: Iterable[int]) -> None:
        """Delete objects that no root refers to any more.

        An object that cannot be deleted now stays unreferenced, as it would after a kill. An error
        would make the caller treat a committed change as refused.
        """
        timeout = None
        for number in numbers:
            self.cache.pop(number, None)
            try:
                self.region.delete(number, timeout=timeout)
            except (KeyNotFoundError, StoreFullError):
                pass
            except LockTimeoutError:
                timeout = 0  # wait for a stopped process only once

    def inner_node(self, number: int) -> tuple[list[int], list[int], list[int]]:
        """Return the children of an inner node, their counts, and the running totals."""
        node = self.cache.get(number)
        if node is None:
            numbers, counts = self.fetch([number])[0]
            if len(self.cache) >= CACHED_NODES_MAX:
                self.cache.clear()
            node = self.cache[number] = numbers, counts, list(accumulate(counts))
        return node

    def entry_at(self, top: int, height: int, index: int) -> Any:
        """Return one entry below the node `top`."""
        while height:
            numbers, _, ends = self.cache.get(top) or self.inner_node(top)
            child = bisect_right(ends, index)
            if child:
                index -= ends[child - 1]
            top = numbers[child]
            height -= 1
        return self.read_entry(top, index)

    # ---- the format of leaves, which a subclass may change ---------------------------------------

    @property
    def leaf_max(self) -> int:
        """The number of entries in a full leaf."""
        return LEAF_MAX

    def read_entry(self, number: int, index: int) -> Any:
        """Return one entry of a leaf."""
        leaf = self.region.get(number)
        if leaf is None:
            raise StaleSnapshotError
        return leaf[index]

    def read_leaves(self, numbers: list[int], only_references: bool = False) -> list[Any]:
        """Return the entries of leaves. With `only_references`, it may omit the other entries."""
        return [*chain.from_iterable(self.fetch(numbers))]

    def build_leaves(self, entries: list[Any]) -> tuple[list[Any], list[int]]:
        """Return leaves for the entries, and the number of entries in each."""
        leaves = [entries[part] for part in _split(len(entries), LEAF_MAX)]
        return leaves, [*map(len, leaves)]

    def replace_entry(self, number: int, index: int, entry: Any) -> tuple[Any, Any]:
        """Return one entry of a leaf, and a copy of the leaf that has `entry` instead."""
        (leaf,) = self.fetch([number])
        old, leaf[index] = leaf[index], entry
        return old, leaf

    # ---- running operations ----------------------------------------------------------------------

    def run(self, operation: Callable[[Snapshot], Result], writes: bool = True) -> Result:
        """Run `operation` on a snapshot and commit its changes, again until that succeeds."""
        for _ in range(OPTIMISTIC_ATTEMPTS):
            root, version = self.region.get_versioned(self.number)
            if writes and root[4]:
                break
            result: Result = self._attempt(operation, root, version)
            if result is not MISSING:
                return result
        lock, locked = self.region.lock(self.number), False
        try:
            # UsageError: this thread holds the lock, and has called us from a signal handler.
            with suppress(UsageError, StoreFullError):
                locked = lock.acquire(timeout=self.region._handle.lock_timeout)
            return self._run_reserved(operation)
        finally:
            if locked:
                with suppress(LockTimeoutError, StoreFullError):  # the change may be committed
                    lock.release()

    def _run_reserved(self, operation: Callable[[Snapshot], Result]) -> Result:
        reserve = False  # not at first, or two busy writers would keep each other in the lock
        while True:
            root, version = self.region.get_versioned(self.number)
            if reserve and not root[4]:
                try:
                    version = self.region.put(self.number, (*root[:4], True), if_version=version)
                except VersionConflictError:
                    continue
                except StoreFullError:
                    pass
            result: Result = self._attempt(operation, root, version)
            if result is not MISSING:
                return result
            reserve = True

    def _attempt(self, operation: Callable[[Snapshot], Any], root: Root, version: int) -> Any:
        """Return the operation's result, or MISSING if another writer was faster."""
        snapshot, committing = Snapshot(self, root), False
        try:
            result = operation(snapshot)
            if snapshot.changed:
                committing = True
                self.region.put(self.number, snapshot.root(), if_version=version)
        except (
            StaleSnapshotError,
            VersionConflictError,
            StoreFullError,
            LockTimeoutError,
        ) as error:
            self.delete(snapshot.created)  # only these errors prove that nothing was committed
            if committing and isinstance(error, VersionConflictError):
                return MISSING
            if not isinstance(error, StaleSnapshotError):
                raise
            if self.region.get_versioned(self.number)[1] == version:
                raise CorruptError(
                    "cannot read the managed list: a part of it was lost with its last replica; "
                    "create a new list"
                ) from None
            return MISSING
        self.delete(snapshot.retired)
        return result


class Snapshot:
    """The list of one root. `replace` and `splice` prepare a change, and `Tree.run` commits it."""

    def __init__(self, tree: Tree, root: Root) -> None:
        self.tree = tree
        self.top, self.height, self.size, self.tail, _ = root
        self.changed = self.shrinks = False
        self.created: list[int] = []
        self.retired: list[int] = []

    def __len__(self) -> int:
        return self.size + len(self.tail)

    def root(self) -> Root:
        """Return the root object of the list as it is now."""
        return self.top, self.height, self.size, self.tail, False

    def entry_at(self, index: int) -> Any:
        """Return the entry at a valid, non-negative index."""
        if index >= self.size:
            return self.tail[index - self.size]
        return self.tree.entry_at(self.top, self.height, index)

    def entries(self, start: int, stop: int, only_references: bool = False) -> list[Any]:
        """Return the entries of a range, reading only the nodes that overlap it.

        With `only_references`, it may omit other entries between the first and the last one.
        """
        tail = self.tail[max(start - self.size, 0) : max(stop - self.size, 0)]
        stop = min(stop, self.size)
        if start >= stop:
            return tail
        if start + 1 == stop:
            return [self.entry_at(start), *tail]
        (numbers, counts), skipped = self.find_leaves(start, stop)
        read = self.tree.read_leaves
        if only_references and len(numbers) > 2:
            entries = read(numbers[:1]) + read(numbers[1:-1], True) + read(numbers[-1:])
        else:
            entries = read(numbers)
        entries[len(entries) - (skipped + sum(counts) - stop) :] = tail
        del entries[: start - skipped]
        return entries

    def find_leaves(self, start: int, stop: int) -> tuple[Children, int]:
        """Return the leaves that a range of the tree touches, and the entries before them."""
        numbers, counts, skipped = [self.top], [self.size], 0
        for _ in range(self.height):
            numbers, counts = self._children_of(numbers)
            first, last, offset = _overlap(counts, start - skipped, stop - skipped)
            numbers, counts, skipped = numbers[first:last], counts[first:last], skipped + offset
        return (numbers, counts), skipped

    def replace(self, index: int, entry: Any) -> Any:
        """Replace the entry at a valid, non-negative index, and return the old one.

        No count changes, so this only copies the nodes on the path to the entry.
        """
        self.changed = True
        if index >= self.size:
            old, self.tail[index - self.size] = self.tail[index - self.size], entry
            return old
        path, number = [], self.top
        for _ in range(self.height):
            numbers, counts, ends = self.tree.inner_node(number)
            child = bisect_right(ends, index)
            path.append((numbers, counts, child))
            self.retired.append(number)
            index, number = index - ends[child] + counts[child], numbers[child]
        old, leaf = self.tree.replace_entry(number, index, entry)
        self.retired.append(number)
        self.top = self._store_like(number, leaf)
        for numbers, counts, child in reversed(path):
            self.top = self.store(([*numbers[:child], self.top, *numbers[child + 1 :]], counts))
        return old

    def splice(self, start: int, stop: int, new: list[Any]) -> list[Any]:
        """Replace the entries of a range with `new`, and return the old ones.

        The result has at least the first old entry and all references.
        """
        self.changed, self.shrinks = True, len(new) < stop - start
        removed = self.entries(start, stop, only_references=True)
        if start < self.size:
            del self.tail[: max(stop - self.size, 0)]
            self._splice_tree(start, min(stop, self.size), new)
            return removed
        self.tail[start - self.size : stop - self.size] = new
        if len(self.tail) > LEAF_MAX:
            self.flush_tail(len(self.tail) % LEAF_MAX)
        return removed

    def flush_tail(self, retained: int = 0) -> None:
        """Move the tail's entries into the tree, except for the last `retained`."""
        self.changed = True
        if moved := len(self.tail) - retained:
            entries, self.tail = self.tail, self.tail[moved:]
            del entries[moved:]
            self._splice_tree(self.size, self.size, entries)

    def repeat(self, times: int) -> None:
        """Repeat a list that has entries but no references, by copying its leaves."""
        self.flush_tail()
        numbers, counts = self._retire_inner_nodes()
        leaves = self.tree.fetch(numbers) * (times - 1)
        copies = [*map(self._store_like, numbers * (times - 1), leaves)]
        self._set_top(numbers + copies, counts * times)

    def replace_leaves(self, old: list[int], new: list[int], lengths: list[int]) -> None:
        """Replace adjacent leaves with results of `store`. This rebuilds all inner nodes."""
        self.changed = True
        numbers, counts = self._retire_inner_nodes()
        first = numbers.index(old[0])
        numbers[first : first + len(old)] = new
        counts[first : first + len(old)] = lengths
        self.retired += old
        self._set_top(numbers, counts)

    def _retire_inner_nodes(self) -> Children:
        """Return all leaves, for `_set_top`."""
        numbers, counts = [self.top], [self.size]
        for _ in range(self.height):
            self.retired += numbers
            numbers, counts = self._children_of(numbers)
        self.height = 0
        return numbers, counts

    def _splice_tree(self, start: int, stop: int, new: list[Any]) -> None:
        level: Children = ([self.top], [self.size]) if self.size else ([], [])
        self._set_top(*self._splice_level(self.height, level, start, stop, new))

    def _set_top(self, numbers: list[int], counts: list[int]) -> None:
        """Make the tree consist of these nodes, which have its present height."""
        while len(numbers) > 1:
            numbers, counts = self._store_inner_nodes(numbers, counts)
            self.height += 1
        while self.height and len(numbers) == 1:
            below = self._children_of(numbers)
            if len(below[0]) > 1:
                break
            self.retired += numbers
            numbers, counts = below
            self.height -= 1
        self.top, self.size = (numbers[0], counts[0]) if numbers else (0, 0)
        self.height = self.height if numbers else 0

    def _splice_level(
        self, height: int, level: Children, start: int, stop: int, new: list[Any]
    ) -> Children:
        """Apply a splice to adjacent nodes of one height, and return the resulting nodes."""
        numbers, counts = level
        if height == 0 and start == sum(counts) and len(new) >= self.tree.leaf_max:
            first = last = len(numbers)  # the last leaf stays as it is
            offset = start
        else:
            first, last, offset = _overlap(counts, start, stop)
        start, stop = start - offset, stop - offset
        if height == 0:
            touched = numbers[first:last]
            del touched[1:-1]  # the range covers these leaves completely
            entries = self.tree.read_leaves(touched)
            entries[start : stop - sum(counts[first:last][1:-1])] = new
            sparse = len(entries) <= LEAF_MAX // 4
        else:
            below = self._children_of(numbers[first:last])
            below = self._splice_level(height - 1, below, start, stop, new)
            sparse = len(below[0]) <= CHILDREN_MAX // 4
        # A sparse node absorbs a neighbor, which keeps the tree shallow.
        before = numbers[first - 1 : first] if sparse and first else []
        after = numbers[last : last + 1] if sparse and not first else []
        first, last = first - len(before), last + len(after)
        if height == 0:
            if sparse:
                entries = self.tree.read_leaves(before) + entries + self.tree.read_leaves(after)
            leaves, lengths = self.tree.build_leaves(entries)
            stored = [*map(self.store, leaves)], lengths
        elif sparse:
            left, right = self._children_of(before), self._children_of(after)
            stored = self._store_inner_nodes(*(left[i] + below[i] + right[i] for i in (0, 1)))
        else:
            stored = self._store_inner_nodes(*below)
        self.retired += numbers[first:last]
        return (
            numbers[:first] + stored[0] + numbers[last:],
            counts[:first] + stored[1] + counts[last:],
        )

    def _children_of(self, parents: list[int]) -> Children:
        numbers: list[int] = []
        counts: list[int] = []
        for parent in parents:
            node = self.tree.inner_node(parent)
            numbers += node[0]
            counts += node[1]
        return numbers, counts

    def store(self, node: Any) -> int:
        """Store a new node, and return its number."""
        number = new_number()
        self.created.append(number)
        self.tree.region.put(number, node)
        return number

    def _store_like(self, original: int, leaf: Any) -> int:
        """Store the copy of a leaf. Its number has the original's sign (see `PackedTree`)."""
        return -self.store(leaf) if original < 0 else self.store(leaf)

    def _store_inner_nodes(self, numbers: list[int], counts: list[int]) -> Children:
        nodes = [(numbers[part], counts[part]) for part in _split(len(numbers), CHILDREN_MAX)]
        return [*map(self.store, nodes)], [sum(node[1]) for node in nodes]


def _overlap(counts: list[int], start: int, stop: int) -> tuple[int, int, int]:
    """Find the nodes `first` up to `last` that a range touches, and the entries before them."""
    if not counts:
        return 0, 0, 0
    ends = list(accumulate(counts))
    first = min(bisect_right(ends, start), len(ends) - 1)
    return first, max(first, bisect_left(ends, stop)) + 1, ends[first] - counts[first]


def _split(length: int, limit: int) -> list[slice]:
    """Divide `length` items into the fewest equal parts of at most `limit` items."""
    parts = -(-length // limit)
    return [slice(length * part // parts, length * (part + 1) // parts) for part in range(parts)]
