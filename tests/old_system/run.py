"""Builds a copy of the checkout against glibc 2.28, and runs tests on that C library.

Usage: run.py PYTEST_ARGUMENT...

The tests run with the system calls and flags that Linux 4.18 lacks refused. This needs x86-64,
micromamba and a machine with glibc 2.30 or newer. Its files stay in build/old-system.
"""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PREFIX = ROOT / "build/old-system/env"
TREE = ROOT / "build/old-system/tree"
SYSROOT = PREFIX / "x86_64-conda-linux-gnu/sysroot"
NEW_PYTHON = PREFIX / "bin/python3.11"
OLD_PYTHON = PREFIX / "bin/python-old-glibc"
COMPILER = ["gcc", f"--sysroot={SYSROOT}", f"-B{SYSROOT}/usr/lib64", f"-L{SYSROOT}/lib64"]
CORE_LIBRARY = "build/objects-cpython-311/libdsm_core.a"
LIBRARIES = ["-pthread", "-lrt", "-ldl"]
CONDA_PACKAGES = ["sysroot_linux-64=2.28", "python=3.11", "pip", "patchelf", "libstdcxx"]
NEW_FUNCTIONS = ["pthread_mutex_clocklock", "sem_clockwait"]
CHECK_WAITS = """
import ctypes, sys, seccomp
check = ctypes.CDLL("build/waits.so").check_waits
seccomp.refuse(seccomp.Rule("futex", None, 1, 256, 256))  # no wait may use FUTEX_CLOCK_REALTIME
sys.exit(check(int(sys.argv[1])))
"""


def run(*words: str | Path, timeout: float | None = None, **variables: str) -> None:
    subprocess.run(words, cwd=TREE, env=os.environ | variables, timeout=timeout, check=True)


def copy_checkout() -> None:
    """Copy the sources with their times, so that a second run compiles only the changes."""
    for folder in ("tests", "examples"):
        shutil.rmtree(TREE / folder, ignore_errors=True)
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        if (ROOT / name).is_file():
            (TREE / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, TREE / name)


def install_python() -> None:
    """Create an interpreter that loads the old C library. Its nodes and workers then do so too."""
    if not NEW_PYTHON.exists():
        channel = ["--override-channels", "-c", "conda-forge"]
        run("micromamba", "create", "-qy", "-p", PREFIX, *channel, *CONDA_PACKAGES)
    shutil.copy(NEW_PYTHON, OLD_PYTHON)
    for options in (
        ["--set-interpreter", f"{SYSROOT}/lib64/ld-2.28.so"],
        ["--force-rpath", "--set-rpath", f"{SYSROOT}/lib64:{PREFIX}/lib"],
        ["--add-needed", "librt.so.1"],
    ):
        run(PREFIX / "bin/patchelf", *options, OLD_PYTHON)
    run(OLD_PYTHON, "-c", "import os; assert os.confstr('CS_GNU_LIBC_VERSION') == 'glibc 2.28'")


def build() -> None:
    install = [OLD_PYTHON, "-m", "pip", "install", "-q"]
    run(*install, "--group", "build", "--group", "test")
    compiler = " ".join(COMPILER)
    run(*install, "--no-build-isolation", "-e", ".", CC=compiler, LDSHARED=f"{compiler} -shared")
    run(OLD_PYTHON, "-m", "compileall", "-q", "dsm_native")


def check_symbols() -> None:
    (library,) = TREE.glob("dsm_native/_native/_library.*.so")
    symbols = subprocess.check_output(["nm", "-D", "--undefined-only", library], text=True)
    newest = max(map(int, re.findall(r"@GLIBC_2\.(\d+)", symbols)))
    assert newest <= 28, symbols
    unversioned = re.findall(r"^ +U (?!_?Py)(\w+)$", symbols, re.M)
    assert not unversioned, f"glibc 2.28 lacks {unversioned}"
    assert all(f" w {name}\n" in symbols for name in NEW_FUNCTIONS), symbols
    print(f"the library needs glibc 2.{newest}, and has weak references to {NEW_FUNCTIONS}")


def check_waits() -> None:
    sources = ["tests/old_system/waits.c", CORE_LIBRARY]
    run(*COMPILER, "-shared", "-fPIC", *sources, "-o", "build/waits.so", *LIBRARIES)
    for python, has_calls in ((OLD_PYTHON, "0"), (NEW_PYTHON, "1")):
        run(python, "-c", CHECK_WAITS, has_calls, timeout=120, PYTHONPATH="tests")


def check_interrupts() -> None:
    sources = ["tests/old_system/interrupts.c", CORE_LIBRARY]
    run(*COMPILER, *sources, "-Wl,--wrap=posix_fallocate", "-o", "build/interrupts", *LIBRARIES)
    run("build/interrupts", timeout=120)


def main(arguments: list[str]) -> None:
    copy_checkout()
    install_python()
    build()
    check_symbols()
    check_waits()
    check_interrupts()
    seccomp = runpy.run_path(str(ROOT / "tests/seccomp.py"))
    seccomp["refuse"](*seccomp["LINUX_4_18"])
    # Git must not take the copy for a folder of the checkout.
    run(OLD_PYTHON, "-m", "pytest", *arguments, GIT_CEILING_DIRECTORIES=str(TREE.parent))


if __name__ == "__main__":
    main(sys.argv[1:])
