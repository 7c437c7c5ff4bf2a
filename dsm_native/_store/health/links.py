"""Emulated network links between nodes, with delay, limited bandwidth, loss and partitions.

The links hold back the traffic between replicas, so that a program can be tested against network
faults on one machine. Changing them needs `faults=True`. Any attached process may change them, and
the change applies to all processes at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import astuple, dataclass, replace
from typing import Any

from dsm_native._base.lifetime.spare_nodes import remove_idle
from dsm_native._base.validation import check_node
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.parsing import Count, Duration, Size, as_milliseconds, parse_size
from dsm_native._native.replication.groups import DELAY_US_MAX, heal_links, link_of, set_link
from dsm_native._native.values import stored_names
from dsm_native._store.health.injection import Faults
from dsm_native.exceptions import UsageError


@dataclass(frozen=True)
class Link:
    """The state of the link from one node to another.

    Attributes:
        delay: The delay in seconds.
        jitter: The largest additional random delay, in seconds.
        bandwidth: The limit in bytes per second, or 0 for none.
        loss: The fraction of messages that are dropped.
        repeat: The fraction of messages that are delivered twice.
        cut: Whether the link is cut.
    """

    delay: float = 0.0
    jitter: float = 0.0
    bandwidth: float = 0.0
    loss: float = 0.0
    repeat: float = 0.0
    cut: bool = False

    __setstate__ = stored_names.rename_fields(width="bandwidth")

    def __str__(self) -> str:
        parts = (
            (self.cut, "cut"),
            (self.delay, f"{self.delay * 1000:g} ms delay"),
            (self.jitter, f"{self.jitter * 1000:g} ms of jitter"),
            (self.bandwidth, f"{self.bandwidth:,.0f} B/s"),
            (self.loss, f"{self.loss:.1%} lost"),
            (self.repeat, f"{self.repeat:.1%} repeated"),
        )
        return ", ".join(text for value, text in parts if value) or "clean"


class Links:
    """The emulated links of a cluster, available as `cluster.links`.

    Methods that change a link raise `UsageError` if an argument is invalid or the cluster was
    created without `faults=True`.
    """

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def __getitem__(self, nodes: tuple[Count, Count]) -> Link:
        """Return the link from the first node to the second, as in `cluster.links[0, 1]`."""
        return self._read(*(check_node(self._handle, node) for node in nodes))

    def _read(self, *nodes: int) -> Link:
        delay, jitter, kib, loss, repeat, cut = link_of(self._handle, *nodes)
        return Link(delay / 1e6, jitter / 1e6, kib * 1024, loss / 1000, repeat / 1000, cut)

    def delay(
        self, a: Count, b: Count, ms: Duration, *, jitter_ms: Duration = 0.0, one_way: bool = False
    ) -> None:
        """Delay the traffic between two nodes, preserving its order.

        Args:
            a: The id of one node.
            b: The id of the other node.
            ms: The delay in milliseconds.
            jitter_ms: The largest additional random delay, in milliseconds.
            one_way: Change only the direction from `a` to `b`.
        """
        ms, jitter_ms = as_milliseconds("ms", ms), as_milliseconds("jitter_ms", jitter_ms)
        for name, value in (("ms", ms), ("jitter_ms", jitter_ms)):
            if not 0 <= value <= DELAY_US_MAX / 1000:
                raise UsageError(f"{name} must be 0 to {DELAY_US_MAX // 1000:,}, not {value!r}")
        self._change(a, b, one_way, delay=ms / 1000, jitter=jitter_ms / 1000)

    def limit(self, a: Count, b: Count, bytes_per_s: Size, *, one_way: bool = False) -> None:
        """Limit the bandwidth between two nodes.

        Args:
            a: The id of one node.
            b: The id of the other node.
            bytes_per_s: The limit, rounded up to a multiple of 1,024. 0 removes it.
            one_way: Change only the direction from `a` to `b`.
        """
        if not isinstance(bytes_per_s, float):
            bytes_per_s = parse_size("bytes_per_s", bytes_per_s)
        if not 0 <= bytes_per_s < 1 << 42:
            raise UsageError(f"bytes_per_s must be 0 to {1 << 42:,}, not {bytes_per_s!r}")
        self._change(a, b, one_way, bandwidth=bytes_per_s)

    def lose(
        self, a: Count, b: Count, share: float, *, repeat: float = 0.0, one_way: bool = False
    ) -> None:
        """Drop or duplicate protocol messages between two nodes.

        The change records of replicated regions are a stream, which may be late but has no gaps.

        Args:
            a: The id of one node.
            b: The id of the other node.
            share: The fraction of messages to drop, from 0 to 1.
            repeat: The fraction of messages to deliver twice, from 0 to 1.
            one_way: Change only the direction from `a` to `b`.
        """
        for name, value in (("share", share), ("repeat", repeat)):
            if not 0 <= value <= 1:
                raise UsageError(f"{name} must be 0 to 1, not {value!r}")
        self._change(a, b, one_way, loss=share, repeat=repeat)

    def cut(self, a: Count, b: Count, *, one_way: bool = False) -> None:
        """Hold back all traffic between two nodes until `heal` is called.

        Args:
            a: The id of one node.
            b: The id of the other node.
            one_way: Cut only the direction from `a` to `b`.
        """
        self._change(a, b, one_way, cut=True)

    def partition(self, *sides: Iterable[Count]) -> None:
        """Cut all links between groups of nodes.

        Args:
            *sides: One iterable of node ids for each group.
        """
        groups = [list(side) for side in sides]
        for index, side in enumerate(groups):
            for other in groups[index + 1 :]:
                for a in side:
                    for b in other:
                        self.cut(a, b)

    def heal(self) -> None:
        """Remove all faults from all links, and deliver the traffic that was held back."""
        Faults(self._handle)._check_enabled()
        heal_links(self._handle)

    def __iter__(self) -> Iterator[tuple[int, int, Link]]:
        """Yield (source, destination, link) for each link that has a fault."""
        remove_idle(self._handle)
        nodes = sorted(node_table(self._handle))
        for a in nodes:
            for b in nodes:
                if a != b and (link := self._read(a, b)) != Link():
                    yield a, b, link

    def _change(self, a: Count, b: Count, one_way: bool, **settings: Any) -> None:
        Faults(self._handle)._check_enabled()
        a, b = check_node(self._handle, a), check_node(self._handle, b)
        if a == b:
            raise UsageError(
                f"cannot change the link: node {a} has no link to itself; pass two nodes"
            )
        for pair in ((a, b),) if one_way else ((a, b), (b, a)):
            link = replace(self[pair], **settings)
            delay, jitter, bandwidth, loss, repeat, cut = astuple(link)[:6]
            numbers = (delay * 1e6, jitter * 1e6, -(-bandwidth // 1024), loss * 1000, repeat * 1000)
            set_link(self._handle, *pair, (*(round(number) for number in numbers), cut))

    def __repr__(self) -> str:
        return f"<Links of cluster {self._handle.name!r}, {len(list(self))} with faults>"
