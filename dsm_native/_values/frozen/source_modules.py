"""Treats the modules that define the classes in a frozen file as its sources.

Nothing here imports a module. A process keeps running the code that it has imported, so it also
keeps the first record of each imported module. Otherwise a server that outlives an upgrade would
save the instances of its old classes as current.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any

from dsm_native._values.fingerprints.late_imports import locate_module
from dsm_native._values.frozen.file_format import read_status
from dsm_native._values.frozen.proofs import Proofs
from dsm_native._values.frozen.sources import Record, Source, find_change, record_sources

Module = tuple[str, str, Record]  # the name, the path and the record

_imported: dict[str, tuple[object, Module]] = {}  # with the spec, which a reload replaces


def record_modules(names: Iterable[tuple[str, str]]) -> list[Module]:
    """Return the modules behind the globals of a file's pickles."""
    modules, sources = [], {}
    for name in {module for pair in names for module in _list_defining_modules(*pair)}:
        if known := _recall(name):
            modules.append(known)
        elif (source := _inspect_module(name)) and not _is_exempt(name, source.path):
            sources[name] = source
    for name, record in zip(sources, record_sources([*sources.values()]), strict=True):
        modules.append((name, sources[name].path, record))
        _remember(modules[-1])
    return sorted(modules)


def find_module_change(modules: list[Module], proofs: Proofs) -> str | None:
    """Describe a difference between the recorded modules and those of this process."""
    sources, unchecked = [], []
    for module in modules:
        name, path, record = module
        if known := _recall(name):
            if known[2][:3] != record[:3]:
                return f"it was built with another version of the module {name!r}"
        elif source := _inspect_module(name, path):
            sources.append(source)
            unchecked.append(module)
        else:
            return f"it was built with the module {name!r}, which is missing"
    change = find_change(sources, [it[2] for it in unchecked], proofs)
    for module in () if change else unchecked:
        _remember(module)
    return change


def _get_spec(name: str) -> object:
    return getattr(sys.modules.get(name), "__spec__", None)


def _remember(module: Module) -> None:
    if (spec := _get_spec(module[0])) is not None:
        _imported[module[0]] = spec, module


def _recall(name: str) -> Module | None:
    spec, module = _imported.get(name, (None, None))
    return module if spec is _get_spec(name) else None


def _list_defining_modules(module: str, name: str) -> Iterator[str]:
    """Include the bases and the methods, because a class may claim the module that exports it."""
    yield module
    definition: Any = sys.modules.get(module)
    for part in name.split("."):
        definition = getattr(definition, part, None)
    for kind in definition.__mro__ if isinstance(definition, type) else ():
        methods = [it for it in vars(kind).copy().values() if type(it) is FunctionType]
        yield from (str(it.__module__) for it in (kind, *methods))


def _is_exempt(name: str, path: str) -> bool:
    package = name.partition(".")[0]
    if package in sys.stdlib_module_names:  # unless a module of the program has that name
        return path.startswith((sys.base_prefix, sys.base_exec_prefix))
    return package in ("__main__", "__mp_main__", "dsm_native")


def _inspect_module(name: str, last_path: str = "") -> Source | None:
    try:
        path = locate_module(name, last_path)
        return Source(path := os.path.abspath(path), read_status(path)) if path else None
    except OSError:  # it is built in, is in an archive, or was removed
        return None
