"""Write the benchmark results into the README and docs/performance.md.

Each document has marked blocks:

    <!-- figures:headlines -->
    <!-- /figures -->

This script fills them from `benches/results/figures.json`, so no measurement is typed by hand.
`--run FOLDER` first takes the results of a run into that file, and draws the charts. It refuses a
quick run. `--print` shows the blocks and writes nothing.
"""

import argparse
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benches import RESULTS, ROOT
from benches.harness import machine, plot
from benches.harness.figures import merge_run, read_figures, write_figures
from benches.harness.parts import find_parts
from benches.harness.results import collect_parts, read_results
from benches.harness.targets import two_digits
from benches.peers import OURS
from benches.programs import libraries, numeric, published, workers

DOCUMENTS = ("README.md", "docs/performance.md")
MARKED_BLOCK = re.compile(r"(<!-- figures:(\w+) -->\n).*?(<!-- /figures -->)", re.DOTALL)
LINE_MOVE_US = 0.1  # an assumption, which docs/performance.md states
TIE = 0.05  # ratios this close to 1 are ties, as docs/performance.md states
KILL_HEADING = "A worker is killed: ours / standard"
COSTS_CHART = "benches/results/costs.png"
PARSER = "pickle or orjson"
FROZEN_JOBS = (  # the job, the peer, and the name of its rows
    *(
        (f'8 workers read {value}, "{method}"', "The standard pool", f"frozen_{name}_{method}_{{}}")
        for method in ("forkserver", "fork")
        for name, value in (
            ("dict", "a dict of a million tuples"),
            ("records", "400,000 nested records"),
            ("sparse", "a sparse matrix of 150 MB"),
            ("frame", "a frame of two million rows"),
        )
    ),
    ("8 workers read 400,000 nested records", "Pickles in one array", "frozen_{}_pickles"),
    ("A worker queries a networkx graph", "A private copy", "attributes_graph_{}"),
    ("A worker queries a PyTorch data set", "A private copy", "attributes_data_set_{}"),
    ("A script reads 100 of 235,000 records from a file", PARSER, "frozen_file_script_{}"),
    ("Its first run, which builds the file", "orjson", "frozen_file_first_{}"),
    ("8 programs each read all of those records", PARSER, "frozen_file_programs_{}"),
    ("A streamed build of 2.3 million records", "LMDB or SQLite", "frozen_file_stream_{}"),
)


def format_table(heading: tuple[str, ...], lines: list[tuple[str, ...]]) -> str:
    """Return a Markdown table."""
    table = [heading, ("---",) * len(heading), *lines]
    return "".join(f"| {' | '.join(line)} |\n" for line in table)


def format_percentiles(latency: dict, action: str) -> str:
    found = latency.get(action)
    return f"{two_digits(found['p50'])} / {two_digits(found['p99'])} µs" if found else "–"


def format_ratio(ratio: float, row: dict) -> str:
    """Return a ratio, with the row's quartiles if it is a tie or they include 1."""
    is_tie = 1 - TIE <= ratio <= 1 + TIE
    text = "tie" if is_tie else f"{two_digits(ratio)} ×"
    low, high = (round(row.get(end, ratio), 2) for end in ("low", "high"))
    return f"{text} ({low:.2f}–{high:.2f})" if low < high and (is_tie or low < 1 < high) else text


def format_measurement(result: dict, name: str) -> str:
    for row in result["rows"]:
        if row["name"] == name and (value := row["measured"]) is not None:
            unit = row["unit"]
            return format_ratio(value, row) if unit == "×" else f"{two_digits(value)} {unit}"
    return "not measured"


def format_headlines(result: dict) -> str:
    """Return the README's measurements, quoted from the other tables."""
    latency = result["tables"].get("latency_us", {}).get(OURS)
    medians = "not measured"
    if latency:
        medians = (
            " / ".join(two_digits(latency[action]["p50"]) for action in ("get", "put")) + " µs"
        )
    show = partial(format_measurement, result)
    lines = [
        (
            "`mp.Pool` on tasks that do almost no work",
            f"{show('mp_grid_mean')} the standard pool's time; at worst: {show('mp_grid_worst')}",
        ),
        ('Numeric programs with "fork"', format_numeric_range(result)),
        ("`get` / `put` of 64 bytes with two replicas, median", medians),
        ("Opening a 480 MB data frame with `view`", show("frame_view")),
        (
            "Copying 512 MB to shared memory with `dsm.share`",
            f"{show('large_share')} the time of `SharedMemory` "
            f"(without huge pages: {show('small_pages_share')}; "
            f"after an idle period: {show('idle_memory_share')})",
        ),
    ]
    host = result["machine"]
    return (
        f"{format_table(('Measurement', 'Result'), lines)}\n"
        f"Measured by `make bench` on {host['cpu']} with {host['cpus']} CPUs.\n"
    )


