"""Mutations of the rule for restarts, and of the spawner that applies it."""

from __future__ import annotations

from bug import Bug

BUGS = (
    Bug(
        "the exit of a ready process counts as a failed start",
        "restarts",
        "node/restart.h",
        "if (was_ready) return",
        "if (was_ready && failed_starts > DSM_RESTART_COUNT_MAX) return",
    ),
    Bug(
        "failed starts cause no pause",
        "restarts",
        "node/restart.h",
        "if (count >= DSM_RESTART_PAUSES_FROM)",
        "if (count > DSM_RESTART_COUNT_MAX)",
    ),
    Bug(
        "a process that has only joined counts as ready",
        "restarts",
        "node/spawner.c",
        "(&slot->ready) == 1",
        "(&slot->ready) <= 1",
    ),
    Bug(
        "the spawner forgets its failed starts",
        "restarts",
        "node/spawner.c",
        ".failed_starts = restart.failed_starts",
        ".failed_starts = 0",
    ),
)
