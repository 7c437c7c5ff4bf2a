"""Builds the C core and its Cython bindings as one library, which `_native/loader.py` imports.

Object files stay under build/. One is compiled again only if its source, its headers, the compiler
or the flags have changed. DSM_CFLAGS adds compiler flags, which override the defaults.
"""

import os
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.sdist import sdist

NATIVE = "dsm_native._native"
SHARED = f"{NATIVE}._cyutility"  # Cython's utility code, shared by all bindings
LIBRARY = f"{NATIVE}._library"
BINDINGS = sorted(glob("dsm_native/_native/**/*.pyx", recursive=True))
SHARED_SOURCE = SHARED.replace(".", "/") + ".c"
GENERATED = [SHARED_SOURCE, *(f"{path[:-4]}.c" for path in BINDINGS)]
CORE = sorted(glob("csrc/*/*.c"))
# These modules let tests call the protocol cores. An installed package does not contain them.
IN_PLACE = {"--inplace", "editable_wheel", "develop"} & {*sys.argv}
FOR_TESTS = glob("tests/protocols/*.pyx") if IN_PLACE else []
MACHINE = runpy.run_path("scripts/machine.py")
TRANSLATOR = "scripts/translate.py"
name_module = runpy.run_path(TRANSLATOR)["name_module"]
FLAGS = ["-std=gnu11", "-g0", "-fvisibility=hidden"]
# The analyses behind the warnings take time, and only developers read them.
FLAGS += ["-Wall", "-Wextra", "-Wno-unused-parameter"] if IN_PLACE else ["-Wno-all"]
FLAGS += ["-Wformat"]  # without it, gcc rejects -Werror=format-security in CFLAGS
FLAGS += ["-fno-lto"]  # or a Python built with -flto would compile everything on one CPU
FLAGS += ["-fno-plt"]  # saves a jump in each call into Python
USER_FLAGS = os.environ.get("DSM_CFLAGS", "").split()
CORE_FLAGS = [*FLAGS, "-O3", "-fPIC"]
BINDING_FLAGS = [*FLAGS, "-O1", "-Wno-unused-function", "-Wno-sign-compare", "-Wno-cpp"]
BINDING_FLAGS += ["-include", "scripts/bindings_prelude.h"]
# Bindings with calls that take less than a microsecond are worth the compile time of -O3.
HOT = (
    "array.pyx",
    "cache.pyx",
    "/channel.pyx",
    "codec.pyx",
    "frozen.pyx",
    "hash_table.pyx",
    "key_lock.pyx",
    "/lock.pyx",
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
    "worker_endpoint.pyx",
)
# The steps of a read exceed gcc's inlining limit, and calling them costs a tenth of a get.
GCC_HOT_FLAGS = ["--param=max-inline-insns-single=1000"]
# These passes take a fifth of gcc's time on the bindings, and save no instructions in their calls.
# Keep jump threading and range propagation: they save a tenth of the instructions of a read.
SLOW_PASSES = ["schedule-insns2", "gcse", "gcse-after-reload", "rerun-cse-after-loop", "dse"]
SLOW_PASSES += ["tree-pta", "tree-partial-pre", "code-hoisting", "split-paths"]
SLOW_PASSES += ["ipa-modref", "ipa-icf"]
GCC_11_FLAGS = ["-fno-ipa-modref"]  # RHEL 8 has gcc 8, which still gets the other flags
GCC_BINDING_FLAGS = [*(f"-fno-{name}" for name in SLOW_PASSES), "-fira-region=one"]
GCC_BINDING_FLAGS += [] if IN_PLACE else ["-ftrack-macro-expansion=0"]  # it only serves messages
# These bindings only set up or inspect a cluster. -Og takes two thirds of the time of -O1.
RARE = ("/census.c", "/check.c", "/members.c", "/nodes.c", "/array_directory.c", "/sigterm.c")
# The simulator spends its time in Python and in the core, and not in these bindings.
COLD = ("dsm_native/_native/testing/", "tests/")


def accepts_flags(compiler: list[str], flags: list[str]) -> bool:
    command = [*compiler, *flags, "-fsyntax-only", "-x", "c", os.devnull]
    return subprocess.run(command, capture_output=True).returncode == 0


def choose_flags(source: str, is_gcc: bool) -> list[str]:
    if source in CORE:
        return CORE_FLAGS
    if source.startswith(COLD):
        return [*BINDING_FLAGS, "-O0", "-U_FORTIFY_SOURCE"]
    if source.endswith(RARE):
        return [*BINDING_FLAGS, "-Og", "-Wno-uninitialized"]
    if f"{source[:-2]}.pyx".endswith(HOT):
        tuning = GCC_HOT_FLAGS + GCC_BINDING_FLAGS if is_gcc else ()
        return [*BINDING_FLAGS, "-O3", "-DDSM_HOT_BINDING", *tuning]
    return [*BINDING_FLAGS, *(GCC_BINDING_FLAGS if is_gcc else ())]


def current(target: str, notes: str) -> bool:
    """Return whether the target is newer than every file in its dependency list."""
    if not (os.path.exists(target) and os.path.exists(notes)):
        return False
    with open(notes) as file:
        sources = file.read().replace("\\\n", " ").partition(":")[2].split()
    built = os.path.getmtime(target)
    return all(os.path.exists(path) and os.path.getmtime(path) < built for path in sources)


