"""Draw the charts of the README and of docs/performance.md."""

from pathlib import Path

from benches.harness.targets import two_digits
from benches.peers import OURS

GET, PUT = "#47a", "#d84"
BAND = "#f2f2f2"


def draw_peers(latencies: dict, path: Path) -> None:
    """Draw the median latency of get and put for each store, with the fastest reader on top."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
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
    figure.savefig(path, dpi=110)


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
