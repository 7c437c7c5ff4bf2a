"""Refuses the handle of a cluster's object on another host.

Such a handle is pickled as names, so elsewhere it would open another object. Its sender adds the
cluster's random identity, and the receiver compares that with its own cluster of that name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dsm_native._base.lifetime.stale_segments import read_identity
from dsm_native.exceptions import UsageError

LocalHandle = tuple[str, str, int]  # its class, and the name and the identity of its cluster
# Each function that unpickles a handle has this in its name. Its first string argument is
# the cluster's name.
MARK = "reattach"


def describe_handle(value: Any) -> LocalHandle | None:
    """Return the description of a local handle, or None for any other object."""
    if not str(getattr(type(value).__reduce__, "__module__", "")).startswith("dsm_native."):
        return None
    rebuild, arguments, *_ = value.__reduce__()
    cluster = next((one for one in arguments if isinstance(one, str)), None)
    if cluster is None or MARK not in getattr(rebuild, "__name__", ""):
        return None
    return type(value).__name__, cluster, read_identity(cluster)


def refuse_foreign(handles: Iterable[LocalHandle]) -> None:
    """Raise UsageError for a handle whose cluster is not on this host."""
    for kind, cluster, identity in handles:
        if read_identity(cluster) != identity:
            raise UsageError(
                f"cannot pass a handle ({kind}) of cluster {cluster!r} to another host, because a "
                "cluster covers one host; to share state, use the regions, counters, queues and "
                'locks of dsm.open("etcd://..."), and for one object per host, open it in the task '
                "through dsm.current()"
            )
