"""Fault injectors for chaos runs. Each function injects one kind of fault and describes it.

An injector picks a random target, or returns None if none is eligible. Faults never exceed what the
cluster guarantees to survive. Memory is corrupted only when no earlier corruption remains, because
two replicas tolerate only one loss. A node is removed only if enough nodes remain.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._store.health.reports import NodeInfo
from dsm_native.exceptions import NodeLostError, UsageError

PAUSE_S = (0.02, 0.4)  # a short pause must be tolerated, and a long one detected
BYTES_FLIPPED = (1, 64)
NODES_ADDED_MAX = 4
LOST = 0.2
DELAYS_MS = (0.1, 1.0, 20.0)


@dataclass(frozen=True)
class Pause:
    """A stopped process: the node's incarnation and its resume time (CLOCK_MONOTONIC)."""

    incarnation: int
    until: float


@dataclass
class Victim:
    """The cluster under test, and the earlier faults that restrict the next one."""

    cluster: Cluster
    draw: random.Random
    kill_client: Callable[[random.Random], int]  # kills and replaces a client, and returns its pid
    nodes_at_first: int
    is_damaged: bool = False
    paused: dict[int, Pause] = field(default_factory=dict)  # by node

    def is_owned(self) -> bool:
        """Whether the owner, which detects stopped nodes, is alive."""
        entries = self.cluster._handle.participants()
        return any(entry["kind"] == "owner" and entry["alive"] for entry in entries)

    def alive(self) -> list[NodeInfo]:
        """The nodes whose processes are alive and were not stopped by this run."""
        return [
            node
            for node in self.cluster.nodes
            if node.state == "alive" and node.id not in self.paused
        ]


Injury = Callable[[Victim], str | None]


def kill(victim: Victim) -> str | None:
    """Send SIGKILL to one node, several nodes at once, or a client."""
    nodes = victim.alive()
    if not nodes or victim.draw.random() < 0.4:
        return f"killed client {victim.kill_client(victim.draw)}"
    count = min(len(nodes), victim.draw.choice([1, 1, 1, 2]))
    chosen = victim.draw.sample(nodes, count)
    for node in chosen:
        victim.cluster.faults.kill(node.id)
    return "killed " + ", ".join(f"node {node.id} (pid {node.pid})" for node in chosen)


def stop(victim: Victim) -> str | None:
    """Stop a node with SIGSTOP, briefly or until the cluster detects it."""
    nodes = victim.alive()
    # Another process must remain to detect the pause.
    if len(nodes) < (1 if victim.is_owned() else 2):
        return None
    node = victim.draw.choice(nodes)
    seconds = victim.draw.uniform(*PAUSE_S) if victim.draw.random() < 0.5 else math.inf
    victim.cluster.faults.pause(node.id)
    victim.paused[node.id] = Pause(node.incarnation, time.monotonic() + seconds)
    until = f"for {seconds * 1000:.0f} ms" if seconds < math.inf else "until it is detected"
    return f"stopped node {node.id} (pid {node.pid}) {until}"


def corrupt(victim: Victim) -> str | None:
    """Flip bits or zero a range in a node's segment."""
    nodes = victim.alive()
    if victim.is_damaged or not nodes:
        return None
    node = victim.draw.choice(nodes)
    count = victim.draw.randint(*BYTES_FLIPPED)
    victim.is_damaged = True
    try:
        victim.cluster.faults.corrupt(node.id, flips=count, seed=victim.draw.randrange(1 << 31))
    except (UsageError, NodeLostError):  # a new node has no data yet, or its segment is unlinked
        victim.is_damaged = False
        return None
    return f"flipped {count} bits in the segment of node {node.id}"


def unlink(victim: Victim) -> str | None:
    """Remove the file of a node's segment."""
    nodes = victim.alive()
    if victim.is_damaged or len(nodes) < 2:  # the only segment stays as it is
        return None
    node = victim.draw.choice(nodes)
    try:
        victim.cluster.faults.unlink(node.id)
    except NodeLostError:  # the previously unlinked segment is not replaced yet
        return None
    victim.is_damaged = True
    return f"unlinked the segment of node {node.id}"


def add(victim: Victim) -> str | None:
    """Add a node."""
    if len(victim.cluster.nodes) >= victim.nodes_at_first + NODES_ADDED_MAX:
        return None
    return f"added node {victim.cluster.add_node(weight=victim.draw.choice([0.5, 1.0, 2.0]))}"


def remove(victim: Victim) -> str | None:
    """Remove or replace a node after migrating its objects."""
    nodes = victim.alive()
    if len(nodes) < len(victim.cluster.nodes):
        return None
    node = victim.draw.choice(nodes)
    added = ""
    if len(nodes) <= victim.nodes_at_first:
        added = f", after adding node {victim.cluster.add_node()} in its place"
    victim.cluster.remove_node(node.id)
    return f"removed node {node.id}{added}"


def links(victim: Victim) -> str | None:
    """Cut a link, delay it or make it lossy, or heal all links."""
    nodes = [node.id for node in victim.cluster.nodes]
    if len(nodes) < 2:
        return None
    a, b = victim.draw.sample(nodes, 2)
    what = victim.draw.randrange(5)
    if what == 0:
        one_way = victim.draw.random() < 0.5
        victim.cluster.links.cut(a, b, one_way=one_way)
        return f"cut the link {a} {'→' if one_way else '–'} {b}"
    if what == 1:
        ms = victim.draw.choice(DELAYS_MS)
        victim.cluster.links.delay(a, b, ms, jitter_ms=victim.draw.choice((0, ms)))
        return f"slowed the link {a} – {b} by {ms:g} ms"
    if what == 2:
        victim.cluster.links.lose(a, b, LOST, repeat=LOST)
        return f"the link {a} – {b} loses {LOST:.0%} of messages, and duplicates as many"
    victim.cluster.links.heal()
    return "healed all links"


INJURIES: dict[str, Injury] = {
    "kill": kill,
    "stop": stop,
    "corrupt": corrupt,
    "unlink": unlink,
    "add": add,
    "remove": remove,
    "links": links,
}
