"""Select a task's node by its number or by the key that the task uses."""

from __future__ import annotations

from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import node_state, node_table
from dsm_native._native.parsing import Count, parse_count
from dsm_native._native.tasks.payload import primary_node
from dsm_native._store.regions.region import Region
from dsm_native.exceptions import UsageError


def node_of(handle: Handle, node: Count | None, near: Any, region: Region | None) -> int:
    """Return the node selected by number or by key, or -1 for any node.

    A node that is being removed accepts no tasks. Selecting it by number is an error. A task near a
    key that it still holds may run on any node.
    """
    if region is not None and (near is None or not isinstance(region, Region)):
        raise UsageError(
            f"cannot place the task: region= names the Region of the key near=, but the call has "
            f"region={region!r} and near={near!r}. To pass a keyword `region` to the function, use "
            "executor().submit() or functools.partial"
        )
    if node is not None:
        if near is not None:
            raise UsageError(
                "cannot place the task: node= and near= exclude each other; pass only one"
            )
        if type(node) is not int:
            node = parse_count("node", node)
        if node_state(handle, node) != "up":
            table = node_table(handle)
            serving = sorted(known for known, entry in table.items() if entry[0] == "up")
            reason = ", which is being removed" if node in table else ""
            raise UsageError(f"node must be one of {serving}, not {node!r}{reason}")
        return node
    if near is None:
        return -1
    if region is None:
        raise UsageError("cannot place the task: near= needs region=, the region of the key")
    primary = int(primary_node(region._handle, region._index, near))
    return primary if node_state(handle, primary) == "up" else -1