def is_newer(targets: list[str], sources: list[str]) -> bool:
    """Return whether all targets exist, and no source has changed since the oldest was written."""
    if not all(map(os.path.exists, targets)):
        return False
    return min(map(os.path.getmtime, targets)) >= max(map(os.path.getmtime, sources))


def translate_bindings() -> None:
    """Run Cython, unless this is an unchanged source distribution, which has its output.

    Only the commands that need the C files call this: pip runs setup.py three times, and Cython
    takes seconds to find that nothing has changed.
    """
    sources = glob("dsm_native/_native/**/*.p[yx][xdi]", recursive=True)
    if os.path.exists("PKG-INFO") and is_newer(GENERATED, sources):
        return
    if subprocess.call([sys.executable, TRANSLATOR, SHARED_SOURCE, *BINDINGS, *FOR_TESTS]):
        sys.exit("cannot build dsm_native: Cython failed")


class SourceDistribution(sdist):
    def run(self) -> None:
        translate_bindings()
        super().run()


class Build(build_ext):
    def finalize_options(self) -> None:
        super().finalize_options()
        # A free-threaded Python has the same cache tag, but another ABI.
        abi = sys.implementation.cache_tag + getattr(sys, "abiflags", "")
        self.build_temp = f"build/objects-{abi}"

    def run(self) -> None:
        MACHINE["check_requirements"]()  # only now: lock tools read the metadata on any system
        super().run()

    def build_extensions(self) -> None:
        processors = MACHINE["count_compilers"]()
        print(f"compiling the core and its bindings on {processors} CPUs: a minute or two")
        compiler = self.compiler.compiler_so
        self.unknown_flags = [] if accepts_flags(compiler, GCC_11_FLAGS) else GCC_11_FLAGS
        self.is_gcc = accepts_flags(compiler, self.omit_unknown(GCC_BINDING_FLAGS))
        sources = [source for extension in self.extensions for source in extension.sources]
        pool = ThreadPoolExecutor(processors)
        try:
            translation = pool.submit(translate_bindings)  # its first seconds use only one CPU
            core_objects = pool.map(self.compile_source, CORE)
            translation.result()
            sources.sort(key=os.path.getsize, reverse=True)  # so that all CPUs finish together
            objects = dict(zip(sources, pool.map(self.compile_source, sources), strict=True))
        finally:
            pool.shutdown(cancel_futures=True)
        core = self.archive_core(list(core_objects))
        for extension in self.extensions:
            self.compiler.link_shared_object(
                [*(objects[source] for source in extension.sources), core],
                self.get_ext_fullpath(extension.name),
                libraries=["pthread", "rt", "m"],
            )

    def omit_unknown(self, flags: list[str]) -> list[str]:
        return [flag for flag in flags if flag not in self.unknown_flags]

    def compile_source(self, source: str) -> str:
        (target,) = self.compiler.object_filenames([source], output_dir=self.build_temp)
        flags = ["-Icsrc", *self.omit_unknown(choose_flags(source, self.is_gcc)), *USER_FLAGS]
        command, record = repr([*self.compiler.compiler_so, *flags]), Path(f"{target}.command")
        is_same = record.exists() and record.read_text() == command
        if not (is_same and current(target, f"{target}.d")):
            record.unlink(missing_ok=True)  # a killed compiler can leave a partial object
            flags += ["-MMD", "-MF", f"{target}.d"]
            self.compiler.compile([source], self.build_temp, extra_postargs=flags)
            record.write_text(command)
        return target

    def archive_core(self, objects: list[str]) -> str:
        """Return the core as a static library. The kill tests single-step the same file."""
        library = f"{self.build_temp}/libdsm_core.a"
        if not is_newer([library], objects):
            if os.path.exists(library):
                os.remove(library)  # drops the objects of deleted sources
            self.compiler.create_static_lib(objects, "dsm_core", self.build_temp)
        return library


def check_bindings() -> None:
    listed = runpy.run_path("dsm_native/_native/loader.py")["MODULES"]
    if difference := listed ^ {SHARED, *map(name_module, BINDINGS)}:
        sys.exit(f"cannot build dsm_native: correct {sorted(difference)} in _native/loader.py")


def remove_orphans() -> None:
    """Delete the build products that this version does not create.

    Python would import such a module in place of the current one, and a wheel would contain it.
    """
    for_tests = set(map(name_module, glob("tests/protocols/*.pyx")))
    expected = {"c": {SHARED, *map(name_module, BINDINGS)}, "so": {LIBRARY}}
    for root in ("", *glob("build/lib*/")):
        for folder in ("dsm_native/_native", "tests/protocols"):
            for suffix, modules in expected.items():
                for path in glob(f"{root}{folder}/**/*.{suffix}", recursive=True):
                    if name_module(path.removeprefix(root)) not in modules | for_tests:
                        os.remove(path)


def list_extensions() -> list[Extension]:
    for_tests = [Extension(name_module(path), [f"{path[:-4]}.c"]) for path in FOR_TESTS]
    return [Extension(LIBRARY, GENERATED), *for_tests]


if __name__ == "__main__":
    if sys.platform == "linux":
        check_bindings()
        remove_orphans()
    setup(cmdclass={"build_ext": Build, "sdist": SourceDistribution}, ext_modules=list_extensions())
