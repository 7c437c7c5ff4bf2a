"""Warns in the submitter when the handle of a cluster's object reaches another host.

Such a handle is pickled as names, so elsewhere it opens another object. Its sender adds the
cluster's random identity, and the receiver compares that with its own cluster of that name.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Iterable
from posix import urandom
from typing import Any

from dsm_native._base.log import warn
from dsm_native._base.retention import retain
from dsm_native._base.stale_segments import read_identity
from dsm_native.scale.boards import Board

LocalHandle = tuple[str, str, int]  # its class, and the name and the identity of its cluster
# Each function that unpickles a handle has one of these in its name. Its first string argument is
# the cluster's name.
MARKS = ("reattach", "_arrive")


def describe_handle(value: Any) -> LocalHandle | None:
    """Return the description of a local handle, or None for any other object."""
    if not str(getattr(type(value).__reduce__, "__module__", "")).startswith("dsm_native."):
        return None
    rebuild, arguments, *_ = value.__reduce__()
    cluster = next((one for one in arguments if isinstance(one, str)), None)
    if cluster is None or not any(mark in getattr(rebuild, "__name__", "") for mark in MARKS):
        return None
    return type(value).__name__, cluster, read_identity(cluster)


def select_foreign(handles: Iterable[LocalHandle]) -> list[LocalHandle]:
    """Return the handles whose clusters are not on this host."""
    return [handle for handle in handles if read_identity(handle[1]) != handle[2]]


def warn_of_foreign(handles: Iterable[LocalHandle]) -> None:
    """Log one warning for each class and cluster."""
    for kind, cluster, identity in handles:
        warn(
            "a handle (%s) of cluster %r has reached another host, where it opens a separate "
            "object or fails, because a cluster covers one host. To share state, use the regions, "
            'counters, queues and locks of dsm.open("etcd://..."), and broadcast() for read-only '
            "data. For one object per host, open it in the task through dsm.current()",
            kind, cluster, once=("foreign handle", kind, identity),
        )  # fmt: skip


def post_foreign(board: Board, key: str, handles: list[LocalHandle]) -> None:
    """Report handles before their calls start. A call may wait forever on the wrong object."""
    board.put(key, json.dumps(handles).encode())


class Inbox:
    """A key on the board for `post_foreign`. It is polled until this object is freed."""

    def __init__(self, board: Board) -> None:
        key = self.key = urandom(16).hex()
        reference = weakref.ref(self)

        def poll() -> bool:
            is_open = reference() is not None
            if posted := board.get(key):
                board.delete(key)
                warn_of_foreign(json.loads(posted))
            return is_open

        retain(key, None, poll)
