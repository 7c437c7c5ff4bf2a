"""`dsm demo`: the nodes draw a picture into one shared array while one of them is killed.

Each task draws a band of the Mandelbrot set. The killed node's unfinished write is undone, and
another node draws that band again. The result is compared bit by bit with that of a single process,
and both times are printed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm_native._base.lifetime import stale_segments
from dsm_native._base.validation import NODES_MAX, check_count, processors
from dsm_native._cluster.cluster import Cluster, current
from dsm_native._native import steady_time as time
from dsm_native._tools.cli.output import emit

PICTURE = "demo.picture"
HEIGHT_MAX, ROUNDS = 20_000, 400  # the picture's height; iterations until a point counts as inside
BAND = 8  # lines per task
INK = " .:-=+*#%@"
COLORS = (17, 18, 19, 25, 31, 37, 72, 108, 144, 180, 216, 223)  # codes of a 256-color terminal


def band(top: int, height: int) -> Any:
    """Return the steps that each point of a band takes to leave the circle of radius 2."""
    lines = np.arange(top, min(top + BAND, height))
    x = np.linspace(-2.1, 0.9, height * 3 // 2)
    c = x[None, :] + 1j * (2.0 * lines / height - 1.0)[:, None]
    z, steps = np.zeros_like(c), np.zeros(c.shape, "i4")
    for _ in range(ROUNDS):
        inside = np.abs(z) <= 2
        z[inside] = z[inside] ** 2 + c[inside]
        steps += inside
    return steps


def draw(task: tuple[int, int]) -> None:
    """Draw a band into the shared picture. This task runs on a node and may be retried."""
    top, height = task
    steps = band(top, height)
    with current().array(PICTURE).writing(slice(top, top + BAND)) as lines:
        lines[:] = steps


class Killer:
    """A progress callback that kills a node once half of the tasks are done."""

    def __init__(self, cluster: Cluster, tasks: int) -> None:
        self._cluster, self._tasks = cluster, tasks
        self._done = 0
        self.pid: int | None = None

    def __call__(self, finished: int) -> None:
        self._done += finished
        if sys.stderr.isatty():
            print(f"\r  {self._done} of {self._tasks} tasks ", end="", file=sys.stderr, flush=True)
        if self.pid is None and self._done >= self._tasks // 2:
            self.pid = self._cluster.nodes[-1].pid
            if self.pid is not None:
                os.kill(self.pid, signal.SIGKILL)


def _expected(nodes: int, height: int) -> Iterator[str]:
    started = time.perf_counter()
    for top in range(0, height, height // 10):  # bands differ in cost, so sample all regions
        band(top, height)
    alone = (time.perf_counter() - started) / 10 * height / BAND
    at_once = min(nodes, processors())
    points = f"{height * 3 // 2} x {height} points"
    yield f"{nodes} nodes draw a picture of {points} into one shared array."
    yield "One of them is killed midway. A single process then draws the same picture."
    yield f"On {processors()} CPUs: about {alone / at_once:.0f} s, and {alone:.0f} s alone."
    if at_once < nodes:
        yield f"(With {nodes} CPUs, {nodes} nodes would be up to {nodes} times as fast.)"


def render(picture: Any, colors: bool) -> Iterator[str]:
    """Render the picture for a terminal, in color or in ASCII shades."""
    width = min(shutil.get_terminal_size().columns, 96)
    rows = width * 2 // 3 // 2 * 2
    lines = np.linspace(0, picture.shape[0] - 1, rows).astype(int)
    columns = np.linspace(0, picture.shape[1] - 1, width).astype(int)
    shades = np.log(picture[np.ix_(lines, columns)]) / np.log(ROUNDS)
    if not colors:
        for line in (shades[::2] * (len(INK) - 1)).astype(int):
            yield "".join(INK[shade] for shade in line).rstrip()
        return
    numbers = np.where(shades >= 1, 16, np.take(COLORS, (shades * 11.99).astype(int), mode="clip"))
    for upper, lower in zip(numbers[::2], numbers[1::2], strict=True):
        cells = (f"\x1b[38;5;{a};48;5;{b}m▀" for a, b in zip(upper, lower, strict=True))
        yield "".join(cells) + "\x1b[0m"


def _bars(times: dict[str, float]) -> Iterator[str]:
    longest = max(times.values())
    for name, seconds in times.items():
        yield f"  {name:12} {'█' * max(1, round(50 * seconds / longest))} {seconds:.1f} s"


def run(arguments: argparse.Namespace) -> int:
    """Run the demo and print its report. Return 0 if everything matched and nothing was left."""
    nodes = check_count("--nodes", arguments.nodes, 1, NODES_MAX)
    height = check_count("--height", arguments.height, 2 * BAND, HEIGHT_MAX)
    for line in () if arguments.json else _expected(nodes, height):
        print(line, flush=True)
    with Cluster(nodes=nodes, replication_factor=min(2, nodes)) as cluster:
        name = cluster.name
        picture = cluster.array(PICTURE, (height, height * 3 // 2), "i4", tile_rows=BAND)
        tasks = [(top, height) for top in range(0, height, BAND)]
        killer = Killer(cluster, len(tasks))
        started = time.perf_counter()
        cluster.map(draw, tasks, progress=killer, retries=1)
        together = time.perf_counter() - started
        drawn = picture.snapshot()
        problems = cluster.check().problems
    started = time.perf_counter()
    same = np.array_equal(drawn, np.concatenate([band(top, height) for top, _ in tasks]))
    alone = time.perf_counter() - started
    if sys.stderr.isatty():
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)  # erase the progress count
    left = [segment for segment in stale_segments.segments() if name in segment]
    good = same and not problems and not left and killer.pid is not None
    lines = [
        *render(drawn, sys.stdout.isatty()),
        *_bars({"one process": alone, f"{nodes} nodes": together}),
        f"  killed midway: pid {killer.pid}; another process repeated its work",
        f"  the same picture as one process draws: {'yes' if same else 'NO'}",
        f"  problems in shared memory: {problems}; left in /dev/shm: {len(left)} segments",
        "all matched" if good else "FAILED",
    ]
    times = {"one_process_s": alone, "nodes_s": together}
    emit(arguments, {"good": good, "nodes": nodes, "killed": killer.pid, **times}, lines, raw=True)
    return 0 if good else 1
