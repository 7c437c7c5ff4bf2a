"""Adds the modules that a function imports as it runs to its fingerprint.

Such a module counts as a whole, by the code in its file, whether it is loaded or not. Importing it
here would cost the time that the program means to save. late_data.py adds its data for `memoize`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any, Protocol

from dsm_native._values.frozen.bytecode import summarize
from dsm_native._values.frozen.old_code import has_changed_since_start
from dsm_native._values.frozen.source_modules import locate_module

_Imports = Iterable[tuple[str, int, tuple[str, ...]]]

_compiled: dict[str, tuple[tuple[int, ...], CodeType | None]] = {}  # by path, with its status
_unloaded: dict[str, CodeType] = {}  # by path: the code that a later import must have found


class _Walk(Protocol):
    late_files: dict[str, None]
    late_paths: dict[str, str]

    def is_own(self, name: Any, path: str | None) -> bool: ...
    def note_imports(self, code: CodeType) -> None: ...
    def describe_loaded(self, module: Any, path: str) -> Any: ...


def describe_imports(
    walk: _Walk, imports: _Imports, names: dict[str, Any], hash_code: Callable[[CodeType], int]
) -> list[Any]:
    """Describe the program's modules behind the imports of a function with these globals."""
    parts: list[Any] = []
    pending = [*list_modules(imports, names.get("__package__") or "")]
    libraries = {"__main__", "dsm_native"}
    for name in pending:
        if name.partition(".")[0] in libraries:
            continue
        path = locate_module(name, "")
        if not walk.is_own(name, path if os.path.isabs(path) else None):
            libraries.add(name)
            continue
        if not path.endswith(".py") or path in walk.late_files:
            continue
        walk.late_files[path], walk.late_paths[name] = None, path
        if (code := compile_module(name, path)) is None:
            continue
        parts.append((name, hash_code(code)))
        walk.note_imports(code)
        if (module := sys.modules.get(name)) is None:
            _unloaded[path] = code
        elif _unloaded.get(path) is not code and has_changed_since_start(path):
            parts.append(walk.describe_loaded(module, path))
        package = name if path.endswith("/__init__.py") else name.rpartition(".")[0]
        pending += list_modules(summarize(code).imports, package)
    return parts


def list_modules(imports: _Imports, package: str) -> Iterator[str]:
    """Yield the name of each module that some imports in a package may load."""
    for module, level, members in sorted(imports):
        start = package.rsplit(".", level - 1)[0] if level else ""
        parts = [part for part in f"{start}.{module}".split(".") if part]
        yield from (".".join(parts[:count]) for count in range(1, len(parts) + 1))
        yield from (".".join([*parts, member]) for member in members)


def compile_module(name: str, path: str) -> CodeType | None:
    """Return the code that an import would run, or None if that import would fail."""
    try:
        status = os.stat(path)
        stamp = status.st_ino, status.st_size, status.st_ctime_ns
        if path not in _compiled or _compiled[path][0] != stamp:
            _compiled[path] = stamp, SourceFileLoader(name, path).get_code(name)
    except (OSError, ImportError, SyntaxError, ValueError):
        return None
    return _compiled[path][1]
