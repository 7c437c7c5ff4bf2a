"""Reads from compiled code what it does, and which names it uses.

The result depends on the version of Python, but not on comments, docstrings or line numbers.
Opening a frozen file imports this module, so it does without `dis`. Any thread may call it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from opcode import hasconst, opname
from sys import version_info
from types import CodeType
from typing import Any

from dsm_native._native.frozen.frozen import CodeScan, hash_bytes

Chain = tuple[str, ...]  # a name, and the attributes that follow it

_CACHED_MAX = 4096
_NESTED_FLAGS = 0x10 | 0x4000000 | 0x8000000  # is nested, has a docstring, is a method
_FLAGS_MASK = 0x3FF & ~_NESTED_FLAGS  # the others come from `__future__`
_ROLES = (  # the operations of each role in code.pxi, from the second on
    ["EXTENDED_ARG"],
    [opname[it] for it in hasconst],
    ["COPY"],
    ["CALL"],
    [it for it in opname if "LOAD_FAST" in it and it.count("FAST") == 1],
    [it for it in opname if "LOAD_FAST" in it and it.count("FAST") == 2],
    ["LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"],
    ["STORE_DEREF", "DELETE_DEREF"],
    ["LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"],
    ["STORE_GLOBAL", "DELETE_GLOBAL"],
    ["LOAD_ATTR", "LOAD_METHOD"],
    ["STORE_ATTR"],
    ["STORE_NAME"],
    ["IMPORT_NAME"],
)
FLAG_BITS = {  # below the index of the name, in the argument of an operation
    "LOAD_GLOBAL": 1,
    "LOAD_ATTR": 1 if version_info >= (3, 12) else 0,
    "LOAD_SUPER_ATTR": 2,
    "IMPORT_NAME": 2 if version_info >= (3, 15) else 0,
}
_ROLE_OF = {name: role for role, names in enumerate(_ROLES, 1) for name in names}
_TABLE = bytes(table.get(name, 0) for name in opname[:256] for table in (_ROLE_OF, FLAG_BITS))

_summaries: dict[int, Summary] = {}  # by the identity of the code, which each one retains


def hash_text(text: str) -> int:
    """Return a hash that is the same in all processes."""
    return hash_bytes(text.encode(errors="surrogatepass"))


def describe_literal(value: Any) -> str:
    """Return a string that is equal for equal constants of compiled code."""
    if type(value) is CodeType:
        return str(summarize(value).digest)
    if type(value) in (tuple, frozenset):
        items = map(describe_literal, value)
        return str(tuple(items) if type(value) is tuple else sorted(items))
    return hex(value) if type(value) is int else ascii(value)


class Summary:
    """The facts about a code object, including the functions and classes that it defines.

    Attributes:
        digest: The hash of the instructions, the constants and the parameters.
        chains: Each global or free variable that the code reads, and whether it is free.
        assigned: Those that it assigns, or whose last attribute it assigns.
        class_writes: The attributes that it assigns to `cls`, `type(self)` or `self.__class__`.
        imports: The module, the level and the imported names of each import.
    """

    def __init__(self, code: CodeType) -> None:
        self.code, scan = code, CodeScan(code, _TABLE, describe_literal)
        self.chains: set[tuple[Chain, bool]] = scan.chains
        self.assigned: set[tuple[Chain, bool]] = scan.assigned
        self.class_writes, self.imports = scan.class_writes, scan.imports
        for nested in code.co_consts:
            if type(nested) is CodeType:
                self._include(summarize(nested))
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
        names = code.co_varnames, code.co_freevars, code.co_names
        shape = counts, names, code.co_flags & _FLAGS_MASK, code.co_exceptiontable
        self.digest = hash_text(ascii((shape, scan.digest)))
        self.ordered = sorted(self.chains)

    def _include(self, nested: Summary) -> None:
        for ours, theirs in (self.chains, nested.chains), (self.assigned, nested.assigned):
            ours.update(it for it in theirs if not it[1] or it[0][0] in self.code.co_freevars)
        self.class_writes |= nested.class_writes
        self.imports |= nested.imports


def scan_names(code: CodeType) -> Iterator[str]:
    """Yield the globals and the attributes that a code object and its nested ones name."""
    yield from code.co_names
    for nested in code.co_consts:
        if type(nested) is CodeType:
            yield from scan_names(nested)


def scan_strings(constants: Iterable[Any]) -> Iterator[str]:
    """Yield the strings among the constants of a code object, including the nested ones."""
    for it in constants:
        if type(it) is str:
            yield it
        elif type(it) in (CodeType, tuple, frozenset):
            yield from scan_strings(it.co_consts if type(it) is CodeType else it)


def summarize(code: CodeType) -> Summary:
    """Return the summary of a code object."""
    if (summary := _summaries.get(id(code))) is None:
        if len(_summaries) >= _CACHED_MAX:
            modules = [it for it in _summaries.copy().items() if it[1].code.co_name == "<module>"]
            _summaries.clear()
            _summaries.update(modules[-_CACHED_MAX // 2 :])  # which are the slowest to repeat
        summary = _summaries[id(code)] = Summary(code)
    return summary
