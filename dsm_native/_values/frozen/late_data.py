"""Adds the data of the modules that a memoized function imports as it runs to its fingerprint.

The code of such a module always counts (late_imports.py). That suffices while each variable that
the function may reach has the value of a literal in that code, and no import is then needed.

Otherwise the names that the function uses count as globals do. That needs the loaded module. The
program's modules among a root's first imports are loaded, because its call would do that first.
Any other module is listed as unloaded, and a result holds only if its computation has not imported
that module.
"""

from __future__ import annotations

import ast
import dis
import functools
import marshal
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from itertools import pairwise
from operator import add, length_hint, mul, sub, truediv
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from dsm_native._values.frozen.bytecode import scan_names, scan_strings, summarize
from dsm_native._values.frozen.late_imports import compile_module, list_modules
from dsm_native._values.frozen.program import ABSENT, IGNORED, MUTATORS, read_attributes

if TYPE_CHECKING:
    from dsm_native._values.frozen.fingerprint import Fingerprint

_COMPUTED: Any = object()  # in place of a literal
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef
_OPERATORS: dict[type, Any] = {ast.Add: add, ast.Sub: sub, ast.Mult: mul, ast.Div: truediv}
_CONSTANTS = "LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"
_PROLOGUE = "RESUME", "MAKE_CELL", "COPY_FREE_VARS", "RETURN_GENERATOR", "NOP", "EXTENDED_ARG"
_IMPORTING = *_PROLOGUE, "IMPORT_FROM", "STORE_FAST", "STORE_DEREF", "POP_TOP", "SWAP"


class _Source:
    """The top level of a module's file.

    Attributes:
        statements: By a name, the statements that bind it. Those of "*" may bind any.
        values: By the name of a variable, its literal or `_COMPUTED`.
        has_effects: Whether a statement may change any variable.
    """

    def __init__(self, tree: ast.Module) -> None:
        self.statements: defaultdict[str, list[ast.stmt]] = defaultdict(list)
        self.values: dict[str, Any] = {}
        self.has_effects = False
        for statement in tree.body:
            for name, value in self._list_bound(statement):
                self.statements[name].append(statement)
                if value is not None:
                    self.values[name] = _COMPUTED if name in self.values else value[0]

    def _list_bound(self, statement: ast.stmt) -> Iterator[tuple[str, tuple[Any] | None]]:
        """Yield each name with its value, or with None for code and for a logger."""
        match statement:
            case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
                yield from (((it.asname or it.name).partition(".")[0], None) for it in aliases)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield statement.name, None if _is_only_code(statement) else (_COMPUTED,)
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=value)
                | ast.AnnAssign(target=ast.Name(id=name), value=value)
            ):
                is_logger = type(value) is ast.Call and _name_node(value.func) == "getLogger"
                yield name, None if is_logger else (_evaluate(value),)
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"), ops=[ast.Eq()]), orelse=[]):
                pass
            case _ if not _is_only_code(statement):
                self.has_effects = True
                names = filter(None, map(_name_bound, ast.walk(statement)))
                yield from ((name, (_COMPUTED,)) for name in names)


def _evaluate(expression: Any) -> Any:
    """Return the value of a literal, of arithmetic on numbers, or of `re.compile` of a literal."""
    with suppress(Exception):
        match expression:
            case ast.BinOp(left=left, op=operation, right=right):
                operands = _evaluate(left), _evaluate(right)
                if {*map(type, operands)} <= {int, float}:
                    return _OPERATORS[type(operation)](*operands)
            case ast.Call(args=[ast.Constant(value=str(pattern))], keywords=[]):
                if ast.unparse(expression.func) == "re.compile":
                    return re.compile(pattern)
        return ast.literal_eval(expression)
    return _COMPUTED


def _is_only_code(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.ClassDef):
        return all(map(_is_only_code, statement.body))
    if isinstance(statement, _FUNCTIONS):
        defaults = filter(None, statement.args.defaults + statement.args.kw_defaults)
        return all(_evaluate(it) is not _COMPUTED for it in defaults)
    if isinstance(statement, ast.AnnAssign):
        return statement.value is None
    is_docstring = isinstance(statement, ast.Expr) and type(statement.value) is ast.Constant
    return is_docstring or isinstance(statement, ast.Pass)


def _name_node(node: Any) -> str:
    """Return the variable, the attribute or the imported name of a node, or ""."""
    return str(getattr(node, {ast.Name: "id", ast.Attribute: "attr"}.get(type(node), "name"), ""))


