"""The protocol interface: `(state, input, now) -> (state, outputs)`.

A protocol object holds one node's state, and a driver calls its `step` and `tick`. It reads no
clock, performs no I/O and takes randomness only from its seed. It returns all actions in an
`Outputs`. The same object runs in the simulator and over the real transport, and both treat the C
cores and Python classes alike.

A driver must carry out an `Outputs` in this order:

1. `send_now` may be sent immediately, before anything is durable.
2. `persist` is written in order. A crash may preserve any prefix and lose the rest.
3. `send_after_persist` is sent once `persist` is durable, for this and every earlier `Outputs`
   of the node. A node may send to itself, to learn through `step` that its state is durable.
4. `apply` is delivered to the application in order and is never undone.

Only this order is guaranteed. A disk may be slow, so `step` may be called again before earlier
outputs have been carried out.

Time is an integer count of microseconds on the node's own clock. It never decreases. The clocks of
two nodes may differ in offset and rate.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias
from typing import Protocol as _Structural

CLIENT = -1
"""The node id that stands for a client outside the cluster, as source or as target."""

Write: TypeAlias = tuple[Hashable, Any]
"""One durable write: a key and its new immutable value; the value `None` deletes the key."""


class AnyMessage(_Structural):
    """The message interface that the simulator requires. A core may use its own class.

    Messages are immutable, because the network may deliver one twice. Traces use `repr`, which must
    be one short line that is identical in two runs with the same seed.
    """

    @property
    def source(self) -> int: ...
    @property
    def target(self) -> int: ...
    @property
    def kind(self) -> str: ...


@dataclass(frozen=True, slots=True)
class Message:
    """A message for protocols that are written in Python.

    `source` and `target` are node ids (0, 1, 2, ... or `CLIENT`), `kind` is a short name such as
    `"prepare"`, `body` is any immutable value.
    """

    source: int
    target: int
    kind: str
    body: Any = None

    def __repr__(self) -> str:
        body = "" if self.body is None else f" {self.body!r}"
        return f"{self.source}->{self.target} {self.kind}{body}"


class Outputs(NamedTuple):
    """The actions that a protocol requests after one input.

    `send_now` may be sent immediately. `persist` is written in order, and a crash may preserve any
    prefix of it. `send_after_persist` is sent once these and all earlier writes of the node are
    durable. `apply` is then delivered to the application in order.
    """

    send_now: tuple[AnyMessage, ...] = ()
    persist: tuple[Write, ...] = ()
    send_after_persist: tuple[AnyMessage, ...] = ()
    apply: tuple[Any, ...] = ()


NOTHING = Outputs()
"""The outputs of an input that has no external effect."""


class Protocol(_Structural):
    """One node's protocol state, which a driver advances with `step` and `tick`."""

    def step(self, message: Any, now: int) -> Outputs:
        """Handle one message from a peer, a client or this node, and return the actions.

        Args:
            message: The message.
            now: The node's local time in microseconds.
        """
        ...

    def tick(self, now: int) -> Outputs:
        """Handle the passage of time and return the actions. No call interval is guaranteed.

        Args:
            now: The node's local time in microseconds.
        """
        ...


Factory: TypeAlias = Callable[[int, Mapping[Hashable, Any], int, int], Protocol]
"""`factory(node, durable, seed, now)` builds a node at its first start and at each restart.

`durable` maps the keys that earlier incarnations persisted to their values, in order of first
write. It is empty at the first start, and the factory must not retain or modify it. `seed` differs
between incarnations and is the protocol's only source of randomness.
"""
