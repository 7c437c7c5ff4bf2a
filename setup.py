"""Builds the C core as one static library, and the Cython bindings that link it.

Object files stay under build/. One is compiled again only if its source or a header that the
compiler listed for it has changed. DSM_CFLAGS adds compiler flags, which override the defaults.
DSM_CYTHON_CACHE names a directory in which several builds share Cython's output.
"""

import os
import runpy
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from glob import glob

from Cython import __path__ as cython_path
from Cython import __version__ as cython_version
from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

NATIVE = "dsm_native._native"
SHARED = f"{NATIVE}._cyutility"  # Cython's utility code, shared by all bindings
BINDINGS = glob("dsm_native/_native/**/*.pyx", recursive=True)
CORE = sorted(glob("csrc/*/*.c"))
# These modules let tests call the protocol cores. An installed package does not contain them.
IN_PLACE = {"--inplace", "editable_wheel", "develop"} & {*sys.argv}
FOR_TESTS = glob("tests/protocols/*.pyx") if IN_PLACE else []
MACHINE = runpy.run_path("scripts/machine.py")
PROCESSORS = MACHINE["count_compilers"]()
FLAGS = ["-std=gnu11", "-g0", "-Wall", "-Wextra", "-Wno-unused-parameter", "-fvisibility=hidden"]
FLAGS += ["-fno-lto"]  # or a Python built with -flto would recompile the core for each binding
USER_FLAGS = os.environ.get("DSM_CFLAGS", "").split()
CORE_FLAGS = [*FLAGS, "-O3", "-fPIC"]
BINDING_FLAGS = [*FLAGS, "-O1", "-Wno-unused-function", "-Wno-sign-compare", "-Wno-cpp"]
# Bindings with calls that take less than a microsecond are worth the compile time of -O3.
HOT = (
    "array.pyx",
    "cache.pyx",
    "/channel.pyx",
    "codec.pyx",
    "key_lock.pyx",
    "pages.pyx",
    "queue.pyx",
    "reader.pyx",
    "region.pyx",
    "series.pyx",
    "replica.pyx",
    "ring.pyx",
    "sync.pyx",
    "vector_clock.pyx",
    "view.pyx",
)
# The steps of a read exceed gcc's inlining limit, and calling them costs a tenth of a get.
HOT_FLAGS = [*BINDING_FLAGS, "-O3", "--param=max-inline-insns-single=1000"]


def current(target: str, notes: str) -> bool:
    """Return whether the target is newer than every file in its dependency list."""
    if not (os.path.exists(target) and os.path.exists(notes)):
        return False
    with open(notes) as file:
        sources = file.read().replace("\\\n", " ").partition(":")[2].split()
    built = os.path.getmtime(target)
    return all(os.path.exists(path) and os.path.getmtime(path) < built for path in sources)


class Build(build_ext):
    def finalize_options(self) -> None:
        super().finalize_options()
        self.parallel = self.parallel or PROCESSORS
        self.build_temp = f"build/objects-{sys.implementation.cache_tag}"

    def build_extensions(self) -> None:
        compile_one = self.compiler._compile

        def compile_changed(target, source, suffix, arguments, flags, macros) -> None:
            notes = f"{target}.d"
            if not current(target, notes):
                flags = [*flags, *USER_FLAGS, "-MMD", "-MF", notes]
                compile_one(target, source, suffix, arguments, flags, macros)

        self.compiler._compile = compile_changed
        library = self.build_core()
        for extension in self.extensions:
            extension.extra_objects = [] if extension.name == SHARED else [library]
            extension.depends = [*extension.depends, *extension.extra_objects]
        super().build_extensions()

    def build_core(self) -> str:
        print(f"compiling the core and its bindings on {PROCESSORS} CPUs: about two minutes")

        def build(source: str) -> str:
            return self.compiler.compile([source], self.build_temp, extra_postargs=CORE_FLAGS)[0]

        with ThreadPoolExecutor(PROCESSORS) as pool:
            objects = list(pool.map(build, CORE))
        library = f"{self.build_temp}/libdsm_core.a"
        times = [os.path.getmtime(path) for path in objects]
        if not os.path.exists(library) or os.path.getmtime(library) < max(times):
            if os.path.exists(library):
                os.remove(library)  # drops the objects of deleted sources
            self.compiler.create_static_lib(objects, "dsm_core", self.build_temp)
        return library


def remove_orphans() -> None:
    """Delete the build products of bindings that were moved or removed.

    Python would import such a module in place of its alias, and a wheel would contain it.
    """
    for root in ("", *glob("build/lib*/")):
        for folder in ("dsm_native/_native", "tests/protocols"):
            for path in glob(f"{root}{folder}/**/*.*", recursive=True):
                module = path.removeprefix(root).partition(".")[0]
                has_source = os.path.exists(f"{module}.pyx") or module.replace("/", ".") == SHARED
                if path.endswith((".c", ".so")) and not has_source:
                    os.remove(path)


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


def binding(path: str) -> Extension:
    return Extension(
        path[:-4].replace("/", "."),
        [path],
        include_dirs=["csrc"],
        libraries=["pthread", "rt", "m"],
        depends=glob("csrc/*/*.h"),
        extra_compile_args=HOT_FLAGS if path.endswith(HOT) else BINDING_FLAGS,
    )


# From Python 3.14 on, Cython's worker processes import this file.
if __name__ == "__main__":
    MACHINE["check_requirements"]()
    remove_orphans()
    setup(
        cmdclass={"build_ext": Build},
        ext_modules=cythonize(
            [
                *map(binding, sorted(BINDINGS + FOR_TESTS)),
                Extension(
                    SHARED, [SHARED.replace(".", "/") + ".c"], extra_compile_args=BINDING_FLAGS
                ),
            ],
            nthreads=PROCESSORS,
            shared_utility_qualified_name=SHARED,
            compiler_directives={
                "language_level": 3,
                "boundscheck": False,
                "wraparound": False,
                "binding": False,
                "embedsignature": True,
                "freethreading_compatible": True,
            },
            **choose_cache_options(),
        ),
    )
