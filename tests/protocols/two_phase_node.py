"""A two-phase commit node, which is coordinator or participant of any number of transactions.

It implements the interface of `protocol.py` without durable state. Decisions are stored in `words`,
which all nodes share. `apply` holds (role, transaction, outcome).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, MutableMapping
from typing import Any

from two_phase import Coordinator, Options, Participant, TwoPhaseMessage

from dsm_native.testing.protocol import CLIENT, NOTHING, Outputs


class TwoPhaseNode:
    """A node that coordinates its clients' transactions and participates in the others.

    A client's message has kind "begin" and body (transaction, participants). The answer is
    "committed" or "aborted". `vote(transaction)` returns the application's vote: "yes", "no", or
    None for "not yet". `words` holds "none", "committed" or "aborted" for each started transaction,
    and the first write decides. A participant that has waited for `timeout_us` writes "aborted".
    """

    def __init__(
        self,
        node: int,
        durable: Mapping[Hashable, Any],
        seed: int,
        now: int,
        *,
        options: Options,
        vote: Callable[[int], str | None],
        words: MutableMapping[int, str],
        timeout_us: int,
    ) -> None:
        self.node = node
        self.options = options
        self.vote = vote
        self.words = words
        self.timeout_us = timeout_us
        self.coordinators: dict[int, Coordinator] = {}
        self.participants: dict[int, Participant] = {}
        self.since: dict[int, int] = {}

    def step(self, message: Any, now: int) -> Outputs:
        """Takes a message of a peer or a client."""
        if message.kind == "begin":
            return self._begin(*message.body, now)
        if message.kind == "acknowledge":
            return NOTHING
        if message.kind == "vote":
            coordinator = self.coordinators.get(message.transaction)
            if coordinator is None:  # it has died since: the word is all that is left of it
                return NOTHING
            return self._coordinate(coordinator, coordinator.receive(message))
        return self._take_part(message, now)

    def tick(self, now: int) -> Outputs:
        """Let the coordinator and the participants check their timers."""
        total = NOTHING
        for coordinator in self.coordinators.values():
            total = _joined(total, self._coordinate(coordinator, coordinator.tick(now)))
        for transaction, since in list(self.since.items()):
            if now - since >= self.timeout_us:
                held = "commit" if self._decide(transaction, "aborted") == "committed" else "abort"
                coordinator_node = self.participants[transaction].coordinator
                told = TwoPhaseMessage(coordinator_node, self.node, held, transaction)
                total = _joined(total, self._take_part(told, now))
        return total

    def _decide(self, transaction: int, wanted: str) -> str:
        if self.words[transaction] == "none":
            self.words[transaction] = wanted
        return self.words[transaction]

    def _begin(self, transaction: int, participants: Iterable[int], now: int) -> Outputs:
        if transaction in self.words:
            return NOTHING
        self.words[transaction] = "none"
        side = Coordinator(transaction, self.node, participants, self.options)
        self.coordinators[transaction] = side
        return self._coordinate(side, side.begin(now))

    def _coordinate(self, side: Coordinator, messages: tuple[Any, ...]) -> Outputs:
        if side.decide:
            messages += side.decided(self._decide(side.transaction, "committed"))
        if side.outcome == "none":
            return Outputs(send_now=messages)
        answer = TwoPhaseMessage(self.node, CLIENT, side.outcome, side.transaction)
        apply = (("coordinator", side.transaction, side.outcome),)
        return Outputs(send_now=(*messages, answer), apply=apply)

    def _take_part(self, message: TwoPhaseMessage, now: int) -> Outputs:
        transaction = message.transaction
        side = self.participants.get(transaction)
        if side is None:
            side = Participant(transaction, self.node, message.source)
            self.participants[transaction] = side
            self.since[transaction] = now
            if message.kind == "commit":
                side.recover()
        before = side.state
        messages = side.receive(message)
        vote = self.vote(transaction) if side.vote_wanted else None
        if vote is not None:
            messages += side.vote(vote)
        if side.state == before or side.state not in ("committed", "aborted"):
            return Outputs(send_now=messages)
        del self.since[transaction]
        return Outputs(send_now=messages, apply=(("participant", transaction, side.state),))


def _joined(first: Any, second: Any) -> Outputs:
    return Outputs(*[a + b for a, b in zip(first, second, strict=True)])
