"""Checks that this machine can build the package, and counts the processes that fit on it.

Usage: machine.py check|compilers|test-workers

setup.py and the Makefiles use it before anything is installed, so it needs no other package.
"""

from __future__ import annotations

import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

MIB = 1 << 20
COMPILER_BYTES = 768 * MIB
TEST_WORKER_BYTES = 1024 * MIB  # with the nodes of its clusters
TEST_WORKER_SHM_BYTES = 512 * MIB  # no `needs` marker of a test asks for more
TEST_WORKERS_MAX = 8

cgroups = runpy.run_path(str(Path(__file__).parent / "../dsm_native/_base/cgroups.py"))


def count_cpus() -> int:
    allowed = len(os.sched_getaffinity(0)) if sys.platform == "linux" else 1
    return min(allowed, cgroups["cpu_quota"]() or allowed)


def measure_memory() -> int:
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(physical, cgroups["memory_limit"]() or physical)


def count_compilers() -> int:
    return max(1, min(count_cpus(), measure_memory() // COMPILER_BYTES))


def count_test_workers() -> int:
    """Allow one worker more than CPUs, because the tests spend much of their time waiting."""
    by_memory = measure_memory() // TEST_WORKER_BYTES
    by_shm = shutil.disk_usage("/dev/shm").free // TEST_WORKER_SHM_BYTES
    return max(1, min(count_cpus() + 1, by_memory, by_shm, TEST_WORKERS_MAX))


def read_glibc_version() -> tuple[int, ...]:
    """Return the major and minor version, or nothing for another C library."""
    try:
        return tuple(map(int, os.confstr("CS_GNU_LIBC_VERSION").split()[1].split(".")[:2]))
    except (AttributeError, IndexError, OSError, ValueError):
        return ()


def find_obstacle() -> str | None:
    """Return the cause and the remedy if a build would fail."""
    version = sys.version_info[:2]
    if version < (3, 11):
        return "Python 3.11 or newer is needed; choose one, as in `make PYTHON=python3.12`"
    if sysconfig.get_config_var("Py_GIL_DISABLED") and version < (3, 14):
        return "a free-threaded build needs Python 3.14 or later"
    if sys.platform != "linux":
        return f"Linux is needed, and this is {sys.platform}; use a container or a virtual machine"
    if read_glibc_version() < (2, 28):
        return "glibc 2.28 or newer is needed, and musl (Alpine) does not work; use a Debian image"
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    if not shutil.which(compiler[0]):
        return f"the C compiler {compiler[0]} is missing; install gcc, or name another one in CC"
    flags = shlex.split(" ".join(os.environ.get(name, "") for name in ("CFLAGS", "CPPFLAGS")))
    flags += [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    for header, debian, fedora in (
        ("pthread.h", "libc6-dev", "glibc-devel"),
        ("Python.h", f"python3.{version[1]}-dev", "python3-devel"),
    ):
        command, source = [*compiler, *flags, "-E", "-x", "c", "-"], f"#include <{header}>\n"
        result = subprocess.run(command, input=source, capture_output=True, text=True)
        if result.returncode and header in result.stderr:
            return f"{header} is missing; install {debian} (Debian) or {fedora} (Fedora)"
    return None


def check_requirements() -> None:
    if obstacle := find_obstacle():
        sys.exit(f"cannot build dsm_native: {obstacle}")


if __name__ == "__main__":
    if sys.argv[1] == "check":
        check_requirements()
    else:
        print({"compilers": count_compilers, "test-workers": count_test_workers}[sys.argv[1]]())