def format_cost_ratios(result: dict, row: str) -> list[str]:
    return [format_measurement(result, f"{row}_{cost}") for cost in ("time", "memory")]


def format_costs(seconds: float, peak_mb: float) -> str:
    return f"{two_digits(seconds)} s, {two_digits(peak_mb)} MB"


def format_both_costs(table: dict) -> list[str]:
    """Return our time and memory, and those of the standard library."""
    return [format_costs(table["time"][peer], table["memory"][peer]) for peer in libraries.PEERS]


def format_kills(table: dict) -> str:
    """Return every outcome that a killed worker had with us, and with the standard library."""
    return " / ".join(" or ".join(table["kill"][peer]) for peer in published.PEERS)


def format_program_ratios(result: dict) -> str:
    """Return the README's table of whole programs."""
    lines = [
        (f"{name} {job}", *format_cost_ratios(result, f"published_{name}"), format_kills(table))
        for name, job in published.PROGRAMS.items()
        if (table := result["tables"].get(f"published_{name}"))
    ]
    name = libraries.README_PROGRAM
    ratios = format_cost_ratios(result, f"program_{name}_fork")
    lines.append((f"Our own program: {libraries.PROGRAMS[name]}", *ratios, "–"))
    return format_table(("Whole program", "Time", "Memory", KILL_HEADING), lines)


def format_published(result: dict) -> str:
    """Return the costs of each package from PyPI, and the outcomes of a killed worker."""
    lines = []
    for name, job in published.PROGRAMS.items():
        row = f"published_{name}"
        if table := result["tables"].get(row):
            costs = *format_both_costs(table), *format_cost_ratios(result, row)
            lines.append((f"{name} {table['version']} {job}", *costs, format_kills(table)))
    heading = ("Program", "dsm_native", "Standard", "Time", "Memory", KILL_HEADING)
    return format_table(heading, lines) if lines else "Not measured.\n"


def format_programs(result: dict) -> str:
    """Return the time and peak memory of each of our own programs with both pools."""
    lines = []
    for name, label in libraries.PROGRAMS.items():
        for method in libraries.METHODS:
            row = f"program_{name}_{method}"
            if table := result["tables"].get(row):
                costs = *format_both_costs(table), *format_cost_ratios(result, row)
                lines.append((label, method, *costs, str(table["rounds"])))
    heading = ("Program", "Start method", "dsm_native", "Standard pool", "Time", "Memory", "Rounds")
    return format_table(heading, lines) if lines else "Not measured.\n"


def format_numeric(result: dict) -> str:
    """Return the time of each way to run a numeric program, relative to joblib."""
    lines = []
    for name, (label, *_details) in numeric.PROGRAMS.items():
        row = f"numeric_{name}"
        if table := result["tables"].get(row):
            costs = (table[cost]["joblib"] for cost in ("time", "memory"))
            ratios = (format_against_joblib(table["ratios"][peer]) for peer in numeric.PEERS)
            memory = format_measurement(result, f"{row}_memory")
            lines.append((label, format_costs(*costs), *ratios, memory))
    heading = ("Program", "joblib", *numeric.PEERS.values(), f"Memory of {numeric.PEERS['fork']}")
    return format_table(heading, lines) if lines else "Not measured.\n"


def format_against_joblib(figure: dict | None) -> str:
    return format_ratio(figure["ratio"], figure) if figure else f"over {numeric.STOP_FACTOR} ×"


def format_numeric_range(result: dict) -> str:
    """Return our best and worst ratio among the numeric programs."""
    names = {f"numeric_{name}_fork" for name in numeric.PROGRAMS}
    ratios = [row["measured"] for row in result["rows"] if row["name"] in names and row["measured"]]
    if not ratios:
        return "not measured"
    return f"{two_digits(min(ratios))} to {two_digits(max(ratios))} × joblib's time"


