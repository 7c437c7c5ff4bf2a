"""Records the machine, the time and the background load of a run."""

import datetime
import os
import platform
import time
import tomllib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

from benches import ROOT

PACKAGES = (
    "numpy",
    "lmdb",
    "redis",
    "UltraDict",
    "diskcache",
    "hiredis",
    "ray",
    "joblib",
    "mpire",
    "torch",
    "pytest-benchmark",
    "matplotlib",
)


def describe() -> dict:
    """CPU, kernel, Python, package versions and the date of this run."""
    return {
        "cpu": cpu_model(),
        "cpus": len(os.sched_getaffinity(0)),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "packages": {"dsm_native": project_version(), **versions(PACKAGES)},
    }


def project_version() -> str:
    """Return the checkout's version. The metadata of an editable install can be older."""
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]


def versions(packages: Iterable[str]) -> dict[str, str | None]:
    """Return the version of each package, or None if it is not installed."""
    found = {}
    for package in packages:
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            found[package] = None
    return found


def cpu_model() -> str:
    """Return the kernel's name of the CPU, or the architecture on arm64, which has none."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.split(":", 1)[1].strip()
    return platform.machine()


def noise() -> dict:
    """Load average and the ticks that the hypervisor gave to others, to be read as a difference."""
    ticks = Path("/proc/stat").read_text().splitlines()[0].split()[1:]
    return {"load_average_1min": os.getloadavg()[0], "steal_ticks": int(ticks[7])}


def processor_ns(pids: Iterable[int]) -> int:
    """Return the CPU time of these processes from their own clocks, which are finer than ticks."""
    return sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in pids)


def one_line(described: dict) -> str:
    return (
        f"dsm_native {described['packages']['dsm_native']} on "
        f"{described['cpu']}, {described['cpus']} CPUs, {described['memory_gib']} GiB, "
        f"{described['kernel']}, {described['python']}, {described['date']}"
    )


def quietness(before: dict, after: dict) -> str:
    """Describe the machine's load. This run adds about one to the load average."""
    return (
        f"load average {before['load_average_1min']:.1f} before and "
        f"{after['load_average_1min']:.1f} after the run, "
        f"{after['steal_ticks'] - before['steal_ticks']} ticks taken by the hypervisor"
    )
