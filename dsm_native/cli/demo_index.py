"""`dsm demo --files N`: the nodes index Python's standard library while one of them is killed.

Each task puts one posting per identifier and file. A put is idempotent, so a task that is killed
halfway can run again. The result is compared with that of a single process.
"""

from __future__ import annotations

import argparse
import os
import re
import sysconfig
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dsm_native._base import stale_segments
from dsm_native._native import steady_time as time
from dsm_native.attached import current
from dsm_native.cli.output import emit
from dsm_native.cluster import Cluster

SOURCES, POSTINGS = "demo.sources", "demo.postings"

# Skips comments and strings, and captures identifiers and keywords.
_TOKENS = re.compile(
    rb"#[^\n]*"
    rb"|\"\"\"(?:[^\\]|\\.)*?\"\"\"|'''(?:[^\\]|\\.)*?'''"
    rb"|\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'"
    rb"|([A-Za-z_][A-Za-z_0-9]*)",
    re.DOTALL,
)


def identifiers(source: bytes) -> dict[str, int]:
    """Count the ASCII identifiers of a Python source, outside comments and strings."""
    names = (match.group(1) for match in _TOKENS.finditer(source))
    return dict(Counter(name.decode() for name in names if name))


def index_file(path: str) -> int:
    """Store the postings of one file. This task runs on a node."""
    cluster = current()
    source = cluster.region(SOURCES)[path]
    counts = identifiers(source)
    cluster.region(POSTINGS).put_many(((name, path), count) for name, count in counts.items())
    return len(counts)


def library_files(limit: int | None) -> list[str]:
    """List the Python files of this interpreter's standard library, without site-packages."""
    root = sysconfig.get_paths()["stdlib"]
    found = []
    for folder, folders, names in os.walk(root):
        folders[:] = sorted(set(folders) - {"site-packages", "__pycache__"})
        found += [os.path.join(folder, name) for name in sorted(names) if name.endswith(".py")]
    return found[:limit]


def run_index(
    arguments: argparse.Namespace, nodes: int, files: int, new_killer: Callable[[Cluster, int], Any]
) -> int:
    """Run the demo and print its report. Return 0 if everything matched and nothing was left."""
    sources = {path: Path(path).read_bytes() for path in library_files(files)}
    with Cluster(nodes=nodes, replication_factor=min(2, nodes)) as cluster:
        name, killer = cluster.name, new_killer(cluster, len(sources))
        cluster.region(SOURCES, allow_pickle=False).put_many(sources)
        started = time.perf_counter()
        cluster.map(index_file, list(sources), progress=killer)
        together = time.perf_counter() - started
        postings = dict(cluster.region(POSTINGS).items())
        problems = cluster.check().problems
    started = time.perf_counter()
    same = postings == {
        (word, path): count
        for path, source in sources.items()
        for word, count in identifiers(source).items()
    }
    alone = time.perf_counter() - started
    left = [segment for segment in stale_segments.segments() if name in segment]
    good = same and not problems and not left and killer.pid is not None
    lines = [
        f"  {len(sources):,} files, {len(postings):,} postings",
        f"  {nodes} nodes {together:.1f} s with pid {killer.pid} killed, one process {alone:.1f} s",
        f"  every posting as computed sequentially: {'yes' if same else 'NO'}",
        f"  problems in shared memory: {problems}; left in /dev/shm: {len(left)} segments",
        "All matched" if good else "FAILED",
    ]
    times = {"one_process_s": alone, "nodes_s": together}
    emit(arguments, {"good": good, "nodes": nodes, "killed": killer.pid, **times}, lines)
    return 0 if good else 1
