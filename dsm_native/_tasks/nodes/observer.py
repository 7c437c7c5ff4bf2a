"""A view of a cluster's node processes for a process that did not start them.

It answers the same queries as the owner's supervisor (supervisor.py), using shared memory. The
owner replaces nodes. In an ownerless cluster, a node does (csrc/node/spawner.h).
"""

from __future__ import annotations

import contextlib

from dsm_native._base.validation import START_TIMEOUT_S
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_kill, signal_node, watching
from dsm_native._native.cluster.nodes import node_table
from dsm_native._store.health.detection import unpacked
from dsm_native._tasks.nodes.lifetimes import ensure_nodes
from dsm_native._tasks.nodes.status import NodeStatus
from dsm_native._tasks.nodes.strays import kill_strays
from dsm_native._tasks.nodes.task_errors import NOT_REPLACED, Ended
from dsm_native.exceptions import NodeLostError

FEW_NODES = 4  # so few are often all gone at once
ALERT_S = 5.0  # after the loss of a node, during which the next one is likely


class Observer(NodeStatus):
    """Track whether node processes exist or can be expected."""

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle)
        self._failure = ""  # why this process has given up starting the first node
        self._seen_at = time.monotonic()  # when a node was last seen alive, or expected
        self._alive = True
        self._must_poll, self._alert_until = False, 0.0
        self._replaces = unpacked(watching(handle))[1] != "none"
        self._dead: dict[int, int] = {}  # the last pid of each node without a process

    def check_processes(self, wanted: bool) -> None:
        """Check the nodes once, and start them if tasks are waiting and no other process would."""
        entries = self._handle.participants(clients=False)
        nodes = [entry for entry in entries if entry["kind"] == "node"]
        dead = {entry["index"] - 1: entry["pid"] for entry in nodes if not entry["alive"]}
        if dead.items() - self._dead.items():
            kill_strays()  # the node may never be replaced
        self._dead = dead
        self._alive = len(self._dead) < len(nodes)
        # Without an owner, no process reports the exit of the last node.
        if self._dead and self._replaces:
            self._alert_until = time.monotonic() + ALERT_S
        is_owned = any(entry["kind"] == "owner" and entry["alive"] for entry in entries)
        is_urgent = wanted or time.monotonic() < self._alert_until
        self._must_poll = is_urgent and not is_owned and len(nodes) <= FEW_NODES
        if self._alive:
            self.try_again()
        elif wanted and not self._failure:
            try:
                ensure_nodes(self._handle)
            except NodeLostError as error:
                if not self._replaces:
                    raise
                self._failure = str(error)

    def no_node_left(self) -> bool:
        """Whether no node has had a process for longer than a node takes to start."""
        if self._alive:
            return False
        late = time.monotonic() - self._seen_at > START_TIMEOUT_S
        return late or bool(self._failure) or not self._replaces

    def retired(self) -> list[int]:
        """Return the nodes that will not be restarted. An observer knows of none."""
        return []

    def given_up(self, node: int) -> Ended | None:
        """Return the last process of a node that will not be restarted."""
        if node in self._dead and not self._replaces:
            return Ended(node, self._dead[node], "", NOT_REPLACED)
        if not self.no_node_left():
            return None
        if self._failure:
            return Ended(node, 0, "", self._failure, is_cluster_down=True)
        return Ended(node, 0, "", f"has had no process for {START_TIMEOUT_S:g} s")

    def try_again(self) -> None:
        """Expect a node to start again."""
        self._seen_at, self._failure = time.monotonic(), ""

    def waits_for_one(self) -> bool:
        """Whether a node may soon be ready or exit without waking this process."""
        return self._must_poll or not self._alive or len(node_table(self._handle)) == 0

    def kill(self, node: int) -> None:
        """Kill an unusable process and record which process killed it."""
        report_kill(self._handle, node)
        with contextlib.suppress(NodeLostError):
            signal_node(self._handle, node, "kill")
