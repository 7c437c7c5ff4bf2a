"""Reads the CPU quota of this process from control groups of version 1 or 2."""

from __future__ import annotations

from collections.abc import Iterator

MEMBERSHIP = "/proc/self/cgroup"
MOUNT = "/sys/fs/cgroup"


def cpu_quota() -> int | None:
    """Return the tightest quota at any level, rounded up to whole CPUs, or None without one."""
    return min(_quotas(), default=None)


def _quotas() -> Iterator[int]:
    for line in _read(MEMBERSHIP).splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, files = MOUNT, ["cpu.max"]  # "QUOTA PERIOD", or "max PERIOD"
        elif "cpu" in controllers.split(","):
            mount, files = f"{MOUNT}/cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # In a container the path may not exist, and the container's own group is the root.
        parts = group.rstrip("/").split("/")
        for depth in range(1, len(parts) + 1):
            folder = mount + "/".join(parts[:depth])
            words = " ".join(_read(f"{folder}/{name}") for name in files).split()
            if len(words) == 2 and all(word.isdigit() and int(word) for word in words):
                yield -(-int(words[0]) // int(words[1]))


def _read(path: str) -> str:
    try:
        with open(path, errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""
