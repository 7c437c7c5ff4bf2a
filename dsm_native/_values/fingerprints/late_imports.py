"""Finds the modules that a function imports as it runs.

A module of the program that each call imports is imported first. Any other counts by the code in
its file, and so do the modules that it imports.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any

from dsm_native._values.fingerprints.accesses import Import
from dsm_native._values.fingerprints.bytecode import summarize
from dsm_native._values.fingerprints.program import Program

_compiled: dict[str, tuple[tuple[int, ...], CodeType | None]] = {}  # by path, with its status


def name_bound_module(statement: Import, package: str) -> str:
    """Return the module that a statement in a package puts on the stack."""
    name = _resolve_name(statement.module, statement.level, package)
    return name if statement.members else name.partition(".")[0]


def import_own_module(program: Program, statement: Import, names: dict[str, Any]) -> bool:
    """Run a certain import of the program's own module, and return whether that has succeeded."""
    modules = _list_modules([statement[:3]], names.get("__package__") or "")
    if statement.is_certain and any(_locate_own(program, it) for it in modules):
        with suppress(Exception):  # the call reports it
            __import__(statement.module, names, None, statement.members, statement.level)
            return True
    return False


def list_sources(
    program: Program, statement: Import, package: str
) -> Iterator[tuple[str, str, CodeType]]:
    """Yield the name, the path and the code of the program's modules behind an import."""
    pending, seen = [*_list_modules([statement[:3]], package)], set[str]()
    libraries = {"__main__"}
    for name in pending:  # which grows meanwhile
        if name in seen or name.partition(".")[0] in libraries:
            continue
        seen.add(name)
        if (path := _locate_own(program, name)) is None:
            libraries.add(name)
        elif path.endswith(".py") and (code := _compile_module(name, path)):
            yield name, path, code
            package = name if path.endswith("/__init__.py") else name.rpartition(".")[0]
            pending += _list_modules(summarize(code).imports, package)


def _locate_own(program: Program, name: str) -> str | None:
    path = locate_module(name, "")
    return path if program.is_own(name, path if os.path.isabs(path) else None) else None


def _resolve_name(module: str, level: int, package: str) -> str:
    start = package.rsplit(".", level - 1)[0] if level else ""
    return f"{start}.{module}".strip(".")


def _list_modules(
    imports: Iterable[tuple[str, int, tuple[str, ...]]], package: str
) -> Iterator[str]:
    for module, level, members in sorted(imports):
        parts = _resolve_name(module, level, package).split(".")
        yield from (".".join(parts[:count]) for count in range(1, len(parts) + 1))
        yield from (".".join([*parts, member]) for member in members)


def _compile_module(name: str, path: str) -> CodeType | None:
    """Return the code that an import would run, or None if that import would fail."""
    try:
        status = os.stat(path)
        stamp = status.st_ino, status.st_size, status.st_ctime_ns
        if path not in _compiled or _compiled[path][0] != stamp:
            _compiled[path] = stamp, SourceFileLoader(name, path).get_code(name)
    except (OSError, ImportError, SyntaxError, ValueError):
        return None
    return _compiled[path][1]


def locate_module(name: str, last_path: str) -> str:
    """Return the file that an import would use, or "". `sys.path` may not have the package yet."""
    if name in sys.modules:
        return getattr(sys.modules[name], "__file__", None) or ""
    parts, folders, path = name.split("."), None, ""
    for count, part in enumerate(parts, 1):
        if (prefix := ".".join(parts[:count])) in sys.modules:
            folders = getattr(sys.modules[prefix], "__path__", [])
            continue
        try:
            spec = _find_spec(prefix, folders)
        except KeyError:  # the spec of a namespace package needs its imported parent
            folders = [os.path.join(folder, part) for folder in folders or ()]
            continue
        if spec is None:
            return last_path if count == 1 else ""
        path, folders = spec.origin or "", spec.submodule_search_locations or []
    return path


def _find_spec(name: str, folders: list[str] | None) -> Any:
    specs = (it.find_spec(name, folders, None) for it in sys.meta_path if hasattr(it, "find_spec"))
    return next(filter(None, specs), None)
