"""The peak memory of a process and all its descendants, including their memory files.

A sample adds the proportional set sizes of anonymous memory, so that a forked page counts once,
and the shared memory. That is the allocated size of the open memory files and files in /dev/shm,
or the mapped shared memory if that is more. Code pages are left out, because their share depends
on the machine's other processes. Sampling takes CPU time, so measure times in a separate run.
"""

import contextlib
import multiprocessing
import os
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from benches.harness.rounds import Measurement, ratio

INTERVAL_S = 0.003
MB = 1e6


def list_family(pid: int, parents: dict[int, int]) -> list[int]:
    """Return a process and its descendants. `parents` remembers each process's first parent."""
    running = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
    for new in running - parents.keys():
        with contextlib.suppress(OSError):  # it has exited
            parents[new] = int(
                Path(f"/proc/{new}/stat").read_bytes().rpartition(b")")[2].split()[1]
            )
    family = [pid]
    for member in family:
        family += [child for child, parent in parents.items() if parent == member]
    return [member for member in family if member in running]


def sample_bytes(family: list[int]) -> int:
    """Return the memory that the processes use now."""
    sizes, files = {"Pss_Anon:": 0, "Pss_Shmem:": 0}, {}
    for member in family:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{member}/smaps_rollup").read_text().splitlines():
                name, size, *_ = line.split()
                if name in sizes:
                    sizes[name] += int(size) * 1024
            for link in Path(f"/proc/{member}/fd").iterdir():
                with contextlib.suppress(OSError):  # it was closed
                    if str(link.readlink()).startswith(("/memfd:", "/dev/shm/")):
                        status = link.stat()
                        files[status.st_dev, status.st_ino] = status.st_blocks * 512
    # The processes are read in turn, so a page that they map in turn could count several times.
    mapped = min(sizes["Pss_Shmem:"], read_machine_shmem())
    return sizes["Pss_Anon:"] + max(mapped, sum(files.values()))


def read_machine_shmem() -> int:
    """Return the bytes of all shared memory on this machine."""
    return 1024 * int(Path("/proc/meminfo").read_text().partition("\nShmem:")[2].split()[0])


def _watch(pid: int) -> float:
    peak, parents = 0, {}
    while os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        peak = max(peak, sample_bytes(list_family(pid, parents)))
        time.sleep(INTERVAL_S)
    return peak / MB


def measure_command(command: Sequence[str], variables: Mapping[str, str] | None = None) -> float:
    """Run a command to its end, and return its peak in MB."""
    with subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL) as process:
        peak = _watch(process.pid)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return peak


def measure_call(function: Callable[..., object], *args: object) -> float:
    """Call a function in a forked process, and return its peak in MB."""
    process = multiprocessing.get_context("fork").Process(target=function, args=args)
    process.start()
    peak = _watch(process.pid)
    process.join()
    if process.exitcode:
        raise ChildProcessError(f"{function} exited with status {process.exitcode}")
    return peak


def compare(
    ours: Sequence[float], peer: Sequence[float], factor: float = 1, extra_mb: float = 0
) -> Measurement:
    """Return our peak as a share of `factor` times the peer's plus `extra_mb`."""
    note = f"{statistics.median(ours):,.0f} MB against {statistics.median(peer):,.0f} MB"
    return ratio(ours, [max(1, factor * peak + extra_mb) for peak in peer], note)
