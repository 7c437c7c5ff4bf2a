"""The cost of a read and of a write at each consistency level and with each protocol.

Every region has three replicas on three nodes. `benches.tools.publish` draws the result.
"""

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, one_round, ratio, spread
from benches.harness.targets import Target
from benches.harness.workload import Population, value_of
from benches.replication.replicas import getting, putting

KINDS = {
    "strong": "Strong (primary-backup)",
    "sequential": "Sequential",
    "causal": "Causal",
    "eventual": "Eventual",
    "raft": "Raft",
    "paxos": "Paxos",
    "two_phase_commit": "Two-phase commit",
}
PROTOCOLS = ("raft", "paxos", "two_phase_commit")
LOOPS = {"get": getting, "put": putting}

TARGETS = tuple(
    Target(f"cost_{kind}_{call}", f"{label}, {call} with 3 replicas", None, None, "µs")
    for kind, label in KINDS.items()
    for call in LOOPS
)


def measure(quick: bool) -> Findings:
    population, value = Population(200 if quick else 1_000), value_of()

    def prepare() -> tuple[list, bytes]:
        return population.fresh(population.shuffled()), value

    contenders = {}
    with dsm.Cluster(nodes=3, replication_factor=3) as cluster:
        for kind in KINDS:
            setting = "protocol" if kind in PROTOCOLS else "consistency"
            region = cluster.region(kind, **{setting: kind})
            region.put_many(dict.fromkeys(population.texts, value))
            for call, make_loop in LOOPS.items():
                loop = make_loop(region)
                contenders[f"cost_{kind}_{call}"] = one_round(prepare, loop, len(population.texts))
        taken = interleave(contenders, 3 if quick else 12)
    figures = {name: spread([ns / 1e3 for ns in taken[name]]) for name in contenders}
    factors = {
        label: {
            call: ratio(taken[f"cost_{kind}_{call}"], taken[f"cost_strong_{call}"]).value
            for call in LOOPS
        }
        for kind, label in KINDS.items()
        if kind != "strong"
    }
    return Findings(figures, raw={"ns_costs": taken, "levels": factors})
