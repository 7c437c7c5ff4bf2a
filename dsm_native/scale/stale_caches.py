"""Finds the caches that a `HostsPool`'s calls have filled from a global that has since changed.

A node retains what its calls have stored. The script's own cache is empty all along, so a sweep
that clears it, or assigns None again, changes nothing that the pool could observe.

- A cache of `functools` holds only results, so nodes clear it when its inputs change.
- A global that a function tests and then fills causes a warning. Resetting it alone could break an
  invariant with the other globals, and resetting all would restart random generators.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native.scale.deliveries import Entry
from dsm_native.scale.node_state import CACHED, Key, list_layers
from dsm_native.scale.script_values import Inspector, key_of, origin_of

_SIZED = dict, list, set, tuple, str


class _Fill(NamedTuple):
    """The globals of a statement like `if model is None: model = load(NAME)`.

    Attributes:
        cache: The global that it tests and then writes.
        earlier: Those that the function has read up to the test, which may thus notice a change.
        inputs: Those that it reads in the conditional part.
    """

    cache: str
    earlier: list[str]
    inputs: list[str]


class StaleCaches:
    """The caches of one call or map. The caller holds the lock of the `ScriptState`."""

    def __init__(self, entries: dict[Key, Entry], inspector: Inspector) -> None:
        self._entries, self._inspector, self._cached = entries, inspector, set[Key]()

    def add(self, values: dict[Key, Any]) -> None:
        """Check the functions among the manifest's new values."""
        namespaces = self._inspector.namespaces  # those of libraries are absent
        for key, value in values.items():
            for layer in list_layers(value):
                if type(layer) is CACHED:
                    self._cached.add(key)
                elif type(layer) is FunctionType and origin_of(layer.__globals__) in namespaces:
                    for fill in _find_fills(layer.__code__):
                        self._warn_if_stale(layer, fill)

    def list_versions(self) -> dict[Key, int]:
        """Return the newest version among the inputs of each function with a `functools` cache."""
        reach = self._inspector.list_reachable
        return {key: self._find_newest(reach([key]) - {key})[0] for key in self._cached}

    def _find_newest(self, keys: Iterable[Key]) -> tuple[int, str]:
        """Return a version and its name. Any change has a higher version than all before it."""
        placed = self._inspector.placed
        return max(((placed[key][0], key[1]) for key in keys if key in placed), default=(0, ""))

    def _warn_if_stale(self, function: FunctionType, fill: _Fill) -> None:
        namespace, reach = function.__globals__, self._inspector.list_reachable
        entry = self._entries.get(cache := key_of(namespace, fill.cache))
        if entry is None or not _is_empty(namespace.get(fill.cache)):
            return
        inputs = reach([key_of(namespace, name) for name in fill.inputs])
        inputs -= reach([cache, *(key_of(namespace, name) for name in fill.earlier)])
        version, name = self._find_newest(inputs)
        if version > entry.input_versions.setdefault(function.__qualname__, version):
            warn(
                "%r has changed, but the nodes of the HostsPool retain the global %r that %s() has "
                "filled from it, even if the script empties that; fill it in a function with "
                "functools.cache, or start a new pool",
                name, fill.cache, function.__qualname__, once="stale cache on nodes",
            )  # fmt: skip


def _is_empty(value: Any) -> bool:
    return value is None or value is False or (isinstance(value, _SIZED) and not value)


@lru_cache(maxsize=1024)
def _find_fills(code: CodeType) -> list[_Fill]:
    """Return a `_Fill` for each global that the code reads, then branches, and then writes."""
    reads: list[tuple[int, str]] = []
    writes: list[tuple[int, str]] = []
    branches: list[tuple[int, int]] = []  # the offset and the target
    read_lines: dict[int | None, list[str]] = {}
    branch_lines: dict[int, int | None] = {}
    for step in dis.get_instructions(code):
        line = step.positions.lineno if step.positions else None
        if step.opname == "LOAD_GLOBAL":
            reads.append((step.offset, step.argval))
            read_lines.setdefault(line, []).append(step.argval)
        elif step.opname == "STORE_GLOBAL":
            writes.append((step.offset, step.argval))
        elif step.opname == "STORE_SUBSCR" and line in read_lines:
            writes.append((step.offset, read_lines[line][-1]))
        elif "JUMP" in step.opname and "_IF_" in step.opname:
            branches.append((step.offset, step.argval))
            branch_lines[step.offset] = line
    fills: dict[str, _Fill] = {}
    for write, cache in writes:
        read = next((offset for offset, name in reads if name == cache), write)
        tests = [branch for branch in branches if read < branch[0] < write]
        if tests and cache not in fills:
            line = branch_lines[tests[0][0]]  # a condition with `or` has several branches
            start, target = max(test for test in tests if branch_lines[test[0]] == line)
            earlier = [name for offset, name in reads if offset < start]
            inputs = [name for offset, name in reads if start < offset < max(write, target)]
            fills[cache] = _Fill(cache, earlier, inputs)
    return [*fills.values()]
