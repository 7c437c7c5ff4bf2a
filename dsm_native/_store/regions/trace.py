"""Traces of the messages between the members of a consensus region, and charts of them."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dsm_native._base.deadline import SLICE_S
from dsm_native._base.printable import escape_markup
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.primitives.queue import QueueCore
from dsm_native._native.replication.replica_reader import ReplicaReader
from dsm_native.exceptions import QueueEmptyError

SLOTS = 4096  # DSM_TRACE_SLOTS in csrc/consensus/trace.h
HEAD = struct.Struct("=QQIBBBB")
LISTEN_NS = 1_000_000_000  # tracing ends this long after the last renewal

TOP, STEP, LANE, MARGIN = 60, 26, 260, 90  # of a chart, in pixels


class TracedMessage(NamedTuple):
    """A message between two members, as `ConsensusRegion.trace` yields it.

    Attributes:
        sent: When it was sent, in the seconds of `time.monotonic`.
        received: When it was received, or None if it was lost.
        source: The sending node.
        target: The receiving node.
        text: A short description.
        fields: Its numbers: `epoch`, `from_seat`, `to_seat`, and those of the protocol, such as
            `term`, `index`, `ballot` or `step`.
    """

    sent: float
    received: float | None
    source: int
    target: int
    text: str
    fields: dict[str, int]

    def __str__(self) -> str:
        took = "lost" if self.received is None else f"{(self.received - self.sent) * 1e6:,.0f} µs"
        return f"{self.source} → {self.target}  {self.text}  ({took})"


def listen(handle: Handle, region: ReplicaReader, seconds: float | None) -> Iterator[TracedMessage]:
    """Yield the messages of the region's members from now on."""
    items = QueueCore(handle, f"{OWN_REGIONS}trace.{region._number}", SLOTS, False)
    end = None if seconds is None else time.monotonic() + seconds
    start_ns = time.monotonic_ns()
    while end is None or time.monotonic() < end:
        region._renew_trace(LISTEN_NS)
        try:
            item = items.get(True, SLICE_S)
        except QueueEmptyError:
            continue
        sent, received, epoch, source, target, from_seat, to_seat = HEAD.unpack_from(item)
        if sent >= start_ns:  # else it is left from an earlier listener
            text, _, numbers = item[HEAD.size :].decode(errors="replace").partition("\t")
            fields = {"epoch": epoch, "from_seat": from_seat, "to_seat": to_seat}
            fields |= {name: int(number) for name, number in re.findall(r"(\w+)=(\d+)", numbers)}
            yield TracedMessage(sent / 1e9, received / 1e9 or None, source, target, text, fields)


def chart(messages: Iterable[TracedMessage], title: str = "") -> str:
    """Draw a message-sequence chart as SVG, with a line per node and a row per event."""
    passed = sorted(messages, key=lambda message: message.sent)
    nodes = sorted({message.source for message in passed} | {message.target for message in passed})
    lanes = {node: MARGIN + LANE * place for place, node in enumerate(nodes)}
    moments = {message.sent for message in passed}
    moments |= {message.received for message in passed if message.received is not None}
    rows = {moment: TOP + STEP * place for place, moment in enumerate(sorted(moments))}
    width, height = 2 * MARGIN + LANE * max(0, len(lanes) - 1), TOP + STEP * (len(rows) + 1)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        'font-family="sans-serif" font-size="12" text-anchor="middle">',
        '<marker id="head" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" '
        'orient="auto"><path d="M0 0L8 4L0 8z"/></marker>',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="{width / 2}" y="18" font-weight="bold">{escape_markup(title)}</text>',
    ]
    for node, x in lanes.items():
        parts += [
            f'<text x="{x}" y="{TOP - 18}">node {node}</text>',
            f'<line x1="{x}" y1="{TOP - 12}" x2="{x}" y2="{height - 8}" stroke="#999"/>',
        ]
    for message in passed:
        parts += _arrow(message, lanes, rows)
    return "\n".join([*parts, "</svg>\n"])


def _arrow(message: TracedMessage, lanes: dict[int, int], rows: dict[float, int]) -> list[str]:
    x1, x2, y1 = lanes[message.source], lanes[message.target], rows[message.sent]
    lost = message.received is None
    y2 = y1 if message.received is None else rows[message.received]
    x2 = (x1 + x2) // 2 if lost else x2
    style = 'stroke="#b00" stroke-dasharray="4"' if lost else 'stroke="black"'
    x, y = (x1 + x2) / 2, (y1 + y2) / 2 - 4
    said = f"{message.text} ×" if lost else message.text
    return [
        f'<line x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}" {style} marker-end="url(#head)"/>',
        f'<text x="{x}" y="{y}">{escape_markup(said)}</text>',
    ]
