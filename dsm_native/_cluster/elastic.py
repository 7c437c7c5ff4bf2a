"""The methods of `Cluster` that add and remove nodes, and the rebalance that follows.

Each request is written to shared memory, and the coordinator carries it out. The coordinator is the
owner, or else the live node with the lowest id. These methods start the nodes if there is neither.
They then only wait, so the caller may exit or be killed without affecting the change.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from dsm_native._base.deadline import deadline_after
from dsm_native._base.lifetime.spare_nodes import remove_idle, spare_nodes
from dsm_native._base.lifetime.stale_segments import MP_STORE_FILE, control_of, segment_of
from dsm_native._base.validation import (
    START_TIMEOUT_S,
    check_count,
    check_node,
    check_seconds,
    check_size,
)
from dsm_native._cluster.tasks import Tasks
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import report_kill, signal_node, watching
from dsm_native._native.cluster.nodes import (
    WEIGHT_MAX,
    WEIGHT_ONE,
    add_node,
    balance_state,
    drain_node,
    get_virtual_nodes,
    node_state,
    node_table,
    set_pace,
    weigh_node,
)
from dsm_native._native.lifetime import limits
from dsm_native._native.parsing import Count, Duration, Size, as_real
from dsm_native._store import attached
from dsm_native._tasks.nodes.launch import require_interpreter
from dsm_native._tasks.nodes.lifetimes import (
    ensure_nodes,
    environment_of,
    leave_soon,
    record_environment,
    request_nodes,
)
from dsm_native.exceptions import NodeLostError, UsageError, WaitTimeoutError

if TYPE_CHECKING:
    from dsm_native._native.cluster.ring import HashRing
    from dsm_native._store.health.reports import Rebalance

POLL_S = 0.005
IDLE_REPLY_S = 0.5  # the time that an idle node gets to answer
PACE_MAX = 1 << 50
NO_STRIPE = (1 << 32) - 1


class Elastic(Tasks):
    """The methods of `Cluster` that add, remove and restart nodes."""

    @property
    def ring(self) -> HashRing:
        """A read-only `HashRing` of the current node ids and weights, as stripe placement uses it.

        Stripe `s` prefers the nodes `ring.nodes_for(s)` in that order, and skips those that have
        reached their load bound. Use `region.nodes_for(key)` to find where a key is stored.
        """
        from dsm_native._native.cluster.ring import HashRing, make_read_only

        remove_idle(self._handle)
        table = node_table(self._handle).items()
        weights = {node: entry[1] / WEIGHT_ONE for node, entry in table if entry[0] == "up"}
        return make_read_only(HashRing(weights, get_virtual_nodes(self._handle)))

    def segments(self) -> list[str]:
        """Return the names of the control segment and of the node segments, in order of node id.

        `multiprocessing.shared_memory.SharedMemory(name)` opens each one. Its resource tracker
        unlinks the segment when the opening process exits, unless you pass `track=False` (Python
        3.13 and later) or unregister it. `posix_ipc.SharedMemory` has no tracker.
        """
        remove_idle(self._handle)
        name = self._handle.name
        if name.endswith(MP_STORE_FILE):  # its node's segment has no name
            return [control_of(name)]
        nodes = [node for node, entry in node_table(self._handle).items() if entry[0] != "leaving"]
        return [control_of(name), *(segment_of(name, node) for node in nodes)]

    def add_node(self, weight: float = 1.0) -> int:
        """Start another node, which takes its share of all objects. Any process may call this.

        The call returns once the node runs tasks, which takes about as long as starting Python.
        Objects move in the background; see `rebalance`.

        Args:
            weight: The node's share relative to other nodes, from 0.001 to 65.5.

        Returns:
            The node's id, which is the lowest free one.

        Raises:
            LimitError: If the cluster already has 63 nodes.
            StoreFullError: If there is no memory for the node's tables.
            NodeLostError: If the node's process cannot be started.
        """
        handle = self._handle
        remove_idle(handle)
        node = add_node(handle, _thousandths(weight))
        try:
            if not self._wait_on_nodes(lambda: node in _serving_pids(handle), START_TIMEOUT_S):
                raise NodeLostError(
                    f"node {node} of cluster {handle.name!r} was not ready within "
                    f"{START_TIMEOUT_S:g} s{_absent_coordinator(handle)}; it is being removed"
                )
        except NodeLostError:
            drain_node(handle, node)
            raise
        return node

    def remove_node(self, node: Count, *, timeout: Duration = 60.0) -> None:
        """Move all objects off a node, let its running tasks finish, and stop it.

        The node takes no new tasks, and its queued tasks run elsewhere. Objects stay readable and
        writable, and views stay valid. Afterwards the id is free. Any process may call this.

        Args:
            node: The node's id.
            timeout: Seconds to wait for its objects and tasks. Saving its write-back caches and
                open files can take 25 seconds more.

        Raises:
            UsageError: If there is no such node, or fewer than `replication_factor` would be left.
            WaitTimeoutError: If the timeout expires. The removal continues in the background.
        """
        handle = self._handle
        remove_idle(handle)
        node = check_node(handle, node)
        timeout = check_seconds("timeout", timeout)
        build = node_table(handle)[node][2]
        drain_node(handle, node)

        def gone() -> bool:
            entry = node_table(handle).get(node)
            return entry is None or entry[2] != build

        if not self._wait_on_nodes(gone, timeout) and _is_exiting(handle, node):
            _wait(gone, limits.REMOVAL_S)
        if not gone():
            state = node_state(handle, node)
            busy = "its tasks are still running, or it is saving their caches and files"
            why = self.rebalancing.reason if state == "draining" else busy
            raise WaitTimeoutError(
                f"node {node} of cluster {handle.name!r} is {state} after {timeout:g} s: "
                f"{self.rebalancing.stripes_left} stripes are still to be "
                f"moved{'; ' + why if why else ''}{_absent_coordinator(handle)}. The removal "
                "continues in the background"
            )

    @contextlib.contextmanager
    def _at_least(self, count: int) -> Iterator[None]:
        """Provide `count` nodes within the block. See spare_nodes.py."""
        handle = self._handle
        with spare_nodes.get(handle).provide(count) as added:
            self._wait_on_nodes(lambda: added <= _serving_pids(handle).keys(), START_TIMEOUT_S)
            yield

    def _wait_on_nodes(self, done: Callable[[], bool], timeout: float | None) -> bool:
        """Wait for a coordinator's work. An opened cluster has none until its nodes are started."""

        def check() -> bool:
            if not (is_done := done()) and not self._is_visitor:
                ensure_nodes(self._handle)
            return is_done

        return _wait(check, timeout)

    def restart_nodes(self, *, timeout: Duration | None = None) -> None:
        """Replace the process of every node, so that edited modules are imported again.

        The new processes get the owner's current working directory and environment, or the caller's
        if the cluster has no owner. Objects stay in place and readable. Queued tasks run on any
        node that is ready. The call returns once all new processes run tasks.

        Args:
            timeout: Seconds to wait for running tasks. A node that is still busy is then killed,
                and its tasks are lost unless they have retries. Defaults to no limit.

        Raises:
            UsageError: If called on a node of this cluster, or if `recovery="none"`.
            NodeLostError: If the new processes do not become ready.
        """
        from dsm_native._store.health.detection import unpacked

        require_interpreter("restart the nodes", NodeLostError)
        handle, end = self._handle, math.inf
        own = attached.own()
        if own is not None and own.name == handle.name:
            raise UsageError(
                "cannot restart the nodes from a task: it would wait for its own node; call "
                "restart_nodes() from another process"
            )
        if unpacked(watching(handle))[1] == "none":
            raise UsageError(
                f"cannot restart the nodes of cluster {handle.name!r}: with recovery='none' they "
                "are not replaced; create the cluster with another recovery setting"
            )
        if timeout is not None:
            end = time.monotonic() + check_seconds("timeout", timeout)
        if any(entry["kind"] == "node" for entry in handle.participants(clients=False)):
            _wait(
                lambda: not _starting_nodes(handle), START_TIMEOUT_S
            )  # they were started before this call
        old_pids = _serving_pids(handle)
        # Send this to all nodes first: in an ownerless cluster, nodes restart each other.
        context = (os.getcwd(), environment_of(handle))
        busy = self._run_on_nodes(old_pids, end, record_environment, context)
        busy += self._run_on_nodes(old_pids.keys() - busy, end, leave_soon, ())
        for node in busy:
            report_kill(handle, node)
            with contextlib.suppress(NodeLostError):
                signal_node(handle, node, "kill")

        def all_replaced() -> bool:
            ensure_nodes(handle)
            now, table = _serving_pids(handle), node_table(handle)
            return all(
                now.get(node, pid) != pid or node not in table for node, pid in old_pids.items()
            )

        if not _wait(all_replaced, None if timeout is None else START_TIMEOUT_S):
            raise NodeLostError(
                f"cannot restart the nodes of cluster {handle.name!r}: the new processes were not "
                f"ready within {START_TIMEOUT_S:g} s; check their standard error"
            )

    def _run_on_nodes(
        self, nodes: Iterable[int], end: float, function: Callable[..., None], call: tuple[Any, ...]
    ) -> list[int]:
        """Run a function on each node. Return the nodes that were still busy at time `end`."""
        submitter = self._shared_submitter(1, None)
        futures = {node: submitter.submit(function, call, {}, node) for node in nodes}
        left = max(end - time.monotonic(), IDLE_REPLY_S)
        _wait(lambda: all(future.done() for future in futures.values()), left)
        return [node for node, future in futures.items() if future.cancel()]

    def set_weight(self, node: Count, weight: float) -> None:
        """Change a node's share of the objects. They move in the background.

        Args:
            node: The node's id.
            weight: The node's share relative to other nodes, from 0.001 to 65.5.

        Raises:
            UsageError: If an argument is invalid, or the node is being removed.
        """
        node = check_count("node", node, 0, 62)
        weigh_node(self._handle, node, _thousandths(weight))
        with contextlib.suppress(NodeLostError):  # `rebalance` reports that
            request_nodes(self._handle)

    def rebalance(
        self,
        *,
        progress: Callable[[int], None] | bool | None = None,
        bytes_per_s: Size | None = None,
        timeout: Duration | None = None,
    ) -> Rebalance:
        """Wait for the background rebalance, which starts whenever the nodes change.

        Args:
            progress: True shows a bar on standard error. A function is called with the number of
                stripes that were placed since its last call.
            bytes_per_s: The cluster's copy rate limit from now on. 0 selects the default, 100 MiB.
            timeout: Seconds to wait. Defaults to no limit.

        Returns:
            A `Rebalance` with the amounts that were moved.

        Raises:
            WaitTimeoutError: If the timeout expires. The message names a blocked stripe and the
                process that holds it. The rebalance continues.
        """
        if bytes_per_s is not None:
            set_pace(self._handle, check_size("bytes_per_s", bytes_per_s, 0, PACE_MAX))
        if timeout is not None:
            timeout = check_seconds("timeout", timeout)
        if not (progress is None or type(progress) is bool or callable(progress)):
            raise UsageError(f"progress must be True, False or a function, not {progress!r}")
        if progress is not True:
            return self._wait_balanced(progress or None, timeout)
        from dsm_native._base.progress import Bar

        with Bar(self.rebalancing.stripes_left, "stripes") as bar:
            return self._wait_balanced(bar.advance, timeout)

    @property
    def rebalancing(self) -> Rebalance:
        """The current progress of the rebalance."""
        from dataclasses import fields

        from dsm_native._store.health.reports import Rebalance

        state = balance_state(self._handle)
        state["reason"] = _reason(state)
        return Rebalance(*(state[field.name] for field in fields(Rebalance)))

    def _wait_balanced(
        self, advance: Callable[[int], None] | None, timeout: float | None
    ) -> Rebalance:
        left = self.rebalancing.stripes_left

        def done() -> bool:
            nonlocal left
            now = self.rebalancing
            if advance is not None and now.stripes_left < left:
                advance(left - now.stripes_left)
            left = now.stripes_left
            return now.done

        if not self._wait_on_nodes(done, timeout):
            now = self.rebalancing
            raise WaitTimeoutError(
                f"cluster {self._handle.name!r} is not balanced after {timeout:g} s: "
                f"{now.stripes_left} stripes are still to be moved"
                f"{'; ' + now.reason if now.reason else ''}{_absent_coordinator(self._handle)}. "
                "The rebalance continues in the background"
            )
        return self.rebalancing


