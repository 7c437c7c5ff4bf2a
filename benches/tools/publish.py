"""Write the benchmark results into the README and docs/performance.md.

Each document has marked blocks:

    <!-- figures:headline -->
    <!-- /figures -->

This script fills them from `benches/results/figures.json`, so no measurement is typed by hand.
`--run FOLDER` first takes the results of a run into that file, and draws the charts. It refuses a
quick run. `--print` shows the blocks and writes nothing.
"""

import argparse
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from benches import RESULTS, ROOT
from benches.harness import machine, plot
from benches.harness.figures import PUBLISHED_PARTS, merge_run, read_figures, write_figures
from benches.harness.results import read_results
from benches.harness.targets import two_digits
from benches.programs import maps
from benches.tables import programs as tables

DOCUMENTS = ("README.md", "docs/performance.md")
MARKED_BLOCK = re.compile(r"(<!-- figures:(\w+) -->\n).*?(<!-- /figures -->)", re.DOTALL)
NOT_MEASURED = "Not measured.\n"
GROUPS = {  # the part of each table of programs, and its programs unless it has all
    "numeric": ("programs.numeric", None),
    "repeating": ("programs.maps", {f"maps_{name}" for name in maps.REPEATING}),
    "uneven": ("programs.maps", {f"maps_{name}" for name in maps.UNEVEN}),
    "futures": ("programs.futures", None),
    "published": ("programs.published", None),
    "managers": ("sync.mp_lifetimes", None),
    "frozen": ("programs.frozen", None),
    "training": ("programs.examples", {"train_images"}),
    "video": ("programs.examples", {"track_video"}),
    **{name: ("tables.programs", {f"table_{name}"}) for name in tables.PROGRAMS},
}
TABLE_PEERS = {"duckdb": "DuckDB", "polars": "polars", "standard": "The standard library"}
HEADLINE_PROGRAMS = (
    ("Counting word pairs", "pairs", "ours / duckdb", "DuckDB"),
    ("Summing by id", "sums", "ours / polars", "polars"),
    ("A breadth-first search", "search", "ours / standard", "The standard library"),
    ("Numeric programs", "numeric", "fork / joblib", "joblib"),
    ("Maps that repeat a large input", "repeating", "fork / joblib", "joblib"),
    ("Unchanged packages from PyPI", "published", "ours / standard", "The standard library"),
    ("A training loop on images", "training", "ours / standard", "PyTorch's loader"),
    ("A video job", "video", "ours / standard", "The standard library"),
)
HEADLINE_CALLS = (
    "`get` of 64 bytes",
    "`put` of 64 bytes, two replicas",
    "Named lock, `with` block",
    "Named lock, `acquire` and `release`",
)
Column = Callable[[dict], str]


def format_table(heading: Iterable[str], lines: list[tuple[str, ...]]) -> str:
    """Return a Markdown table."""
    heading = tuple(heading)
    table = [heading, ("---",) * len(heading), *lines]
    return "".join(f"| {' | '.join(line)} |\n" for line in table) if lines else NOT_MEASURED


def format_factor(value: float) -> str:
    """Return two decimals near 1, where two digits would hide a difference of 5%."""
    return f"{value:.2f}" if 0.1 <= value < 2 else two_digits(value)


def format_ratio(figure: dict) -> str:
    """Return a ratio with its range if that includes 1, and otherwise in bold if it is a loss."""
    text = format_factor(figure["ratio"])
    if figure["low"] <= 1 <= figure["high"]:
        return f"{text} ({format_factor(figure['low'])}–{format_factor(figure['high'])})"
    return f"**{text}**" if round(figure["ratio"], 2) > 1 else text


def format_time(seconds: float) -> str:
    """Return two significant digits in the largest unit that gives at least 1, or in µs."""
    seconds = float(f"{seconds:.1e}")
    if seconds >= 1:
        return f"{two_digits(seconds)} s"
    return (
        f"{two_digits(seconds * 1e3)} ms" if seconds >= 1e-3 else f"{two_digits(seconds * 1e6)} µs"
    )


