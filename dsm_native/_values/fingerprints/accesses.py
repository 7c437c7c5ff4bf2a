"""Reads from compiled code which parts of its variables it uses, and which it assigns.

A *path* is a scope, a variable's name and some steps. A step is the name of an attribute, a tuple
with a constant key, or `ANY_KEY`. The key of a call such as `get("a")` is followed by that name.
In the scope `IMPORTED`, an `Import` stands in the place of the name.

The scan follows the top of the stack. A value that it loses track of counts as read in full.
Any thread may call it.
"""

from __future__ import annotations

import opcode
from opcode import HAVE_ARGUMENT, hasjrel, opname, stack_effect
from sys import version_info
from types import CodeType
from typing import Any, NamedTuple

from dsm_native._values.fingerprints.bytecode import FLAG_BITS, summarize

Path = tuple[Any, ...]

GLOBAL, FREE, LOCAL, IMPORTED = "global", "free", "local", "imported"
ANY_KEY = ()
SUPER = "super()"  # the step from `self` to `super()`
SCAN = "iter()"  # the last step of a loop, or of a built-in function that only reads
_SCANNERS = {(GLOBAL, it) for it in ("all", "any", "len", "list", "max", "min", "sorted", "sum")}
_KEYS = str, int, bool, bytes, tuple, type(None)
_COMMON_CONSTANTS = getattr(opcode, "_common_constants", None)  # from Python 3.14
_LOOKUPS = "get", "pop", "setdefault"
_SUBSCRIPT = 26  # the argument of BINARY_OP, from Python 3.14
# The effect on the stack of each instruction that can load a callable, if it loads another object.
_LOADS = {"LOAD_GLOBAL": 1, "LOAD_ATTR": 0, "LOAD_METHOD": 0, "LOAD_SUPER_ATTR": -2}
_INTROSPECTION = {"locals", "eval"}  # these reach a parameter without naming it
_PASSIVE = {"NOP", "NOT_TAKEN", "PRECALL", "KW_NAMES", "RESUME", "TO_BOOL"}
_JUMPS = {it for it in hasjrel if it < 256 and "BACKWARD" not in opname[it]}
_LOCAL_ACTIONS = {  # one instruction may use two local variables
    name: [it for it in name.split("_") if it in ("LOAD", "STORE")]
    for name in opname
    if "FAST" in name and "CLEAR" not in name
}
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_")


class Import(NamedTuple):
    """An import statement. It is certain if it runs in each call that raises no error before it."""

    module: str
    level: int
    members: tuple[str, ...]
    is_certain: bool


class _Use:
    """A path on the stack. It is a read, unless an instruction extends or assigns it."""

    def __init__(self, path: Path) -> None:
        self.path, self.is_read = path, True


