"""Keeps one instance of each of our modules, even if a test removes it from `sys.modules`.

Most modules are imported at their first use. If that happens under `mock.patch.dict(sys.modules)`,
the end of the patch removes them, while their classes, threads and fork handlers stay in use. A
second instance would not match those. The removed modules are still attributes of their packages,
so they can be put back.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

from dsm_native._native.loader import find_binding

_ROOT = sys.modules["dsm_native"]


def _is_retained(name: str) -> bool:
    found: object = _ROOT
    for part in name.split(".")[1:]:
        found = vars(found).get(part) if type(found) is ModuleType else None
    return type(found) is ModuleType and found.__name__ == name


def restore_modules() -> None:
    """Put our removed modules back, with the removed modules of other packages that they use."""
    seen, stack = {id(_ROOT)}, [_ROOT]
    while stack:
        module = stack.pop()
        name = module.__name__
        is_ours = name.partition(".")[0] == _ROOT.__name__
        if not (is_ours or _is_removed(module)):
            continue
        sys.modules.setdefault(name, module)
        for value in [*vars(module).values()]:
            if type(value) is ModuleType and id(value) not in seen:
                seen.add(id(value))
                stack.append(value)


def _is_removed(module: ModuleType) -> bool:
    """Return whether a module was imported, is absent now, and still fits its package."""
    name = getattr(vars(module).get("__spec__"), "name", None)
    if name is None or name != vars(module).get("__name__") or name in sys.modules:
        return False
    package, _, child = name.rpartition(".")
    return not package or getattr(sys.modules.get(package), "__dict__", {}).get(child) is module


class PackageFinder:
    """The import finder of the bindings and of removed modules. It ignores other packages."""

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if name.partition(".")[0] != _ROOT.__name__:
            return None
        if name not in sys.modules and _is_retained(name):
            return ModuleSpec(name, cls)  # type: ignore[arg-type]
        return find_binding(name, path)

    @staticmethod
    def create_module(spec: ModuleSpec) -> None:
        return None

    @staticmethod
    def exec_module(placeholder: ModuleType) -> None:
        del sys.modules[vars(placeholder)["__name__"]]
        restore_modules()
