"""Scenario commands of two-phase commit, besides those of `NodeScript`.

begin N TRANSACTION PARTICIPANT ...    a client begins a transaction at node N
votes N TRANSACTION VOTE               what node N will say: yes (the default) or no
state                                  what is decided; where every side of a transaction stands
"""

from __future__ import annotations

from typing import Any

from two_phase import Options
from two_phase_node import TwoPhaseNode

from dsm_native.testing.node_script import NodeScript


class TwoPhaseScript(NodeScript):
    """Timeouts are 100 us for votes, 30 us for resending, and 50 us for a participant."""

    def __init__(self) -> None:
        super().__init__()
        self._votes: dict[tuple[int, int], str] = {}
        self._words: dict[int, str] = {}

    def build(self, node: int, durable: dict[Any, Any], seed: int) -> TwoPhaseNode:
        return TwoPhaseNode(
            node, durable, seed, self.now, options=Options(vote_timeout_us=100, resend_us=30),
            vote=lambda transaction: self._votes.get((node, transaction), "yes"),
            words=self._words, timeout_us=50,
        )  # fmt: skip

    def do_begin(self, node: str, transaction: str, *participants: str) -> None:
        self.ask(node, "begin", (int(transaction), tuple(map(int, participants))))

    def do_votes(self, node: str, transaction: str, vote: str) -> None:
        self._votes[int(node), int(transaction)] = vote

    def do_state(self) -> None:
        self.printed += [f"t{number} is decided: {word}" for number, word in self._words.items()]
        for node, protocol in sorted(self.nodes.items()):
            if protocol is None:
                self.printed.append(f"{node} is down")
                continue
            for number, side in sorted(protocol.coordinators.items()):
                self.printed.append(f"{node} coordinates t{number}: {side.state}, {side.decision}")
            for number, side in sorted(protocol.participants.items()):
                self.printed.append(f"{node} takes part in t{number}: {side.state}")