def format_worker_curves(result: dict) -> str:
    """Return the points of the README's chart."""
    if not (job := result["tables"].get("worker_curves")):
        return "Not measured.\n"
    lines = [
        (
            f"{curve['method']}, {workers.PEERS[curve['peer']]}",
            *map(format_costs, curve["time"], curve["memory"]),
        )
        for curve in job["curves"]
    ]
    return format_table(("Workers", *map(str, job["workers"])), lines)


def format_machine(result: dict) -> str:
    """Return the machine and its load during the run."""
    noise = machine.quietness(result["noise"]["before"], result["noise"]["after"])
    others: dict[str, list[str]] = {}
    for name, part in result["parts"].items():
        if part["version"] != result["machine"]["packages"]["dsm_native"]:
            others.setdefault(part["version"], []).append(name)
    notes = [f" Version {it} was measured in {', '.join(names)}." for it, names in others.items()]
    if again := result.get("again"):
        notes.append(f" Measured separately: {'; '.join(again)}.")
    return f"Run: {machine.one_line(result['machine'])}. Load: {noise}.{''.join(notes)}\n"


def format_stores(result: dict) -> str:
    """Return the single-call latency of every store, or the reason why it was not measured."""
    latencies, absent = (
        result["tables"].get("latency_us", {}),
        result["tables"].get("absent_stores", {}),
    )
    lines = []
    for name, latency in latencies.items():
        percentiles = (format_percentiles(latency, action) for action in ("get", "put"))
        label = f"**{name}**" if name == OURS else name
        lines.append((label, *percentiles, latency.get("note") or "–"))
    lines += [(name, "–", "–", f"not measured: {reason}") for name, reason in absent.items()]
    heading = ("Store", "get p50 / p99", "put p50 / p99", "Configuration")
    return format_table(heading, lines) if lines else "Not measured.\n"


def format_levels(result: dict) -> str:
    """Return the chart and the table of each consistency level and protocol."""
    if not (medians := result["tables"].get("costs_us")):
        return "Not measured.\n"
    lines = [
        (label, *(f"{two_digits(row[call])} µs" for call in ("get", "put")))
        for label, row in medians.items()
    ]
    chart = f"![A read and a write at each level and with each protocol](../{COSTS_CHART})"
    return f"{chart}\n\n{format_table(('Region', 'get', 'put'), lines)}"


def format_time(seconds: float) -> str:
    """Return two significant digits in the largest unit that gives at least 1, or in µs."""
    seconds = float(f"{seconds:.1e}")
    if seconds >= 1:
        return f"{two_digits(seconds)} s"
    return (
        f"{two_digits(seconds * 1e3)} ms" if seconds >= 1e-3 else f"{two_digits(seconds * 1e6)} µs"
    )


def format_comparisons(result: dict) -> str:
    """Return one table per subject, from our best ratio to our worst, with losses in bold."""
    subjects: dict[str, list[dict]] = {}
    for part in result["parts"].values():
        for row in part["comparisons"]:
            if "ratio" in row:
                subjects.setdefault(part["subject"], []).append(row)
    heading = ("Workload", "dsm_native", "Fastest peer", "Its time", "Ours / peer")
    sections = []
    for subject, rows in subjects.items():
        lines, workloads = [], {}
        for row in sorted(rows, key=lambda row: -row["ratio"]):  # the fastest peer comes first
            workloads.setdefault(row["what"], []).append(row)
        for row, *slower in reversed(workloads.values()):
            ours, peer = format_time(row["ours_s"]), format_time(row["peer_s"])
            ratio = format_ratio(row["ratio"], row)
            marked = f"**{ratio}**" if row["ratio"] > 1 + TIE else ratio
            marked += "".join(
                f"; {format_ratio(it['ratio'], it)} for {it['peer']}" for it in slower
            )
            lines.append((row["what"], ours, row["peer"], peer, marked))
        sections.append(f"### {subject}\n\n{format_table(heading, lines)}")
    return "\n".join(sections)


def format_missing(result: dict) -> str:
    """Return the parts that failed, and the comparisons that have no result."""
    errors = {name: part["error"] for name, part in result["parts"].items()}
    lines = [(f"The part `{name}`", error) for name, error in errors.items() if error]
    lines += [(row["what"], row["missing"]) for row in result["comparisons"] if "missing" in row]
    if not lines:
        return "The run measured every comparison.\n"
    return format_table(("Not measured", "Reason"), lines)


