"""Gives a package the submodules of `multiprocessing` that it does not replace."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


class _Finder:
    """Imports each submodule as the standard one itself, so that its state exists only once."""

    def __init__(self, package: str, path: Sequence[str]) -> None:
        self._prefix, self._path = f"{package}.", path

    def _translate(self, name: str) -> str:
        return f"multiprocessing.{name.removeprefix(self._prefix)}"

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if not name.startswith(self._prefix) or PathFinder.find_spec(name, self._path):
            return None
        from importlib.util import find_spec

        return find_spec(self._translate(name)) and ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._translate(module.__name__))

    def import_submodule(self, name: str) -> ModuleType | None:
        from importlib.util import find_spec

        name = self._prefix + name
        return importlib.import_module(name) if find_spec(name) else None


def forward_submodules(package: str, path: Sequence[str]) -> Callable[[str], ModuleType | None]:
    """Install the finder. Return a function that imports a submodule if it exists."""
    finder = _Finder(package, path)
    sys.meta_path.insert(0, finder)
    return finder.import_submodule
