"""Derive the constraints on every sequential order of a history, without a search.

Suppose that only ``w`` wrote a value and ``r`` requires it. Two rules then hold for every other
write ``v`` of the key. If ``v`` precedes ``r``, it precedes ``w``. If ``w`` precedes ``v``, so does
``r``. The rules are applied to session order and reads-from until a fixed point is reached. The
result is a cycle, which refutes the history, or a partial order that guides the search.

This is the saturation of Biswas and Enea (OOPSLA 2019, section 4) for a total order. One pass costs
operations times sessions. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dsm_native.testing.happens_before import HappensBefore, Writes
from dsm_native.testing.history import Operation, Plain
from dsm_native.testing.reads_from import INITIAL
from dsm_native.testing.register import KEEP, Register, Step


def saturate(
    items: Sequence[Operation], steps: Mapping[int, Step], registers: Mapping[Plain, Register]
) -> HappensBefore:
    """Return the order that must hold. Its ``cycle`` is not empty if no order exists.

    ``steps`` maps the index of each operation to its compiled step.
    """
    sources = _sources(items, steps, registers)
    happened = set(sources.values())
    writes = [
        number
        for number, step in sorted(steps.items())
        if step.writes != KEEP and (not items[number].is_open or number in happened)
    ]
    of_key: dict[Plain, list[int]] = {}
    for number in writes:
        of_key.setdefault(items[number].key, []).append(number)
    askers: dict[int, list[int]] = {}
    extra: set[tuple[int, int]] = set()
    for read, source in sources.items():
        askers.setdefault(source, []).append(read)
        if source == INITIAL:
            extra |= {(read, write) for write in of_key.get(items[read].key, ()) if write != read}
    while True:
        order = HappensBefore(items, sources, extra=extra)
        if order.cycle:
            return order
        found = _consequences(items, order, sources, writes, askers)
        if not found:
            return order
        extra |= found


def _sources(
    items: Sequence[Operation], steps: Mapping[int, Step], registers: Mapping[Plain, Register]
) -> dict[int, int]:
    """Map each step to the writer of the value that it requires, if that writer is unique."""
    writer = {
        (items[number].key, step.writes): number
        for number, step in steps.items()
        if step.writes != KEEP
    }
    sources = {}
    for number, step in steps.items():
        token = registers[items[number].key].required_token(step)
        if token is None:
            continue
        source = writer.get((items[number].key, token), INITIAL)
        if source != number:
            sources[number] = source
    return sources


def _consequences(
    items: Sequence[Operation],
    order: HappensBefore,
    sources: Mapping[int, int],
    writes: list[int],
    askers: Mapping[int, list[int]],
) -> set[tuple[int, int]]:
    latest_before = Writes(items, order, writes).latest_before
    found = set()
    for read, source in sources.items():
        if source != INITIAL:
            found |= {(write, source) for write in latest_before(read) if write != source}
    for later in writes:
        for earlier in latest_before(later):
            found |= {(read, later) for read in askers.get(earlier, ()) if read != later}
    return {edge for edge in found if not order.holds(*edge)}
