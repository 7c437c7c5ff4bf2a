"""The settings with which executors and pools run their tasks, and their one validator."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from dsm_native._base.validation import check_count, check_seconds, check_size
from dsm_native._native.parsing import Count, Duration
from dsm_native._stored import stably_named

RETRIES_MAX = 1_000_000
COUNT_MAX = 1 << 62


@stably_named
class TaskSettings(NamedTuple):
    """Valid settings, in seconds and bytes. `Cluster.executor` describes each of them."""

    retries: int = 0
    task_timeout: float | None = None
    initializer: Callable[..., object] | None = None
    initargs: tuple[Any, ...] = ()
    max_workers: int | None = None
    max_tasks_per_child: int | None = None
    read_only_args: bool = False
    memory_limit: int | None = None


def check_settings(
    *,
    retries: Count = 0,
    task_timeout: Duration | None = None,
    initializer: Callable[..., object] | None = None,
    initargs: Iterable[Any] = (),
    max_workers: Count | None = None,
    max_tasks_per_child: Count | None = None,
    read_only_args: bool = False,
    memory_limit: Count | str | None = None,
    task_limit_name: str = "max_tasks_per_child",
) -> TaskSettings:
    """Validate and convert settings. `task_limit_name` is the caller's spelling, for errors.

    Raises:
        TypeError: If the initializer is not callable.
        UsageError: If another setting is invalid.
    """
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if memory_limit is not None:
        memory_limit = check_size("memory_limit", memory_limit, 1 << 20, 1 << 60)
    return TaskSettings(
        check_count("retries", retries, 0, RETRIES_MAX),
        None if task_timeout is None else check_seconds("task_timeout", task_timeout),
        initializer,
        tuple(initargs),
        _check_limit("max_workers", max_workers),
        _check_limit(task_limit_name, max_tasks_per_child),
        bool(read_only_args),
        memory_limit,
    )


def _check_limit(name: str, limit: Count | None) -> int | None:
    return None if limit is None else check_count(name, limit, 1, COUNT_MAX)