def show_time(side: str) -> Column:
    return lambda program: f"{two_digits(program['time'][side])} s"


def show_costs(side: str) -> Column:
    def format_costs(program: dict) -> str:
        if side in program["stopped"]:
            return f"over {two_digits(program['stopped'][side])} s"
        return f"{show_time(side)(program)}, {two_digits(program['memory'][side])} MB"

    return format_costs


def show_ratio(cost: str, sides: str) -> Column:
    return lambda program: format_ratio(program[cost][sides])


def list_programs(figures: dict, *groups: str) -> list[dict]:
    """Return the measured programs of these groups."""
    return [
        program
        for part, names in map(GROUPS.get, groups)
        for name, program in figures["parts"].get(part, {}).get("programs", {}).items()
        if "missing" not in program and (names is None or name in names)
    ]


def format_programs(groups: list[str], columns: dict[str, Column], figures: dict) -> str:
    lines = [
        (program["label"], *(show(program) for show in columns.values()))
        for program in list_programs(figures, *groups)
    ]
    return format_table(("Program", *columns), lines)


def format_tables(figures: dict) -> str:
    """Return the programs on a hash table, each beside its fastest peer."""
    lines = []
    for program in list_programs(figures, *tables.PROGRAMS):
        peer = min(TABLE_PEERS.keys() & program["time"].keys(), key=program["time"].get)
        costs = show_costs("ours")(program), f"{TABLE_PEERS[peer]}: {show_costs(peer)(program)}"
        ratios = (show_ratio(cost, f"ours / {peer}")(program) for cost in ("time", "memory"))
        lines.append((program["label"], *costs, *ratios))
    return format_table(("Program", "Ours", "Fastest peer", "Time", "Memory"), lines)


def list_joblib_columns(side: str, title: str) -> dict[str, Column]:
    """Return the columns of a table against joblib, with one more peer."""
    peers = {"fork": "`mp.Pool`", "joblib": "joblib", "standard": "Standard", side: title}
    return {heading: show_costs(peer) for peer, heading in peers.items()} | {
        "Time": show_ratio("time", "fork / joblib"),
        "Memory": show_ratio("memory", "fork / joblib"),
        'Time, "forkserver"': show_ratio("time", "forkserver / joblib"),
    }


UNEVEN_SIDES = {"fork": "`mp.Pool`", "joblib": "joblib", "standard": "Standard", "mpire": "mpire"}
UNEVEN_COLUMNS = {heading: show_time(side) for side, heading in UNEVEN_SIDES.items()} | {
    "`mp.Pool` / ideal": show_ratio("time", "fork / ideal")
}
STANDARD_COLUMNS = {
    "Standard": show_costs("standard"),
    "Time": show_ratio("time", "ours / standard"),
    "Memory": show_ratio("memory", "ours / standard"),
}


def list_calls(figures: dict, *subjects: str) -> list[dict]:
    """Return the measured comparisons of these subjects, or of all, from our best to our worst."""
    rows = [
        row
        for name, part in figures["parts"].items()
        for row in part["comparisons"]
        if "ratio" in row and (not subjects or name.partition(".")[0] in subjects)
    ]
    return sorted(rows, key=lambda row: row["ratio"])


def format_calls(subjects: list[str], figures: dict) -> str:
    lines = [
        (row["what"], format_time(row["ours_s"]), row["peer"], format_ratio(row))
        for row in list_calls(figures, *subjects)
    ]
    return format_table(("Workload", "Ours", "Peer", "Ratio"), lines)


def format_range(programs: list[dict], cost: str, sides: str) -> str:
    """Return the span of the programs' ratios. An undecided one counts with its whole range."""
    ratios = [
        figure[end]
        for figure in (program[cost][sides] for program in programs)
        for end in (("low", "high") if figure["low"] <= 1 <= figure["high"] else ("ratio",))
    ]
    return " to ".join(dict.fromkeys(map(format_factor, (min(ratios), max(ratios)))))


