"""The methods of `Cluster` that report the state of its nodes and their events."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.spare_nodes import remove_idle
from dsm_native._cluster.state import ClusterState
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import suspected, watching
from dsm_native._native.cluster.nodes import WEIGHT_ONE, node_table
from dsm_native._native.parsing import Count
from dsm_native._store.health.subscription import Subscription
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._store.health.detection import Detection
    from dsm_native._store.health.failures import Failure, NodeEvent
    from dsm_native._store.health.injection import Faults
    from dsm_native._store.health.reports import NodeInfo

_NO_PROCESS: Any = {"pid": 0, "incarnation": 0, "alive": False, "unserved": True, "beat_age_s": 0.0}


def _monitors_unresponsive(entries: list[Any], suspect_s: float) -> bool:
    """Return whether every process that could report a missed heartbeat is unresponsive itself."""
    monitors = [entry for entry in entries if entry["kind"] in ("owner", "node") and entry["alive"]]
    return all(entry["beat_age_s"] >= suspect_s for entry in monitors)


def _state_of(handle: Handle, node: int, state: str, entry: Any, unmonitored: bool) -> str:
    if state == "draining":
        return state
    if entry["unserved"]:  # the entry may be from an earlier node with the same id
        return "joining"
    if not entry["alive"]:
        return "dead"
    return "suspected" if unmonitored or suspected(handle, node, entry["incarnation"]) else "alive"


class Nodes(ClusterState):
    """The methods of `Cluster` that report on its nodes."""

    @property
    def nodes(self) -> list[NodeInfo]:
        """A snapshot of the nodes in order of id. See `NodeInfo`."""
        from dsm_native._store.health.reports import NodeInfo

        handle = self._handle
        remove_idle(handle)
        table = node_table(handle)  # read first, so that no entry is from an earlier node
        members = handle.participants()
        unmonitored = _monitors_unresponsive(members, watching(handle)[1] / 1000)
        entries = {entry["node"]: entry for entry in members}
        results = []
        for node, (state, weight, _) in table.items():
            if state == "leaving":
                continue
            try:
                usage = handle.usage(node)
            except UsageError:  # it was removed just now
                continue
            entry = entries.get(node, _NO_PROCESS)
            results.append(
                NodeInfo(
                    id=node,
                    pid=entry["pid"] or None,
                    incarnation=entry["incarnation"],
                    state=_state_of(handle, node, state, entry, unmonitored),
                    heartbeat_age_s=entry["beat_age_s"],
                    objects=usage["objects"],
                    bytes=usage["used_bytes"],
                    weight=weight / WEIGHT_ONE,
                )
            )
        return results

    def _node_stats(self) -> dict[int, dict[str, object]]:
        """Return each node's process, memory, task and scrubber counts. Skip nodes that leave."""
        from dsm_native._native.cluster.check import scrubbed
        from dsm_native._native.tasks.mailbox import Mailbox

        results = {}
        for info in self.nodes:
            with contextlib.suppress(UsageError):
                done, busy, queued, running = Mailbox(self._handle, info.id).counts()
                results[info.id] = {
                    "pid": info.pid,
                    "incarnation": info.incarnation,
                    "state": info.state,
                    "heartbeat_age_s": info.heartbeat_age_s,
                    "tasks_done": done,
                    "tasks_busy_s": busy,
                    "tasks_queued": queued,
                    "tasks_running": running,
                    **self._handle.usage(info.id),
                    **scrubbed(self._handle, info.id),
                }
        return results

    @property
    def detection(self) -> Detection:
        """The cluster's settings for detecting hung nodes."""
        from dsm_native._store.health.detection import unpacked

        return unpacked(watching(self._handle))[0]

    @property
    def recovery(self) -> str:
        """The cluster's response to a node's death: "takeover", "rebuild" or "none"."""
        from dsm_native._store.health.detection import unpacked

        return unpacked(watching(self._handle))[1]

    def failures(self) -> list[Failure]:
        """List the processes that exited without detaching. This call never blocks.

        Returns:
            One `Failure` for each, oldest first, from the cluster's latest 1,023 events.
        """
        from dsm_native._store.health.failures import failures_of, recorded

        return failures_of(recorded(self._handle))

    def events(self) -> list[NodeEvent]:
        """List the cluster's recent events.

        Returns:
            Up to 1,023 `NodeEvent` records, oldest first.
        """
        from dsm_native._store.health.failures import recorded

        return list(recorded(self._handle))

    def subscribe(
        self, callback: Callable[[NodeEvent], object], *, since: Count | None = None
    ) -> Subscription:
        """Call a function for each future event, in order and exactly once.

        A daemon thread of this process makes the calls, normally within a millisecond of a death. A
        subscriber that falls behind until events are overwritten gets one event of kind "missed"
        instead. Any attached process may subscribe. A forked child inherits no subscriptions.

        Args:
            callback: Called with each `NodeEvent`. Its exceptions go to `sys.unraisablehook`, and
                delivery continues.
            since: Start at this sequence number, as far as those events are still stored.

        Returns:
            A `Subscription`. It ends when it or the cluster is closed.

        Raises:
            UsageError: If `callback` is an `async def` function.
        """
        from dsm_native._base.coroutine_functions import is_async

        if is_async(callback):
            raise UsageError(
                f"cannot subscribe {callback!r}: an `async def` function would never be awaited; "
                "pass a plain function that calls asyncio.run_coroutine_threadsafe"
            )
        subscription = Subscription(self._handle, callback, since)
        self._subscriptions.add(subscription)
        return subscription

    @property
    def faults(self) -> Faults:
        """Fault injection: kill, pause and corrupt nodes. Its methods need `faults=True`."""
        from dsm_native._cluster.recovery import list_pending
        from dsm_native._store.health.injection import Faults

        return Faults(self._handle, partial(list_pending, self._handle))
