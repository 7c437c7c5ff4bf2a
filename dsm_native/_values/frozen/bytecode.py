"""Reads from compiled code what it does, and which names it uses.

The result depends on the version of Python, but not on comments, docstrings or line numbers.
Opening a frozen file imports this module, so it does without `dis`. Any thread may call it.
"""

from __future__ import annotations

from collections.abc import Iterator
from opcode import EXTENDED_ARG, hasconst, hasfree, opname
from sys import version_info
from types import CodeType
from typing import Any

from dsm_native._native.frozen.frozen import hash_bytes

Chain = tuple[str, ...]  # a name, and the attributes that follow it

_CACHED_MAX = 4096
_NESTED_FLAGS = 0x10 | 0x4000000 | 0x8000000  # is nested, has a docstring, is a method
_FLAGS_MASK = 0x3FF & ~_NESTED_FLAGS  # the others come from `__future__`
_LOADS = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_CELL_LOADS = {"LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"}
_FLAG_BITS = {  # below the index of the name, in the argument of an operation
    "LOAD_GLOBAL": 1,
    "LOAD_ATTR": 1 if version_info >= (3, 12) else 0,
    "IMPORT_NAME": 2 if version_info >= (3, 15) else 0,
}
_NAMED = _LOADS | {"LOAD_ATTR", "LOAD_METHOD", "IMPORT_NAME", "STORE_ATTR", "STORE_NAME"}
_NAMED |= {"STORE_GLOBAL", "DELETE_GLOBAL"}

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


def _read_instructions(code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield each operation with its constant, its name, or else its number."""
    cells = [name for name in code.co_cellvars if name not in code.co_varnames]
    variables, data, high = (*code.co_varnames, *cells, *code.co_freevars), code.co_code, 0
    for operation, low in zip(data[::2], data[1::2], strict=True):
        if not operation:  # an inline cache
            continue
        number, high = high | low, 0
        if operation == EXTENDED_ARG:
            high = number << 8
        elif operation in hasconst:
            yield opname[operation], code.co_consts[number]
        elif (name := opname[operation]) in _NAMED:
            yield name, code.co_names[number >> _FLAG_BITS.get(name, 0)]
        elif operation in hasfree or name in _CELL_LOADS:
            yield name, variables[number]
        else:
            yield name, number


def _loads_other_local(operation: str, number: Any) -> bool:
    """Return whether an operation ends by loading a local variable other than the first."""
    is_pair = operation.count("FAST") == 2  # which has four bits for each variable
    return "LOAD_FAST" in operation and (number & 15 if is_pair else number) != 0


class Summary:
    """The facts about a code object, including the functions and classes that it defines.

    Attributes:
        digest: The hash of the instructions, the constants and the parameters.
        chains: Each global or free variable that the code reads, and whether it is free.
        assigned: Those that it assigns, or whose last attribute it assigns.
        class_writes: The attributes that a function with the first parameter `cls` assigns.
        imports: The module, the level and the imported names of each import.
    """

    def __init__(self, code: CodeType) -> None:
        self.code = code
        self.chains: set[tuple[Chain, bool]] = set()
        self.assigned: set[tuple[Chain, bool]] = set()
        self.class_writes: set[str] = set()
        self.imports: set[tuple[str, int, tuple[str, ...]]] = set()
        instructions = [*_read_instructions(code)]
        if (line := ("STORE_NAME", "__firstlineno__")) in instructions:
            del instructions[instructions.index(line) - 1]
        self._find_names(instructions)
        for nested in code.co_consts:
            if type(nested) is CodeType:
                self._include(summarize(nested))
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
        names = code.co_varnames, code.co_freevars, code.co_names
        shape = counts, names, code.co_flags & _FLAGS_MASK, code.co_exceptiontable
        steps = [(name, it if type(it) is str else describe_literal(it), type(it) is str)
                 for name, it in instructions]  # fmt: skip
        self.digest = hash_text(ascii((shape, steps)))
        self.ordered = sorted(self.chains)

    def _find_names(self, instructions: list[tuple[str, Any]]) -> None:
        chain: Chain = ()
        is_free = is_updated = False
        for index, (name, argument) in enumerate(instructions):
            is_class_write = name == "STORE_ATTR" and self.code.co_varnames[:1] == ("cls",)
            if is_class_write and not _loads_other_local(*instructions[index - 1]):
                self.class_writes.add(argument)
            if chain and name in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
                chain = (*chain, argument)
                if is_updated or name == "STORE_ATTR":
                    self.assigned.add((chain, is_free))
                    chain = ()
                continue
            if is_updated := bool(chain) and (name, argument) == ("COPY", 1):  # as in `a.b += 1`
                continue
            if chain:
                self.chains.add((chain, is_free))
            is_free = name in _CELL_LOADS and argument in self.code.co_freevars
            chain = (argument,) if is_free or name in _LOADS else ()
            if name in ("STORE_GLOBAL", "DELETE_GLOBAL"):
                self.assigned.add(((argument,), False))
            elif name in ("STORE_DEREF", "DELETE_DEREF") and argument in self.code.co_freevars:
                self.assigned.add(((argument,), True))
            elif name == "IMPORT_NAME":
                (_, level), (_, names) = instructions[index - 2 : index]
                self.imports.add((argument, level, names if type(names) is tuple else ()))

    def _include(self, nested: Summary) -> None:
        for ours, theirs in (self.chains, nested.chains), (self.assigned, nested.assigned):
            ours.update(it for it in theirs if not it[1] or it[0][0] in self.code.co_freevars)
        self.class_writes |= nested.class_writes
        self.imports |= nested.imports


def summarize(code: CodeType) -> Summary:
    """Return the summary of a code object."""
    if (summary := _summaries.get(id(code))) is None:
        if len(_summaries) >= _CACHED_MAX:
            modules = [it for it in _summaries.copy().items() if it[1].code.co_name == "<module>"]
            _summaries.clear()
            _summaries.update(modules[-_CACHED_MAX // 2 :])  # which are the slowest to repeat
        summary = _summaries[id(code)] = Summary(code)
    return summary