def _name_bound(node: Any) -> str:
    if type(node) is ast.alias:
        return (node.asname or node.name).partition(".")[0]
    is_stored = type(getattr(node, "ctx", None)) is ast.Store
    return _name_node(node) if is_stored or isinstance(node, (*_FUNCTIONS, ast.ClassDef)) else ""


@functools.lru_cache(256)
def _parse(path: str, _identity: int, _code: CodeType) -> _Source:
    """The file's compiled code is a part of the key, so that an edit has it parsed again."""
    return _Source(ast.parse(SourceFileLoader("", path).get_data(path), path))


class _Reach:
    """The names that a function may reach in the program's modules through its imports.

    Attributes:
        sources: By its name, each of those modules.
        names: The names, in any of them, except for those that the function itself changes.
        changed: The names whose values the reached code of those modules may change.
        own_names: The names that the function itself uses.
        imported: The modules that it imports itself.
    """

    def __init__(self, walk: Fingerprint, function: FunctionType) -> None:
        self._walk, code = walk, function.__code__
        self.sources: dict[str, _Source] = {}
        self._packages: dict[str, str] = {}
        self.own_names = {*scan_names(code), *scan_strings([code])}
        self.changed: set[str] = set()
        self._add_modules(summarize(code).imports, function.__globals__.get("__package__") or "")
        self.imported = [*self.sources]
        for name, source in self.sources.items():  # the function may use a module as a whole
            is_leaf = not any(other.startswith(f"{name}.") for other in self.sources)
            is_unnamed = is_leaf and self.own_names.isdisjoint(source.statements)
            if is_unnamed or not self.own_names.isdisjoint(("getattr", "vars", "__dict__")):
                self.own_names |= source.values.keys()
        self.names, visited = {*self.own_names, "*"}, set()
        while pending := [
            (module, statement)
            for module, source in self.sources.items()
            for name in self.names.intersection(source.statements)
            for statement in source.statements[name]
            if statement not in visited
        ]:
            for module, statement in pending:
                visited.add(statement)
                self._add_statement(module, statement)
        self.names -= {*_list_changed(code, {it.rpartition(".")[2] for it in self.imported})}
        self.names = {it for it in self.names if not it.startswith("__")}

    def _add_modules(self, imports: Any, package: str) -> None:
        for name in list_modules(imports, package):
            if name in self.sources or not (path := self._walk.late_paths.get(name)):
                continue
            if (code := compile_module(name, path)) is not None:
                self.sources[name] = _parse(path, id(code), code)
                is_package = path.endswith("/__init__.py")
                self._packages[name] = name if is_package else name.rpartition(".")[0]

    def _add_statement(self, module: str, statement: ast.stmt) -> None:
        is_definition = isinstance(statement, (*_FUNCTIONS, ast.ClassDef))
        for node in ast.walk(statement):
            self.names.add(_name_node(node))
            match node:
                case ast.Import(names=aliases):
                    self._add_modules([(it.name, 0, ()) for it in aliases], "")
                case ast.ImportFrom(module=name, level=level, names=aliases):
                    members = tuple(it.name for it in aliases)
                    self._add_modules([(name or "", level, members)], self._packages[module])
                case ast.Global(names=names) if isinstance(statement, _FUNCTIONS):
                    self.changed.update(names)
                case ast.Subscript(value=owner, ctx=ast.Store()) if is_definition:
                    self.changed.add(_name_node(owner))
                case ast.Attribute(value=owner, attr=name) if is_definition and name in MUTATORS:
                    self.changed.add(_name_node(owner))

    def has_data(self) -> bool:
        """Return whether the code of the modules leaves the value of a name open."""
        has_effects = any(source.has_effects for source in self.sources.values())
        for module, source in self.sources.items():
            loaded = read_attributes(sys.modules[module]) if module in sys.modules else None
            for name in self.names.intersection(source.values):
                if has_effects or (literal := source.values[name]) is _COMPUTED:
                    return True
                if name in self.changed or not loaded:
                    continue
                if not _is_literal(loaded.get(name, ABSENT), literal):
                    return True
            added = self.names.intersection(loaded or ()).difference(source.statements)
            if loaded and any(type(loaded[name]) is not ModuleType for name in added):
                return True
        return False


