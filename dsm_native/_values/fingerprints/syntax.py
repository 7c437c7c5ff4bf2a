"""Hashes code by its syntax tree, which is the same under every version of Python.

A file may have changed since it was loaded, so its tree counts only if it compiles to the code that
the process runs.
"""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any

from dsm_native._values.fingerprints.bytecode import describe_literal, hash_text, summarize

_DOCUMENTED = ast.Module, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda
_IGNORED_FIELDS = "kind", "type_comment", "type_ignores"


class NoSourceError(Exception):
    """The source of some code is missing, or has changed since it was loaded."""


class Sources:
    """The parsed files of one fingerprint.

    Attributes:
        is_complete: False if some code has had no source.
    """

    def __init__(self) -> None:
        self.is_complete = True
        self._files: dict[str, tuple[ast.Module, list[CodeType]]] = {}

    def hash_code(self, code: CodeType) -> int:
        """Return the hash of a function or a module, or 0 once the result is incomplete."""
        try:
            return self._hash_source(code) if self.is_complete else 0
        except (NoSourceError, RecursionError):
            self.is_complete = False
            return 0

    def _hash_source(self, code: CodeType) -> int:
        if code.co_filename not in self._files:
            self._files[code.co_filename] = _parse(code.co_filename)
        tree, compiled = self._files[code.co_filename]
        place, digest = (code.co_name, code.co_firstlineno), summarize(code).digest
        similar = (it for it in compiled if (it.co_name, it.co_firstlineno) == place)
        if not any(summarize(it).digest == digest for it in similar):
            raise NoSourceError
        if code.co_name == "<module>":
            return hash_text(_describe(tree))
        nodes = [it for it in ast.walk(tree) if isinstance(it, _FUNCTIONS) and _locate(it) == place]
        if len(nodes) != 1:  # several lambdas in one line
            raise NoSourceError
        return hash_text(_describe(nodes[0], omitted="decorator_list"))


def parse_file(path: str) -> ast.Module:
    """Return the tree of a file as it is now, or raise NoSourceError."""
    linecache.checkcache(path)
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            return ast.parse("".join(linecache.getlines(path)), path)
    except (SyntaxError, ValueError) as error:
        raise NoSourceError from error


def hash_without_imports(tree: ast.Module) -> int:
    """Return the hash of a module. A statement that holds only imports does not count."""
    body = tree.body[ast.get_docstring(tree, clean=False) is not None :]
    return hash_text(_describe([it for it in body if not _only_imports(it)]))


def _only_imports(node: ast.stmt) -> bool:
    if isinstance(node, ast.If):  # as for `TYPE_CHECKING`
        return all(map(_only_imports, node.body + node.orelse))
    return isinstance(node, ast.Import | ast.ImportFrom)


def _parse(path: str) -> tuple[ast.Module, list[CodeType]]:
    tree = parse_file(path)
    try:
        with warnings.catch_warnings(action="ignore"):
            return tree, [*_list_code(compile(tree, path, "exec", dont_inherit=True))]
    except (SyntaxError, ValueError) as error:
        raise NoSourceError from error


def _list_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for nested in code.co_consts:
        if type(nested) is CodeType:
            yield from _list_code(nested)


def _locate(node: ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) -> tuple[str, int]:
    if isinstance(node, ast.Lambda):
        return "<lambda>", node.lineno
    return node.name, min([node.lineno, *(it.lineno for it in node.decorator_list)])


def _describe(node: Any, omitted: str = "") -> str:
    """`ast.dump` would show the empty fields that each version of Python adds."""
    if isinstance(node, ast.Constant):
        return describe_literal(node.value)
    if isinstance(node, list):
        return f"[{','.join(map(_describe, node))}]"
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = dict(ast.iter_fields(node))
    if isinstance(node, _DOCUMENTED) and ast.get_docstring(node, clean=False) is not None:
        fields["body"] = node.body[1:]
    elif isinstance(node, ast.JoinedStr):  # Python 3.12 adds empty strings
        fields["values"] = [it for it in node.values if getattr(it, "value", None) != ""]
    parts = (
        f"{name}={_describe(value)}"
        for name, value in sorted(fields.items())
        if value not in (None, []) and name != omitted and name not in _IGNORED_FIELDS
    )
    return f"{type(node).__name__}({','.join(parts)})"
