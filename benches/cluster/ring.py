"""The consistent-hash ring: lookups beside uhashring, and the time to plan a large placement.

Both rings have the same nodes and 160 points per node, which is the default of each.
"""

import time
from collections.abc import Callable, Sequence

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, one_round, ratio, spread
from benches.harness.targets import Target
from benches.harness.workload import KEY_COUNT, Population
from dsm_native._native.cluster.nodes import VIRTUAL_NODES, WEIGHT_ONE, plan_placement

NODES = [f"node-{number}" for number in range(16)]
PLAN_STRIPES, PLAN_NODES = 65_536, 60


def look_up_each(look_up: Callable, keys: Sequence[str]) -> None:
    for key in keys:
        look_up(key)


def time_planning() -> float:
    """Milliseconds to plan two replicas of every stripe of a new cluster."""
    weights = dict.fromkeys(range(PLAN_NODES), WEIGHT_ONE)
    started = time.perf_counter()
    plan_placement(weights, PLAN_STRIPES, 2, VIRTUAL_NODES)
    return 1e3 * (time.perf_counter() - started)


def rings(keys: int, rounds: int) -> Findings:
    """All figures of the ring."""
    found = Findings()
    found.raw["ring_planning_ms"] = planning = [time_planning() for _ in range(min(rounds, 9))]
    found.figures["ring_planning"] = spread(planning, "2 replicas")
    try:
        import uhashring
    except ImportError:
        found.unmeasured["ring_lookup"] = "the package uhashring is not installed"
        return found
    population = Population(keys)

    def contender(look_up: Callable) -> Callable:
        return one_round(
            lambda: (look_up, population.fresh(population.shuffled())), look_up_each, keys
        )

    ours, theirs = dsm.HashRing(NODES).node_for, uhashring.HashRing(NODES).get_node
    taken = interleave({"dsm_native": contender(ours), "uhashring": contender(theirs)}, rounds)
    found.raw["ring_lookup_ns"] = taken
    note = f"{spread(taken['dsm_native']).value:.0f} ns per lookup, one call each"
    found.figures["ring_lookup"] = ratio(taken["uhashring"], taken["dsm_native"], note)
    return found


TARGETS = (
    Target("ring_lookup", "uhashring get_node / HashRing.node_for", 30.0, None, at_least=True),
    Target("ring_planning", "planning 65,536 stripes on 60 nodes", None, None, "ms"),
)


def measure(quick: bool) -> Findings:
    if quick:
        return rings(keys=2_000, rounds=4)
    return rings(keys=KEY_COUNT, rounds=9)
