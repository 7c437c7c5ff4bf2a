"""Anti-entropy: the same difference repaired in a small and a large region, and the idle cost."""

import time
from collections.abc import Callable
from contextlib import ExitStack

import psutil

import dsm_native as dsm
from benches.harness.rounds import Findings, Measurement, ratio, spread
from benches.harness.targets import Target

DIFFERING = 2000
IDLE_INTERVAL_S = 1.0


def fill(cluster: dsm.Cluster, keys: int, interval: float | None) -> dsm.ReplicatedRegion:
    region = cluster.region("likes", consistency="eventual", anti_entropy_interval=interval)
    assert isinstance(region, dsm.ReplicatedRegion)
    region.at(0).update((f"k{number}", number) for number in range(keys))
    region.anti_entropy()
    return region


def repairing(cluster: dsm.Cluster, keys: int) -> Callable[[int], float]:
    """Return a function that makes one replica miss some updates, and times their repair in ms."""
    region = fill(cluster, keys, None)

    def repair(turn: int) -> float:
        cluster.faults.drop_updates(region, node=2, count=DIFFERING)
        numbers = range(turn * DIFFERING, (turn + 1) * DIFFERING)
        region.at(0).update({f"k{number % keys}": -turn for number in numbers})
        for node in region.members:
            region.at(node).catch_up()
        start = time.perf_counter()
        report = region.anti_entropy()
        elapsed = time.perf_counter() - start
        assert report.keys_repaired == DIFFERING, report
        return elapsed * 1e3

    return repair


def cpu_share(cluster: dsm.Cluster, seconds: float) -> float:
    """Return the percentage of one CPU that all nodes use while nothing is written."""
    processes = [psutil.Process(node.pid) for node in cluster.nodes]

    def used_ns() -> int:  # The scheduler's own count; `cpu_times` has steps of 10 ms.
        total = 0
        for process in processes:
            for thread in process.threads():
                with open(f"/proc/{process.pid}/task/{thread.id}/schedstat") as file:
                    total += int(file.read().split()[0])
        return total

    before = used_ns()
    time.sleep(seconds)
    return (used_ns() - before) / seconds / 1e7


def idle_cost(keys: int, seconds: float) -> Measurement:
    """Return the CPU use that rounds add. They run 10 times as often as by default, so that the
    run is short. The figure is not scaled back, because audits take a fixed share of the time."""
    shares = []
    for interval in (None, IDLE_INTERVAL_S):
        with dsm.Cluster(nodes=3) as cluster:
            fill(cluster, keys, interval)
            # The quietest window leaves out the work of nodes that are still starting.
            shares.append(min(cpu_share(cluster, seconds / 4) for _ in range(4)))
    added = max(shares[1] - shares[0], 0.0)
    return Measurement(added, added, added, 1, f"a round every {IDLE_INTERVAL_S} s")


def anti_entropy(keys: int, rounds: int, idle_s: float) -> Findings:
    """Measure with regions of `keys` and of a tenth as many keys."""
    with ExitStack() as stack:
        small, large = (
            repairing(stack.enter_context(dsm.Cluster(nodes=3, faults=True)), count)
            for count in (max(keys // 10, DIFFERING), keys)
        )
        turns = [(small(turn), large(turn)) for turn in range(rounds)]
    small_ms, large_ms = zip(*turns, strict=True)
    note = f"{keys:,} keys"
    figures = {
        "repair_scaling": ratio(large_ms, small_ms, note),
        "repair_time": spread(large_ms, note),
        "anti_entropy_idle": idle_cost(keys // 10, idle_s),
    }
    return Findings(figures, {"ms_repair": {"small": small_ms, "large": large_ms}})


TARGETS = (
    Target("repair_scaling", "repair of 2,000 keys among 1,000,000 / among 100,000", 2.0, None),
    Target("repair_time", "repair of 2,000 keys among 1,000,000", None, None, "ms"),
    Target("anti_entropy_idle", "CPU use of idle anti-entropy, share of one CPU", 0.5, None, "%"),
)


def measure(quick: bool) -> Findings:
    if quick:
        return anti_entropy(keys=4_000, rounds=2, idle_s=0.1)
    return anti_entropy(keys=1_000_000, rounds=5, idle_s=3.0)
