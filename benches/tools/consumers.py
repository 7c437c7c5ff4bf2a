"""Run `tasks.pool_consumers` beside other builds: `python -m benches.tools.consumers PYTHON ...`.

Each PYTHON is an interpreter in which another version is installed. A cell gives the time, its
ratio to the standard library's, and the peak memory.
"""

import argparse
import statistics

from benches.tasks.pool_consumers import LABELS, ROUNDS, SIDES, SIZE, measure_way


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="*", metavar="PYTHON")
    parser.add_argument("--ways", nargs="+", choices=LABELS, default=LABELS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    sides = SIDES | {python: (python, "ours") for python in options.pythons}
    print("way", *sides, sep=" | ")
    for way in options.ways:
        raw = measure_way(way, sides, SIZE, options.rounds)
        medians = {side: statistics.median(times) for side, times in raw["seconds"].items()}
        cells = [
            f"{seconds:5.2f} s {seconds / medians['standard']:5.2f} × {peak:5.0f} MB"
            for seconds, (peak,) in zip(medians.values(), raw["peak_mb"].values(), strict=True)
        ]
        print(f"{way:20}", *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
