"""Reads the CPU quota and memory limit of this process from control groups of version 1 or 2."""

from __future__ import annotations

from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterator

MEMBERSHIP = "/proc/self/cgroup"
MOUNT = "/sys/fs/cgroup"


def processors() -> int:
    """Return the number of CPUs that this process may use under its affinity and cgroup quota."""
    from dsm_native._base.workers.openmp_binding import find_cpus  # the build runs this file alone

    allowed = len(find_cpus())
    return min(allowed, cpu_quota() or allowed)


def cpu_quota() -> int | None:
    """Return the tightest quota at any level, rounded up to whole CPUs, or None without one."""
    return min(_quotas(), default=None)


def memory_limit() -> int | None:
    """Return the tightest limit at any level in bytes, or None without one.

    This serves the build, which cannot use the native `Budget` yet.
    """
    settings = _read_settings("memory", ["memory.max"], ["memory.limit_in_bytes"])
    return min((numbers[0] for numbers in settings), default=None)


def _quotas() -> Iterator[int]:
    # cpu.max has "QUOTA PERIOD", or "max PERIOD".
    for numbers in _read_settings("cpu", ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        if len(numbers) == 2:
            yield -(-numbers[0] // numbers[1])


def _read_settings(controller: str, v2: list[str], v1: list[str]) -> Iterator[list[int]]:
    """Yield the numbers in the files of each level at which all of them are positive."""
    for line in _read(MEMBERSHIP).splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, files = MOUNT, v2
        elif controller in controllers.split(","):
            mount, files = f"{MOUNT}/{controller}", v1
        else:
            continue
        # In a container the path may not exist, and the container's own group is the root.
        parts = group.rstrip("/").split("/")
        for depth in range(1, len(parts) + 1):
            folder = mount + "/".join(parts[:depth])
            words = " ".join(_read(f"{folder}/{name}") for name in files).split()
            if words and all(word.isdigit() and int(word) for word in words):
                yield [int(word) for word in words]


def _read(path: str) -> str:
    try:
        with open(path, errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""
