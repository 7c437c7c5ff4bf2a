"""The invariants of logged two-phase commit."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any

import two_phase_invariants

from dsm_native.testing.invariants import Invariant
from dsm_native.testing.protocol import CLIENT, Outputs, Protocol


class Atomicity(two_phase_invariants.Atomicity):
    """Atomicity among the participants and the client."""

    def stepped(self, node: int, protocol: Protocol, outputs: Outputs, now: int) -> None:
        # A coordinator's own outcome may be lost with its record. A participant's cannot, because
        # the decision was durable before it was sent.
        for role, transaction, outcome in outputs.apply:
            if role == "participant":
                self._record(transaction, outcome, f"participant {node}")


class NonBlocking(Invariant):
    """No participant stays prepared beyond `bound_us`, whichever nodes are dead or cut off."""

    name = "non-blocking"

    def __init__(self, bound_us: int) -> None:
        super().__init__()
        self.bound_us = bound_us
        self._nodes: dict[int, Any] = {}
        self._since: dict[tuple[int, int], int] = {}

    def started(
        self, node: int, protocol: Protocol, durable: Mapping[Hashable, Any], now: int
    ) -> None:
        self._nodes[node] = protocol
        for entry, value in durable.items():
            if isinstance(entry, tuple) and entry[0] == "participant" and value[0] == "prepared":
                self._since[node, entry[1]] = now

    def crashed(self, node: int) -> None:
        for entry in [entry for entry in self._since if entry[0] == node]:
            del self._since[entry]

    def stepped(self, node: int, protocol: Protocol, outputs: Outputs, now: int) -> None:
        if node == CLIENT:
            return
        entry: Any
        for entry, value in outputs.persist:
            role, transaction = entry
            if role == "participant" and value[0] == "prepared":
                self._since[node, transaction] = now
        for (holder, transaction), since in list(self._since.items()):
            if self._nodes[holder].participants[transaction].state != "prepared":
                del self._since[holder, transaction]
                continue
            self.require(
                now - since <= self.bound_us,
                f"participant {holder} has been prepared in transaction {transaction} for "
                f"{now - since} us, more than {self.bound_us} us",
            )
