"""Compare a small cluster with another version: `python -m benches.tools.small_cluster DIR`.

DIR is a checkout of that version, built in place. Each round starts a new process for each version,
and the two take turns at short steps. A ratio above 1 means that this checkout is slower or larger.
"""

import argparse
import compileall
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil

from benches.harness.machine import processor_ns
from benches.harness.rounds import ratio
from benches.harness.table import aligned

ROOT = Path(__file__).resolve().parents[2]
NODES, KEYS, TASKS, ITEMS = 2, 10_000, 300, 10_000
TURNS = 10  # per round and call
IDLE_S = 0.1
MIB = 1 << 20

Step = dict[str, float]  # figures by cost


def warm_ns(run: Callable[[], object], operations: int) -> float:
    """Return the time per operation of the second of two passes."""
    run()
    started = time.perf_counter_ns()
    run()
    return (time.perf_counter_ns() - started) / operations


def steps(checkout: Path) -> Iterator[Step]:
    """Measure one version. Only the children import the package."""
    os.chdir(checkout)
    sys.path.insert(0, str(checkout))
    import dsm_native

    if not Path(dsm_native.__file__).is_relative_to(checkout):
        raise SystemExit(f"{checkout} has no dsm_native; found {dsm_native.__file__} instead")
    yield {}  # neither version starts its cluster while the other one is still importing

    started = time.perf_counter()
    with dsm_native.Cluster(NODES) as cluster:
        cluster.submit(lambda: None).result()
        yield {"start and first task, ms": (time.perf_counter() - started) * 1e3}

        pids = [os.getpid(), *(node.pid for node in cluster.nodes)]
        owner, *nodes = [psutil.Process(pid).memory_full_info().uss / MIB for pid in pids]
        segments = Path("/dev/shm").glob(f"*{cluster.name}*")
        yield {
            "private memory of a node, MiB": max(nodes),
            "private memory of the owner, MiB": owner,
            "shared memory, MiB": sum(path.stat().st_blocks for path in segments) * 512 / MIB,
        }

        region, value = cluster.region("bench"), bytes(64)
        keys = [f"key-{number}" for number in range(KEYS)]
        calls = {
            "put": (lambda: [region.put(key, value) for key in keys], KEYS),
            "get": (lambda: [region.get(key) for key in keys], KEYS),
            "task": (lambda: [cluster.submit(abs, item).result() for item in range(TASKS)], TASKS),
            "item of a map": (lambda: list(cluster.map(abs, range(ITEMS))), ITEMS),
        }
        for name, (run, operations) in calls.items():
            for _ in range(TURNS):
                yield {f"{name}, ns": warm_ns(run, operations)}

        for _ in range(TURNS):
            used = processor_ns(pids)
            time.sleep(IDLE_S)
            yield {"idle CPU, ms per second": (processor_ns(pids) - used) / 1e6 / IDLE_S}


def serve(checkout: Path) -> None:
    """Answer each line of input with the next step. The last answer is null."""
    remaining = steps(checkout)
    for _ in sys.stdin:
        print(json.dumps(next(remaining, None)), flush=True)


def start_child(checkout: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", __spec__.name, "--child", str(checkout)],
        env=os.environ | {"PYTHONPATH": str(checkout)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    )


def next_step(child: subprocess.Popen[bytes]) -> Step | None:
    child.stdin.write(b"\n")
    if not (line := child.stdout.readline()):
        raise SystemExit(f"the measuring process exited with status {child.wait()}")
    return json.loads(line)


def compare(other: Path, rounds: int) -> None:
    for checkout in (ROOT, other):  # an installed package has its bytecode too
        compileall.compile_dir(checkout / "dsm_native", quiet=1)
    found: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for number in range(rounds):
        with ExitStack() as stack:
            turns = [*enumerate(stack.enter_context(start_child(one)) for one in (ROOT, other))]
            step: Step | None = {}
            while step is not None:
                for side, child in reversed(turns) if number % 2 else turns:
                    step = next_step(child)
                    for cost, figure in (step or {}).items():
                        found[cost][side].append(figure)
    rows = [("cost", "this checkout", other.name, "ratio", "quartiles")]
    for cost, sides in found.items():
        factor = ratio(*sides)
        medians = [f"{statistics.median(side):,.1f}" for side in sides]
        rows.append((cost, *medians, f"{factor.value:.2f}", f"{factor.low:.2f}-{factor.high:.2f}"))
    print(*aligned(rows), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checkout", type=Path, metavar="DIR")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.rounds < 2:
        parser.error("quartiles need at least 2 rounds")
    if asked.child:
        serve(asked.checkout.resolve())
    else:
        compare(asked.checkout.resolve(), asked.rounds)


if __name__ == "__main__":
    main()
