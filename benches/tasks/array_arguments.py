"""A task with a 1 MiB array, against `ProcessPoolExecutor`. Each case runs in a new process.

The peer's cost depends on the program's history. It copies the array into blocks from malloc, which
returns blocks of that size to the kernel after each call. Once the program has freed a much larger
block, glibc raises its `mmap` threshold and retains them. Both states are measured: "fresh" has
done nothing else, and "seasoned" has freed 31 MiB. dsm_native reuses the same shared memory in
both. A bare copy is shown as the lower bound.
"""

import argparse
import json
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor

import numpy as np

import dsm_native as dsm
from benches.harness.rounds import Findings, interleave, one_round, ratio, spread
from benches.harness.targets import Target
from benches.harness.workload import anywhere

WORKERS = 2
CALLS = 5
ELEMENTS = 1 << 17  # float64: 1 MiB
SEASON_BYTES = 31 << 20  # the threshold grows to 32 MiB at most, and not by larger blocks
PROGRAMS = ("fresh", "seasoned")


def first_of(array: np.ndarray) -> float:
    return float(array[0])


def season(_: int) -> None:
    bytearray(SEASON_BYTES)


def large_arguments(rounds: int) -> Findings:
    """Both programs, and the floor."""
    found = Findings()
    for kind in PROGRAMS:
        command = [sys.executable, "-m", __name__, kind, str(rounds)]
        ran = subprocess.run(command, capture_output=True, text=True, check=True)
        taken = json.loads(ran.stdout)
        found.raw[f"ns_per_task_array_{kind}"] = taken
        ours, pool, copy = (spread(taken[name]).value / 1e3 for name in ("dsm", "pool", "copy"))
        note = f"ours {ours:.0f} µs, ProcessPoolExecutor {pool:.0f} µs, the bare copy {copy:.0f} µs"
        name = "task_array_pool" if kind == "fresh" else f"task_array_pool_{kind}"
        found.figures[name] = ratio(taken["pool"], taken["dsm"], note)
    return found


def time_calls(kind: str, rounds: int) -> dict[str, list]:
    """The program: ns per call, by contender."""
    room, target = np.ones(ELEMENTS + 512), np.ones(ELEMENTS)
    # The forking pool first, so that its workers are no copies of the other's threads.
    with ProcessPoolExecutor(WORKERS) as pool:
        if kind == "seasoned":
            season(0)
            list(pool.map(season, range(8 * WORKERS)))
        with dsm.Cluster(nodes=WORKERS) as cluster, cluster.executor() as ours:

            def asking(executor: object) -> object:
                def loop(array: np.ndarray, count: int) -> None:
                    for _ in range(count):
                        executor.submit(first_of, array).result()

                return one_round(arguments, loop, CALLS)

            def arguments() -> tuple:
                return anywhere(room, ELEMENTS), CALLS

            def copying(array: np.ndarray, count: int) -> None:
                for _ in range(count):
                    np.copyto(target, array)

            contenders = {
                "dsm": asking(ours),
                "pool": asking(pool),
                "copy": one_round(arguments, copying, CALLS),
            }
            return interleave(contenders, rounds)


TARGETS = (
    Target(
        "task_array_pool",
        "task with a 1 MiB array: ProcessPoolExecutor / dsm_native",
        30.0,
        60.0,
        at_least=True,
    ),
    Target(
        "task_array_pool_seasoned",
        "task with a 1 MiB array, after freeing 31 MiB: ProcessPoolExecutor / dsm_native",
        None,
        None,
        at_least=True,
    ),
)


def measure(quick: bool) -> Findings:
    return large_arguments(rounds=2 if quick else 12)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kind", choices=PROGRAMS)
    parser.add_argument("rounds", type=int)
    options = parser.parse_args()
    json.dump(time_calls(options.kind, options.rounds), sys.stdout)