def _reason(state: dict[str, Any]) -> str:
    if not state["blocked"]:
        return ""
    stripe = state["blocked_stripe"]
    what = f"stripe {stripe}" if stripe < NO_STRIPE else "the node's memory or the registry"
    text = f"{what}: {state['blocked_why']}"
    if state["blocked_by"] is not None:
        pid, code = state["blocked_by"]
        stopped = ", which is stopped" if code in "Tt" else ""
        text += f", held by pid {pid} (state {code}){stopped}"
    return text


def _is_exiting(handle: Handle, node: int) -> bool:
    """Return whether a removed node has no objects and tasks left."""
    from dsm_native._native.tasks.mailbox import Mailbox

    with contextlib.suppress(UsageError):  # it is gone
        _, _, queued, begun = Mailbox(handle, node).counts()
        is_empty = node_state(handle, node) == "leaving" and not queued + begun
        return is_empty and not _absent_coordinator(handle)
    return False


def _absent_coordinator(handle: Handle) -> str:
    """Return a clause for error messages if the coordinator is a stopped owner."""
    for entry in handle.participants():
        if entry["kind"] == "owner" and entry["alive"]:
            code = entry["process_state"]
            if code in ("T", "t"):
                return f"; the owner, pid {entry['pid']}, is stopped (state {code})"
    return ""


def _thousandths(weight: float) -> int:
    number = None if isinstance(weight, bool) else as_real(weight)
    if number is None or not 0.001 <= number <= WEIGHT_MAX / WEIGHT_ONE:
        raise UsageError(
            f"weight must be a number from 0.001 to {WEIGHT_MAX / WEIGHT_ONE:g}, not {weight!r}"
        )
    return max(1, round(number * WEIGHT_ONE))


def _serving_pids(handle: Handle) -> dict[int, int]:
    """Map each ready node to the process that runs its tasks."""
    members = handle.participants(clients=False)
    return {
        entry["node"]: entry["pid"]
        for entry in members
        if entry["node"] is not None and entry["alive"] and entry["ready"]
    }


def _starting_nodes(handle: Handle) -> set[int]:
    """Return the nodes whose process is not ready yet."""
    table = node_table(handle)
    return {node for node in table if table[node][0] == "up"} - _serving_pids(handle).keys()


def _wait(done: Callable[[], bool], timeout: float | None) -> bool:
    """Poll `done` and return False on timeout. Raises ClosedError if the cluster stops."""
    deadline = deadline_after(timeout)
    while not done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
