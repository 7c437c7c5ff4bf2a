"""Applies the rule for restarts (csrc/node/restart.h) to the successive processes of one worker."""

from __future__ import annotations

from dsm_native._base.exit_status import describe_exit as describe_exit
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import decide_restart


class Restarts:
    """Decides whether and when the next process starts. One thread records the exits.

    Attributes:
        failed_starts: The consecutive processes that exited before they were ready.
        has_given_up: Whether the calls that wait for the worker must fail.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the failed starts."""
        self.failed_starts, self.has_given_up, self._start_at = 0, False, 0.0

    def record_exit(self, was_ready: bool) -> None:
        """Record that a process has exited, or could not be created."""
        self.failed_starts, self.has_given_up, pause = decide_restart(self.failed_starts, was_ready)
        self._start_at = time.monotonic() + pause

    @property
    def pause(self) -> float:
        """The seconds until the next process may start."""
        return max(0.0, self._start_at - time.monotonic())


def find_ready_pids(handle: Handle) -> set[int]:
    """Return the pid of each node's latest process, alive or not, if that has been ready."""
    entries = handle.participants(clients=False)
    return {entry["pid"] for entry in entries if entry["ready"] and entry["kind"] == "node"}
