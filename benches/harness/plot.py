"""Draw the charts of the README and of docs/performance.md."""

from pathlib import Path

from benches.harness.targets import two_digits

BLUE, ORANGE, GRAY = "#2b6cb0", "#e08a3c", "#a0a6ad"
SIDES = {"fork": ("dsm_native mp.Pool", BLUE), "joblib": ("joblib", ORANGE)}
SIDES["standard"] = ("multiprocessing.Pool", GRAY)
BAR = 0.27


def create_figure(title: str, height: float):
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.6, height), layout="constrained")
    figure.suptitle(title, fontsize=11)
    return figure


def label_rows(axes, labels: list[str]) -> None:
    axes.set_yticks(range(len(labels)), labels)
    axes.set_ylim(max(1, len(labels)) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right"]].set_visible(False)
    if not labels:
        axes.text(0.5, 0.5, "Not measured", ha="center", transform=axes.transAxes)


def draw_bar(axes, position: float, program: dict, cost: str, side: str) -> None:
    """Draw one side's cost. A stopped side has a hatched bar up to its limit, and no memory."""
    color, limit_s = SIDES[side][1], program["stopped"].get(side)
    if limit_s is None:
        value = program[cost][side]
        text, style = two_digits(value), {"color": color}
    else:
        value = limit_s if cost == "time" else 0
        text = f"stopped at {two_digits(value)}" if value else "stopped"
        style = {"facecolor": "white", "edgecolor": color, "hatch": "////"}
    axes.bar_label(axes.barh(position, value, BAR, **style), [text], padding=3, fontsize=8)


def draw_programs(programs: list[dict], cpus: int, path: Path) -> None:
    """Write the chart of each program's time and peak memory on each side."""
    from matplotlib.patches import Patch

    title = f'Whole programs with default settings on {cpus} CPUs, "fork" (lower is better)'
    figure = create_figure(title, 6.2)
    costs = {"time": "Seconds from start to exit", "memory": "Peak memory of all processes, MB"}
    for axes, cost in zip(figure.subplots(1, 2, sharey=True), costs, strict=True):
        for row, program in enumerate(programs):
            for shift, side in enumerate(SIDES, -1):
                draw_bar(axes, row + shift * BAR, program, cost, side)
        label_rows(axes, [program["label"].replace("`", "") for program in programs])
        axes.set_xlabel(costs[cost])
        axes.margins(x=0.42 if cost == "time" else 0.12)
    keys = [Patch(color=color, label=label) for label, color in SIDES.values()]
    figure.legend(handles=keys, loc="outside lower center", ncols=len(keys), frameon=False)
    figure.savefig(path, dpi=110)


def draw_levels(levels: dict[str, dict[str, float]], cpus: int, path: Path) -> None:
    """Write the chart of a read and a write at each consistency level and with each protocol."""
    figure = create_figure(f"Consistency levels and protocols: 3 replicas, {cpus} CPUs", 3.6)
    axes = figure.subplots()
    axes.axvline(1, color=GRAY, linewidth=1)
    for shift, call, marker, color in ((-0.18, "get", "o", BLUE), (0.18, "put", "s", ORANGE)):
        values = [row[call] for row in levels.values()]
        positions = [position + shift for position in range(len(levels))]
        axes.plot(values, positions, marker, color=color, label=call)
        for dot in zip(values, positions, strict=True):
            axes.annotate(two_digits(dot[0]), dot, (6, -3), textcoords="offset points", fontsize=8)
    label_rows(axes, list(levels))
    axes.set_xscale("log")
    axes.margins(x=0.08)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_xlabel("Time per call / that of a strong region (log scale, lower is better)")
    axes.legend(loc="upper right")
    figure.savefig(path, dpi=110)
