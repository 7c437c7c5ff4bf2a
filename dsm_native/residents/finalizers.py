"""Finds the Python code that runs when objects are freed. Such an object is an *owner*."""

from __future__ import annotations

import dis
import io
import sys
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType, ModuleType
from typing import Any

from dsm_native.nodes import open_files, output
from dsm_native.shipping.sharing import list_within_at_exit

_FRAMES = {GeneratorType: "gi_frame", CoroutineType: "cr_frame", AsyncGeneratorType: "ag_frame"}
_IGNORED_PACKAGES = ("asyncio", "dsm_native", "tempfile")  # their finalizers write no user's data


def find_finalizer(kind: type) -> FunctionType | None:
    """Return the Python function that runs when an instance is freed."""
    bases = type.__getattribute__(kind, "__mro__")  # a metaclass may warn or raise
    names = ("__del__", "close") if id(io.IOBase) in map(id, bases) else ("__del__",)
    found = (type.__getattribute__(one, "__dict__").get(name) for name in names for one in bases)
    return next((one for one in found if type(one) is FunctionType), None)


def find_classes() -> dict[int, type]:
    """Return the classes of owners by id. Standard streams and archives need only to be closed."""
    layers = (io.IOBase, *open_files.list_archive_types())
    return {id(kind): kind for kind in _FRAMES} | {
        id(kind): kind
        for kind in filter(find_finalizer, open_files.list_subclasses(object))
        if not (_is_standard(kind.__module__) and issubclass(kind, layers))
    }


def _get_package(module: object) -> str:
    return str(module).partition(".")[0]


def _is_standard(module: object) -> bool:
    return _get_package(module) in sys.stdlib_module_names


def find_scope(value: Any) -> dict[str, Any]:
    """Return the globals of the code that runs when an object is freed, or an empty dict."""
    if finalizer := find_finalizer(type(value)):
        scope = finalizer.__globals__
    else:  # a suspended generator runs its `finally` blocks
        frame = getattr(value, _FRAMES[type(value)])
        has_handler = frame and dis.opmap["PUSH_EXC_INFO"] in frame.f_code.co_code[::2]
        scope = frame.f_globals if has_handler else {}
    return {} if _get_package(scope.get("__name__")) in _IGNORED_PACKAGES else scope


def is_program_code(scope: dict[str, Any]) -> bool:
    """Return whether these globals belong to neither Python nor an installed package."""
    is_library = _is_standard(scope.get("__name__")) or "-packages/" in str(scope.get("__file__"))
    return bool(scope) and not is_library


def select_within(roots: Any, objects: list[Any]) -> list[Any]:
    """Return the objects that the roots refer to, directly or not."""
    kinds = tuple({id(type(one)): type(one) for one in objects}.values())
    within = set(map(id, list_within_at_exit(roots, kinds) if objects else ()))
    return [one for one in objects if id(one) in within]


def group_owners(objects: list[Any]) -> list[list[Any]]:
    """Group objects by class and scope, because a search within each would take quadratic time."""
    groups = dict[tuple[int, int], list[Any]]()
    for one in objects:
        if scope := find_scope(one):
            groups.setdefault((id(type(one)), id(scope)), []).append(one)
    return [*groups.values()]


def _list_module_globals() -> list[dict[str, Any]]:
    scopes = [vars(one) for one in sys.modules.copy().values() if type(one) is ModuleType]
    return [one for one in scopes if _get_package(one.get("__name__")) != "dsm_native"]


def _list_package_globals(scopes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the globals of all modules in the same packages, apart from Python's own."""
    packages = {_get_package(one.get("__name__")) for one in scopes} - sys.stdlib_module_names
    return [one for one in _list_module_globals() if _get_package(one.get("__name__")) in packages]


def list_namespaces(owners: list[Any]) -> list[dict[str, Any]]:
    """Return the globals of the finalizers' packages. The program counts as one package."""
    scopes = [find_scope(group[0]) for group in group_owners(owners)]
    scopes += _list_package_globals(scopes)
    if any(map(is_program_code, scopes)):
        scopes += filter(is_program_code, _list_module_globals())
    return scopes


def _find_origins(values: list[Any]) -> set[str]:
    """Return the names of the modules that define the values, or else their classes."""
    kinds = {id(type(one)): type(one) for one in values}.values()
    named = [one for one in values if issubclass(type(one), (FunctionType, type))]
    modules = {str(vars(one).get("__name__")) for one in values if type(one) is ModuleType}
    return modules | {str(getattr(one, "__module__", "")) for one in (*kinds, *named)}


def may_use_cluster(group: list[Any], actor_class: type) -> bool:
    """Return whether a group has a handle or code of the program, which may be installed."""
    scope, parts = find_scope(group[0]), list_within_at_exit(group, (object,))
    origins = _find_origins(parts) - {output.__name__}  # that of `sys.stderr`
    origins.add(str(scope.get("__name__")))
    own = {"__main__", _get_package(actor_class.__module__)} - sys.stdlib_module_names
    modules = [one for one in _list_module_globals() if one.get("__name__") in origins]
    if ({"dsm_native"} | own) & set(map(_get_package, origins)) or is_program_code(scope):
        return True
    if any("__file__" in one and is_program_code(one) for one in modules):
        return True
    scopes = _list_package_globals([scope, {"__name__": type(group[0]).__module__}])
    scopes += (dict(vars(one)) for one in type(group[0]).__mro__)
    imported = _find_origins([one for names in scopes for one in names.copy().values()])
    return "dsm_native" in map(_get_package, imported - {output.__name__})


def is_standard_or_writer(group: list[Any]) -> bool:
    """Return whether a group's finalizer is part of Python, or has an open stream to complete."""
    if _is_standard(find_scope(group[0]).get("__name__")):
        return True
    streams = filter(open_files.is_unfinished, list_within_at_exit(group, (io.IOBase,)))
    files = [one for one in streams if not isinstance(one, io.StringIO | io.BytesIO)]
    return any(open_files.get_descriptor(one) not in (1, 2) for one in files)
