"""Sets the threads of the numeric libraries that are loaded, and makes them survive a fork.

threadpoolctl finds BLAS and OpenMP. A process that has loaded neither never imports it.

GNU OpenMP gives each calling thread a team of idle threads. A fork copies the record of that team
without the threads, so the child's next parallel region waits forever. The parent therefore ends
its team before the fork. Where it cannot, the child must run OpenMP in one thread.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._base.threads import importing
from dsm_native._base.workers.thread_limits import NUMBA
from dsm_native._native.lifetime.proc import Stat, list_mappings, list_numbers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_OMP_PAUSE_SOFT = 1
_FILE_PARTS = ("blas", "libblis", "mkl_rt", "libgomp", "libiomp", "libomp")
_DUPLICATES = "KMP_DUPLICATE_LIB_OK"  # the import of threadpoolctl sets it
_MODULE_CONTROLS = {
    "numexpr": ("get_num_threads", "set_num_threads"),
    "pyarrow": ("cpu_count", "set_cpu_count"),
}
_OPENMP = "OMP_NUM_THREADS"
# The variables that a library prefers to that of OpenMP.
_OWN_VARIABLES = {
    "openblas": "OPENBLAS_NUM_THREADS",
    "mkl": "MKL_NUM_THREADS",
    "torch": "MKL_NUM_THREADS",
    "blis": "BLIS_NUM_THREADS",
    "numexpr": "NUMEXPR_NUM_THREADS",
}

_intact_pid = 0  # this process's, if it was forked without losing a team


def find_libraries(needs_all: bool = True) -> list[Any]:
    """Return threadpoolctl's controllers of the loaded libraries. They stay valid in a fork.

    Without `needs_all`, the result is empty unless GNU OpenMP is among them.
    """
    try:
        with open("/proc/self/maps", "rb", buffering=0) as file:  # parsing it would take longer
            paths = os.fsdecode(file.read())
        if not any(part in paths for part in (_FILE_PARTS if needs_all else ("libgomp",))):
            return []
        with importing:
            had_variable = _DUPLICATES in os.environ
            from threadpoolctl import ThreadpoolController

            if not had_variable:
                os.environ.pop(_DUPLICATES, None)
        return [*ThreadpoolController().lib_controllers]
    except (OSError, ImportError):  # /proc is hidden, no descriptor is free, or ctypes is absent
        return []


def _select_gnu_openmp(libraries: list[Any]) -> list[Any]:
    # conda installs LLVM's library under GNU's name. It restarts its threads after a fork.
    return [
        one.dynlib
        for one in libraries
        if one.prefix == "libgomp" and not hasattr(one.dynlib, "__kmpc_fork_call")
    ]


def _find_openblas_counters(library: Any) -> list[Any]:
    """Return whether OpenBLAS's threads run, how many it starts and how many it uses, or []."""
    if library.internal_api != "openblas" or library.threading_layer != "pthreads":
        return []
    from ctypes import c_int

    names = "blas_server_avail", "blas_num_threads", "blas_cpu_number"
    try:
        return [c_int.in_dll(library.dynlib, name) for name in names]
    except ValueError:  # this build hides them
        return []


# ---- in the parent -------------------------------------------------------------------------------


def may_have_lost_team(libraries: list[Any]) -> bool:
    """Return whether the caller is the thread that a fork has copied, with an unknown past."""
    is_first_thread = threading.get_native_id() == os.getpid() != _intact_pid
    return is_first_thread and bool(_select_gnu_openmp(libraries)) and Stat("self").is_forked


def end_team(libraries: list[Any]) -> bool:
    """End the caller's idle threads of GNU OpenMP. The next parallel region starts them again.

    This would wait forever for a lost team.

    Returns:
        False if such threads may remain, because a library is older than GCC 9.
    """
    runtimes = _select_gnu_openmp(libraries)
    pausable = [one for one in runtimes if hasattr(one, "omp_pause_resource_all")]
    for runtime in pausable:
        runtime.omp_pause_resource_all(_OMP_PAUSE_SOFT)
    return len(pausable) == len(runtimes) or not _has_unknown_threads(libraries)


