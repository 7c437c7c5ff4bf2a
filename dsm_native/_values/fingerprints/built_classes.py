"""Describes a class that a library builds from its body, such as a Django or pydantic model.

The attributes of such a class are the library's, and change as it is used. It therefore counts by
the source of its module, by the names in its body, and by its related models. The source may be
newer than the loaded class, so the user of a fingerprint checks `source_files`.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from dsm_native._values.fingerprints.program import find_in_class
from dsm_native._values.fingerprints.syntax import NoSourceError, hash_without_imports, parse_file

Chain = tuple[str, ...]  # a name, and the attributes that follow it

_modules: dict[str, tuple[tuple[int, ...], ModuleSource]] = {}  # by path, with the file's status
_classes: dict[int, tuple[object, ModuleSource | None]] = {}  # by identity, with a weak reference


class ModuleSource:
    """The facts about the file of a module.

    Attributes:
        digest: The hash of its code, without comments, docstrings and imports.
        chains: By the name of a class, the variables that it reads outside its methods.
        words: Likewise, the words of its strings and the other names, which may mean classes.
    """

    def __init__(self, tree: ast.Module) -> None:
        self.digest = hash_without_imports(tree)
        self.chains: dict[str, set[Chain]] = {}
        self.words: dict[str, set[str]] = {}
        for node in _list_classes(tree):
            chains = self.chains.setdefault(node.name, set())
            _collect(node, chains, words := self.words.setdefault(node.name, set()))
            words.update(it[0] for it in chains)


def _list_classes(node: ast.AST) -> Iterator[ast.ClassDef]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.ClassDef):
            yield child
        if not isinstance(child, ast.expr):
            yield from _list_classes(child)


def _collect(node: ast.AST, chains: set[Chain], words: set[str]) -> None:
    attributes: Chain = ()
    while isinstance(node, ast.Attribute):
        attributes = node.attr, *attributes
        node = node.value
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        chains.add((node.id, *attributes))
    elif isinstance(node, ast.Constant) and type(node.value) is str:
        words.update(re.findall(r"\w+", node.value))
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        for decorator in node.decorator_list:
            _collect(decorator, chains, words)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):  # a docstring
        for child in ast.iter_child_nodes(node):
            _collect(child, chains, words)


def read_source(kind: type, path: Any) -> ModuleSource | None:
    """Return the source of a class's module as of the first call, or None if it has none."""
    if (known := _classes.get(id(kind))) is None:
        reference = weakref.ref(kind, partial(_classes.pop, id(kind)))
        known = _classes[id(kind)] = reference, _read_file(path)
    return known[1]


def _read_file(path: Any) -> ModuleSource | None:
    if type(path) is not str or not path.endswith(".py"):
        return None
    try:
        status = os.stat(path)
        stamp = status.st_ino, status.st_size, status.st_ctime_ns
        if path not in _modules or _modules[path][0] != stamp:
            _modules[path] = stamp, ModuleSource(parse_file(path))
    except (OSError, NoSourceError, RecursionError):
        return None
    return _modules[path][1]


def list_related(kind: Any, words: set[str]) -> list[type]:
    """Return the models of Django or SQLAlchemy that no variable names."""
    related: set[Any] = set()
    with suppress(Exception):  # the models are not ready
        if "django" in sys.modules and hasattr(meta := vars(kind).get("_meta"), "get_fields"):
            related = {it.related_model for it in meta.get_fields()}
        elif "sqlalchemy" in sys.modules:
            mappers = find_in_class(kind, "registry").mappers
            related = {it.class_ for it in mappers if it.class_.__name__ in words}
    models = (it for it in related if issubclass(type(it), type))
    return sorted(models, key=lambda it: (it.__qualname__, it.__module__))


def list_loaded_fields(kind: Any) -> Any:
    """Return what stands for the body of a class that has no source, as in a notebook."""
    if vars(kind).get("__pydantic_complete__") is False:
        # Its first use would resolve its forward references, and so change its fields.
        with suppress(Exception):  # the program may never use it
            kind.model_rebuild(_types_namespace={})
    fields = [vars(kind).get(it) for it in ("__pydantic_fields__", "__struct_defaults__")]
    return fields, [(it.name, it.default) for it in vars(kind).get("__attrs_attrs__", ())]
