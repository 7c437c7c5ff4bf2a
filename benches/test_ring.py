"""Lookups on a consistent-hash ring beside uhashring, and planning the placement of stripes."""

import pytest
from ring import NODES, PLAN_NODES, PLAN_STRIPES, look_up_each

import dsm_native as dsm
from dsm_native._native.cluster.nodes import VIRTUAL_NODES, WEIGHT_ONE, plan_placement

GROUP = f"ring lookup, {len(NODES)} nodes"


@pytest.mark.benchmark(group=GROUP)
@pytest.mark.parametrize("kind", ["dsm_native", "uhashring"])
def test_ring_lookup(passes, population, kind):
    if kind == "dsm_native":
        look_up = dsm.HashRing(NODES).node_for
    else:
        look_up = pytest.importorskip("uhashring").HashRing(NODES).get_node
    passes(lambda: (look_up, population.texts), look_up_each, len(population.texts))


@pytest.mark.benchmark(group=GROUP)
def test_ring_lookup_many(passes, population):
    passes(lambda: (population.texts,), dsm.HashRing(NODES).node_for_many, len(population.texts))


@pytest.mark.benchmark(group=f"plan {PLAN_STRIPES:,} stripes on {PLAN_NODES} nodes")
@pytest.mark.parametrize("change", ["new cluster", "add a node", "remove a node"])
def test_planning(benchmark, change):
    def weigh(count: int) -> dict[int, int]:
        return dict.fromkeys(range(count), WEIGHT_ONE)

    sizes = (PLAN_STRIPES, 2, VIRTUAL_NODES)
    before = {"add a node": PLAN_NODES - 1, "remove a node": PLAN_NODES + 1}.get(change)
    current = before and plan_placement(weigh(before), *sizes)
    lists = benchmark.pedantic(plan_placement, (weigh(PLAN_NODES), *sizes, current), rounds=5)
    assert set(lists[::5]) == set(range(PLAN_NODES))