def _has_unknown_threads(libraries: list[Any]) -> bool:
    """Return whether this process has threads that belong to neither Python nor OpenBLAS."""
    counters = filter(None, map(_find_openblas_counters, libraries))
    blas = sum(started.value - 1 for is_running, started, _ in counters if is_running.value)
    python = {thread.native_id for thread in threading.enumerate()}
    return bool(len(_list_unnamed_threads(os.getpid()) - python) > blas)


def _list_unnamed_threads(pid: int) -> set[int]:
    """Return the threads that have their process's name. OpenMP names none, unlike jemalloc."""
    names = {}
    for thread in list_numbers(f"{pid}/task"):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{thread}/comm", "rb") as file:
            names[thread] = file.read()
    return {thread for thread, name in names.items() if name == names.get(pid, name)}


# ---- in the worker -------------------------------------------------------------------------------


def has_server_team() -> bool:
    """Return whether the fork server may have used OpenMP while it preloaded modules."""
    with contextlib.suppress(OSError):
        server = os.getppid()
        return len(_list_unnamed_threads(server)) > 1 and bool(list_mappings("/libgomp", server))
    return False


def note_intact_fork() -> None:
    """Record that this process has lost no team, so that its own workers can use OpenMP."""
    global _intact_pid
    _intact_pid = os.getpid()


def serialize_openmp(libraries: list[Any]) -> None:
    """Run all parallel regions in one thread, even those that ask for a number of threads."""
    for runtime in _select_gnu_openmp(libraries):
        runtime.omp_set_num_threads(1)
        runtime.omp_set_max_active_levels(0)
    _set_module_threads("torch", "get_num_threads", "set_num_threads", 1, may_raise=False)


def set_threads(libraries: list[Any], counts: dict[str, int], may_raise: bool) -> None:
    """In a new worker, lower each loaded library to its variable's count, or also raise it."""

    def find_count(library: str) -> int | None:
        return counts.get(_OWN_VARIABLES.get(library, _OPENMP)) or counts.get(_OPENMP)

    # PyTorch's first call in a thread resets OpenMP's count, so it goes first.
    count = find_count("torch")
    _set_module_threads("torch", "get_num_threads", "set_num_threads", count, may_raise)
    for library in libraries:
        count = find_count(library.internal_api)
        if count and _must_change(library.num_threads or count, count, may_raise):
            _set_library_threads(library, count)
    for name, (getter, setter) in _MODULE_CONTROLS.items():
        _set_module_threads(name, getter, setter, find_count(name), may_raise)
    with contextlib.suppress(KeyError, AttributeError):
        # OpenCV would wait forever to end threads that a fork has lost. With 0, it ignores them.
        cv2, count = sys.modules["cv2"], counts["OPENCV_FOR_THREADS_NUM"]
        if _must_change(current := cv2.getNumThreads(), count, may_raise):
            cv2.setNumThreads(count if count > current else 0)


def _must_change(current: int, count: int, may_raise: bool) -> bool:
    return current > count or (may_raise and current < count)


def _set_module_threads(
    name: str, getter: str, setter: str, count: int | None, may_raise: bool
) -> None:
    with contextlib.suppress(KeyError, AttributeError):
        module = sys.modules[name]
        if count and _must_change(getattr(module, getter)(), count, may_raise):
            getattr(module, setter)(count)


def _set_library_threads(library: Any, count: int) -> None:
    is_running, *counts = _find_openblas_counters(library) or [None]
    if is_running is not None and not is_running.value and count <= counts[0].value:
        # After a fork, OpenBLAS's own setter would first start a thread for each CPU.
        for counter in counts:
            counter.value = count
    else:
        library.set_num_threads(count)


def set_numba_threads(count: int) -> None:
    """Give Numba `count` threads. Its ceiling is fixed at its import."""
    numba: Any = sys.modules.get("numba")
    if not hasattr(numba, "set_num_threads"):
        os.environ[NUMBA] = str(count)
        return
    with contextlib.suppress(ValueError):  # it has no threading layer
        numba.set_num_threads(min(count, numba.config.NUMBA_NUM_THREADS))
