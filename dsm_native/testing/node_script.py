"""Scenario commands that step the nodes of any protocol one message at a time.

Messages stay queued until they are delivered or dropped, a node's disk can be paused, and only
`wait` advances the time. Each command prints its effects.

    nodes COUNT [setting=value ...]   start nodes 0 .. COUNT-1
    wait US [N ...]                   advance the time, then tick these nodes (default: all)
    deliver [A->B ...]                deliver the queued messages and all that they cause
    step [A->B ...]                   deliver only the messages that are queued now
    repeat [A->B ...]                 deliver the queued messages, and leave them queued
    drop [A->B ...]                   drop the queued messages
    hold N        disk N              pause the node's writes; complete its pending writes
    crash N       restart N           lose the volatile state; start from the durable state

A subclass defines how to build a node, its client commands as `do_NAME` methods, and `state`.
Exceptions of the types in `refusals` are printed instead of raised.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, ClassVar

from dsm_native.testing.protocol import CLIENT, NOTHING, Message, Outputs

_DELIVERIES_MAX = 10_000


class NodeScript(ABC):
    """Runs command lines; `execute` returns the printed lines."""

    refusals: ClassVar[tuple[type[Exception], ...]] = ()

    def __init__(self) -> None:
        self.now = 0
        self.printed: list[str] = []
        self.nodes: dict[int, Any] = {}
        self.settings: dict[str, int] = {}
        self.disks: dict[int, dict[Any, Any]] = {}
        self._held: dict[int, list[Outputs] | None] = {}
        self._waiting: list[Any] = []
        self._starts = 0

    @abstractmethod
    def build(self, node: int, durable: dict[Any, Any], seed: int) -> Any:
        """Create a node of the protocol under test from its durable state.

        Args:
            node: The node's id.
            durable: The keys and values that the node has persisted.
            seed: The seed of this incarnation.

        Returns:
            The node's protocol object.
        """

    def started(self, protocol: Any) -> Outputs:
        """Return the outputs that a node produces when it starts."""
        return NOTHING

    def execute(self, line: str) -> list[str]:
        """Run one command line and return the lines that it prints.

        Raises:
            ValueError: If the command is unknown, or needs a node that is down.
        """
        self.printed = []
        name, *arguments = line.split()
        run = getattr(self, "do_" + name.replace("-", "_"), None)
        if run is None:
            raise ValueError(f"cannot run {line!r}: there is no command {name!r}")
        try:
            run(*arguments)
        except self.refusals as refusal:
            self.printed.append(f"refused: {refusal}")
        return self.printed

    def ask(self, node: str, kind: str, body: Any = None) -> None:
        """Deliver a client's message immediately.

        Args:
            node: The id of the receiving node, as written in the scenario.
            kind: The kind of the message.
            body: Its body.
        """
        message = Message(CLIENT, int(node), kind, body)
        self.take(int(node), self.living(int(node)).step(message, self.now))

    def do_nodes(self, count: str, *settings: str) -> None:
        """Start `count` nodes, with settings of the form `name=value`."""
        pairs = [setting.split("=") for setting in settings]
        self.settings = {name: int(value) for name, value in pairs}
        for node in range(int(count)):
            self.disks[node] = {}
            self.do_restart(str(node))

    def do_wait(self, passed_us: str, *nodes: str) -> None:
        """Advance the time by `passed_us`, and tick the given `nodes` or all of them."""
        self.now += int(passed_us)
        for node in map(int, nodes) if nodes else sorted(self.nodes):
            if self.nodes[node] is not None:
                self.take(node, self.nodes[node].tick(self.now))

    def do_deliver(self, *links: str) -> None:
        """Deliver the messages on the given `links`, or on all, until none is queued."""
        delivered = 0
        while moving := self._on(links):
            for message in moving:
                self._deliver(message)
            delivered += len(moving)
            if delivered > _DELIVERIES_MAX:
                raise RuntimeError(f"the nodes are still sending after {delivered} messages")

    def do_step(self, *links: str) -> None:
        """Deliver the messages that are now queued on the given `links`, or on all."""
        for message in self._on(links):
            self._deliver(message)

    def do_repeat(self, *links: str) -> None:
        """Deliver the messages on the given `links`, or on all, and leave them queued."""
        for message in self._on(links):
            self._waiting.append(message)
            self._deliver(message)

    def do_drop(self, *links: str) -> None:
        """Drop the messages on the given `links`, or on all."""
        for message in self._on(links):
            self._waiting.remove(message)
            self.printed.append(f"lost {self.show_message(message)}")

    def do_hold(self, node: str) -> None:
        """Pause the disk of `node`, so that its writes stay pending."""
        self._held[int(node)] = []

    def do_disk(self, node: str) -> None:
        """Complete the pending writes of `node`, and resume its disk."""
        held = self._held[int(node)] or []
        self._held[int(node)] = None
        for outputs in held:
            self._after_persist(int(node), outputs)

    def do_crash(self, node: str) -> None:
        """Crash `node`, which loses its volatile state and its pending writes."""
        self.nodes[int(node)] = None
        self._held[int(node)] = None
        self._waiting = [m for m in self._waiting if not m.source == m.target == int(node)]

    def do_restart(self, node: str) -> None:
        """Start `node` from its durable state."""
        number = int(node)
        self._starts += 1
        self._held[number] = None
        protocol = self.build(number, dict(self.disks[number]), self._starts)
        self.nodes[number] = protocol
        self.take(number, self.started(protocol))

    def take(self, node: int, outputs: Any) -> None:
        """Carry out a node's outputs."""
        self._send(outputs.send_now)
        held = self._held[node]
        if held is None:
            self._after_persist(node, outputs)
        elif outputs.persist or outputs.send_after_persist or outputs.apply:
            held.append(outputs)
            self.printed.append(f"  {node} waits for its disk")

    def living(self, node: int) -> Any:
        """Return the protocol object of a running node.

        Raises:
            ValueError: If the node is down.
        """
        if self.nodes[node] is None:
            raise ValueError(f"node {node} is down")
        return self.nodes[node]

    def _on(self, links: Iterable[str]) -> list[Any]:
        wanted = set(links)
        return [m for m in self._waiting if not wanted or f"{m.source}->{m.target}" in wanted]

    def _deliver(self, message: Any) -> None:
        self._waiting.remove(message)
        self.printed.append(self.show_message(message))
        protocol = self.nodes.get(message.target)
        if protocol is None:
            self.printed.append("  nobody there")
        else:
            self.take(message.target, protocol.step(message, self.now))

    def _send(self, messages: Iterable[Any]) -> None:
        for message in messages:
            if message.target == CLIENT:
                self.printed.append(f"  {self.show_message(message)}")
            else:
                self._waiting.append(message)

    def _after_persist(self, node: int, outputs: Any) -> None:
        disk = self.disks[node]
        for key, value in outputs.persist:
            if value is None:
                disk.pop(key, None)
                self.printed.append(f"  {node} deletes {self.show_key(key)}")
            else:
                disk[key] = value
                self.printed.append(f"  {node} writes {self.show_write(key, value)}")
        self._send(outputs.send_after_persist)
        self.printed += [f"  {node} applies {self.show(item)}" for item in outputs.apply]

    def show_message(self, message: Any) -> str:
        """Format a message as one short line."""
        return repr(message)

    def show_key(self, key: Any) -> str:
        """Format a written key as one short line."""
        return " ".join(map(str, key)) if isinstance(key, tuple) else str(key)

    def show_write(self, key: Any, value: Any) -> str:
        """Format a write as one short line."""
        return f"{self.show_key(key)}: {self.show(value)}"

    def show(self, value: Any) -> str:
        """Format a written or applied value as one short line."""
        if isinstance(value, tuple) and type(value) is not tuple:
            return ".".join(map(str, value))
        if isinstance(value, tuple):
            return " ".join(map(self.show, value))
        return value.decode() if isinstance(value, bytes) else str(value)
