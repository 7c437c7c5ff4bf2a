"""Deadlines for values with a TTL.

etcd restarts every lease when it elects a leader, so a lease alone lets a value outlive its TTL.
The ID of a value's lease therefore carries the deadline, and any client that finds an overdue value
revokes its lease. Keys and values are unchanged, so clients that ignore the ID still read them.

    bits 62-33   the deadline, in seconds since EPOCH
    bits 32-24   random
    bits 23-0    a checksum of the other bits and the key, which other lease IDs fail

Time is taken from the Date header of etcd's replies, so a client's wrong clock expires nothing.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable
from email.utils import mktime_tz, parsedate_tz
from hashlib import blake2b
from typing import Any

from dsm_native._base.entropy import chance
from dsm_native._base.validation import check_seconds
from dsm_native._etcd.access import AccessDeniedError
from dsm_native._etcd.gateway import Gateway, GoneError, LeaseExistsError, seconds_left
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration

EPOCH = 1_735_689_600  # the start of 2025
DEADLINE_BITS, RANDOM_BITS, CHECKSUM_BITS = 30, 9, 24
ATTEMPTS = 4
Pair = dict[str, str]  # a key with its value and lease, as etcd returns it


def _append_checksum(head: int, etcd_key: str) -> int:
    digest = blake2b(f"{head} {etcd_key}".encode(), digest_size=CHECKSUM_BITS // 8).digest()
    return head << CHECKSUM_BITS | int.from_bytes(digest)


def read_deadline(pair: Pair) -> float:
    """Return the Unix time at which a value is overdue, or infinity if it has no deadline."""
    lease = int(pair.get("lease", 0))
    if lease <= 0 or _append_checksum(lease >> CHECKSUM_BITS, pair["key"]) != lease:
        return math.inf
    return EPOCH + (lease >> (RANDOM_BITS + CHECKSUM_BITS))


def read_clock(gateway: Gateway) -> float:
    """Return etcd's Unix time, up to a second too early, or 0 if etcd has not reported it."""
    date, received_at = gateway.date or ("", 0.0)
    parsed = parsedate_tz(date)
    return mktime_tz(parsed) + time.monotonic() - received_at if parsed else 0.0


def is_overdue(gateway: Gateway, pair: Pair) -> bool:
    """Return whether a value has outlived its TTL."""
    return "lease" in pair and read_deadline(pair) <= read_clock(gateway)


def grant_lease(gateway: Gateway, etcd_key: str, ttl: Duration, deadline: float) -> str:
    """Create the lease for one value and return its ID. An unused lease expires by itself."""
    seconds = math.ceil(min(check_seconds("ttl", ttl), 1e18))  # etcd reports its own limit
    for _ in range(ATTEMPTS):
        expires = math.ceil(read_clock(gateway) or time.time()) + seconds + 1
        if not 0 < expires - EPOCH < 1 << DEADLINE_BITS:
            break
        head = (expires - EPOCH) << RANDOM_BITS | chance.randrange(1 << RANDOM_BITS)
        lease = str(_append_checksum(head, etcd_key))
        try:
            gateway.read(
                "/v3/lease/grant", {"TTL": str(seconds), "ID": lease}, seconds_left(deadline)
            )
        except LeaseExistsError:
            pass
        else:
            # The estimate may be stale or from the local clock. The reply has the real time.
            if 0 < expires - seconds - read_clock(gateway) <= 3:
                return lease
    return str(gateway.read("/v3/lease/grant", {"TTL": str(seconds)}, seconds_left(deadline))["ID"])


def remove_overdue(
    gateway: Gateway, pairs: Iterable[Pair], timeout: Duration | None = None
) -> bool:
    """Revoke the leases of the overdue values, and return whether there were any."""
    leases = [pair["lease"] for pair in pairs if is_overdue(gateway, pair)]
    for lease in leases:
        # Another client may be faster, and a read-only user may not revoke.
        with contextlib.suppress(GoneError, AccessDeniedError):
            gateway.read("/v3/lease/revoke", {"ID": lease}, timeout)
    return bool(leases)


def _list_ranges(reply: dict[str, Any]) -> list[dict[str, Any]]:
    return [each["response_range"] for each in reply.get("responses", ())] or [reply]


def list_pairs(reply: dict[str, Any]) -> list[Pair]:
    """Return the pairs in the reply to a range request or to a transaction of range requests."""
    return [pair for each in _list_ranges(reply) for pair in each.get("kvs", ())]


def read_unexpired(
    gateway: Gateway, path: str, body: Any, timeout: Duration | None = None
) -> dict[str, Any]:
    """Send a read request. If it finds overdue values, remove them and read again."""
    reply = gateway.read(path, body, timeout)
    if remove_overdue(gateway, list_pairs(reply), timeout):
        reply = gateway.read(path, body, timeout)
        # They remain in a read of an earlier revision, and for a user who may not remove them.
        for each in _list_ranges(reply):
            each["kvs"] = [pair for pair in each.get("kvs", ()) if not is_overdue(gateway, pair)]
    return reply
