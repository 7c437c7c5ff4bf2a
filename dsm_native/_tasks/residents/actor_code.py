"""Describes the code that an actor runs, and compares it with what another process would run.

Code reaches an actor in two ways. Its creator pickles some definitions by value, and the actor
imports modules. A false difference would cost the actor its state, so the comparison ignores where
code is stored, when it was written, and the values that a program computes at each start.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import zlib
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterable, Mapping
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from dsm_native._base.value_digest import ByValue, digest_value, name_definition
from dsm_native._tasks.residents.batching import get_max_size
from dsm_native._tasks.shipping.namespaces import globals_of
from dsm_native._values.arrays.shared_views import identify_writable

_LITERALS = (int, float, complex, bool, str, bytes, type(None))
_ITEMS_MAX, _DEPTH_MAX = 100, 3  # a larger container is data
_HASHED_BYTES_MAX = 1 << 20  # of a larger file, the size stands for the rest


class Definitions(NamedTuple):
    """Checksums of the classes and functions that are pickled by value."""

    code: dict[str, int]  # by qualified name
    constants: dict[str, int]  # their defaults, attributes and globals
    sources: set[int | None]  # their files


# By module: the name of its outermost regular package, its path relative to that, and its checksum.
# If the program has told the import where to look, the name is empty and the path is the file's.
Modules = dict[str, tuple[str, str, int]]


def _hash_file(path: str) -> int | None:
    try:
        with open(path, "rb") as file:
            return zlib.crc32(file.read(_HASHED_BYTES_MAX), os.fstat(file.fileno()).st_size)
    except OSError:
        return None


def _hash_source(path: str) -> int | None:
    if path == "<string>" and "-c" in sys.orig_argv[:-1]:
        return _hash_values([sys.orig_argv[sys.orig_argv.index("-c") + 1]])
    return _hash_file(path)


def _describe(value: Any, depth: int = 0) -> str:
    """Return a string that is equal for equal code and literals in all processes."""
    kind = type(value)
    if kind is CodeType:
        return str([value.co_code, value.co_names, *map(_describe, value.co_consts)])
    if kind in (str, bytes):
        return repr(value[:_HASHED_BYTES_MAX])
    if kind in _LITERALS:
        return hex(value) if kind is int else repr(value)
    is_container = kind in (tuple, list, dict, set, frozenset)
    if not is_container or len(value) > _ITEMS_MAX or depth > _DEPTH_MAX:
        return ""
    items = [_describe(one, depth + 1) for one in list(value.items() if kind is dict else value)]
    return str(items if kind in (tuple, list) else sorted(items))


def _hash_values(values: Iterable[Any]) -> int:
    return zlib.crc32(str([*map(_describe, values)]).encode())


def describe_definitions(parts: list[Any]) -> Definitions:
    """Describe the classes and functions that `pickled` has listed in `by_value`."""
    found, files = Definitions({}, {}, set()), set()
    for part in parts:
        code: list[Any]
        constants: list[Any]
        if isinstance(part, FunctionType):
            code, constants = [part.__code__], [part.__defaults__, part.__kwdefaults__]
            constants.append(get_max_size(part))
            constants += map(part.__globals__.get, sorted(globals_of(part.__code__)))
            files.add(part.__code__.co_filename)
        elif isinstance(part, type):
            names = sorted(name for name in vars(part) if name == "__call__" or name[:2] != "__")
            code = [base.__name__ for base in part.__mro__]
            code += sorted(name for name, one in vars(part).items() if type(one) is FunctionType)
            constants = [(name, vars(part)[name]) for name in names]
        else:
            continue
        name = part.__qualname__  # lambdas and wrappers share theirs
        found.code[name] = found.code.get(name, 0) + _hash_values(code)
        found.constants[name] = found.constants.get(name, 0) + _hash_values(constants)
    found.sources.update(map(_hash_source, files))
    return found


def find_changed_definition(old: Definitions, new: Definitions) -> str:
    """Return the name of a definition that differs, or ""."""
    for name in sorted(old.code.keys() & new.code.keys()):
        is_edited = old.sources != new.sources and old.constants[name] != new.constants[name]
        if is_edited or old.code[name] != new.code[name]:
            return name
    return ""


def _get_file(name: str) -> str:
    """Return the file of an imported module, or "". This does not load a lazy module."""
    module = sys.modules.get(name)
    if issubclass(type(module), ModuleType):
        spec = object.__getattribute__(module, "__dict__").get("__spec__")
        if isinstance(spec, ModuleSpec) and spec.has_location and spec.name == name:
            return spec.origin or ""
    return ""


def describe_modules(names: Iterable[str], path: list[str]) -> Modules:
    """Describe imported modules, except those of Python and of this package.

    Args:
        names: The modules.
        path: The `sys.path` with which this process has started.
    """
    found, is_on_path = {}, functools.cache(lambda root: _is_found_by_name(root, path))
    for name in names:
        words = name.split(".")
        if words[0] in sys.stdlib_module_names or words[0] == "dsm_native":
            continue
        if (file := _get_file(name)) and (checksum := _hash_file(file)) is not None:
            packages = (".".join(words[:count]) for count in range(1, len(words)))
            root = next(filter(_get_file, packages), name)
            if is_on_path(root):
                folder = os.path.dirname(_get_file(root)) or "."
                found[name] = root, os.path.relpath(file, folder), checksum
            else:  # the next release may have its own copy, below another working directory
                relative = os.path.relpath(file)
                found[name] = "", file if relative.startswith("..") else relative, checksum
    return found


def _is_found_by_name(name: str, path: list[str]) -> bool:
    """Return whether an import with this path would load the file that the module has."""
    if file := _search(name, path):
        return os.path.realpath(file) == os.path.realpath(_get_file(name))
    for finder in sys.meta_path:  # such as that of an editable installation
        with contextlib.suppress(Exception):
            if finder is not PathFinder and (spec := finder.find_spec(name, None)):
                return spec.origin == _get_file(name)
    return False


def _search(name: str, path: list[str]) -> str:
    """Return the file that an import with this path would load for a module, or ""."""
    *packages, last = name.split(".")
    with contextlib.suppress(TypeError):  # `sys.path` may contain any object
        spec = PathFinder.find_spec(last, [os.path.join(one, *packages) for one in path])
        if spec is not None:
            return spec.origin or ""
    return ""


def find_changed_module(modules: Modules) -> str:
    """Return the file of a module that has other contents for this process, or ""."""
    names = {entry[0] for entry in modules.values()} - {""}
    roots = {root: _get_file(root) or _search(root, sys.path) for root in names}
    for name, (root, path, checksum) in modules.items():
        if not root:
            file = path
        elif name == root or not roots[root]:
            file = roots[root]
        else:
            file = os.path.join(os.path.dirname(roots[root]), path)
        if file and _hash_file(file) not in (None, checksum):
            return file
    return ""


class _ByName(ByValue):
    def persistent_id(self, value: Any) -> Any:
        # A handle has this method if its pickle differs from one process or moment to the next.
        if (identify := getattr(type(value), "_identify_shared", None)) is not None:
            return type(value), *identify(value)
        # The actor writes to this memory, so an equal copy is another argument.
        return identify_writable(value) or super().persistent_id(value)

    def identify(self, definition: Any) -> str:
        return name_definition(definition)  # its code is compared separately


def digest_call(cls: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> str:
    """Hash a constructor's arguments. One that `pickle` refuses counts only by its class."""

    def describe(value: Any) -> str:
        try:
            return digest_value(value, {}, _ByName)
        except Exception:
            return name_definition(type(value))

    named = sorted((name, describe(value)) for name, value in kwargs.items())
    return digest_value((describe(cls), [*map(describe, args)], named), {})
