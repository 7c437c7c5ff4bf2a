"""Nodes that are added and removed, and the rebalance that follows.

A part of `Cluster` in a file of its own. What is asked for is written into shared memory, and the
coordinator of the cluster (its owner, else the living node with the lowest id) does it; so whoever
asks may go, or be killed, and all that is done here afterwards is to wait.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from dsm_native import attached
from dsm_native._base.validation import START_TIMEOUT_S, check_count, check_node, check_seconds
from dsm_native._native.handle import Handle
from dsm_native._native.members import report_kill, signal_node, watching
from dsm_native._native.nodes import (
    WEIGHT_MAX,
    WEIGHT_ONE,
    add_node,
    balance_state,
    drain_node,
    node_state,
    node_table,
    set_pace,
    weigh_node,
)
from dsm_native.exceptions import ClosedError, NodeLostError, UsageError, WaitTimeoutError
from dsm_native.nodes.lifetimes import ensure_nodes, environment_of, leave_soon, note_surroundings

if TYPE_CHECKING:
    from dsm_native.health.reports import Rebalance
    from dsm_native.nodes.supervisor import Supervisor
    from dsm_native.tasks.executor import ClusterExecutor

LOOK_S = 0.005
PROMPT_S = 0.5  # for a node that has nothing to do
LEAVE_S = 2.0  # for nodes that were added for a while; then they go unawaited
PACE_MAX = 1 << 50
NO_STRIPE = (1 << 32) - 1


class Elastic:
    """The methods of `Cluster` that change which nodes there are."""

    _handle: Handle
    _pool: Callable[[int, float | None], ClusterExecutor]
    _supervisor: Supervisor | None

    def add_node(self, weight: float = 1.0) -> int:
        """Starts one more node and gives it its share of all objects; returns its id.

        weight: its share in relation to other nodes, 0.001 to 65.5. Returns once the node's process
        runs tasks; objects move to it in the background, see `rebalance`. The id is the lowest that
        is free. From any attached process. Blocks for about as long as a Python process takes to
        start. LimitError beyond 63 nodes, StoreFullError, NodeLostError if it cannot be started.
        """
        handle = self._handle
        node = add_node(handle, _thousandths(weight))
        if not _wait(lambda: node in _serving_pids(handle), START_TIMEOUT_S):
            drain_node(handle, node)
            raise NodeLostError(
                f"node {node} of cluster {handle.name!r} was not ready within "
                f"{START_TIMEOUT_S:g} s{_absent_coordinator(handle)}; it is being removed"
            )
        return node

    def remove_node(self, node: int, *, timeout: float = 60.0) -> None:
        """Moves everything away from a node, lets its tasks finish, and ends it.

        It takes no new tasks from now on, and those that it has not begun run elsewhere. Objects
        are read and written all the while; views stay valid. Afterwards its id is free. From any
        attached process. Blocks, at most `timeout` seconds; then WaitTimeoutError says what it
        waits for, and the removal goes on by itself. UsageError for an id that is none, and if
        fewer nodes than replication_factor would be left.
        """
        handle = self._handle
        check_node(handle, node)
        timeout = check_seconds("timeout", timeout)
        build = node_table(handle)[node][2]
        drain_node(handle, node)

        def gone() -> bool:
            entry = node_table(handle).get(node)
            return entry is None or entry[2] != build

        if not _wait(gone, timeout):
            state = node_state(handle, node)
            why = self.rebalancing.reason if state == "draining" else "its tasks have not ended"
            raise WaitTimeoutError(
                f"node {node} of cluster {handle.name!r} is {state} after {timeout:g} s: "
                f"{self.rebalancing.stripes_left} stripes are still to be moved"
                f"{'; ' + why if why else ''}{_absent_coordinator(handle)}. The removal goes on"
            )

    @contextlib.contextmanager
    def _at_least(self, count: int) -> Iterator[None]:
        """So many nodes run tasks within the block; those that it adds get hardly any objects."""
        handle, added = self._handle, set()
        try:
            for _ in range(count - sum(entry[0] == "up" for entry in node_table(handle).values())):
                added.add(add_node(handle, 1))
            _wait(lambda: not added or added <= _serving_pids(handle).keys(), START_TIMEOUT_S)
            yield
        finally:
            with contextlib.suppress(ClosedError):
                for node in added:
                    with contextlib.suppress(UsageError):  # somebody has removed it, or others
                        drain_node(handle, node)
                _wait(lambda: added.isdisjoint(node_table(handle)), LEAVE_S)

    def restart_nodes(self, *, timeout: float | None = None) -> None:
        """Gives every node a new process, which imports edited modules anew and has the working
        directory and environment of now: of the owner or, where there is none, of the caller.

        Objects stay where they are, and readable. What runs is finished first; if that takes more
        than `timeout` seconds, its process is killed, and it runs again as after any death.
        What waits runs on whoever is ready. Returns once all new processes run tasks. UsageError on
        a node of the cluster, and if it was made with recovery="none"; NodeLostError.
        """
        from dsm_native.health.detection import unpacked

        handle, end = self._handle, math.inf
        own = attached.own()
        if own is not None and own.name == handle.name:
            raise UsageError("a task cannot wait for the restart of its own node")
        if unpacked(watching(handle))[1] == "none":
            raise UsageError("nodes of a cluster with recovery='none' are not replaced")
        if timeout is not None:
            end = time.monotonic() + check_seconds("timeout", timeout)
        if any(entry["kind"] == "node" for entry in handle.participants(clients=False)):
            _wait(lambda: not _awaited(handle), START_TIMEOUT_S)  # they began before this call
        former = _serving_pids(handle)
        # All are told before the first one ends: where nobody owns the cluster, they start others.
        told = (os.getcwd(), environment_of(handle))
        busy = self._ask(former, end, note_surroundings, told)
        busy += self._ask(former.keys() - busy, end, leave_soon, ())
        for node in busy:
            report_kill(handle, node)
            with contextlib.suppress(NodeLostError):
                signal_node(handle, node, "kill")

        def renewed() -> bool:
            ensure_nodes(handle)
            now, table = _serving_pids(handle), node_table(handle)
            return all(
                now.get(node, pid) != pid or node not in table for node, pid in former.items()
            )

        if not _wait(renewed, None if timeout is None else START_TIMEOUT_S):
            raise NodeLostError(f"new nodes were not ready within {START_TIMEOUT_S:g} s")

    def _ask(
        self, nodes: Iterable[int], end: float, function: Callable[..., None], call: tuple[Any, ...]
    ) -> list[int]:
        """Has each node run the function; returns those that were too busy for it until `end`."""
        pool = self._pool(1, None)
        asked = {node: pool.submit_to(node, function, call, {}) for node in nodes}
        left = max(end - time.monotonic(), PROMPT_S)
        _wait(lambda: all(future.done() for future in asked.values()), left)
        return [node for node, future in asked.items() if future.cancel()]

    def set_weight(self, node: int, weight: float) -> None:
        """Changes a node's share of the objects; they move in the background. UsageError."""
        check_count("node", node, 0, 62)
        weigh_node(self._handle, node, _thousandths(weight))

    def rebalance(
        self,
        *,
        progress: Callable[[int], None] | bool | None = None,
        bytes_per_s: int | None = None,
        timeout: float | None = None,
    ) -> Rebalance:
        """Waits until everything is where it is to be; returns what was moved.

        The rebalance itself begins with each change of the nodes, in the background. progress: True
        shows a bar on standard error; a function is called with the number of stripes that have
        come to their place since its last call. bytes_per_s: changes how much may be copied in a
        second, for this cluster from now on; 0 for the default, 100 MiB. timeout: seconds, then
        WaitTimeoutError, which names a stripe that is held up and by whom; what can be moved is.
        """
        if bytes_per_s is not None:
            set_pace(self._handle, check_count("bytes_per_s", bytes_per_s, 0, PACE_MAX))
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
        """How far the rebalance has come, as of about now."""
        from dataclasses import fields

        from dsm_native.health.reports import Rebalance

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

        if not _wait(done, timeout):
            now = self.rebalancing
            raise WaitTimeoutError(
                f"cluster {self._handle.name!r} is not balanced after {timeout:g} s: "
                f"{now.stripes_left} stripes are still to be moved"
                f"{'; ' + now.reason if now.reason else ''}{_absent_coordinator(self._handle)}"
                f". It goes on"
            )
        return self.rebalancing


