"""The node processes of a cluster as a process sees them that did not start them.

The same questions as the owner's supervisor answers (supervisor.py), from what shared memory tells.
Who replaces nodes is the owner or, without one, a node (csrc/node/spawner.h).
"""

from __future__ import annotations

import contextlib
import time

from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._native.handle import Handle
from dsm_native._native.members import report_kill, signal_node, watching
from dsm_native._native.nodes import node_table
from dsm_native.exceptions import NodeLostError
from dsm_native.health.detection import unpacked
from dsm_native.nodes.ended import NOT_REPLACED, Ended
from dsm_native.nodes.lifetimes import ensure_nodes


class Observer:
    """Whether there are node processes, and will be."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._seen_at = time.monotonic()  # when a node was last seen alive, or expected
        self._alive = True
        self._replaces = unpacked(watching(handle))[1] != "none"
        self._dead: dict[int, int] = {}  # nodes without a process, and the latest one's number

    def look_around(self, wanted: bool) -> None:
        """One round. Where nobody else would start nodes, it does, if tasks wait for them."""
        entries = self._handle.participants(clients=False)
        nodes = [entry for entry in entries if entry["kind"] == "node"]
        self._dead = {entry["index"] - 1: entry["pid"] for entry in nodes if not entry["alive"]}
        self._alive = len(self._dead) < len(nodes)
        if self._alive:
            self._seen_at = time.monotonic()
        elif wanted:
            ensure_nodes(self._handle)

    def nobody_left(self) -> bool:
        """Whether no node has a process, nor had one for longer than one takes to start."""
        late = time.monotonic() - self._seen_at > START_TIMEOUT_S
        return not self._alive and (late or not self._replaces)

    def forsaken(self) -> list[int]:
        """Nodes that get no other process, whatever may still run: none that we know of."""
        return []

    def given_up(self, node: int) -> Ended | None:
        """The last process of a node that gets no other."""
        if node in self._dead and not self._replaces:
            return Ended(node, self._dead[node], "", NOT_REPLACED)
        if not self.nobody_left():
            return None
        return Ended(node, 0, "", f"has had no process for {START_TIMEOUT_S:g} s")

    def ended(self, node: int, pid: int) -> Ended:
        """How that process ended: its parent would know."""
        return Ended(node, pid, "")

    def try_again(self) -> None:
        """A node is expected again."""
        self._seen_at = time.monotonic()

    def waits_for_one(self) -> bool:
        """Whether a node is on its way, so that its coming or end is to be seen soon."""
        return not self._alive or len(node_table(self._handle)) == 0

    def kill(self, node: int) -> None:
        """Ends a process that is of no use, and says who did."""
        report_kill(self._handle, node)
        with contextlib.suppress(NodeLostError):
            signal_node(self._handle, node, "kill")
