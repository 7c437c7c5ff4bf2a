"""The happens-before relation of a history in which the source of each read is known.

The relation is the transitive closure of session order and reads-from. It is stored as one vector
clock per operation (Fidge 1988, Mattern 1989). ``clocks[b][lane of a]`` counts the operations in
``a``'s session that precede or equal ``b``, so one comparison decides whether ``a`` happened before
``b``. Operations are identified by their index in the input list, which is not modified.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from dsm_native.testing.history import Operation, Plain, Session
from dsm_native.testing.reads_from import INITIAL


class HappensBefore:
    """The happens-before order of a list of operations.

    ``sources`` maps each read to its write. ``rest`` names the sessions that follow all others, and
    ``extra`` lists additional ordered pairs. If ``cycle`` is not empty, its operations happen
    before themselves, and no other attribute is set.
    """

    def __init__(
        self,
        items: Sequence[Operation],
        sources: Mapping[int, int],
        rest: frozenset[Session] = frozenset(),
        extra: Iterable[tuple[int, int]] = (),
    ) -> None:
        self.before: list[list[int]] = []  # direct predecessors
        self.lane: list[int] = []  # number of the operation's session
        self.place: list[int] = []  # its position there
        self.clocks: list[list[int]] = [[]] * len(items)
        lane_count = self._order_sessions(items, sources, rest)
        for first, second in extra:
            self.before[second].append(first)
        order, self.cycle = sort_topologically(self.before)
        if not self.cycle:
            self._set_clocks(order, lane_count)

    def holds(self, first: int, second: int) -> bool:
        """Whether ``first`` happened before ``second`` or is the same operation."""
        return self.clocks[second][self.lane[first]] > self.place[first]

    def _order_sessions(
        self,
        items: Sequence[Operation],
        sources: Mapping[int, int],
        rest: frozenset[Session],
    ) -> int:
        lanes: dict[Session, int] = {}
        last: dict[int, int] = {}
        for number, item in enumerate(items):
            lane = lanes.setdefault(item.session, len(lanes))
            direct = [last[lane]] if lane in last else []
            if item.session in rest and lane not in last:
                resting = {lanes[name] for name in rest if name in lanes}
                direct = [other for key, other in last.items() if key not in resting]
            source = sources.get(number, INITIAL)
            if source != INITIAL:
                direct.append(source)
            self.before.append(direct)
            self.lane.append(lane)
            self.place.append(self.place[last[lane]] + 1 if lane in last else 0)
            last[lane] = number
        return len(lanes)

    def _set_clocks(self, order: list[int], lane_count: int) -> None:
        for number in order:
            direct = self.before[number]
            if not direct:
                clock = [0] * lane_count
            elif len(direct) == 1:
                clock = list(self.clocks[direct[0]])
            else:
                clock = list(map(max, *(self.clocks[other] for other in direct)))
            clock[self.lane[number]] = self.place[number] + 1
            self.clocks[number] = clock

    def path(self, first: int, last: int) -> set[int]:
        """Return a chain of operations from ``first`` to ``last``, including both."""
        path = {first, last}
        here = last
        while here != first:
            direct = [other for other in self.before[here] if self.holds(first, other)]
            if not direct:
                break
            following = direct[-1]
            if self.lane[following] != self.lane[here]:
                path |= {following, here}
            here = following
        return path


class Writes:
    """Group the writes among ``items`` by key and session, in ascending order."""

    def __init__(
        self, items: Sequence[Operation], order: HappensBefore, writes: Iterable[int]
    ) -> None:
        self._items, self._order = items, order
        self._lanes: dict[Plain, dict[int, list[int]]] = {}
        for number in writes:
            lanes = self._lanes.setdefault(items[number].key, {})
            lanes.setdefault(order.lane[number], []).append(number)

    def latest_before(self, number: int) -> list[int]:
        """Return each session's latest other write of the same key that precedes the operation."""
        clock, place_of = self._order.clocks[number], self._order.place.__getitem__
        found = []
        for lane, writes in self._lanes.get(self._items[number].key, {}).items():
            position = bisect_left(writes, clock[lane], key=place_of)
            if position and writes[position - 1] == number:
                position -= 1
            if position:
                found.append(writes[position - 1])
        return found


def sort_topologically(before: Sequence[Sequence[int]]) -> tuple[list[int], list[int]]:
    """Return a topological order, or a partial one and a cycle listed in edge order."""
    count = len(before)
    missing = [len(direct) for direct in before]
    after: list[list[int]] = [[] for _ in range(count)]
    for number, direct in enumerate(before):
        for other in direct:
            after[other].append(number)
    order = [number for number in range(count) if missing[number] == 0]
    for number in order:
        for other in after[number]:
            missing[other] -= 1
            if missing[other] == 0:
                order.append(other)
    if len(order) == count:
        return order, []
    # Every remaining operation has a predecessor, so walking back must reach a cycle.
    here = next(number for number in range(count) if missing[number])
    seen: dict[int, int] = {}
    walk: list[int] = []
    while here not in seen:
        seen[here] = len(walk)
        walk.append(here)
        here = next(other for other in before[here] if missing[other])
    return order, walk[seen[here] :][::-1]
