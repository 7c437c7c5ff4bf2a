"""Draw the benchmark charts: the full report, and those of the README."""

from pathlib import Path

from benches.harness.targets import two_digits
from benches.peers import OURS

MET, MISSED, GET, PUT = "#4a7", "#c44", "#47a", "#d84"
BAND = "#f2f2f2"
MARKERS = {"p50": "o", "p99": "s", "p99.9": "d"}


def draw(entries: list[dict], latencies: dict, heading: str, path: Path) -> str | None:
    """Write the report to `path` and `peers.png` beside it.

    Returns the reason if matplotlib is missing, and None otherwise.
    """
    try:
        import matplotlib
    except ImportError as error:
        return f"not installed ({error})"
    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (left, right) = pyplot.subplots(
        1, 2, figsize=(17, max(7, len(entries) / 9)), width_ratios=(3, 2), layout="constrained"
    )
    draw_targets(left, entries)
    draw_latencies(right, latencies)
    figure.suptitle(heading, fontsize=9)
    figure.savefig(path, dpi=110)
    pyplot.close(figure)
    if OURS in latencies:
        figure, axes = pyplot.subplots(figsize=(8, 4), layout="constrained")
        draw_peers(axes, latencies)
        figure.savefig(path.with_name("peers.png"), dpi=110)
        pyplot.close(figure)
    return None


def draw_peers(axes, latencies: dict) -> None:
    """Draw the median latency of get and put for each store, with the fastest reader on top."""
    names = [name for name, latency in latencies.items() if "put" in latency]
    names.sort(key=lambda name: latencies[name]["get"]["p50"])
    medians = {
        "dict (not shared)" if name == "dict" else name: {
            action: latencies[name][action]["p50"] for action in ("get", "put")
        }
        for name in names
    }
    draw_calls(axes, medians)
    axes.get_yticklabels()[names.index(OURS)].set_fontweight("bold")


def draw_calls(axes, medians: dict[str, dict[str, float]]) -> None:
    """Draw a dot for the get and the put of each label, in µs on a logarithmic scale."""
    for shift, action, color in ((-0.18, "get", GET), (0.18, "put", PUT)):
        values = [row[action] for row in medians.values()]
        positions = [position + shift for position in range(len(medians))]
        axes.plot(values, positions, "o" if action == "get" else "s", color=color, label=action)
        for dot in zip(values, positions, strict=True):
            axes.annotate(two_digits(dot[0]), dot, (6, -3), textcoords="offset points", fontsize=8)
    for position in range(0, len(medians), 2):
        axes.axhspan(position - 0.5, position + 0.5, color=BAND, zorder=0)
    axes.set_yticks(range(len(medians)), list(medians))
    axes.set_ylim(len(medians) - 0.5, -0.5)
    axes.margins(x=0.08)
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_xlabel("Median µs per call, 64-byte values (log scale, lower is better)")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper right", framealpha=1)


def draw_costs(medians: dict[str, dict[str, float]], cpus: int, path: Path) -> None:
    """Write the chart of a read and a write at each consistency level and with each protocol."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    draw_calls(axes, medians)
    axes.set_title(f"Consistency levels and protocols: 3 replicas, {cpus} CPUs", fontsize=11)
    figure.savefig(path, dpi=110)


def draw_workers(job: dict, cpus: int, path: Path) -> None:
    """Write the chart of time and peak memory against the number of workers."""
    from matplotlib.figure import Figure

    peers = {"ours": ("mp.Pool and freeze", GET), "standard": ("Standard pool", PUT)}
    quantities = {"time": "Seconds", "memory": "Peak memory, MB"}
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    panels = figure.subplot_mosaic([list(quantities)])
    for quantity, axes in panels.items():
        for curve in job["curves"]:
            name, color = peers[curve["peer"]]
            style = "s--" if curve["method"] == "fork" else "o-"
            label = f'{name}, "{curve["method"]}"'
            axes.plot(job["workers"], curve[quantity], style, color=color, label=label, ms=4)
        axes.set(xlabel="Workers", xticks=job["workers"], ylabel=quantities[quantity])
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_ylim(bottom=0)
    lines = panels["time"].lines
    figure.legend(handles=lines, loc="outside lower center", ncols=2, frameon=False, handlelength=3)
    title = f"One pass over a dict of {job['entries']:,} entries, on {cpus} CPUs (lower is better)"
    figure.suptitle(title, fontsize=11)
    figure.savefig(path, dpi=110)


def share_of_bound(entry: dict, value: float) -> float:
    """Return the measurement relative to its target, scaled so that below 1 means met."""
    must = entry["limits"][0]
    return must / value if entry["at_least"] else value / must


def draw_targets(axes, entries: list[dict]) -> None:
    """Draw a dot per measurement and a mark per aim. Left of the line is met."""
    bounded = [entry for entry in reversed(entries) if entry["measured"] and entry["limits"][0]]
    for position, entry in enumerate(bounded):
        share = share_of_bound(entry, entry["measured"])
        axes.plot(share, position, "o", color=MISSED if share > 1 else MET)
        aim = entry["limits"][1]
        if aim is not None:
            mark = share_of_bound(entry, aim)
            axes.plot(mark, position, marker="|", color="black", markersize=14)
    axes.set_yticks(range(len(bounded)), [entry["what"] for entry in bounded], fontsize=7)
    axes.set_xscale("log")
    axes.grid(axis="y", color=BAND)
    axes.axvline(1.0, color="black", linewidth=1)
    axes.set_xlabel("Result relative to the target (left is better; the mark is the aim)")


def draw_latencies(axes, latencies: dict) -> None:
    """Draw the range from p50 to p99.9 for each store, on a logarithmic scale."""
    from matplotlib.lines import Line2D

    names = list(reversed(latencies))
    for position, name in enumerate(names):
        for shift, action, color in ((0.15, "get", GET), (-0.15, "put", PUT)):
            latency = latencies[name].get(action)
            if latency is None:
                continue
            axes.plot([latency["p50"], latency["p99.9"]], [position + shift] * 2, color=color)
            for label, marker in MARKERS.items():
                axes.plot(latency[label], position + shift, marker, color=color, markersize=5)
    axes.set_xscale("log")
    axes.set_yticks(range(len(names)), names, fontsize=8)
    axes.set_xlabel("µs per call, 64-byte values")
    legend = [Line2D([], [], color=GET, label="get"), Line2D([], [], color=PUT, label="put")]
    for label, marker in MARKERS.items():
        legend.append(Line2D([], [], color="grey", marker=marker, linestyle="", label=label))
    axes.legend(handles=legend, fontsize=8, loc="lower left")
