"""The invariants of CASPaxos registers, and a client for them.

Each register holds a list of unique one-byte marks. An "append" adds one, and a "read" adds none.
Linearizability is then a prefix check at each reply: the result must extend every result that was
returned before the operation started.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from dsm_native.testing.invariants import Invariant
from dsm_native.testing.protocol import CLIENT, NOTHING, Message, Outputs, Protocol


class PromiseKept(Invariant):
    """An acceptor's durable promise never decreases."""

    name = "promise kept"

    def __init__(self) -> None:
        super().__init__()
        self._promised: dict[tuple[int, int], tuple[int, ...]] = {}

    def started(
        self, node: int, protocol: Protocol, durable: Mapping[Hashable, Any], now: int
    ) -> None:
        for known in [known for known in self._promised if known[0] == node]:
            del self._promised[known]
        for entry, state in durable.items():
            if isinstance(entry, tuple) and entry[0] == "acceptor":
                self._promised[node, entry[1]] = tuple(state[0])

    def stepped(self, node: int, protocol: Protocol, outputs: Outputs, now: int) -> None:
        for entry, state in outputs.persist:
            if not isinstance(entry, tuple) or entry[0] != "acceptor":
                continue
            promised, accepted, _ = state
            before = self._promised.get((node, entry[1]), (0, 0, 0))
            self.require(
                tuple(promised) >= before,
                f"acceptor {node} of key {entry[1]} went back from promise {before} to {promised}",
            )
            self.require(
                tuple(accepted) <= tuple(promised),
                f"acceptor {node} of key {entry[1]} accepted {accepted} above its promise "
                f"{promised}",
            )
            self._promised[node, entry[1]] = tuple(promised)


@dataclass
class _Operation:
    name: str
    key: int
    mark: int
    floor: bytes
    outcome: str = ""


class LinearizableLists(Invariant):
    """Each answer extends all answers given before its operation started; see the header.

    `begin` is called when a client sends an operation, `ended` when a node answers it.
    """

    name = "linearizable registers"

    def __init__(self) -> None:
        super().__init__()
        self.operations: dict[int, _Operation] = {}
        self._longest: dict[int, bytes] = {}

    def longest(self, key: int) -> bytes:
        """The longest list that any operation on a key has returned."""
        return self._longest.get(key, b"")

    def begin(self, request: int, name: str, key: int, mark: int) -> None:
        """A client sends an operation."""
        self.operations[request] = _Operation(name, key, mark, self._longest.get(key, b""))

    def stepped(self, node: int, protocol: Protocol, outputs: Outputs, now: int) -> None:
        message: Any
        for message in (*outputs.send_now, *outputs.send_after_persist):
            if message.target != CLIENT:
                continue
            request, _, value = message.body
            if request in self.operations:
                self._ended(request, message.kind, value or b"")

    def _ended(self, request: int, outcome: str, value: bytes) -> None:
        operation = self.operations[request]
        self.require(not operation.outcome, f"operation {request} was answered twice")
        operation.outcome = outcome
        if outcome == "done":
            self._read(request, operation, value)

    def _read(self, request: int, operation: _Operation, value: bytes) -> None:
        key = operation.key
        self.require(len(set(value)) == len(value), f"key {key} holds a mark twice: {value.hex()}")
        if operation.name == "append":
            self.require(
                value[-1:] == bytes([operation.mark]),
                f"append {request} of {operation.mark:02x} to key {key} ended as {value.hex()}",
            )
        self.require(
            value.startswith(operation.floor),
            f"operation {request} on key {key} returned {value.hex()} after "
            f"{operation.floor.hex()} had been returned",
        )
        longest = self._longest.get(key, b"")
        self.require(
            value.startswith(longest) or longest.startswith(value),
            f"operation {request} on key {key} returned {value.hex()}, beside {longest.hex()}",
        )
        if len(value) > len(longest):
            self._longest[key] = value


class RegisterClient:
    """Sends appends and reads to random nodes.

    Requests are calls into the node's own process, which no network repeats: set `inject` to the
    simulation's before the first tick.
    """

    inject: Callable[[Message], None]

    def __init__(
        self,
        seed: int,
        nodes: int,
        keys: int,
        moments: Sequence[int],
        lists: LinearizableLists,
    ) -> None:
        stream = Random(f"registers:{seed}")
        self.answers: list[Any] = []
        self._lists = lists
        self._due = []
        for request, moment in enumerate(sorted(moments)):
            if request > 255:
                raise ValueError("a mark is one byte, so a run has at most 256 operations")
            name = stream.choice(["append", "append", "read"])
            self._due.append(
                (moment, request, stream.randrange(nodes), name, stream.randrange(keys))
            )
        self._due.reverse()

    def step(self, message: Any, now: int) -> Outputs:
        """Takes an answer."""
        self.answers.append(message)
        return NOTHING

    def tick(self, now: int) -> Outputs:
        """Send the operations that are due."""
        while self._due and self._due[-1][0] <= now:
            _, request, node, name, key = self._due.pop()
            self._lists.begin(request, name, key, request)
            body = (request, key, name, (request,) if name == "append" else ())
            self.inject(Message(CLIENT, node, "change", body))
        return NOTHING


def append(value: bytes | None, mark: int) -> bytes:
    """The change function of "append". It raises if the list is full."""
    grown = (value or b"") + bytes([mark])
    if len(grown) > 120:
        raise ValueError("a list of 120 marks is full")
    return grown


def read(value: bytes | None) -> bytes | None:
    """The change function of "read"."""
    return value


CHANGES: dict[str, Callable[..., bytes | None]] = {"append": append, "read": read}
"""The change functions that these clients name."""
