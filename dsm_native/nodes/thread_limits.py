"""Limits the threads of numeric libraries in a worker to its share of the CPUs, or to a count."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from typing import Any

from dsm_native._base.cgroups import processors
from dsm_native._lifetime.proc import Stat, list_mappings

THREADS_MAX = 4096  # of a numeric library in one worker
_OMP_PAUSE_SOFT = 1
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
NUMBA = "NUMBA_NUM_THREADS"  # Numba raises if this changes after its import
# The start of a library's file name, its variable, and the functions that get and set its threads.
_THREAD_CONTROLS = (
    (
        ("libopenblas", "libscipy_openblas"),
        "OPENBLAS_NUM_THREADS",
        [
            (f"{start}openblas_get_num_threads{end}", f"{start}openblas_set_num_threads{end}")
            for start in ("", "scipy_")
            for end in ("", "64_")
        ],
    ),
    (
        ("libgomp", "libomp", "libiomp"),
        "OMP_NUM_THREADS",
        [("omp_get_max_threads", "omp_set_num_threads")],
    ),
    (("libmkl_rt",), "MKL_NUM_THREADS", [("MKL_Get_Max_Threads", "MKL_Set_Num_Threads")]),
)
# Only an explicit count applies to a loaded BLIS, whose default is one thread.
_BLIS_CONTROL = (
    ("libblis",),
    "BLIS_NUM_THREADS",
    [("bli_thread_get_num_threads", "bli_thread_set_num_threads")],
)
_MODULE_SETTERS = {
    "torch": "set_num_threads",
    "numexpr": "set_num_threads",
    "pyarrow": "set_cpu_count",
}
_MODULE_CONTROLS = {
    "numba": (NUMBA, "get_num_threads", "set_num_threads"),
    "numexpr": ("NUMEXPR_NUM_THREADS", "get_num_threads", "set_num_threads"),
}


def compute_share(nodes: int) -> int:
    """Return the number of CPUs for each of `nodes` workers."""
    return max(1, processors() // max(1, nodes))


def limit_loaded_threads(nodes: int) -> None:
    """In a fork, apply the limits of `launch.environment`, also to loaded libraries."""
    share = compute_share(nodes)
    unset = {*THREADS, *(() if "numba" in sys.modules else (NUMBA,))} - {*os.environ}
    os.environ.update(dict.fromkeys(unset, str(share)))
    for library, variable, getter, setter in _find_controls(*_THREAD_CONTROLS):
        if library[getter]() > (limit := _limit_of(variable, nodes)):
            library[setter](limit)


def limit_imported_threads(nodes: int) -> None:
    """In a forked worker, apply the limits that start threads or that hold for one thread."""
    # Numba refuses a changed variable once its threads have started.
    with contextlib.suppress(KeyError, AttributeError, RuntimeError):
        sys.modules["numba"].config.reload_config()
    for name, (variable, getter, setter) in _MODULE_CONTROLS.items():
        module, limit = sys.modules.get(name), _limit_of(variable, nodes)
        with contextlib.suppress(AttributeError, ValueError):  # it has no such threads
            if module is not None and getattr(module, getter)() > limit:
                getattr(module, setter)(limit)


def _limit_of(variable: str, nodes: int) -> int:
    """Return a library's limit. The program may have set the variable after the library read it."""
    first = os.environ.get(variable, str(compute_share(nodes))).partition(",")[0].strip()
    return int(first) if first.isdecimal() and int(first) else sys.maxsize


def set_threads(count: int) -> None:
    """In a new worker, give `count` threads to the loaded libraries and to later ones."""
    os.environ.update(dict.fromkeys(THREADS, str(count)))
    is_alone = _count_threads() == 1
    for library, _, getter, setter in _find_controls(*_THREAD_CONTROLS, _BLIS_CONTROL):
        if library[getter]() != count:
            library[setter](count)
            # That call restarts all threads of a forked OpenBLAS, which then spin for a while.
            if is_alone and hasattr(library, "blas_thread_shutdown_"):
                library.blas_thread_shutdown_()
    for name, setter in _MODULE_SETTERS.items():
        with contextlib.suppress(KeyError, AttributeError):
            getattr(sys.modules[name], setter)(count)
    with contextlib.suppress(KeyError, AttributeError):
        # OpenCV would wait forever to end threads that a fork has lost. With 0, it ignores them.
        cv2 = sys.modules["cv2"]
        cv2.setNumThreads(count if count >= max(2, cv2.getNumThreads()) else 0)
    _set_numba_threads(count)


def _set_numba_threads(count: int) -> None:
    numba: Any = sys.modules.get("numba")
    if not hasattr(numba, "set_num_threads"):
        os.environ[NUMBA] = str(count)
        return
    with contextlib.suppress(ValueError):  # it has no threading layer
        numba.set_num_threads(min(count, numba.config.NUMBA_NUM_THREADS))  # fixed at its import


def release_openmp_threads(count: int) -> None:
    """End the caller's idle threads of GNU OpenMP, for which a forked child would wait forever.

    The next parallel region starts them again. `count` is the number of threads of the child.
    """
    if _count_threads() == 1:
        return
    with contextlib.suppress(OSError):
        # If this process has itself lost such threads in a fork, the call would wait for them.
        is_needed = count > 1 and _count_threads() > threading.active_count()
        if is_needed or not Stat("self").is_forked:
            for _, library in _open_loaded(("libgomp",)):
                if hasattr(library, "omp_pause_resource_all"):  # from GCC 9
                    library.omp_pause_resource_all(_OMP_PAUSE_SOFT)


def _count_threads() -> int:
    """Return the number of threads of this process, or 0 if it is unknown."""
    try:
        return Stat("self").threads
    except OSError:
        return 0


def _find_controls(
    *controls: tuple[tuple[str, ...], str, list[tuple[str, str]]],
) -> Iterator[tuple[Any, str, str, str]]:
    """Yield each loaded library with its variable and the names of its getter and setter."""
    for name, library in _open_loaded(tuple(start for one in controls for start in one[0])):
        for prefixes, variable, functions in controls:
            for getter, setter in functions:
                if name.startswith(prefixes) and hasattr(library, getter):
                    yield library, variable, getter, setter


def _open_loaded(prefixes: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    """Yield the file name and a handle of each loaded library whose name has such a prefix."""
    for file in {one.path for one in list_mappings(" r-xp ")}:
        if (name := os.path.basename(file)).startswith(prefixes):
            with contextlib.suppress(ImportError, OSError):
                import ctypes

                yield name, ctypes.CDLL(file, os.RTLD_NOLOAD)