class Accesses:
    """The paths of a code object, including the functions and classes that it defines.

    Attributes:
        reads: By the scope and name of a variable, the steps of each read.
        writes: Likewise for each assignment or deletion of an attribute or an item.
        assigned: The variables, attributes and constant keys that it assigns, whatever their owner.
        names: The globals and the attributes that it names.
    """

    def __init__(self, code: CodeType) -> None:
        self._code, self._uses = code, list[_Use]()
        self._stack: list[Any] = []  # a use, a tuple with a constant, or None
        self._imported: list[tuple[Path, tuple[str, str]]] = []  # with the variable that gets it
        self._is_certain = True  # whether the current instruction is
        self._names = [*dict.fromkeys(code.co_varnames + code.co_cellvars), *code.co_freevars]
        self.reads: dict[tuple[str, Any], set[Path]] = {}
        self.writes: dict[tuple[str, Any], set[Path]] = {}
        self.assigned: set[Any] = set()
        self.names = {*code.co_names}
        self._scan()
        for use in self._uses:
            if use.is_read:
                _add(self.reads, use.path)
        if not _INTROSPECTION.isdisjoint(code.co_names):
            for name in code.co_varnames:
                _add(self.reads, (LOCAL, name))
        for nested in code.co_consts:
            if type(nested) is CodeType:
                self._include(scan_accesses(nested))
        for path, variable in self._imported:
            for table in self.reads, self.writes:
                for steps in table.get(variable, ()):
                    _add(table, (*path, *steps))

    def _include(self, nested: Accesses) -> None:
        self.assigned |= nested.assigned
        self.names |= nested.names
        for ours, theirs in (self.reads, nested.reads), (self.writes, nested.writes):
            for (scope, name), paths in theirs.items():
                if scope == IMPORTED:
                    start = scope, name._replace(is_certain=False)
                else:
                    start = self._locate(name) if scope == FREE else (scope, name)
                for steps in paths if scope != LOCAL else ():
                    _add(ours, (*start, *steps))

    def _locate(self, name: str) -> tuple[str, str]:
        return FREE if name in self._code.co_freevars else LOCAL, name

    def _scan(self) -> None:
        data, number, is_reachable = self._code.co_code, 0, True
        has_returned = False
        jumps: dict[int, list[Any]] = {}  # by its target, the stack after a jump
        for at in range(0, len(data), 2):
            if not (operation := data[at]):  # an inline cache
                continue
            if (other := jumps.pop(at, None)) is not None:
                self._stack = _merge(other, self._stack) if is_reachable else other
            elif not is_reachable:
                self._stack = []
            name, number, is_reachable = opname[operation], number | data[at + 1], True
            if name == "EXTENDED_ARG":
                number <<= 8
                continue
            has_returned |= name in ("RETURN_VALUE", "RETURN_CONST")
            self._is_certain = not (jumps or has_returned)
            if name not in _PASSIVE and not self._follow(name, number >> FLAG_BITS.get(name, 0)):
                self._apply(name, _count_effect(operation, number))
                is_reachable = not name.startswith(_ENDS) or "_IF_" in name
            elif name in _LOADS and _count_effect(operation, number) > _LOADS[name]:
                self._stack.insert(-1, None)  # the second place of a callable
            if operation in _JUMPS:
                following = next(it for it in range(at + 2, len(data), 2) if data[it])
                more = stack_effect(operation, number, jump=True) - _count_effect(operation, number)
                kept = self._stack[: len(self._stack) + min(more, 0)]
                target, stack = following + 2 * number, kept + [None] * more
                jumps[target] = _merge(jumps.get(target, stack), stack)
            number = 0

    def _apply(self, name: str, effect: int) -> None:
        """Follow an instruction that may have replaced the top of the stack."""
        self._pop(max(-effect, 0))
        is_push = effect > 0 and name.startswith(("LOAD_", "PUSH_NULL", "BUILD_"))
        if not (is_push or name.startswith(("POP_", "JUMP_", "STORE_"))) or name == "LOAD_SPECIAL":
            self._stack[-1:] = [None]
        self._stack += [None] * effect

    def _pop(self, count: int) -> list[Any]:
        start = max(len(self._stack) - count, 0)
        values, self._stack[start:] = self._stack[start:], []
        return [None] * (count - len(values)) + values

    def _push(self, path: Path | None) -> None:
        self._stack.append(path and _Use(path))
        if path:
            self._uses.append(self._stack[-1])

    def _follow(self, name: str, number: int) -> bool:
        """Follow an instruction that handles paths, or return False."""
        if actions := _LOCAL_ACTIONS.get(name):
            indexes = (number >> 4, number & 15) if len(actions) == 2 else (number,)
            for action, index in zip(actions, indexes, strict=True):
                self._use_local(action, self._names[index], is_cell=False)
        elif name in ("LOAD_DEREF", "LOAD_CLASSDEREF", "STORE_DEREF"):
            self._use_local(name.partition("_")[0], self._names[number], is_cell=True)
        elif name in ("LOAD_GLOBAL", "LOAD_NAME"):
            self._push((GLOBAL, self._code.co_names[number]))
        elif name in ("LOAD_CONST", "LOAD_SMALL_INT"):
            value = self._code.co_consts[number] if name == "LOAD_CONST" else number
            self._stack.append((value,) if type(value) in _KEYS else None)
        elif name == "LOAD_COMMON_CONSTANT" and _COMMON_CONSTANTS:
            self._stack.append(
                (value,) if type(value := _COMMON_CONSTANTS[number]) in _KEYS else None
            )
        elif name in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"):
            if name == "LOAD_SUPER_ATTR":
                self._push(_extend(self._pop(3)[2], SUPER))
            self._push(_extend(self._pop(1)[0], self._code.co_names[number]))
        elif name == "BINARY_SUBSCR" or (name == "BINARY_OP" and number == _SUBSCRIPT):
            owner, key = self._pop(2)
            self._push(_extend(owner, key if type(key) is tuple else ANY_KEY))
        elif name == "CONTAINS_OP":
            key, owner = self._pop(2)
            self._push(_extend(owner, (*key, "__contains__") if type(key) is tuple else ANY_KEY))
            self._stack[-1] = None
        elif name == "CALL":
            self._call(*self._pop(number + 2))
        elif name == "GET_ITER" and self._stack and type(use := self._stack[-1]) is _Use:
            use.path += (SCAN,)
            return False
        elif name == "IMPORT_NAME":
            level, members = (it and it[0] for it in self._pop(2))
            module = self._code.co_names[number]
            self._push(
                path := (IMPORTED, Import(module, level or 0, members or (), self._is_certain))
            )
            self.reads.setdefault(path, set())
            self._stack[-1].is_read = False
        elif name == "IMPORT_FROM":
            self._stack += self._pop(1)
            self._push(_extend(self._stack[-1], self._code.co_names[number]))
        else:
            return self._follow_write(name, number)
        return True

    def _follow_write(self, name: str, number: int) -> bool:
        if name == "COPY":
            value = self._stack[-number] if number <= len(self._stack) else None
            self._push(value.path) if type(value) is _Use else self._stack.append(value)
        elif name == "SWAP":
            first, *middle, last = self._pop(number)
            self._stack += last, *middle, first
        elif name == "STORE_GLOBAL":
            self.assigned.add(self._code.co_names[number])
            self._store_import((GLOBAL, self._code.co_names[number]))
        elif name in ("STORE_ATTR", "DELETE_ATTR"):
            self.assigned.add(self._code.co_names[number])
            owner = self._pop(1 + (name == "STORE_ATTR"))[-1]
            _add(self.writes, _extend(owner, self._code.co_names[number]))
        elif name in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            owner, key = self._pop(2 + (name == "STORE_SUBSCR"))[-2:]
            self.assigned.update(key if type(key) is tuple else ())
            _add(self.writes, _extend(owner, key if type(key) is tuple else ANY_KEY))
        else:
            return False
        return True

    def _use_local(self, action: str, name: str, is_cell: bool) -> None:
        code = self._code
        if action == "STORE":
            if name in code.co_freevars:
                self.assigned.add(name)
            if not self._store_import(self._locate(name)) and name not in code.co_freevars:
                _add(self.reads, (LOCAL, name))  # its later steps may belong to another object
        elif not is_cell and name in code.co_cellvars + code.co_freevars:  # for a closure
            self._stack.append(None)
        else:
            self._push(self._locate(name))

    def _store_import(self, variable: tuple[str, str]) -> bool:
        """Take the value of an assignment from the stack. Return whether an import has left it."""
        value = self._pop(1)[0]
        if is_import := type(value) is _Use and value.path[0] == IMPORTED:
            value.is_read = False
            self._imported.append((value.path, variable))
        return is_import

    def _call(self, first: Any, second: Any, *arguments: Any) -> None:
        callee, path = first or second, None
        name = callee.path if type(callee) is _Use else ()
        keys = [it if type(it) is tuple else None for it in (*arguments, None, None)]
        if name == (GLOBAL, "super") and arguments:
            path = _extend(arguments[-1], SUPER)
        elif name == (GLOBAL, "super") and self._code.co_argcount:
            path = LOCAL, self._code.co_varnames[0], SUPER
        elif (
            name in ((GLOBAL, "getattr"), (GLOBAL, "hasattr"))
            and keys[1]
            and type(keys[1][0]) is str
        ):
            path = _extend(arguments[0], keys[1][0])
        elif len(name) > 2 and name[-1] in _LOOKUPS and keys[0]:
            callee.is_read, path = False, (*name[:-1], (*keys[0], name[-1]))
            self.assigned.update(keys[0] if name[-1] != "get" else ())
        elif name in _SCANNERS and len(arguments) == 1:
            self._push(_extend(arguments[0], SCAN))
            self._pop(1)
        elif name[-1:] == ("getenv",) and keys[0]:
            path = _extend(callee, (*keys[0], "get"))
        self._push(path)


def _count_effect(operation: int, number: int) -> int:
    takes_none = version_info < (3, 13) and operation < HAVE_ARGUMENT
    return stack_effect(operation, None if takes_none else number, jump=False)


def _extend(owner: Any, step: Any) -> Path | None:
    if type(owner) is not _Use:
        return None
    owner.is_read = False
    return *owner.path, step


def _add(table: dict[tuple[str, Any], set[Path]], path: Path | None) -> None:
    if path:
        table.setdefault((path[0], path[1]), set()).add(path[2:])


def _merge(one: list[Any], other: list[Any]) -> list[Any]:
    pairs = zip(reversed(one), reversed(other), strict=False)
    return [first if first is second else None for first, second in pairs][::-1]


def scan_accesses(code: CodeType) -> Accesses:
    """Return the accesses of a code object."""
    if (summary := summarize(code)).accesses is None:
        summary.accesses = Accesses(code)
    accesses: Accesses = summary.accesses
    return accesses
