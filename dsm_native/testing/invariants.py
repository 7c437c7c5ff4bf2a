"""Invariants that must hold after every step of a simulation.

An invariant observes the protocol from outside. The simulation passes it each node's state and
outputs after each input. The invariant stores any state it needs and raises `InvariantError` at the
first step that violates it.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any, NoReturn

from dsm_native.exceptions import DSMError
from dsm_native.testing.protocol import Outputs, Protocol


class InvariantError(DSMError, AssertionError):
    """An invariant was violated. The message names both sides of the violated relation."""


class Invariant:
    """Base class of invariants. Override the hooks that you need.

    `checks` counts the conditions checked so far.
    """

    name = "invariant"
    part: int | None = None
    """The field of `Outputs` to observe.

    `stepped` is skipped if that field is empty. With None, it is called for every step that has
    outputs.
    """

    def __init__(self) -> None:
        self.checks = 0

    def started(
        self, node: int, protocol: Protocol, durable: Mapping[Hashable, Any], now: int
    ) -> None:
        """Called when a node starts or restarts from its durable state.

        Args:
            node: The node's id.
            protocol: Its new protocol object.
            durable: The state from which it starts.
            now: The true time in microseconds.
        """

    def stepped(self, node: int, protocol: Protocol, outputs: Outputs, now: int) -> None:
        """Called after a node has handled one input.

        Args:
            node: The node's id.
            protocol: Its protocol object.
            outputs: The outputs that the protocol returned.
            now: The true time in microseconds.
        """

    def crashed(self, node: int) -> None:
        """Called when a node crashes and loses the state that was not durable."""

    def require(self, holds: bool, message: str) -> None:
        """Check a condition and count it in `checks`.

        Args:
            holds: The condition.
            message: A description of the violation.

        Raises:
            InvariantError: If the condition is false. The message names the invariant.
        """
        self.checks += 1
        if not holds:
            self.fail(message)

    def fail(self, message: str) -> NoReturn:
        """Report a violation.

        Use this instead of `require` in frequent checks, to build the message only on failure. The
        caller then updates `checks` itself.

        Args:
            message: A description of the violation.

        Raises:
            InvariantError: Always.
        """
        raise InvariantError(f"{self.name}: {message}")
