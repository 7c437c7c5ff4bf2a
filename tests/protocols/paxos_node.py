"""Nodes of the engine's CASPaxos core: acceptors and proposers of any number of registers.

They speak the interface of `protocol.py`. Durable: ("acceptor", key) holds (promised, accepted,
value), "identity" holds (counter, incarnation).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias

from paxos import Acceptor, Identity, Options, PaxosMessage, Register

from dsm_native.testing.protocol import CLIENT, NOTHING, Outputs, Write

_Sent: TypeAlias = tuple[tuple[PaxosMessage, ...], tuple[PaxosMessage, ...]]
_Request: TypeAlias = tuple[Any, str, tuple[Any, ...]]


class ClientMessage(NamedTuple):
    """A message from a node to a client."""

    source: int
    target: int
    kind: str
    body: Any

    def __repr__(self) -> str:
        return f"{self.source}->{self.target} {self.kind} {self.body!r}"


class RegisterNode:
    """Acceptor and proposer of registers.

    A client's message has kind "change" and body (request, key, name, arguments); `changes[name]`
    is called as (value, *arguments) and returns the new value (those named in `repeatable` may be
    applied twice). Each is answered once, by "done", "refused" or "unknown" with body (request,
    key, value). `config` lists the acceptors.
    """

    def __init__(
        self,
        node: int,
        durable: Mapping[Any, Any],
        seed: int,
        now: int,
        *,
        config: Iterable[int],
        changes: Mapping[str, Callable[..., bytes | None]],
        repeatable: Iterable[str] = ("read",),
        timeout_us: int = 2_000_000,
        **options: int,
    ) -> None:
        counter, incarnation = durable.get("identity", (0, 0))
        self.node = node
        self.seed = seed
        self.options = options
        self.identity = Identity(node, incarnation + 1, counter)
        self.acceptors = {
            entry[1]: Acceptor(node, state)
            for entry, state in durable.items()
            if entry[0] == "acceptor"
        }
        # No ballot may leave before the incarnation in it is durable.
        self.owed: tuple[Write, ...] = (("identity", self.identity.durable),)
        self.config = tuple(config)
        self.changes = changes
        self.repeatable = frozenset(repeatable)
        self.timeout_us = timeout_us
        self.registers: dict[int, Register] = {}
        self.queues: dict[int, deque[_Request]] = {}
        self.running: dict[int, _Request] = {}

    def step(self, message: Any, now: int) -> Outputs:
        """Takes a message of a peer or a client."""
        outputs = NOTHING
        if message.kind == "change":
            request, key, name, arguments = message.body
            self.queues.setdefault(key, deque()).append((request, name, arguments))
            outputs = self._pull(key, now)
        elif message.kind in ("prepare", "accept"):
            outputs = self._accept(message)
        elif message.key in self.registers:
            register = self.registers[message.key]
            outputs = self._drive(message.key, register, register.receive(message, now), now)
        return self._paid(outputs)

    def tick(self, now: int) -> Outputs:
        """Looks at the clock for every key."""
        outputs = NOTHING
        for key, register in tuple(self.registers.items()):
            outputs = _joined(outputs, self._drive(key, register, register.tick(now), now))
        return self._paid(outputs)

    def _accept(self, message: PaxosMessage) -> Outputs:
        """Hand a message to the acceptor of its key."""
        acceptor = self.acceptors.setdefault(message.key, Acceptor(self.node))
        now_messages, later = acceptor.receive(message)
        persist: tuple[Write, ...] = ()
        if acceptor.persist:
            persist = ((("acceptor", message.key), acceptor.durable),)
        return Outputs(now_messages, persist, later, ())

    def _paid(self, outputs: Outputs) -> Outputs:
        owed, self.owed = self.owed, ()
        return outputs._replace(persist=owed + outputs.persist)

    def _pull(self, key: int, now: int) -> Outputs:
        """Start the next queued change of a key, unless one is running."""
        queue = self.queues.get(key)
        if not queue or key in self.running:
            return NOTHING
        if key not in self.registers:
            seed = self.seed ^ (key + 1) * 0x9E3779B97F4A7C15
            self.registers[key] = Register(
                key, self.config, self.identity, Options(seed=seed, **self.options)
            )
        register = self.registers[key]
        request = self.running[key] = queue.popleft()
        sent = register.begin(now, now + self.timeout_us, request[1] in self.repeatable)
        return self._drive(key, register, sent, now)

    def _drive(self, key: int, register: Register, sent: _Sent, now: int) -> Outputs:
        now_messages, later = sent
        outputs = Outputs(now_messages, (), later, ())
        if register.change_wanted:
            request, name, arguments = self.running[key]
            changed = self.changes[name](register.value, *arguments)
            more = register.change(changed, now)
            outputs = _joined(outputs, self._drive(key, register, more, now))
        elif register.outcome != "none":
            request, name, arguments = self.running.pop(key)
            value = register.value if register.outcome == "done" else None
            reply = ClientMessage(self.node, CLIENT, register.outcome, (request, key, value))
            outputs = _joined(outputs, Outputs((reply,), (), (), ()))
            outputs = _joined(outputs, self._pull(key, now))
        return outputs


def _joined(first: Outputs, second: Outputs) -> Outputs:
    return Outputs(*[a + b for a, b in zip(first, second, strict=True)])
