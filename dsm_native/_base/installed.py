"""Distinguishes the program's own modules from those of Python and of installed packages."""

from __future__ import annotations

import enum
import os
import sys

_STANDARD_FOLDER = os.path.dirname(enum.__file__ or os.devnull) + "/"


def is_installed(name: str, path: str | None) -> bool:
    """Return whether a module belongs to Python, to this package or to another installed one."""
    package = name.partition(".")[0]
    if package in ("__main__", "__mp_main__", "dsm_native"):
        return package == "dsm_native"
    if not isinstance(path, str):
        return package in sys.stdlib_module_names or package in sys.builtin_module_names
    is_in_packages = "/site-packages/" in path or "/dist-packages/" in path
    return is_in_packages or path.startswith(_STANDARD_FOLDER)
