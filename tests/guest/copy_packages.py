"""Copies dsm_native and its dependencies, as this Python finds them, to a new directory."""

from __future__ import annotations

import compileall
import importlib.util
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

MODULES = ("dsm_native", "numpy", "psutil", "cloudpickle", "posix_ipc")
UNUSED = shutil.ignore_patterns("*.c", "tests")
DEBIAN_PYTHON = "/usr/bin/python3"  # the guest has the same one


def check_interpreter() -> None:
    source = "import sysconfig; print(sysconfig.get_config_var('SOABI'))"
    needed = subprocess.check_output([DEBIAN_PYTHON, "-c", source], text=True).strip()
    if sysconfig.get_config_var("SOABI") != needed:
        sys.exit(f"the guest needs packages for {needed}; create the venv with {DEBIAN_PYTHON}")


def copy_module(name: str, target: Path) -> None:
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        sys.exit(f"{sys.executable} cannot import {name}; run `make build`")
    origin = Path(spec.origin)
    if not spec.submodule_search_locations:
        shutil.copy2(origin, target)
        return
    for folder in origin.parent, origin.parent.with_suffix(".libs"):
        if folder.exists():
            shutil.copytree(folder, target / folder.name, ignore=UNUSED)


def main(target: Path) -> None:
    check_interpreter()
    target.mkdir()
    for name in MODULES:
        copy_module(name, target)
    compileall.compile_dir(target, quiet=1)  # the guest mounts the directory read-only


if __name__ == "__main__":
    main(Path(sys.argv[1]))