def format_part(name: str, result: dict) -> str:
    """Return the results of one part."""
    rows = result["parts"].get(name, {}).get("rows", ())
    lines = [(row["what"], format_measurement(result, row["name"])) for row in rows]
    return format_table(("Measurement", "Result"), lines) if lines else "Not measured.\n"


def format_frozen(result: dict) -> str:
    """Return the time and the memory of each job on frozen values, relative to its peer."""
    names = {row["name"] for row in result["rows"]}
    lines = [
        (job, peer, *(format_measurement(result, it) if it in names else "–" for it in rows))
        for job, peer, pattern in FROZEN_JOBS
        if (rows := (pattern.format("time"), pattern.format("memory")))[0] in names
    ]
    heading = ("Job", "Peer", "Time", "Memory")
    return format_table(heading, lines) if lines else "Not measured.\n"


def format_hit_ratios(result: dict) -> str:
    """Return the hit ratios of a cache and of LRU for each trace."""
    lines = [
        (name.replace("_", " "), f"{ours:.1f} %", f"{lru:.1f} %")
        for name, (ours, lru) in result["tables"].get("hit_ratios", {}).items()
    ]
    return format_table(("Trace", "dsm_native", "LRU"), lines) if lines else "Not measured.\n"


def format_shared_lines(result: dict) -> str:
    """Return the measured contention of each call, and the ceiling that it suggests."""
    lines = []
    for call, row in result["tables"].get("shared_lines", {}).items():
        moved = row["contended"]
        estimate = "No single limit"
        if moved:
            estimate = f"Serializes near {float(f'{1 / (moved * LINE_MOVE_US):.1g}'):g} million/s"
        lines.append((call, f"{row['hottest']:.2f}", f"{moved:.1f}", estimate))
    heading = ("Call", "Hottest line, measured", "All contended lines, measured", "Estimate")
    return format_table(heading, lines) if lines else "Not measured.\n"


BLOCKS: dict[str, Callable[[dict], str]] = {
    "headlines": format_headlines,
    "machine": format_machine,
    "stores": format_stores,
    "levels": format_levels,
    "program_ratios": format_program_ratios,
    "published": format_published,
    "numeric": format_numeric,
    "programs": format_programs,
    "worker_curves": format_worker_curves,
    "comparisons": format_comparisons,
    "missing": format_missing,
    "first_program": partial(format_part, "programs.readme"),
    "saving": partial(format_part, "recovery.saving"),
    "hosts": partial(format_part, "tasks.hosts_batches"),
    "frozen": format_frozen,
    "frozen_options": partial(format_part, "frozen.options"),
    "hit_ratios": format_hit_ratios,
    "shared_lines": format_shared_lines,
}


def fill_blocks(text: str, result: dict) -> str:
    """Return the document with every marked block regenerated. An unknown block is an error."""
    return MARKED_BLOCK.sub(lambda found: found[1] + BLOCKS[found[2]](result) + found[3], text)


def draw_charts(result: dict) -> None:
    tables, cpus = result["tables"], result["machine"]["cpus"]
    if job := tables.get("worker_curves"):
        plot.draw_workers(job, cpus, RESULTS / "workers.png")
    if medians := tables.get("costs_us"):
        plot.draw_costs(medians, cpus, ROOT / COSTS_CHART)
    if OURS in (latencies := tables.get("latency_us", {})):
        plot.draw_peers(latencies, RESULTS / "peers.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--run", type=Path, metavar="FOLDER", help="the output of a run")
    parser.add_argument("--print", action="store_true", help="show the blocks, write nothing")
    options = parser.parse_args()
    figures, names = read_figures(), find_parts()
    figures["parts"] = {name: it for name, it in figures["parts"].items() if name in names}
    if options.run:
        if not (path := options.run / "latest.json").exists():
            sys.exit(f"{path} does not exist: run `python -m benches` first")
        run = read_results(path)
        if run["quick"] and not options.print:
            sys.exit("cannot publish a quick run, because its figures mean nothing")
        figures = merge_run(figures, run)
    result = collect_parts(figures, "tables")
    if options.print:
        for name, block in BLOCKS.items():
            print(f"== {name}\n{block(result)}")
        return
    write_figures(figures)
    if options.run:
        draw_charts(result)
    for name in DOCUMENTS:
        path = ROOT / name
        before = path.read_text()
        after = fill_blocks(before, result)
        path.write_text(after)
        print(f"{name}: {'updated' if after != before else 'unchanged'}")


if __name__ == "__main__":
    main()
