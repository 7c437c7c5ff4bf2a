"""Finds the processes and segments that a test left behind, for the `dsm_cluster` fixture.

Other programs of the same user may run clusters at the same time. So a segment counts only if it is
new and can be attributed to the test: by its name, by a process of the test that maps it, or by
having no user at all.
"""

from __future__ import annotations

import contextlib
import os
import re

import psutil

from dsm_native._base.lifetime import stale_segments
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._native.lifetime.proc import list_mappings
from dsm_native.exceptions import DSMError

GRACE_S = 3.0  # for processes that are already exiting
POLL_S = 0.02
# `multiprocessing` and joblib start these once, and reuse them in later tests.
SERVICES = ("resource_tracker import main", "forkserver import main", "popen_loky_posix")
SEGMENT = re.compile(r"dsm-\d+-(?P<cluster>[\w.+]+)")


class LeakCheck:
    """Records what exists before a test, and reports what was added and not removed.

    Args:
        parallel: Whether other tests run at the same time. Their killed clusters then cannot be
            distinguished from this test's, so unused segments are not reported.
    """

    def __init__(self, parallel: bool) -> None:
        self._parallel = parallel
        self._earlier_children = set(psutil.Process().children(recursive=True))
        self._earlier_clusters = _parse_clusters(" ".join(stale_segments.segments()))

    def close_and_report(self, cluster: Cluster) -> list[str]:
        """Close the cluster and describe each leak. Kill the processes that are still attached."""
        attached = _find_attached(cluster)
        cluster._close(waits=False)  # a failed test may have left an endless task
        deadline = time.monotonic() + GRACE_S
        while True:
            processes = [one for one in attached | self._find_children() if _is_leak(one)]
            segments = self._find_segments(cluster.name, processes)
            if not (processes or segments) or time.monotonic() >= deadline:
                break
            time.sleep(POLL_S)
        leaks = [f"process {one.pid}: {_read_command(one)[:200]}" for one in processes]
        for process in attached.intersection(processes):
            with contextlib.suppress(psutil.Error):
                process.kill()
        return leaks + [f"segment {stale_segments.FOLDER}/{name}" for name in segments]

    def _find_children(self) -> set[psutil.Process]:
        """New descendants, except the members of a cluster that outlives the test."""
        found = set()
        for child in set(psutil.Process().children(recursive=True)) - self._earlier_children:
            clusters = _find_mapped_clusters(child.pid)
            if not (clusters and clusters <= self._earlier_clusters):
                found.add(child)
        return found

    def _find_segments(self, name: str, processes: list[psutil.Process]) -> list[str]:
        clusters = _find_mapped_clusters(os.getpid())
        for process in processes:
            clusters |= _find_mapped_clusters(process.pid)
        if not self._parallel:
            clusters |= _parse_clusters(" ".join(stale_segments.ownerless()))
        clusters = clusters - self._earlier_clusters | {name}
        return [
            file
            for file in sorted(os.listdir(stale_segments.FOLDER))
            if stale_segments.belongs(file.removeprefix("sem."), clusters)
        ]


def _parse_clusters(text: str) -> set[str]:
    return {name.replace("+", "-") for name in SEGMENT.findall(text)}


def _find_mapped_clusters(pid: int) -> set[str]:
    try:
        return _parse_clusters(" ".join(one.path for one in list_mappings("dsm-", pid)))
    except OSError:
        return set()


def _find_attached(cluster: Cluster) -> set[psutil.Process]:
    found = set()
    with contextlib.suppress(DSMError):  # the test may have closed or corrupted the cluster
        for entry in cluster._handle.participants():
            if entry["alive"] and entry["pid"] != os.getpid():
                with contextlib.suppress(psutil.Error):
                    found.add(psutil.Process(entry["pid"]))
    return found


def _is_leak(process: psutil.Process) -> bool:
    try:
        is_running = process.is_running() and process.status() != psutil.STATUS_ZOMBIE
        return is_running and not _is_service(process)
    except psutil.Error:
        return False


def _read_command(process: psutil.Process | None) -> str:
    try:
        return " ".join(process.cmdline()) if process else ""
    except psutil.Error:
        return ""


def _is_service(process: psutil.Process) -> bool:
    """Children of a fork server have its command line, and are not services."""
    command = _read_command(process)
    with contextlib.suppress(psutil.Error):
        if command == _read_command(process.parent()):
            return False
    return any(service in command for service in SERVICES)
