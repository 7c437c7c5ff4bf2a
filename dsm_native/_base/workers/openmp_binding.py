"""Undoes, for workers, the binding of the main thread that OpenMP's variables ask for.

With such a variable, GNU OpenMP binds the thread that loads it to the first of its places. Every
child inherits that affinity, and every worker that loads OpenMP chooses the same place.
"""

from __future__ import annotations

import os

from dsm_native._native.lifetime.proc import list_mappings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

VARIABLES = ("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY")
UNBOUND = {"OMP_PROC_BIND": "false"}  # it outranks the other two
NODE_CPUS = "DSM_NATIVE_CPUS"  # carries `find_cpus` to a new node


def is_requested() -> bool:
    """Return whether the environment asks OpenMP to bind threads."""
    is_off = os.environ.get("OMP_PROC_BIND", "").lower() == "false"
    return not is_off and any(map(os.environ.get, VARIABLES))


def find_cpus() -> set[int]:
    """Return the calling thread's CPUs, as they were before OpenMP bound it."""
    own = set(os.sched_getaffinity(0))
    for runtime in _open_runtimes() if is_requested() else ():
        places = [_read_place(runtime, index) for index in range(runtime.omp_get_num_places())]
        if own in places:  # a later copy of the library has seen only the first place
            own = own.union(*places)
    return own


def unbind(cpus: set[int]) -> None:
    """In a new worker, allow all these CPUs."""
    for runtime in _open_runtimes():
        runtime.omp_get_place_num()  # or a thread's first parallel region would bind it again
    os.sched_setaffinity(0, cpus)


def describe_for_node() -> dict[str, str]:
    """Return the variables with which a new node calls `unbind_node` to any effect."""
    return UNBOUND | {NODE_CPUS: ",".join(map(str, find_cpus()))} if is_requested() else {}


def unbind_node() -> None:
    """In a new node, allow the CPUs of the process that has started it."""
    if cpus := os.environ.pop(NODE_CPUS, ""):
        unbind({*map(int, cpus.split(","))})


def _open_runtimes() -> list[Any]:
    try:
        import ctypes

        paths = {one.path for one in list_mappings("/libgomp")}
        runtimes = [ctypes.CDLL(path, os.RTLD_NOLOAD) for path in paths]
    except (OSError, ImportError):
        return []
    return [one for one in runtimes if hasattr(one, "omp_get_num_places")]


def _read_place(runtime: Any, index: int) -> set[int]:
    from ctypes import c_int

    cpus = (c_int * runtime.omp_get_place_num_procs(index))()
    runtime.omp_get_place_proc_ids(index, cpus)
    return {*cpus}
