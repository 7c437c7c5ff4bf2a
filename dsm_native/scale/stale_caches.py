"""Finds the caches that a `HostsPool`'s calls have filled from a global that has since changed.

A node retains what its calls have stored. The script's own cache is empty all along, so a sweep
that clears it, or assigns None again, changes nothing that the pool could observe.

- A cache of `functools` can be filled again, so nodes clear it when its inputs change.
- Any other cache stays. Resetting it alone could break an invariant with the other globals, and
  resetting all would restart random generators. Only the plainest forms cause a warning, because
  correct programs must get none: a number, string or path has changed, and a statement like
  `if model is None: model = load(NAME)` or `if key not in MEMO: MEMO[key] = ...` reads it.
"""

from __future__ import annotations

import dis
import os
from collections.abc import Container
from functools import lru_cache
from numbers import Number
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from dsm_native._base.log import warn
from dsm_native.scale.deliveries import Entry
from dsm_native.scale.node_state import CACHED, CLASS, Key, list_layers
from dsm_native.scale.script_values import Inspector, key_of, origin_of
from dsm_native.shipping.namespaces import globals_of

_SETTINGS = Number, str, bytes, os.PathLike
_STATEMENT_ENDS = "POP_TOP", "RAISE_VARARGS", "RETURN_VALUE", "STORE_GLOBAL", "STORE_SUBSCR"
_STORES = {dis.opmap["STORE_GLOBAL"], dis.opmap["STORE_SUBSCR"]}
_WITHIN_TEST = "COPY", "EXTENDED_ARG", "TO_BOOL"  # between a global and the branch that tests it


class _Fill(NamedTuple):
    """The names of the globals in a function that tests a cache and then writes it.

    Attributes:
        earlier: Those that the function reads before the write's statements. It may compare them
            with the cache, or use them in its key.
        inputs: Those that the written value is computed from.
    """

    cache: str
    earlier: list[str]
    inputs: list[str]


class StaleCaches:
    """The caches of one call or map. The caller holds the lock of the `ScriptState`.

    `warns` is False with an initializer, because the script's changes may not reach a node then.
    """

    def __init__(self, entries: dict[Key, Entry], inspector: Inspector, warns: bool) -> None:
        self._entries, self._inspector, self._warns = entries, inspector, warns
        self._cached: set[Key] = set()
        self._reset: set[Key] = set()  # by the calls themselves

    def add(self, values: dict[Key, Any]) -> None:
        """Check the functions among the manifest's new values."""
        fills = []
        for key, value in values.items():
            for layer in list_layers(value):
                if type(layer) is CACHED:
                    self._cached.add(key)
                elif self._warns and self._is_script_function(layer) and _may_write(layer.__code__):
                    own, resets = _find_writes(layer.__code__)
                    fills += [(layer, fill) for fill in own]
                    self._reset.update(key_of(layer.__globals__, name) for name in resets)
        for function, fill in fills:
            if key_of(function.__globals__, fill.cache) not in self._reset:
                self._warn_if_stale(function, fill)

    def list_inputs(self) -> dict[Key, list[Key]]:
        """Return the keys that each function with a `functools` cache uses."""
        return {key: [*self._reach([key]) - {key}] for key in self._cached}

    def _reach(self, keys: list[Key], ends: Container[Key] = ()) -> set[Key]:
        return self._inspector.list_reachable(keys, ends) & self._inspector.placed.keys()

    def _is_script_function(self, value: Any) -> bool:
        namespaces = self._inspector.namespaces
        return type(value) is FunctionType and origin_of(value.__globals__) in namespaces

    def _warn_if_stale(self, function: FunctionType, fill: _Fill) -> None:
        namespace, placed = function.__globals__, self._inspector.placed
        entry = self._entries.get(key_of(namespace, fill.cache))
        value = namespace.get(fill.cache)
        if entry is None or not (value is None or (isinstance(value, dict) and not value)):
            return
        classes = {key for key in placed if key[1] == CLASS}  # the fill may not run their methods
        inputs = self._reach([key_of(namespace, name) for name in fill.inputs], classes)
        inputs -= self._reach([key_of(namespace, name) for name in fill.earlier])
        for key in sorted(inputs, key=repr):
            version = placed[key][0]
            has_changed = entry.input_versions.setdefault(key, version) != version
            if has_changed and isinstance(self._inspector.get_value(key), _SETTINGS):
                warn(
                    "%r has changed, but the nodes of the HostsPool keep the value that %s() has "
                    "stored in the global %r; resetting that global in the script has no effect, "
                    "so replace it by a function with functools.cache, or start a new pool",
                    key[1], function.__qualname__, fill.cache, once=("stale cache", fill.cache),
                )  # fmt: skip


def _may_write(code: CodeType) -> bool:
    """Rule out most functions quickly, because each new dataclass brings several."""
    return "clear" in code.co_names or not _STORES.isdisjoint(code.co_code[::2])


@lru_cache(maxsize=1024)
def _find_writes(code: CodeType) -> tuple[list[_Fill], set[str]]:
    """Return a function's first fill of each global, and the globals that it resets or clears."""
    fills, resets = dict[str, _Fill](), set[str]()
    earlier: list[str] = []
    recent: list[str] = []  # since the last branch, or statement that assigns no local variable
    tested, loaded = set[str](), ""  # `loaded` is a global on top of the stack
    starts: dict[object, str] = {}  # `MEMO[key]` starts at the same place in the source as `MEMO`
    for step in dis.get_instructions(code):
        name, start = step.opname, step.positions and step.positions[::2]
        is_branch = "JUMP" in name and "_IF_" in name
        if name == "LOAD_GLOBAL":
            recent.append(step.argval)
            starts[start] = step.argval
        elif type(step.argval) is CodeType:  # a comprehension or a lambda
            recent += globals_of(step.argval)
        elif is_branch:
            tested.add(loaded)
        elif name == "STORE_GLOBAL" and step.argval in tested:
            fills.setdefault(step.argval, _Fill(step.argval, earlier, recent))
        elif name == "STORE_SUBSCR" and tested and (cache := starts.get(start, "")) in earlier:
            fills.setdefault(cache, _Fill(cache, earlier, recent))
        elif name == "STORE_GLOBAL":
            resets.add(step.argval)
        elif loaded and name in ("LOAD_ATTR", "LOAD_METHOD") and step.argval == "clear":
            resets.add(loaded)
        if is_branch or name in _STATEMENT_ENDS:
            earlier, recent = earlier + recent, []
        if name not in _WITHIN_TEST:
            loaded = step.argval if name == "LOAD_GLOBAL" else ""
    return [*fills.values()], resets