def _is_literal(value: Any, literal: Any) -> bool:
    """Compare without running the program's code."""
    if type(value) is type(literal) is re.Pattern:
        return bool(value == literal)
    with suppress(ValueError):
        is_alike = type(value) is type(literal) and length_hint(value) == length_hint(literal)
        return is_alike and marshal.dumps(value, 2) == marshal.dumps(literal, 2)
    return False


def _list_changed(code: CodeType, imported: set[str]) -> Iterator[str]:
    """Yield the variables of modules that some code assigns, or on which it calls a mutator."""
    # Whether the owner is imported: of an augmented attribute, and of the last one that was loaded
    is_augmented = is_member = False
    for previous, it in pairwise(dis.get_instructions(code)):
        value, name = it.argval, previous.argval
        name = name[-1] if type(name) is tuple and "FAST" in previous.opname else name
        is_imported = type(name) is str and name in imported
        if previous.opname.startswith("IMPORT_") and it.opname.startswith("STORE_"):
            imported.add(value[0] if type(value) is tuple else value)
        elif it.opname == "COPY":
            is_augmented = is_imported
        elif it.opname == "STORE_ATTR":
            if is_augmented if previous.opname == "SWAP" else is_imported:
                yield value
        elif it.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            if value in MUTATORS and (
                is_imported or (is_member and previous.opname == "LOAD_ATTR")
            ):
                yield name
            is_member = is_imported
        elif type(value) is CodeType:
            yield from _list_changed(value, imported)


def _list_first_imports(code: CodeType) -> Iterator[tuple[str, int, tuple[str, ...], bool]]:
    """Yield the module, level and members of each leading import, and whether its name is used."""
    steps = [*dis.get_instructions(code)]
    variables = [
        [*it.argval] if type(it.argval) is tuple else [it.argval]
        for it in steps
        if "FAST" in it.opname or "DEREF" in it.opname or it.opname == "MAKE_CELL"
    ]
    mentions = Counter(name for names in variables for name in names)
    constants: list[Any] = []
    for number, it in enumerate(steps):
        if it.opname in _CONSTANTS:
            constants.append(it.argval)
        elif it.opname == "IMPORT_NAME":
            members = constants[-1] if type(constants[-1]) is tuple else ()
            name = next(one.argval for one in steps[number:] if one.opname.startswith("STORE_"))
            is_used = mentions[name[0] if type(name) is tuple else name] > 1
            yield it.argval, constants[-2], members, is_used
        elif not it.opname.startswith(_IMPORTING):
            return


def _run_first_imports(function: FunctionType, sources: dict[str, _Source]) -> None:
    """Import the program's modules, after any library that is imported only for its effects."""
    names, pending = function.__globals__, []
    with suppress(Exception):  # the call reports it
        for module, level, members, is_used in _list_first_imports(function.__code__):
            imports: Any = [(module, level, members)]
            loaded = list_modules(imports, names.get("__package__") or "")
            is_own = not sources.keys().isdisjoint(loaded)
            if is_own or not is_used:
                pending.append((module, names, None, members, level))
            while is_own and pending:
                __import__(*pending.pop(0))


def describe_late_data(walk: Fingerprint, function: FunctionType, is_root: bool) -> list[Any]:
    """Describe the data that a function reaches through its imports, after `describe_imports`."""
    reach = _Reach(walk, function)
    if (has_data := reach.has_data()) and is_root and reach.sources.keys() - sys.modules.keys():
        _run_first_imports(function, reach.sources)
    loaded = {it: read_attributes(sys.modules[it]) for it in reach.sources if it in sys.modules}
    for module in (unloaded := reach.sources.keys() - loaded.keys()):
        walk.watch(sys.modules, module, ABSENT)
    if not has_data:
        for module, names in loaded.items():
            for name in reach.names.intersection(reach.sources[module].values) - reach.changed:
                walk.watch(names, name, names.get(name, ABSENT))
        return []
    walk.is_extended = True
    walk.unloaded |= unloaded
    parts: list[Any] = ["data"]
    pending = [loaded[module] for module in reach.imported if module in loaded]
    for names in pending:
        for name in sorted(reach.own_names.intersection(reach.names, names.copy())):
            if not issubclass(type(value := names.get(name, ABSENT)), ModuleType):
                if (description := walk.describe_name(names, name, value)) is not IGNORED:
                    parts.append((name, description))
            elif walk.is_own_namespace(inner := read_attributes(value)):
                pending += [inner] * all(inner is not it for it in pending)
    return parts
