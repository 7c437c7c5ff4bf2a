"""Fault plans as plain lists that can be printed, edited and shrunk.

`random_plan` generates a plan from a seed. A fault starts and ends at times given in true
microseconds. All faults end within the plan, so the protocol can be expected to recover afterward.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

KINDS = ("crash", "crash_writing", "partition", "one_way", "skew", "storm", "slow_disk")


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault in a plan. Its kind determines the meaning of `nodes` and `amount`.

    - `crash`: `nodes[0]` crashes during its first outputs after `begin_us`, at the fraction
      `amount` of their length. It restarts at `end_us`.
    - `crash_writing`: Like `crash`, but during the first outputs that contain a write.
    - `partition`: `nodes` are disconnected from all other nodes.
    - `one_way`: Messages from `nodes[0]` to `nodes[1]` are lost.
    - `skew`: The clock of `nodes[0]` runs fast by `amount` ppm.
    - `storm`: Messages are dropped and duplicated with probability `amount`.
    - `slow_disk`: The writes of `nodes[0]` take `amount` microseconds.
    """

    kind: str
    begin_us: int
    end_us: int
    nodes: tuple[int, ...] = ()
    amount: float = 0.0

    def __str__(self) -> str:
        nodes = "".join(f" {node}" for node in self.nodes)
        amount = f" {self.amount:g}" if self.amount else ""
        return f"{self.kind}{nodes}{amount} from {self.begin_us} to {self.end_us} us"


def _draw(stream: Random, kind: str, nodes: Sequence[int], begin: int, end: int) -> Fault:
    if kind == "partition":
        size = stream.randint(1, max(1, len(nodes) // 2))
        return Fault(kind, begin, end, tuple(sorted(stream.sample(list(nodes), size))))
    if kind == "one_way":
        return Fault(kind, begin, end, tuple(stream.sample(list(nodes), 2)))
    if kind == "storm":
        return Fault(kind, begin, end, (), round(stream.uniform(0.05, 0.4), 2))
    node = (stream.choice(list(nodes)),)
    if kind == "skew":
        return Fault(kind, begin, end, node, stream.randint(-20_000, 20_000))
    if kind == "slow_disk":
        return Fault(kind, begin, end, node, stream.randint(500, 15_000))
    return Fault(kind, begin, end, node, round(stream.random(), 3))


def random_plan(
    seed: int,
    nodes: Sequence[int],
    duration_us: int,
    *,
    kinds: Sequence[str] = KINDS,
    mean_gap_us: int = 120_000,
    length_us_max: int = 400_000,
) -> list[Fault]:
    """Generate a fault plan from a seed.

    Args:
        seed: The random seed.
        nodes: The ids of the nodes that faults may affect.
        duration_us: The length of the plan in microseconds.
        kinds: The kinds of faults to choose from.
        mean_gap_us: The mean time between faults.
        length_us_max: The maximum duration of one fault.

    Returns:
        The list of faults.
    """
    stream = Random(f"plan:{seed}")
    usable = [kind for kind in kinds if kind != "one_way" or len(nodes) > 1]
    plan: list[Fault] = []
    begin = int(stream.expovariate(1 / mean_gap_us))
    while usable and begin < duration_us:
        end = min(begin + stream.randint(1_000, length_us_max), duration_us)
        plan.append(_draw(stream, stream.choice(usable), nodes, begin, end))
        begin += 1 + int(stream.expovariate(1 / mean_gap_us))
    return plan
