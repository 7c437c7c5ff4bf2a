"""The README's first program, as printed there, against the standard pool and a plain loop.

A time runs from the interpreter's start to its exit.
"""

import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benches import ROOT
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target

ROUNDS = 2
METHODS = ("fork", "forkserver", "spawn")
PEERS = {"loop": "a plain loop", "standard": "the standard pool"}
TARGETS = tuple(
    Target(f"readme_{method}_{peer}", f'time of `mp.Pool` with "{method}" / {label}', 1.0, None)
    for method in METHODS
    for peer, label in PEERS.items()
)
IMPORT = "import dsm_native.mp as mp"
GUARD = 'if __name__ == "__main__":\n'


def replace(source: str, old: str, new: str) -> str:
    assert old in source, f"the README's first program no longer contains {old!r}"
    return source.replace(old, new)


def list_variants(source: str) -> dict[str, str]:
    """Return the program as a plain loop, and with each pool under each start method."""
    loop = replace(replace(source, IMPORT, "import contextlib"), "pool.imap", "map")
    variants = {"loop": replace(loop, "mp.Pool", "contextlib.nullcontext")}
    for method in METHODS:
        ours = replace(source, GUARD, f"{GUARD}    mp.set_start_method({method!r})\n")
        variants[f"ours {method}"] = ours
        variants[f"standard {method}"] = replace(ours, IMPORT, "import multiprocessing as mp")
    return variants


def time_variants(variants: dict[str, str], rounds: int) -> dict[str, list[float]]:
    """Return the seconds of each variant in each round."""
    seconds: dict[str, list[float]] = {name: [] for name in variants}
    # The output goes to a file, because a pipe would also wait for the fork server's exit.
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as output:
        script = Path(folder, "program.py")
        for number in range(rounds):
            for name in reversed(variants) if number % 2 else variants:
                script.write_text(variants[name])
                start = time.perf_counter()
                subprocess.run([sys.executable, script], stdout=output, check=True)
                seconds[name].append(time.perf_counter() - start)
        output.seek(0)
        assert len(set(output)) == 1, "the results differ"
    return seconds


def measure(quick: bool) -> Findings:
    source = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)[0]
    if quick:
        source = replace(source, "range(60)", "range(2)")
    found = Findings()
    seconds = time_variants(list_variants(source), 1 if quick else ROUNDS)
    found.raw["readme_seconds"] = seconds
    for method in METHODS:
        for peer, variant in (("loop", "loop"), ("standard", f"standard {method}")):
            times = seconds[f"ours {method}"], seconds[variant]
            note = " against ".join(f"{statistics.median(each):.2f} s" for each in times)
            found.figures[f"readme_{method}_{peer}"] = ratio(*times, note)
    return found
