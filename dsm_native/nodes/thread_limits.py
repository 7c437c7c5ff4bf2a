"""Limits the threads of numeric libraries in a worker to its share of the CPUs."""

from __future__ import annotations

import contextlib
import os
import sys

from dsm_native._base.validation import processors
from dsm_native._lifetime.proc import list_mappings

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
    for file in {one.path for one in list_mappings(" r-xp ")}:
        for prefixes, variable, functions in _THREAD_CONTROLS:
            if os.path.basename(file).startswith(prefixes):
                _lower_threads(file, functions, _limit_of(variable, nodes))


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


def _lower_threads(file: str, functions: list[tuple[str, str]], count: int) -> None:
    try:
        import ctypes

        library = ctypes.CDLL(file, os.RTLD_NOLOAD)
    except (ImportError, OSError):
        return
    for getter, setter in functions:
        if hasattr(library, getter) and library[getter]() > count:
            library[setter](count)
