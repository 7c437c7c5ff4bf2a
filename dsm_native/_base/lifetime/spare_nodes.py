"""The nodes that a joblib call adds if it has more jobs than the cluster has nodes.

They stay for `IDLE_S` after the last such call of this process, so that the next one need not start
them again. They get almost no objects. The program must not notice that they stay, so any other
call of this process that uses or lists the nodes first calls `remove_idle`.
"""

from __future__ import annotations

import contextlib
from _thread import RLock
from collections.abc import Iterator

from dsm_native._base.per_process import PerHandle
from dsm_native._base.threads import Thread
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import add_node, drain_node, node_table
from dsm_native.exceptions import DSMError

IDLE_S = 10.0
POLL_S = 0.25
REMOVAL_WAIT_S, REMOVAL_POLL_S = 2.0, 0.005  # the removal then continues in the background

# Usually empty, which is a cheap test for the path of every task.
with_added_nodes: set[SpareNodes] = set()


class SpareNodes:
    """One process's added nodes in one cluster. Any thread may call the methods."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._lock = RLock()  # a signal handler may need it, and its holder never yields to gevent
        self._added: dict[int, int] = {}  # the segment number of each, because ids are reused
        self._users, self._idle_until, self._has_timer = 0, 0.0, False

    def find(self) -> set[int]:
        """Return the added nodes that are still up."""
        added = self._added.copy()
        table = node_table(self._handle).items() if added else ()
        return {
            node for node, (state, _, build) in table if (state, build) == ("up", added.get(node))
        }

    def count_others(self) -> int:
        """Return the number of nodes without the added ones."""
        table = node_table(self._handle).items()  # read once, because another thread may add nodes
        added = self._added.copy()
        return sum(state == "up" and added.get(node) != build for node, (state, _, build) in table)

    @contextlib.contextmanager
    def provide(self, count: int) -> Iterator[set[int]]:
        """Keep at least `count` nodes in the block. Yield the added ones, which may be starting."""
        handle = self._handle
        if count <= self.count_others():
            yield set()
            return
        try:
            with self._lock:
                self._users += 1
                with_added_nodes.add(self)
                for _ in range(count - _count_nodes(handle)):
                    node = add_node(handle, 1)
                    self._added[node] = node_table(handle)[node][2]
            yield self.find()
        finally:
            with self._lock:
                self._users -= 1
                self._idle_until = time.monotonic() + IDLE_S
                needs_timer, self._has_timer = not self._has_timer, True
            if needs_timer:
                self._start_timer()

    def _start_timer(self) -> None:
        try:
            Thread(self._remove_when_idle, name="dsm-spare-nodes").start()
        except RuntimeError:  # the interpreter exits, or has no thread left
            self._has_timer = False
            self.close()

    def _remove_when_idle(self) -> None:
        while True:
            time.sleep_thread(POLL_S)
            with self._lock:
                if not self._users and (not self._added or time.monotonic() >= self._idle_until):
                    self._has_timer = False
                    self.close()
                    return

    def remove_if_idle(self) -> None:
        """Remove the added nodes unless a joblib call is running, and wait until they have left."""
        with self._lock:
            if self._users or not self._added:
                return
            added = self._added.items()
            self.close()
        deadline = time.monotonic() + REMOVAL_WAIT_S
        with contextlib.suppress(DSMError):  # the cluster has stopped
            while time.monotonic() < deadline and any(
                (node, entry[2]) in added for node, entry in node_table(self._handle).items()
            ):
                time.sleep(REMOVAL_POLL_S)

    def close(self) -> None:
        """Start the removal of the added nodes, which continues in the background."""
        with contextlib.suppress(DSMError):  # the cluster has stopped
            for node in self.find():
                with contextlib.suppress(DSMError):  # another process has removed nodes
                    drain_node(self._handle, node)
        self._added = {}
        with_added_nodes.discard(self)


def _count_nodes(handle: Handle) -> int:
    return sum(state == "up" for state, _, _ in node_table(handle).values())


spare_nodes = PerHandle(SpareNodes, close=SpareNodes.close)


def remove_idle(handle: Handle) -> None:
    """Remove the nodes that this process's finished joblib calls have added to the cluster."""
    if with_added_nodes and (spares := spare_nodes.peek(handle)) is not None:
        spares.remove_if_idle()
