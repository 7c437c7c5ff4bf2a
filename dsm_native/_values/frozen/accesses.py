"""Reads from compiled code which parts of its variables it uses, and which it assigns.

A *path* is a scope, a variable's name and some steps. A step is the name of an attribute, a tuple
with a constant key, or `ANY_KEY`. The key of a call such as `get("a")` is followed by that name.

The scan follows the top of the stack. A value that it loses track of counts as read in full.
Any thread may call it.
"""

from __future__ import annotations

import functools
from opcode import HAVE_ARGUMENT, hasjrel, opname, stack_effect
from sys import version_info
from types import CodeType
from typing import Any

from dsm_native._values.frozen.bytecode import FLAG_BITS

Path = tuple[Any, ...]

GLOBAL, FREE, LOCAL = "global", "free", "local"
ANY_KEY = ()
SUPER = "super()"  # the step from `self` to `super()`
_KEYS = str, int, bool, bytes, type(None)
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


class _Use:
    """A path on the stack. It is a read, unless an instruction extends or assigns it."""

    def __init__(self, path: Path) -> None:
        self.path, self.is_read = path, True


class Accesses:
    """The paths of a code object, including the functions and classes that it defines.

    Attributes:
        reads: By the scope and name of a variable, the steps of each read.
        writes: Likewise for each assignment or deletion of an attribute or an item.
        mentions: The attributes that it reads from objects that no global or free variable names.
    """

    def __init__(self, code: CodeType) -> None:
        self._code, self._uses = code, list[_Use]()
        self._stack: list[Any] = []  # a use, a tuple with a constant, or None
        self._aliases: dict[str, Path | None] = {}  # by the name of a local variable
        self._names = [*dict.fromkeys(code.co_varnames + code.co_cellvars), *code.co_freevars]
        self.reads: dict[tuple[str, str], set[Path]] = {}
        self.writes: dict[tuple[str, str], set[Path]] = {}
        self.mentions: set[str] = set()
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

    def _include(self, nested: Accesses) -> None:
        self.mentions |= nested.mentions
        for ours, theirs in (self.reads, nested.reads), (self.writes, nested.writes):
            for (scope, name), paths in theirs.items():
                start = (GLOBAL, name) if scope == GLOBAL else self._locate(name)
                for steps in paths if scope != LOCAL and start else ():
                    _add(ours, (*start, *steps))

    def _locate(self, name: str) -> Any:
        return self._aliases.get(name, (FREE if name in self._code.co_freevars else LOCAL, name))

    def _scan(self) -> None:
        data, number, is_reachable = self._code.co_code, 0, True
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
        elif name in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"):
            if name == "LOAD_SUPER_ATTR":
                self._push(_extend(self._pop(3)[2], SUPER))
            owner, attribute = self._pop(1)[0], self._code.co_names[number]
            self._push(path := _extend(owner, attribute))
            if not path or path[0] == LOCAL or ANY_KEY in path:
                self.mentions.add(attribute)
        elif name == "BINARY_SUBSCR" or (name == "BINARY_OP" and number == _SUBSCRIPT):
            owner, key = self._pop(2)
            self._push(_extend(owner, key if type(key) is tuple else ANY_KEY))
        elif name == "CONTAINS_OP":
            self._push(_extend(self._pop(2)[1], ANY_KEY))
            self._stack[-1] = None
        elif name == "CALL":
            self._call(*self._pop(number + 2))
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
        elif name in ("STORE_ATTR", "DELETE_ATTR"):
            owner = self._pop(1 + (name == "STORE_ATTR"))[-1]
            _add(self.writes, _extend(owner, self._code.co_names[number]))
        elif name in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            owner, key = self._pop(2 + (name == "STORE_SUBSCR"))[-2:]
            _add(self.writes, _extend(owner, key if type(key) is tuple else ANY_KEY))
        else:
            return False
        return True

    def _use_local(self, action: str, name: str, is_cell: bool) -> None:
        code = self._code
        if action == "STORE":
            value = self._pop(1)[0]
            if type(value) is _Use:
                self._aliases[name] = value.path
            elif name not in code.co_freevars:  # a parameter may still have its first value
                _add(self.reads, (LOCAL, name))
                self._aliases[name] = None
        elif not is_cell and name in code.co_cellvars + code.co_freevars:  # for a closure
            self._stack.append(None)
        else:
            self._push(self._locate(name))

    def _call(self, first: Any, second: Any, *arguments: Any) -> None:
        callee, path = first or second, None
        name = callee.path if type(callee) is _Use else ()
        keys = [it if type(it) is tuple else None for it in (*arguments, None, None)]
        if name == (GLOBAL, "super") and arguments:
            path = _extend(arguments[-1], SUPER)
        elif name == (GLOBAL, "super") and self._code.co_argcount:
            path = LOCAL, self._code.co_varnames[0], SUPER
        elif name == (GLOBAL, "getattr") and keys[1] and type(keys[1][0]) is str:
            path = _extend(arguments[0], keys[1][0])
        elif len(name) > 2 and name[-1] in _LOOKUPS and keys[0]:
            callee.is_read, path = False, (*name[:-1], (*keys[0], name[-1]))
        self._push(path)


def _count_effect(operation: int, number: int) -> int:
    takes_none = version_info < (3, 13) and operation < HAVE_ARGUMENT
    return stack_effect(operation, None if takes_none else number, jump=False)


def _extend(owner: Any, step: Any) -> Path | None:
    if type(owner) is not _Use:
        return None
    owner.is_read = False
    return *owner.path, step


def _add(table: dict[tuple[str, str], set[Path]], path: Path | None) -> None:
    if path:
        table.setdefault((path[0], path[1]), set()).add(path[2:])


def _merge(one: list[Any], other: list[Any]) -> list[Any]:
    pairs = zip(reversed(one), reversed(other), strict=False)
    return [first if first is second else None for first, second in pairs][::-1]


@functools.lru_cache(4096)
def scan_accesses(code: CodeType) -> Accesses:
    """Return the accesses of a code object."""
    return Accesses(code)
