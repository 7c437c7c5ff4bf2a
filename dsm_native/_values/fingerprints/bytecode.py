"""Reads from compiled code what it does, and which modules it imports.

The result depends on the version of Python, but not on comments, docstrings or line numbers.
Opening a frozen file imports this module, so it does without `dis`. Any thread may call it.
"""

from __future__ import annotations

from opcode import hasconst, opname
from sys import version_info
from types import CodeType
from typing import Any

from dsm_native._native.frozen.frozen import hash_bytes, scan_code

_CACHED_MAX = 4096
_NESTED_FLAGS = 0x10 | 0x4000000 | 0x8000000  # is nested, has a docstring, is a method
_FLAGS_MASK = 0x3FF & ~_NESTED_FLAGS  # the others come from `__future__`
_ROLES = (  # the operations of each role in code.pxi, from the second on
    ["EXTENDED_ARG"],
    [opname[it] for it in hasconst],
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
        imports: The module, the level and the imported names of each import.
        accesses: The result of `scan_accesses`, once that was needed.
    """

    accesses: Any = None

    def __init__(self, code: CodeType) -> None:
        self.code = code
        digest, self.imports = scan_code(code, _TABLE, describe_literal)
        for nested in code.co_consts:
            if type(nested) is CodeType:
                self.imports |= summarize(nested).imports
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
        names = code.co_varnames, code.co_freevars, code.co_names
        shape = counts, names, code.co_flags & _FLAGS_MASK, code.co_exceptiontable
        self.digest = hash_text(ascii((shape, digest)))


def summarize(code: CodeType) -> Summary:
    """Return the summary of a code object."""
    if (summary := _summaries.get(id(code))) is None:
        if len(_summaries) >= _CACHED_MAX:
            modules = [it for it in _summaries.copy().items() if it[1].code.co_name == "<module>"]
            _summaries.clear()
            _summaries.update(modules[-_CACHED_MAX // 2 :])  # which are the slowest to repeat
        summary = _summaries[id(code)] = Summary(code)
    return summary
