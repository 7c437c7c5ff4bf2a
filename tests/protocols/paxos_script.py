"""Scenario commands of CASPaxos, besides those of `NodeScript`.

nodes COUNT                     every node accepts and proposes
change N KEY NAME [TEXT]        set, append or read
state                           what acceptors hold; which registers are stable
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paxos_node import RegisterNode

from dsm_native.testing.node_script import NodeScript


def _append(value: bytes | None, text: bytes) -> bytes:
    return (value or b"") + text


_CHANGES: dict[str, Callable[..., bytes | None]] = {
    "set": lambda value, text: text,
    "append": _append,
    "read": lambda value: value,
}


class RegisterScript(NodeScript):
    """Resend after 100 us, backoff from 50 us, a change may take 1000 us."""

    def __init__(self) -> None:
        super().__init__()
        self._requests = 0

    def build(self, node: int, durable: dict[Any, Any], seed: int) -> RegisterNode:
        return RegisterNode(
            node, durable, seed, self.now, config=range(3), changes=_CHANGES,
            timeout_us=1_000, resend_us=100, backoff_us=50,
        )  # fmt: skip

    def do_change(self, node: str, key: str, name: str, *texts: str) -> None:
        self._requests += 1
        arguments = tuple(text.encode() for text in texts)
        self.ask(node, "change", (self._requests, int(key), name, arguments))

    def do_state(self) -> None:
        for node, protocol in sorted(self.nodes.items()):
            if protocol is None:
                self.printed.append(f"{node} is down")
                continue
            for key, acceptor in sorted(protocol.acceptors.items()):
                promised, accepted, value = acceptor.durable
                shown = "nothing" if value is None else value.decode()
                self.printed.append(
                    f"{node} k{key}: promised {self.show(promised)}, accepted"
                    f" {self.show(accepted)}, holds {shown}"
                )
            stable = [key for key, register in protocol.registers.items() if register.stable]
            self.printed += [f"{node} is stable at k{key}" for key in sorted(stable)]
