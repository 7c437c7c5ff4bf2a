"""Keeps `wait_async` from missing a write that its own process makes right after the call.

The wait reads the key's version in a thread, and a later write may reach etcd first. Before it
sends anything, such a writer therefore records etcd's revision as the start of those waits. No
thread waits for another one. Safe from any thread.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from dsm_native._etcd.gateway import Gateway
from dsm_native._etcd.keyspace import metadata_range, revision_of
from dsm_native._native.parsing import Duration


class WaitStarts:
    """The waits of one application that are reading their first version."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._waits: dict[object, tuple[str, list[int]]] = {}

    @contextlib.contextmanager
    def track(self, etcd_key: str) -> Iterator[list[int]]:
        """Yield a list whose first item, if any, is a revision before all writes of the block."""
        ticket, revisions = object(), list[int]()
        self._waits[ticket] = etcd_key, revisions
        try:
            yield revisions
        finally:
            del self._waits[ticket]

    def record(self, timeout: Duration | None) -> None:
        """Before a write, give a revision to each wait that has none."""
        if waits := [wait for wait in self._waits.copy().values() if not wait[1]]:
            reply = self._gateway.read("/v3/kv/range", metadata_range(waits[0][0]), timeout)
            for _, revisions in waits:
                revisions.append(revision_of(reply))

    def read_version(self, etcd_key: str, revision: int) -> int:
        """Return the version that a key had at a revision, or 0."""
        request = {**metadata_range(etcd_key), "revision": str(revision)}
        pairs = self._gateway.read("/v3/kv/range", request).get("kvs")
        return int(pairs[0]["mod_revision"]) if pairs else 0
