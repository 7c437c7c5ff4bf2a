"""Whole scripts with `dsm_native.mp`, with the standard library and with mpire.

A time runs from the start of the interpreter to its exit, so it includes imports and the start of
each pool. All pools fork, and all contenders must print the same. Bytecode is cached, as it is in
an installed package. Separate runs measure the peak memory of all processes.
"""

import os
import subprocess
import sys
import tempfile
import textwrap
import time
from importlib.util import find_spec
from typing import NamedTuple

from benches.harness import peak_memory
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

HEADERS = {
    "ours": "import dsm_native.mp as mp; mp.set_start_method('fork'); Pool = mp.Pool",
    "standard": "import multiprocessing as mp; mp.set_start_method('fork'); Pool = mp.Pool",
    "mpire": "import functools, mpire; Pool = functools.partial(mpire.WorkerPool, keep_alive=True)",
}
PEERS = {"standard": "standard library", "mpire": "mpire"}
TIME_LIMIT_S = 300
FAR = 2  # mpire runs only once if it takes this many times as long as the standard library


class Script(NamedTuple):
    what: str
    must: float | None
    aim: float | None
    source: str
    has_mpire: bool = True


SCRIPTS = {
    "empty": Script("one trivial map", 1.25, 1.1, """
        with Pool(2) as pool:
            print(pool.map(abs, range(8)))"""),
    "table": Script("a large global dict and 3,000 calls", 1.3, 1, """
        TABLE = {str(number): number for number in range(size(300_000))}
        def find(number): return TABLE[str(number)]
        with Pool(2) as pool:
            pending = [pool.apply_async(find, (number,)) for number in range(size(3000))]
            print(sum(result.get() for result in pending))"""),
    "rows": Script("a map over 200,000 rows of a matrix", 0.6, 0.2, """
        import numpy
        def norm(row): return float(row @ row)
        with Pool(2) as pool:
            print(sum(pool.map(norm, numpy.ones((size(200_000), 16)))))""", False),
    "scalars": Script("a map over 200,000 numpy scalars", 0.6, 0.2, """
        import numpy
        def square(x): return x * x
        with Pool(2) as pool:
            print(sum(pool.map(square, list(numpy.linspace(0, 1, size(200_000))))))"""),
    "steps": Script("1,000 maps of 16 small arrays", 0.6, 0.3, """
        import numpy
        def score(point): return -point @ point
        points = list(numpy.ones((16, 5)))
        with Pool(2) as pool:
            print(sum(sum(pool.map(score, points)) for _ in range(size(1000))))"""),
    "pools": Script("a new pool for each of 40 steps", 1.5, 1, """
        for step in range(size(40)):
            with Pool(2) as pool:
                print(sum(pool.map(abs, range(100))))"""),
    "recycling": Script("100 calls with maxtasksperchild=1", 1.5, 1, """
        with Pool(2, maxtasksperchild=1) as pool:
            print(pool.map(abs, range(size(100)), 1))""", False),
    "sleepers": Script("32 workers that sleep for half a second", 1.3, 1.05, """
        import time
        with Pool(size(32)) as pool:
            print(len(pool.map(time.sleep, [0.05] * size(320), 1)))""", False),
    "uneven": Script("imap in which a few items are slow", 1.1, 1, """
        import time
        def work(number): return time.sleep(0.2) if number % 1500 == 100 else number
        with Pool(2) as pool:
            print(len(list(pool.imap(work, range(size(6000))))))"""),
    "futures": Script("an executor with 5,000 futures", 1, 0.3, """
        from concurrent import futures
        Executor = getattr(mp, "ProcessPoolExecutor", futures.ProcessPoolExecutor)
        with Executor(2) as executor:
            pending = [executor.submit(abs, number) for number in range(size(5000))]
            print(sum(future.result() for future in futures.as_completed(pending)))""", False),
}  # fmt: skip

TARGETS = tuple(
    Target(f"mp_script_{name}", f"script with {script.what} / standard", script.must, script.aim)
    for name, script in SCRIPTS.items()
) + tuple(
    Target(f"mp_memory_{name}", f"peak memory of script with {script.what} / standard", None, None)
    for name, script in SCRIPTS.items()
)
COMPARISONS = tuple(
    Comparison(f"`mp` script with {SCRIPTS[name].what}", f"mp_script_{name}", "ours", PEERS, 1)
    for name in ("empty", "rows", "steps", "pools")
)


def build_command(script: Script, name: str, is_small: bool) -> list[str]:
    size = "size = lambda full: 2" if is_small else "size = int"
    return [sys.executable, "-c", "\n".join([HEADERS[name], size, textwrap.dedent(script.source)])]


def time_script(
    script: Script, quick: bool, rounds: int, variables: dict
) -> dict[str, list[float]]:
    """Return the seconds of each contender. A first, small run fills the bytecode cache."""
    has_mpire = script.has_mpire and find_spec("mpire") and not quick
    names = list(HEADERS)[: 3 if has_mpire else 2]
    seconds = {name: [] for name in names}
    for number in range(0 if quick else -1, rounds):
        outputs = set()
        for name in names[:: -1 if number % 2 else 1]:
            command = build_command(script, name, quick or number < 0)
            start = time.perf_counter()
            outputs.add(subprocess.check_output(command, env=variables))
            if number >= 0:
                seconds[name].append(time.perf_counter() - start)
        assert len(outputs) == 1, outputs
        if number == 0 and has_mpire and seconds["mpire"][0] > FAR * seconds["standard"][0]:
            names.remove("mpire")
    return seconds


def measure(quick: bool) -> Findings:
    found = Findings()
    with tempfile.TemporaryDirectory() as cache:
        variables = {**os.environ, "PYTHONPYCACHEPREFIX": cache, "PYTHONDONTWRITEBYTECODE": ""}
        for name, script in SCRIPTS.items():
            seconds = time_script(script, quick, 2 if quick else 3, variables)
            found.raw[f"mp_script_{name}"] = seconds
            found.figures[f"mp_script_{name}"] = ratio(seconds["ours"], seconds["standard"])
            peaks = found.raw[f"mp_memory_{name}"] = {"ours": [], "standard": []}
            for side in [*peaks] * 2:
                command = build_command(script, side, quick)
                peaks[side].append(peak_memory.measure_command(command, variables))
            found.figures[f"mp_memory_{name}"] = peak_memory.compare(*peaks.values())
    return found
