"""Translates Cython files to C, unless their C files are current.

Usage: translate.py SHARED.c SOURCE.pyx...

SHARED.c receives Cython's utility code. DSM_CYTHON_CACHE names a directory in which several builds
share the output. setup.py runs this as a process, because Cython forks and the build has threads.
"""

import gc
import os
import runpy
import shutil
import sys
from pathlib import Path

from Cython import __path__ as cython_path
from Cython import __version__ as cython_version
from setuptools import Extension

# Cython compiles `get` of a typed dict to a borrowed reference. Without the GIL, another thread may
# free that value before its count is raised.
GET_START = b"GetItemDefault(PyObject* d, PyObject* key, PyObject* default_value) {\n"
OWNING_GET = b"""#ifdef Py_GIL_DISABLED
    PyObject *owned;
    return PyDict_GetItemRef(d, key, &owned) ? owned : Py_NewRef(default_value);
#endif
"""


def name_module(path: str) -> str:
    return path.partition(".")[0].replace("/", ".")


def choose_cache_options() -> dict[str, object]:
    """Return the options with which Cython uses DSM_CYTHON_CACHE.

    A cache key includes the paths of Cython's own declarations, which differ between environments.
    All builds therefore read them from one copy.
    """
    if not (folder := os.environ.get("DSM_CYTHON_CACHE")):
        return {}
    declarations = f"{folder}/includes-{cython_version}"
    if not os.path.exists(declarations):
        shutil.copytree(f"{cython_path[0]}/Includes", declarations)
    return {"cache": f"{folder}/output", "include_path": [".", declarations]}


def protect_dict_get(path: Path) -> None:
    """Make `dict.get` in a C file take its reference atomically in a free-threaded build."""
    code = path.read_bytes()
    if GET_START in code and GET_START + OWNING_GET not in code:
        path.write_bytes(code.replace(GET_START, GET_START + OWNING_GET))


def translate(shared: str, sources: list[str]) -> None:
    from Cython.Build import cythonize  # slow, and setup.py also loads this file

    cythonize(
        [Extension(name_module(path), [path]) for path in (*sources, shared)],
        nthreads=runpy.run_path("scripts/machine.py")["count_compilers"](),
        shared_utility_qualified_name=name_module(shared),
        compiler_directives={
            "language_level": 3,
            "boundscheck": False,
            "wraparound": False,
            "binding": False,
            "embedsignature": True,
            "embedsignature.format": "clinic",
            "emit_code_comments": False,
            "freethreading_compatible": True,
        },
        **choose_cache_options(),
    )
    for path in (*sources, shared):
        protect_dict_get(Path(path).with_suffix(".c"))


# From Python 3.14 on, Cython's worker processes import this file.
if __name__ in ("__main__", "__mp_main__"):
    gc.set_threshold(1_000_000)  # frequent collections cost Cython a tenth of its time
if __name__ == "__main__":
    translate(sys.argv[1], sys.argv[2:])
