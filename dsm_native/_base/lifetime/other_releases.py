"""Finds and stops clusters that this release cannot attach to.

Such a cluster has another segment layout, or its control segment has lost its name. This module
relies only on what every release has in common (csrc/segment-format.md): the names of the
segments, the fixed words of the control header, and the command line of a node.
"""

from __future__ import annotations

import contextlib
import os
import signal

import psutil

from dsm_native._base.lifetime import stale_segments
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._native import steady_time as time
from dsm_native._native.lifetime import header
from dsm_native._native.lifetime.proc import list_mappings

POLL_S = 0.02


def node_processes(name: str) -> list[psutil.Process]:
    """Return the running nodes that map a control segment of this name, linked or not."""
    path = f"{FOLDER}/{control_of(name)}"
    candidates = (
        process
        for process in psutil.process_iter(["cmdline"])
        if {"dsm_native.node", name} <= set(process.info["cmdline"] or ())
    )
    return [process for process in candidates if _maps_file(process.pid, path)]


def _maps_file(pid: int, path: str) -> bool:
    try:
        return any(one.path in (path, f"{path} (deleted)") for one in list_mappings(path, pid))
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return False


def stop(name: str, timeout: float) -> list[int]:
    """Stop a cluster without attaching to it, and remove its segments.

    The nodes get `timeout` seconds to exit on their own, and are then killed. Attached programs
    are not signaled. Their next call raises ClosedError.

    Returns:
        The process ids of nodes that are still running. The segments are kept in that case, so
        that the command can be repeated.
    """
    if _request_stop(name):
        deadline = time.monotonic() + timeout
        while node_processes(name) and time.monotonic() < deadline:
            time.sleep(POLL_S)
    deadline = time.monotonic() + timeout
    while nodes := node_processes(name):
        if time.monotonic() > deadline:
            return [node.pid for node in nodes]
        for number in (signal.SIGSTOP, signal.SIGKILL):  # a running node would replace the others
            for node in nodes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    node.send_signal(number)
        time.sleep(POLL_S)
    for segment in reversed(stale_segments.segments()):  # the control segment comes last
        if stale_segments.belongs(segment, [name]):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{FOLDER}/{segment}")
    return []


def _request_stop(name: str) -> bool:
    """Set the cluster's state to "stopping". Return False if there is no control segment."""
    try:
        descriptor = os.open(f"{FOLDER}/{control_of(name)}", os.O_WRONLY | os.O_NOFOLLOW)
    except FileNotFoundError:
        return False
    try:
        header.write(descriptor, "state", header.STATE_STOPPING)
    finally:
        os.close(descriptor)
    return True
