"""The settings that a cluster stores in its control segment, with their defaults and validation.

`Cluster()` and `open()` both create clusters through `ClusterSettings`. To add a stored setting,
give it a validator, a default and an argument in `create`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm_native._base.lifetime import stale_segments
from dsm_native._base.lifetime.stale_segments import MP_STORE_FILE
from dsm_native._base.validation import (
    NODES_MAX,
    OWN_REGIONS,
    SCRUB_BYTES_PER_S,
    STRIPES,
    check_count,
    check_flag,
    check_lock_timeout,
    check_size,
    check_stripes,
    processors,
    scrub_pace,
)
from dsm_native._cluster import expiry
from dsm_native._native.cluster.handle import FOREVER_MS, VISITOR, Handle
from dsm_native._native.cluster.members import set_linger, sizes, watching
from dsm_native._native.cluster.nodes import VIRTUAL_NODES, VIRTUAL_NODES_MAX, get_virtual_nodes
from dsm_native._native.lifetime import rules
from dsm_native._store.health.log import log_setting
from dsm_native._tasks.nodes.lifetimes import LINGER_MAX_S, ensure_guard
from dsm_native.exceptions import ClusterExistsError, UsageError

PAGE_BYTES = 4096
REPLICAS_MAX = 5
_OWNED_MS = FOREVER_MS - 1  # DSM_LINGER_SERVED: the owner decides when the cluster stops
_SERVICE = OWN_REGIONS + "service"  # an empty region that marks a cluster of `dsm start`


def keep_until_stopped(handle: Handle) -> None:
    """Make an ownerless cluster stay until it is stopped, whatever `linger` others pass."""
    if sizes(handle)["linger"] != _OWNED_MS:
        handle.open_region(_SERVICE, 1, False, False)
        set_linger(handle, FOREVER_MS)  # another process may have changed it before the mark


def _free_name(name: str) -> None:
    """Remove an expired cluster of that name, or raise if one was asked to stay."""
    expiry.end_if_expired(name, rules.EXPIRY)
    stale_segments.clear_expired(name)
    if stale_segments.detached(name):
        raise ClusterExistsError(
            f"cannot create cluster {name!r}: one of that name is in use, lingers or has unsaved "
            f"data; join it with dsm_native.open({name!r}), or run `dsm stop {name}`"
        )


def _check_linger(seconds: Any) -> int:
    if seconds is None or seconds == math.inf:
        return FOREVER_MS
    return math.ceil(min(check_lock_timeout(seconds, "linger"), LINGER_MAX_S) * 1000)


def _check_segment_bytes(size: Any) -> int:
    return -(-check_size("segment_bytes", size, 0, 1 << 40) // PAGE_BYTES) * PAGE_BYTES


def _check_detection(value: Any) -> tuple[int, ...]:
    from dsm_native._store.health.presets import DETECTIONS

    if type(value) is str and value in DETECTIONS:
        return DETECTIONS[value]
    from dsm_native._store.health.detection import check_detection, to_numbers

    return to_numbers(check_detection(value))


def _check_recovery(value: Any) -> str:
    from dsm_native._store.health.presets import check_recovery

    return check_recovery(value)


# Each validator returns the value in the form that the cluster stores.
_VALIDATORS: dict[str, Callable[[Any], Any]] = {
    "nodes": partial(check_count, "nodes", low=1, high=NODES_MAX),
    "replication_factor": partial(check_count, "replication_factor", low=1, high=REPLICAS_MAX),
    "linger": _check_linger,
    "stripes": check_stripes,
    "virtual_nodes": partial(check_count, "virtual_nodes", low=1, high=VIRTUAL_NODES_MAX),
    "segment_bytes": _check_segment_bytes,
    "recovery": _check_recovery,
    "detection": _check_detection,
    "faults": partial(check_flag, "faults"),
    "scrub_bytes_per_s": scrub_pace,
}
# The defaults of `nodes` and `replication_factor` depend on each other and on the host.
_DEFAULTS: dict[str, Any] = {
    "linger": 0,
    "stripes": STRIPES,
    "virtual_nodes": VIRTUAL_NODES,
    "segment_bytes": 0,
    "recovery": "takeover",
    "detection": "default",
    "faults": False,
    "scrub_bytes_per_s": SCRUB_BYTES_PER_S,
}


def default_node_count() -> int:
    """Return one node per CPU that this process may use, up to the limit."""
    return min(processors(), NODES_MAX)


class ClusterSettings:
    """The validated settings that a caller has passed.

    An omitted setting gets its default in a new cluster, and matches any value in a running one.

    Raises:
        UsageError: If a setting is unknown or invalid.
    """

    def __init__(self, **requested: Any) -> None:
        for name in requested:
            if name not in _VALIDATORS:
                raise UsageError(
                    f"cannot open the cluster: there is no setting {name!r}; the settings are "
                    f"{', '.join(_VALIDATORS)}"
                )
        self._requested = requested
        self._values = {name: _VALIDATORS[name](value) for name, value in requested.items()}

    @property
    def nodes(self) -> int:
        """The number of nodes of a new cluster."""
        default = max(self._values.get("replication_factor", 1), default_node_count())
        return int(self._values.get("nodes", default))

    @property
    def recovery(self) -> str:
        """The recovery strategy of a new cluster."""
        return str(self._values.get("recovery", _DEFAULTS["recovery"]))

    def with_saved_stripes(self, stripes: int) -> ClusterSettings:
        """Return the settings for restoring a checkpoint with that number of stripes."""
        if self._values.get("stripes", stripes) != stripes:
            raise UsageError(
                f"cannot restore with stripes={self._values['stripes']}: the checkpoint has "
                f"{stripes}; omit the setting"
            )
        return ClusterSettings(**self._requested | {"stripes": stripes})

    def create(self, name: str, *, owned: bool, hash_seed: int = 0) -> Handle:
        """Create the segments of a new cluster.

        Args:
            name: The cluster's name.
            owned: Whether the caller owns the cluster. Otherwise `linger` decides when it stops.
            hash_seed: The seed of a saved cluster. If it is given, no process can attach until
                `Handle.reveal` is called.

        Raises:
            ClusterExistsError: If the name is in use.
            UsageError: If `replication_factor` exceeds `nodes`.
        """
        from dsm_native._store.health.presets import pack_settings

        values = ClusterSettings(**_DEFAULTS)._values | self._values
        nodes = 1 if name.endswith(MP_STORE_FILE) else self.nodes
        replicas = values.get("replication_factor", min(2, nodes))
        check_count("replication_factor", replicas, 1, min(REPLICAS_MAX, nodes))
        expiry.sweep()
        if stale_segments.other_layout(name) and name in stale_segments.left():
            Handle.attach(name, VISITOR).close()  # raises LayoutError
        if owned:
            _free_name(name)
        return Handle.create(
            name,
            nodes=nodes,
            replicas=replicas,
            stripes=values["stripes"],
            segment_bytes=values["segment_bytes"],
            watching=pack_settings(values["detection"], values["recovery"], values["faults"]),
            hash_seed=hash_seed,
            scrub_kib_per_s=values["scrub_bytes_per_s"],
            linger_ms=None if owned else values["linger"],
            virtual_nodes=values["virtual_nodes"],
        )

    @property
    def may_conflict(self) -> bool:
        """Whether any setting was passed that a running cluster cannot change."""
        return bool(self._values.keys() - {"linger"})

    def apply(self, handle: Handle, *, quiet: bool = False) -> None:
        """Store a changed `linger` in a running cluster that this process keeps alive."""
        old = sizes(handle)["linger"]
        new = self._values.get("linger", old)
        # An owned cluster gets here only if it is detached, as after `dsm restore`.
        if old in (new, _OWNED_MS) or (old == FOREVER_MS and _SERVICE in handle.region_numbers()):
            return
        set_linger(handle, new)
        ensure_guard(handle)
        if not quiet:
            shown = (_to_argument("linger", value) for value in (old, new))
            log_setting(handle.name, "linger", *shown)

    def check_matches(self, handle: Handle) -> None:
        """Raise UsageError if a running cluster has other values of settings that are fixed."""
        stored: dict[str, Any] = {**sizes(handle), "virtual_nodes": get_virtual_nodes(handle)}
        if not self._values.keys() <= stored.keys():
            from dsm_native._store.health.presets import unpack_settings

            numbers = watching(handle)
            stored["detection"], stored["recovery"], stored["faults"] = unpack_settings(numbers)
        for name, value in self._values.items():
            if name == "linger" and (
                stored[name] != _OWNED_MS or stale_segments.detached(handle.name)
            ):
                continue
            if stored[name] == value or (name, value) == ("segment_bytes", 0):
                continue
            # Two `Detection`s are equal if they differ only in fields that have no effect.
            if name != "detection" or _to_argument(name, stored[name]) != _to_argument(name, value):
                conflict = (
                    f"cannot open cluster {handle.name!r}: it was created with "
                    f"{name}={_to_argument(name, stored[name])!r}, not {self._requested[name]!r}"
                )
                error = UsageError(
                    f"{conflict}; omit the setting, or run `dsm stop {handle.name}` first"
                )
                error._conflict = conflict
                raise error


def _to_argument(name: str, stored: Any) -> Any:
    """Convert a stored value to the unit that callers use."""
    if name == "linger":
        return None if stored > LINGER_MAX_S * 1000 else stored / 1000
    if name == "detection":
        from dsm_native._store.health.detection import from_numbers

        return from_numbers(stored)
    return stored * 1024 if name == "scrub_bytes_per_s" else stored