def format_headline(figures: dict) -> str:
    """Return the README's figures, which repeat those of the other tables."""
    lines = [
        (what, peer, *(format_range(programs, cost, sides) for cost in ("time", "memory")))
        for what, group, sides, peer in HEADLINE_PROGRAMS
        if (programs := list_programs(figures, group))
    ]
    lines += [
        (row["what"], row["peer"], format_ratio(row), "–")
        for row in list_calls(figures)
        if row["what"] in HEADLINE_CALLS
    ]
    if not lines:
        return NOT_MEASURED
    host = figures["machine"]
    return (
        f"{format_table(('Workload', 'Peer', 'Time', 'Peak memory'), lines)}\n"
        "Each figure is ours divided by the peer's, so lower is better. "
        f"`make bench` measured them on {host['cpu']} with {host['cpus']} CPUs.\n"
    )


def format_machine(figures: dict) -> str:
    """Return the machine, and whatever the run has not measured."""
    if not figures["parts"]:
        return NOT_MEASURED
    notes = [f"Measured separately: {note}." for note in figures["again"]]
    for name in PUBLISHED_PARTS:
        if not (part := figures["parts"].get(name)):
            notes.append(f"`{name}` has not run.")
            continue
        if part["version"] != figures["machine"]["packages"]["dsm_native"]:
            notes.append(f"`{name}` measured version {part['version']}.")
        if part["error"]:
            notes.append(f"`{name}` {part['error']}.")
        notes += [
            f"Not measured: {row.get('what') or row['label']} ({row['missing']})."
            for row in (*part["comparisons"], *part["programs"].values())
            if "missing" in row
        ]
    return " ".join([f"Run: {machine.one_line(figures['machine'])}.", *notes]) + "\n"


def get_levels(figures: dict) -> dict[str, dict[str, float]]:
    return figures["parts"].get("replication.costs", {}).get("levels", {})


BLOCKS: dict[str, Callable[[dict], str]] = {
    "headline": format_headline,
    "machine": format_machine,
    "tables": format_tables,
    "numeric": partial(format_programs, ["numeric"], list_joblib_columns("limited", "Limited")),
    "repeating": partial(format_programs, ["repeating"], list_joblib_columns("mpire", "mpire")),
    "uneven": partial(format_programs, ["uneven"], UNEVEN_COLUMNS),
    "standard": partial(format_programs, ["futures", "published", "managers"], STANDARD_COLUMNS),
    "examples": partial(format_programs, ["training", "video"], STANDARD_COLUMNS),
    "frozen": partial(format_programs, ["frozen"], STANDARD_COLUMNS),
    "state": partial(format_calls, ["regions", "caches", "sync", "arrays"]),
    "tasks": partial(format_calls, ["tasks"]),
}


def fill_blocks(text: str, figures: dict) -> str:
    """Return the document with every marked block regenerated. An unknown block is an error."""
    return MARKED_BLOCK.sub(lambda found: found[1] + BLOCKS[found[2]](figures) + found[3], text)


def draw_charts(figures: dict) -> None:
    cpus, programs = figures["machine"]["cpus"], list_programs(figures, "numeric", "repeating")
    plot.draw_programs(programs, cpus, RESULTS / "programs.png")
    plot.draw_levels(get_levels(figures), cpus, RESULTS / "costs.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--run", type=Path, metavar="FOLDER", help="the output of a run")
    parser.add_argument("--print", action="store_true", help="show the blocks, write nothing")
    options = parser.parse_args()
    figures = read_figures()
    if options.run:
        if not (path := options.run / "latest.json").exists():
            sys.exit(f"{path} does not exist: run `python -m benches` first")
        run = read_results(path)
        if run["quick"] and not options.print:
            sys.exit("cannot publish a quick run, because its figures mean nothing")
        figures = merge_run(figures, run)
    if options.print:
        for name, block in BLOCKS.items():
            print(f"== {name}\n{block(figures)}")
        return
    write_figures(figures)
    for name in DOCUMENTS:
        path = ROOT / name
        before = path.read_text()
        after = fill_blocks(before, figures)
        path.write_text(after)
        print(f"{name}: {'updated' if after != before else 'unchanged'}")
    if options.run:
        draw_charts(figures)


if __name__ == "__main__":
    main()
