"""Emulated links between nodes: late, narrow or cut, as those between machines are.

One machine has no network that could fail; these links stand for one. They hold back the records
that copies of replicated regions follow, so a program meets here, in seconds, what it will meet in
a cluster. Only in a cluster that was made with `faults=True`; from any process, at once for all.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import astuple, dataclass, replace
from typing import Any

from dsm_native._base.aliases.names import with_aliases
from dsm_native._base.validation import check_node
from dsm_native._native.groups import DELAY_US_MAX, heal_links, link_of, set_link
from dsm_native._native.handle import Handle
from dsm_native._native.nodes import node_table
from dsm_native._native.parsing import as_milliseconds, parse_size
from dsm_native.exceptions import UsageError
from dsm_native.health.injection import Faults


@with_aliases
@dataclass(frozen=True)
class Link:
    """From one node to another. Times in seconds, bandwidth in bytes per second (0: no limit)."""

    delay: float = 0.0
    jitter: float = 0.0
    bandwidth: float = 0.0
    loss: float = 0.0
    repeat: float = 0.0
    cut: bool = False

    def __str__(self) -> str:
        parts = (
            (self.cut, "cut"),
            (self.delay, f"{self.delay * 1000:g} ms late"),
            (self.jitter, f"{self.jitter * 1000:g} ms of jitter"),
            (self.bandwidth, f"{self.bandwidth:,.0f} B/s"),
            (self.loss, f"{self.loss:.1%} lost"),
            (self.repeat, f"{self.repeat:.1%} repeated"),
        )
        return ", ".join(text for value, text in parts if value) or "clean"


class Links:
    """`cluster.links`: each call names two nodes, and means both directions unless `one_way`."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def __getitem__(self, nodes: tuple[int, int]) -> Link:
        """The link from the first node to the second: `cluster.links[0, 1]`."""
        return self._found(*(check_node(self._handle, node) for node in nodes))

    def _found(self, *nodes: int) -> Link:
        delay, jitter, kib, loss, repeat, cut = link_of(self._handle, *nodes)
        return Link(delay / 1e6, jitter / 1e6, kib * 1024, loss / 1000, repeat / 1000, cut)

    def delay(
        self, a: int, b: int, ms: float, *, jitter_ms: float = 0.0, one_way: bool = False
    ) -> None:
        """What is sent arrives `ms` milliseconds later, and up to `jitter_ms` more, in its
        order."""
        ms, jitter_ms = as_milliseconds("ms", ms), as_milliseconds("jitter_ms", jitter_ms)
        for name, value in (("ms", ms), ("jitter_ms", jitter_ms)):
            if not 0 <= value <= DELAY_US_MAX / 1000:
                raise UsageError(f"{name} must be 0 to {DELAY_US_MAX // 1000:,}, not {value!r}")
        self._change(a, b, one_way, delay=ms / 1000, jitter=jitter_ms / 1000)

    def limit(self, a: int, b: int, bytes_per_s: float | str, *, one_way: bool = False) -> None:
        """Lets so many bytes pass in a second (in steps of 1,024); 0: as many as come."""
        if not isinstance(bytes_per_s, float):
            bytes_per_s = parse_size("bytes_per_s", bytes_per_s)
        if not 0 <= bytes_per_s < 1 << 42:
            raise UsageError(f"bytes_per_s must be 0 to {1 << 42:,}, not {bytes_per_s!r}")
        self._change(a, b, one_way, bandwidth=bytes_per_s)

    def lose(
        self, a: int, b: int, share: float, *, repeat: float = 0.0, one_way: bool = False
    ) -> None:
        """Loses that share of the messages (0 to 1) and delivers the share `repeat` twice.

        For messages of protocols. Records of copies are a stream: it is late, and never has holes.
        """
        for name, value in (("share", share), ("repeat", repeat)):
            if not 0 <= value <= 1:
                raise UsageError(f"{name} must be 0 to 1, not {value!r}")
        self._change(a, b, one_way, loss=share, repeat=repeat)

    def cut(self, a: int, b: int, *, one_way: bool = False) -> None:
        """Nothing arrives any more, until `heal`: then what was held back does."""
        self._change(a, b, one_way, cut=True)

    def partition(self, *sides: Iterable[int]) -> None:
        """Cuts all links between the sides, each an iterable of nodes."""
        groups = [list(side) for side in sides]
        for at, side in enumerate(groups):
            for other in groups[at + 1 :]:
                for a in side:
                    for b in other:
                        self.cut(a, b)

    def heal(self) -> None:
        """All links are whole, wide and without delay again. What was held back arrives."""
        Faults(self._handle).check()
        heal_links(self._handle)

    def __iter__(self) -> Iterator[tuple[int, int, Link]]:
        """(from, to, link) for each link that is not clean."""
        nodes = sorted(node_table(self._handle))
        for a in nodes:
            for b in nodes:
                if a != b and (link := self._found(a, b)) != Link():
                    yield a, b, link

    def _change(self, a: int, b: int, one_way: bool, **settings: Any) -> None:
        Faults(self._handle).check()
        a, b = check_node(self._handle, a), check_node(self._handle, b)
        if a == b:
            raise UsageError(f"node {a} has no link to itself")
        for pair in ((a, b),) if one_way else ((a, b), (b, a)):
            link = replace(self[pair], **settings)
            delay, jitter, bandwidth, loss, repeat, cut = astuple(link)[:6]
            numbers = (delay * 1e6, jitter * 1e6, -(-bandwidth // 1024), loss * 1000, repeat * 1000)
            set_link(self._handle, *pair, (*(round(number) for number in numbers), cut))

    def __repr__(self) -> str:
        return f"<Links of cluster {self._handle.name!r}, {len(list(self))} of them not clean>"
