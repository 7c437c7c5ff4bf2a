"""Chooses how many threads the numeric libraries of a worker or a node may use.

By default, the workers share the CPUs. That only lowers a library's count, and does not apply to a
single worker or if the user has set a thread variable. An explicit count outranks both rules.
A variable that the user has set also reaches the libraries that were loaded before it was set.
The variables reach libraries that are loaded later, and native_threads.py sets the loaded ones.
"""

from __future__ import annotations

import os
import sys
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.cgroups import processors

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

THREADS_MAX = 4096  # of a numeric library in one worker
# The variables that limit the threads of BLAS, OpenMP, NumExpr, polars, Rayon and OpenCV.
THREADS = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",
    "OPENCV_FOR_THREADS_NUM",
)
NUMBA = "NUMBA_NUM_THREADS"  # a ceiling that no task can raise, so only an explicit count sets it
_OWN_DEFAULTS = {"BLIS_NUM_THREADS": 1, "NUMEXPR_NUM_THREADS": 8}  # a share must not raise these
_DASK_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")

engine_variables: set[str] = set()  # those that Dask or Ray has set in this process


def compute_share(workers: int) -> int:
    """Return the number of CPUs for each of that many workers."""
    return max(1, processors() // max(1, workers))


def read_user_variables() -> dict[str, str]:
    """Return the thread variables that the user has set."""
    names = {*THREADS} - engine_variables
    return {name: value for name in names if (value := os.environ.get(name))}


def read_late_counts() -> dict[str, int]:
    """Return the counts of the user's variables, if the program has changed any since its start.

    A library that was loaded before that change has missed it. No count exceeds the CPUs.
    """
    variables = read_user_variables()
    if not variables or variables.items() <= _read_initial_variables(os.getpid()).items():
        return {}
    firsts = {name: value.partition(",")[0].strip() for name, value in variables.items()}
    counts = {name: int(text) for name, text in firsts.items() if text.isdecimal()}
    return {name: min(count, processors()) for name, count in counts.items() if count}


def choose_default(workers: int) -> int | None:
    """Return the most threads for each of that many workers, or None for no limit."""
    if workers <= 1 or read_user_variables():
        return None
    return compute_share(workers)


def build_variables(count: int | None, is_explicit: bool) -> dict[str, str]:
    """Return the variables that give a new process this count, or this default limit."""
    if count is None:
        return {}
    if is_explicit:
        return dict.fromkeys((*THREADS, NUMBA), str(count))
    return {name: str(min(count, _OWN_DEFAULTS.get(name, count))) for name in THREADS}


def build_environment(workers: int, explicit: int | None) -> dict[str, str]:
    """Return this process's environment, with the thread variables for each of these workers."""
    own = {name: value for name, value in os.environ.items() if name not in engine_variables}
    return own | build_variables(explicit or choose_default(workers), explicit is not None)


def note_engine_variables() -> None:
    """In a worker of Dask or Ray, find the thread variables that are not the user's.

    Both engines set theirs only where the user has set none. Ray does so in the worker, and Dask in
    the nanny. The environment with which that process was started therefore lacks them.
    """
    dask, ray = (sys.modules.get(name) for name in ("distributed", "ray"))
    if ray is not None and ray.is_initialized() and _is_ray_worker(ray):
        engine_variables.update({*THREADS} - _read_initial_variables(os.getpid()).keys())
    elif dask is not None:
        try:
            nanny = dask.get_worker().nanny
        except ValueError:  # the caller is no task of Dask
            return
        defaults = {name for name in _DASK_VARIABLES if nanny and os.environ.get(name) == "1"}
        engine_variables.update(defaults - _read_initial_variables(os.getppid()).keys())


def _is_ray_worker(ray: Any) -> bool:
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def _read_initial_variables(pid: int) -> dict[str, str]:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return dict(one.partition("=")[::2] for one in os.fsdecode(file.read()).split("\0"))
    except OSError:
        return dict.fromkeys(THREADS, "")
