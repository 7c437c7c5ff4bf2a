"""The cost of `HostsPool`'s batches on Dask: their rate, a short map, and callables with state.

Everything runs on this machine. The calls of the host with 16 nodes sleep, so they need no CPUs.
"""

import importlib.util
import itertools
import multiprocessing
import time
from functools import partial

from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks.hosts import start_dask, time_cpu
from dsm_native.scale import HostsPool

NODES, CALL_S = 16, 0.01
CALLABLES = {"method": "a method", "partial": "a partial of a dict"}
TARGETS = (
    Target("hosts_batch_rate", f"Batches per second for a host of {NODES} nodes", 12, 3, unit="/s"),
    Target(
        "hosts_busy_estimate",
        f"Estimated hosts of {NODES} nodes that one CPU of Dask's scheduler keeps busy",
        None,
        63,
        unit="hosts",
        at_least=True,
    ),
    Target(
        "hosts_short_map",
        "CPU time for HostsPool.map of 32 quick items on 2 hosts / Dask in 4 chunks",
        2,
        1.2,
    ),
    *(
        Target(
            f"hosts_{kind}", f"CPU time for HostsPool.imap with {text} / the standard pool", 2, 0.5
        )
        for kind, text in CALLABLES.items()
    ),
)


class Scaler:
    def __init__(self) -> None:
        self.factors = [2, 3]

    def apply(self, number: int) -> int:
        return number * self.factors[0]


def look_up(table: dict, number: int) -> int:
    return table[number % len(table)]


def count_batches(quick: bool) -> Findings:
    """Count the batches of a steady stream. A burst of single calls gives the cost of each."""

    def read_scheduler(dask_scheduler):
        return dask_scheduler.n_tasks, time.thread_time(), time.monotonic()

    nodes, found = 2 if quick else NODES, Findings()
    with (
        start_dask(hosts=1, threads=nodes) as (client, _, _),
        HostsPool(client, nodes=nodes, linger=0) as pool,
    ):
        results, readings = pool.imap(time.sleep, itertools.repeat(CALL_S)), []
        next(results)
        for seconds in (0.5, 1) if quick else (4, 6):
            end = time.monotonic() + seconds
            count = sum(
                1 for _ in itertools.takewhile(lambda _, at=end: time.monotonic() < at, results)
            )
            readings.append(client.run_on_scheduler(read_scheduler))
        pool.terminate()
        with HostsPool(client, nodes=nodes, linger=0) as other:
            other.apply(int)
            before = client.run_on_scheduler(read_scheduler)[1]
            calls = [other.apply_async(int) for _ in range(10 if quick else 300)]
            assert not any(call.get() for call in calls)
            each_s = (client.run_on_scheduler(read_scheduler)[1] - before) / len(calls)
    batches, _, elapsed_s = (last - first for first, last in zip(*readings, strict=True))
    found.raw["hosts_batch_rate"] = {
        "batches": [batches],
        "scheduler_cpu_s_per_batch": [each_s],
        "busy_share_of_nodes": [count * CALL_S / elapsed_s / nodes],
    }
    found.figures["hosts_batch_rate"] = ratio([batches], [elapsed_s])
    found.figures["hosts_busy_estimate"] = ratio([elapsed_s], [max(batches, 1) * each_s])
    return found


def compare(quick: bool) -> Findings:
    def run_chunk(chunk):
        return [abs(number) for number in chunk]

    def repeat(run):
        return [run() for _ in range(2 if quick else 10)]

    found, items = Findings(), range(500 if quick else 5000)
    calls = {"method": Scaler().apply, "partial": partial(look_up, dict.fromkeys(range(100), 1))}
    with (
        multiprocessing.get_context("fork").Pool(2) as standard,
        start_dask() as (client, _, wrap),
        HostsPool(client, nodes=1, linger=0) as pool,
    ):
        chunks = [range(at, at + 8) for at in range(0, 32, 8)]
        rows = {
            "hosts_short_map": (
                partial(repeat, lambda: pool.map(abs, range(32))),
                partial(repeat, lambda: [*itertools.chain(*wrap(run_chunk)(chunks))]),
            )
        }
        for kind, call in calls.items():
            rows[f"hosts_{kind}"] = [
                lambda one=one, call=call: list(one.imap(call, items)) for one in (pool, standard)
            ]
        for row, contenders in rows.items():
            taken: dict[str, list[int]] = {"ours": [], "peer": []}
            for number in range(-1, 1 if quick else 3):
                ours, peer = map(time_cpu, contenders)
                assert ours[1] == peer[1]
                if number >= 0:
                    taken["ours"].append(ours[0])
                    taken["peer"].append(peer[0])
            found.raw[row], found.figures[row] = taken, ratio(taken["ours"], taken["peer"])
    return found


def measure(quick: bool) -> Findings:
    found = Findings()
    if importlib.util.find_spec("distributed") is None:
        found.unmeasured |= {target.name: "distributed is not installed" for target in TARGETS}
    else:
        found.merge(count_batches(quick))
        found.merge(compare(quick))
    return found
