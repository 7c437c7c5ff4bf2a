"""A seeded network that delays, drops, duplicates and reorders messages, and cuts links.

Each link (an ordered pair of nodes) has its own random stream. Removing a fault from a plan
therefore barely affects other links, which lets a failing run shrink. Reordering needs no setting,
because every message has its own delay.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from dsm_native.testing.protocol import AnyMessage


@dataclass(frozen=True, slots=True)
class Conditions:
    """Network conditions. Delays are in microseconds, and probabilities range from 0 to 1."""

    delay_us_min: int = 200
    delay_us_max: int = 2_000
    drop: float = 0.0
    duplicate: float = 0.0


class Network:
    """Decide the delay or loss of each message. The simulation holds the messages in flight."""

    def __init__(self, seed: int, conditions: Conditions) -> None:
        self.conditions = conditions
        self.dropped = 0
        self.duplicated = 0
        self._seed = seed
        self._links: dict[tuple[int, int], Random] = {}
        self._cuts: dict[tuple[int, int], int] = {}

    def cut(self, source: int, target: int) -> None:
        """Cut one direction of a link. Each cut needs its own `heal`."""
        self._cuts[source, target] = self._cuts.get((source, target), 0) + 1

    def heal(self, source: int, target: int) -> None:
        """Undo one `cut` of the same direction."""
        left = self._cuts.get((source, target), 0) - 1
        if left > 0:
            self._cuts[source, target] = left
        else:
            self._cuts.pop((source, target), None)

    def delays(self, message: AnyMessage) -> tuple[int, ...]:
        """Return the delay in microseconds of each delivery of a message: none, one or two."""
        link = (message.source, message.target)
        if self._cuts and link in self._cuts:
            self.dropped += 1
            return ()
        stream = self._links.get(link)
        if stream is None:
            stream = self._links[link] = Random(f"{self._seed}:{link[0]}:{link[1]}")
        conditions = self.conditions
        draw = stream.random
        if conditions.drop and draw() < conditions.drop:
            self.dropped += 1
            return ()
        least = conditions.delay_us_min
        width = conditions.delay_us_max - least + 1
        first = least + int(draw() * width)
        if conditions.duplicate and draw() < conditions.duplicate:
            self.duplicated += 1
            return (first, least + int(draw() * width))
        return (first,)