def _reason(state: dict[str, Any]) -> str:
    if not state["blocked"]:
        return ""
    stripe = state["blocked_stripe"]
    what = f"stripe {stripe}" if stripe < NO_STRIPE else "the node's memory or the registry"
    text = f"{what}: {state['blocked_why']}"
    if state["blocked_by"] is not None:
        pid, letter = state["blocked_by"]
        stopped = ", which is stopped" if letter in "Tt" else ""
        text += f", held by pid {pid} (state {letter}){stopped}"
    return text


def _absent_coordinator(handle: Handle) -> str:
    """Who should do it and does not, for messages: a stopped owner is left alone."""
    for entry in handle.participants():
        if entry["kind"] == "owner" and entry["alive"]:
            letter = entry["process_state"]
            if letter in ("T", "t"):
                return f"; the owner, pid {entry['pid']}, is stopped (state {letter})"
    return ""


def _thousandths(weight: float) -> int:
    good = isinstance(weight, int | float) and not isinstance(weight, bool)
    if not good or not 0.001 <= weight <= WEIGHT_MAX / WEIGHT_ONE:
        raise UsageError(
            f"weight must be a number from 0.001 to {WEIGHT_MAX / WEIGHT_ONE:g}, not {weight!r}"
        )
    return max(1, round(weight * WEIGHT_ONE))


def _serving_pids(handle: Handle) -> dict[int, int]:
    """By node, the process that runs its tasks."""
    members = handle.participants(clients=False)
    return {
        entry["node"]: entry["pid"]
        for entry in members
        if entry["node"] is not None and entry["alive"] and entry["ready"]
    }


def _awaited(handle: Handle) -> set[int]:
    """Nodes whose process is still on its way."""
    table = node_table(handle)
    return {node for node in table if table[node][0] == "up"} - _serving_pids(handle).keys()


def _wait(done: Callable[[], bool], timeout: float | None) -> bool:
    """Looks again and again; False when the time is over. ClosedError once the cluster stops."""
    deadline = None if timeout is None else time.monotonic() + timeout
    while not done():
        if deadline is not None and time.monotonic() >= deadline:
            return False
        time.sleep(LOOK_S)
    return True


def __getattr__(name: str) -> Any:
    if name == "Rebalance":  # existing pickles name this module
        from dsm_native.health import reports

        return reports.Rebalance
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
