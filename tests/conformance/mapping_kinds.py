"""Every kind of region and cache, and the optional parts of the interface that each one has.

A new kind gets a row in `KINDS`, and then runs every test of this folder.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest


class Kind(NamedTuple):
    opener: str  # "region", "cache" or "etcd"
    settings: dict
    features: str


ATOMIC = "versions counters views"  # `versions` are conditional writes and `apply`
STRONG, CACHE = f"{ATOMIC} transactions", f"{ATOMIC} expiry cache"
MANUAL = {"write": "back", "flush_delay": 3600}  # so that entries stay unsaved

# A cache's setting `store=True` or `save=True` stands for a dict that the fixture creates.
KINDS = {
    "strong": Kind("region", {}, STRONG),
    "sequential": Kind("region", {"consistency": "sequential"}, STRONG),
    "causal": Kind("region", {"consistency": "causal"}, "counters views"),
    "eventual": Kind("region", {"consistency": "eventual"}, "counters views"),
    "siblings": Kind("region", {"consistency": "eventual", "conflict": "first_write_wins"}, ""),
    "raft": Kind("region", {"protocol": "raft"}, STRONG),
    "paxos": Kind("region", {"protocol": "paxos"}, STRONG),
    "two_phase_commit": Kind("region", {"protocol": "two_phase_commit"}, STRONG),
    "expiring": Kind("region", {"ttl": 3600}, CACHE),
    "bounded": Kind("region", {"max_bytes": "64M"}, CACHE),
    "cache": Kind("cache", {"maxsize": 10_000}, CACHE),
    "live": Kind("cache", {"live": True}, CACHE),
    "write_through": Kind("cache", {"store": True}, f"{ATOMIC} cache"),
    "write_back": Kind("cache", {"store": True, **MANUAL}, f"{ATOMIC} cache"),
    "write_through_only": Kind("cache", {"save": True}, CACHE),
    "write_back_only": Kind("cache", {"save": True, **MANUAL}, CACHE),
    "etcd": Kind("etcd", {}, "versions counters transactions expiry"),
    "etcd_sequential": Kind("etcd", {"consistency": "sequential"}, STRONG),
    "etcd_eventual": Kind("etcd", {"consistency": "eventual"}, STRONG),
}


def kinds_with(*features, without=None):
    """Run a test on the kinds that have all of these features."""
    names = [
        name
        for name, kind in KINDS.items()
        if {*features} <= {*kind.features.split()} and without not in kind.features.split()
    ]
    return pytest.mark.parametrize("kind", names)
