"""The engine's Raft core with a key-value state machine, as a `Protocol` for the simulator.

A client sends a `Message` whose body starts with a request number of its choice:

- `open` (number,) starts a session. The index in the reply identifies the session.
- `put` (number, key, value, session, sequence) is applied once, however often it is sent.
  Session 0 means no session: every such put is applied.
- `get` (number, key) is a linearizable read.
- `transfer` (number, target) hands leadership to another voter.

The node answers with a `reply` whose body is (number, outcome, value, index). The outcome is `ok`
or `retry`. With `retry`, the value is the node to ask next, or None.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any, cast

from raft import (
    Raft,
    RaftApplied,
    RaftEntry,
    RaftMessage,
    RaftOutputs,
    RaftRead,
    RaftRefusedError,
)

from dsm_native.exceptions import UsageError
from dsm_native.testing.protocol import CLIENT, Message, Outputs


class RaftNode:
    """One node: the core, its state machine, and the requests that wait for an outcome."""

    def __init__(
        self,
        node: int,
        durable: Mapping[Hashable, Any],
        seed: int,
        now: int,
        *,
        voters: tuple[int, ...],
        snapshot_every: int = 0,
        **settings: Any,
    ) -> None:
        self.node = node
        self.values: dict[bytes, bytes] = {}
        self.done: dict[int, int] = {}
        """Session -> the sequence number of its last put."""
        self._snapshot_every = snapshot_every
        self._applied = 0
        self._snapshot_index = 0
        self._waiting: dict[int, tuple[int, int]] = {}
        """Log index -> (term, request number): answered when that index is applied."""
        self._reads: dict[int, tuple[int, bytes]] = {}
        self._read_count = (seed & 0xFFFFFFFF) << 32
        snapshot = durable.get("snapshot")
        if snapshot is not None:
            self._install(snapshot)
        self.raft = Raft(node, voters, seed=seed, durable=durable, now=now, **settings)
        self._unsent: Outputs | None = None
        """What starting asked for; it leaves with the first input's outputs."""
        self._unsent = self._carry(self.raft.started, now)

    def step(self, message: Any, now: int) -> Outputs:
        """A message from a peer, from the node itself, or from a client."""
        if type(message) is RaftMessage:
            return self._carry(self.raft.step(message, now), now)
        return self._request(message, now)

    def tick(self, now: int) -> Outputs:
        """Looks at the clock."""
        return self._carry(self.raft.tick(now), now)

    def _carry(self, outputs: RaftOutputs, now: int) -> Outputs:
        """Apply the committed entries, and add answers and snapshots to the core's outputs."""
        if not outputs.apply and self._unsent is None:
            # Most inputs: there is nothing to add, and both tuples have the same fields.
            return cast(Outputs, outputs)
        persist: tuple[Any, ...] = outputs.persist
        after: tuple[Any, ...] = outputs.send_after_persist
        applied = outputs.apply
        if applied:
            after += tuple(self._apply(applied))
            if self._snapshot_every and self._applied - self._snapshot_index > self._snapshot_every:
                state = (tuple(sorted(self.values.items())), tuple(sorted(self.done.items())))
                more = self.raft.take_snapshot(state, now, keep_entries=self._snapshot_every // 4)
                self._snapshot_index = self._applied
                persist += more.persist
        carried = Outputs(outputs.send_now, persist, after, applied)
        if self._unsent is not None:
            early, self._unsent = self._unsent, None
            carried = Outputs(*(a + b for a, b in zip(early, carried, strict=True)))
        return carried

    def _apply(self, applied: tuple[Any, ...]) -> list[Message]:
        replies: list[Message] = []
        for item in applied:
            if type(item) is RaftApplied:
                replies += self._apply_entry(item.entry)
            elif type(item) is RaftRead:
                replies += self._serve(item)
            else:
                self._install(item)
        return replies

    def _apply_entry(self, entry: RaftEntry) -> list[Message]:
        self._applied = entry.index
        if entry.kind == "command" and entry.payload:
            assignment, session, sequence = entry.payload.rsplit(b" ", 2)
            key, value = assignment.split(b"=", 1)
            if session == b"0" or int(sequence) > self.done.get(int(session), 0):
                self.done[int(session)] = int(sequence)
                self.values[key] = value
        term, number = self._waiting.pop(entry.index, (0, 0))
        if term == 0:
            return []
        outcome = "ok" if term == entry.term else "retry"
        return [self._reply(number, outcome, None, entry.index)]

    def _serve(self, read: RaftRead) -> list[Message]:
        number, key = self._reads.pop(read.context, (None, b""))
        if number is None:
            return []
        if read.index > self._applied:
            return [self._reply(number, "retry", None, read.index)]
        return [self._reply(number, "ok", self.values.get(key), self._applied)]

    def _install(self, snapshot: Any) -> None:
        self.values, self.done = map(dict, snapshot.state)
        self._applied = self._snapshot_index = snapshot.index
        self._waiting = {at: w for at, w in self._waiting.items() if at > snapshot.index}

    def _reply(self, number: int, outcome: str, value: Any, index: int) -> Message:
        return Message(self.node, CLIENT, "reply", (number, outcome, value, index))

    def _request(self, message: Message, now: int) -> Outputs:
        number, *arguments = message.body
        try:
            if message.kind == "get":
                outputs = self._get(number, arguments[0], now)
            elif message.kind == "transfer":
                outputs = self.raft.transfer(arguments[0], now)
            elif message.kind == "open":
                outputs = self._propose(number, b"", now)
            elif message.kind == "put":
                outputs = self._propose(number, b"%b=%b %d %d" % tuple(arguments), now)
            else:
                raise UsageError(
                    f"RaftNode cannot handle a {message.kind!r} message: its voters are fixed, "
                    "and it takes 'open', 'put', 'get' and 'transfer'"
                )
        except RaftRefusedError as refusal:
            return Outputs(send_now=(self._reply(number, "retry", refusal.leader, 0),))
        return self._carry(outputs, now)

    def _propose(self, number: int, payload: bytes, now: int) -> RaftOutputs:
        outputs = self.raft.propose([RaftEntry(payload=payload)], now)
        self._waiting[self.raft.last_index] = (self.raft.term, number)
        return outputs

    def _get(self, number: int, key: bytes, now: int) -> RaftOutputs:
        self._read_count += 1
        self._reads[self._read_count] = (number, key)
        return self.raft.read(self._read_count, now)
