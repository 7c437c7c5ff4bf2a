"""Opens a region and selects its class. No other module makes that choice.

strong                          DirectRegion      each object is stored on several nodes
sequential, causal, eventual    ReplicatedRegion  several nodes each have a full replica
eventual, with siblings         ResolvingRegion   readers resolve concurrent writes
strong, with a protocol         ConsensusRegion   a majority agrees on the order of changes
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime.refused_starts import refuse_setting
from dsm_native._base.lifetime.spare_nodes import remove_idle
from dsm_native._base.validation import check_count, check_level
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import node_table
from dsm_native._native.parsing import as_choice, as_text, parse_count
from dsm_native._native.regions.reader import LEVELS
from dsm_native._native.replication.groups import GROUP_SIZE_MAX, open_group
from dsm_native._store.regions.region import DirectRegion, Region
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._store.regions.replicated import ReplicatedRegion

DEFAULT_REPLICAS = 3  # the fewest that can show every anomaly of the weaker levels


def open_region(
    handle: Handle,
    name: str,
    consistency: str | None = None,
    replication_factor: int | None = None,
    allow_pickle: bool | None = None,
    conflict: Any = None,
    protocol: Any = None,
    learners: int | None = None,
    interval: float | None = None,
) -> Region:
    """Open or create a region. Raise UsageError if it exists with other settings.

    `interval` is the `anti_entropy_interval`: infinity disables it, and None means not given.
    """
    settings = consistency, replication_factor, allow_pickle, conflict, protocol, learners
    # A region without settings needs none of the replication modules.
    if interval is None and all(setting is None for setting in settings):
        number, copies, pickles, level, *_ = open_group(
            handle, name, handle.replicas, True, 0, (), 0, "", 0, 0
        )
        if not level:
            return DirectRegion(handle, name, number, copies, pickles)
    return _open_with_settings(handle, name, *settings, interval)


def _open_with_settings(
    handle: Handle,
    name: str,
    consistency: str | None,
    replication_factor: int | None,
    allow_pickle: bool | None,
    conflict: Any,
    protocol: Any,
    learners: int | None,
    interval: float | None,
) -> Region:
    from dsm_native._store.regions.consensus import (
        CUSTOM,
        PROTOCOLS,
        ConsensusRegion,
        note_path,
        protocol_name,
        protocol_number,
    )
    from dsm_native._store.regions.replicated import (
        LAST,
        ReplicatedRegion,
        chooser_name,
        open_replicated,
    )
    from dsm_native._store.regions.sessions import process_clocks

    consistency, protocol = check_level(consistency), as_text(as_choice(protocol, PROTOCOLS))
    if replication_factor is not None:
        replication_factor = parse_count("replication_factor", replication_factor)
    if learners is not None:
        learners = parse_count("learners", learners)
    consensus = protocol_number(protocol)
    level = _choose_level(name, consistency, bool(consensus))
    resolver = chooser_name(conflict)
    is_new, interval_us = name not in handle.region_numbers(), _interval_microseconds(interval)
    _check_conflict(name, conflict, bool(resolver), consistency, bool(consensus), is_new)
    wants_rounds = interval is not None and interval_us is not None
    if wants_rounds and is_new and not level:
        raise _no_rounds_error(name)
    if consensus == CUSTOM:
        resolver = str(protocol)
        note_path(handle, name)
    nodes, copies = _choose_replicas(handle, replication_factor, bool(level))
    _check_learners(name, learners, protocol, len(nodes))
    number, has_copies, pickles, has_level, size, nonvoters, rule, has_protocol = open_group(
        handle, name, copies, allow_pickle is not False, level, nodes,
        int(bool(resolver) and not consensus), resolver, consensus, learners or 0,
    )  # fmt: skip
    _check_matches(
        handle,
        name,
        ("protocol", protocol, protocol_name(has_protocol, rule)),
        ("consistency", consistency, LEVELS[0 if has_protocol else has_level]),
        ("replication_factor", replication_factor, size or has_copies),
        ("learners", learners, nonvoters),
        ("allow_pickle", allow_pickle, pickles),
        ("conflict", None if conflict is None else resolver or LAST, rule or LAST),
    )
    if wants_rounds and not has_level:
        raise _no_rounds_error(name)
    if not has_level:
        return DirectRegion(handle, name, number, has_copies, pickles)
    kind, resolver = (ConsensusRegion, "") if has_protocol else (ReplicatedRegion, rule)
    region = open_replicated(handle, name, number, has_copies, pickles, size, resolver, kind)
    if is_new or interval is not None:
        _set_interval(region, interval_us, interval is not None)
    return process_clocks(handle).intern(region)


def _choose_level(name: str, consistency: str | None, has_protocol: bool) -> int:
    """Return the number of the level at which the replicas apply writes."""
    if has_protocol and consistency not in (None, "strong"):
        raise UsageError(
            f"cannot open region {name!r} with consistency={consistency!r}: a protocol makes it "
            "strong; pass that level to single reads instead"
        )
    return LEVELS.index("sequential" if has_protocol else consistency or "strong")


def _choose_replicas(handle: Handle, requested: int | None, is_group: bool) -> tuple[Any, int]:
    """Return the nodes of a replica group, and the number of copies of each stored object."""
    if is_group:
        return choose_nodes(handle, requested), handle.replicas
    copies = handle.replicas if requested is None else requested
    check_count("replication_factor", copies, 1, handle.replicas)
    return (), copies


def _check_matches(handle: Handle, name: str, *settings: tuple[str, Any, Any]) -> None:
    for label, requested, found in settings:
        if requested is not None and requested != found:
            problem = f"region {name!r} exists with {label}={found!r}, not {requested!r}"
            raise refuse_setting(handle, problem, "omit the setting, or use another name")


def _check_conflict(
    name: str, conflict: Any, resolver: bool, consistency: str | None, consensus: bool, is_new: bool
) -> None:
    from dsm_native._store.regions.replicated import LAST

    if conflict is not None and consistency not in (None, "eventual", "causal"):
        raise UsageError(
            f"cannot set conflict for region {name!r}: a {consistency} region orders all changes "
            "and has no conflicts; omit the setting"
        )
    if resolver and consistency is None and not consensus and is_new:
        raise UsageError(
            f"cannot create region {name!r} with conflict={conflict!r}: it needs "
            'consistency="eventual"'
        )
    if resolver and consistency == "causal":
        raise UsageError(
            f"cannot open region {name!r} with conflict={conflict!r}: causal regions use "
            f"{LAST!r}; other rules are for eventual regions"
        )
    if consensus and conflict is not None:
        raise UsageError(
            f"cannot set conflict for region {name!r}: a protocol orders all changes, so there "
            "are no conflicts; omit the setting"
        )


def _check_learners(name: str, learners: int | None, protocol: Any, replicas: int) -> None:
    if learners and protocol != "raft":
        raise UsageError(f'cannot open region {name!r} with learners: they need protocol="raft"')
    if learners is not None:
        check_count("learners", learners, 0, max(replicas - 1, 0))


def _interval_microseconds(interval: float | None) -> int | None:
    from dsm_native._native.replication.anti_entropy import DEFAULT_INTERVAL_US
    from dsm_native._store.regions.replicated import interval_microseconds

    return DEFAULT_INTERVAL_US if interval is None else interval_microseconds(interval)


def _set_interval(region: ReplicatedRegion, interval_us: int | None, given: bool) -> None:
    from dsm_native._native.replication.anti_entropy import read_interval, set_interval

    set_interval(region, interval_us)
    if given and read_interval(region) != interval_us:
        raise refuse_setting(
            region._handle,
            f"region {region.name!r} exists with anti_entropy_interval="
            f"{region.anti_entropy_interval!r}, not {interval_us and interval_us / 1e6!r}",
        )


def _no_rounds_error(name: str) -> UsageError:
    return UsageError(
        f"cannot set anti_entropy_interval for region {name!r}, which is strong; it needs "
        f'consistency="eventual", "causal" or "sequential", or a protocol'
    )


def choose_nodes(handle: Handle, count: int | None) -> tuple[int, ...]:
    """Return a node for each replica, lowest ids first. Nodes repeat if there are too few."""
    remove_idle(handle)
    nodes = sorted(node for node, (state, *_) in node_table(handle).items() if state == "up")
    if count is None:
        count = min(DEFAULT_REPLICAS, len(nodes))
    check_count("replication_factor", count, 1, GROUP_SIZE_MAX)
    return tuple(nodes[slot % len(nodes)] for slot in range(count))
