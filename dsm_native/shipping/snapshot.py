"""The objects of the script that a forked worker has at the same address as its parent.

The parent takes a snapshot just before it forks a pool's template. Functions and classes in it are
pickled as their address, and one that the script defines later is pickled by value. Globals follow
the rules of script_globals.py, except that the parent does not send those that a worker is known to
have: objects of `multiprocessing`, and large values that have not changed since the fork. Shared
memory within a global is sent by reference (mapped.py).
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable
from posix import urandom
from types import FunctionType
from typing import Any

from dsm_native.shipping import libraries, script_globals
from dsm_native.shipping.mapped import MappedMemory
from dsm_native.shipping.script_globals import DEFINITIONS, Key, Known

ASKED_BYTES_MIN = 1 << 18  # a smaller value is sent sooner than the template can compare it

_snapshots: weakref.WeakValueDictionary[bytes, Snapshot] = weakref.WeakValueDictionary()


class Snapshot(Known):
    """The script's definitions and shared objects at the time of a fork.

    Attributes:
        ask: Returns the template's digest of a global, given the arguments of `digest_of`.
    """

    restores_originals = True

    def __init__(self) -> None:
        namespace = dict(vars(sys.modules["__main__"]))
        super().__init__(frozenset(name for name in namespace if isinstance(name, str)))
        self._token = urandom(8)
        self._definitions: dict[int, Any] = {}
        self._members: dict[int, dict[str, Any]] = {}  # by the address of a class
        self._add_definitions(namespace.values())
        self._definitions.update((id(one), one) for one in libraries.list_compiled_functions())
        self.mapped = MappedMemory()
        self._constant = {name: one for name, one in namespace.items() if _needs_no_copy(one)}
        self._digests: dict[Key, int | None] = {}
        self.ask: Callable[[str, str], int | None] = lambda _owner, _name: None
        self.is_intact: Callable[[], bool] = bool  # whether all workers come from this fork
        _snapshots[self._token] = self

    def _add_definitions(self, values: Iterable[Any]) -> None:
        for value in values:
            is_new = issubclass(type(value), DEFINITIONS) and id(value) not in self._definitions
            if is_new and super().has(value):
                self._definitions[id(value)] = value
                if isinstance(value, type):
                    self._members[id(value)] = members = dict(vars(value))
                    self._add_definitions(members.values())
            elif type(value) is staticmethod:
                self._add_definitions([value.__func__])

    def has(self, definition: Any) -> bool:
        return id(definition) in self._definitions

    def reduce(self, definition: Any) -> Any:
        name = getattr(definition, "__qualname__", None) or definition.__name__
        return _find_definition, (self._token, id(definition), name)

    def list_new_methods(self, kind: type) -> list[str]:
        before = self._members[id(kind)]
        return [
            name
            for name, value in vars(kind).items()
            if type(value) is FunctionType and before.get(name) is not value
        ]

    def get_state(self) -> Any:
        return super().get_state(), self.is_intact()

    def has_own_generators(self, key: Key) -> bool:
        return False

    def has_object(self, key: Key, value: Any) -> bool:
        return key[0] is None and self._constant.get(key[1], self) is value and self.is_intact()

    def has_value(self, key: Key, digest: int, size: int) -> bool:
        owner, name = key
        if size < ASKED_BYTES_MIN or not self.is_intact():
            return False
        if key not in self._digests:
            self._digests[key] = self.ask("" if owner is None else str(id(owner)), name)
        return self._digests[key] == digest and self.is_intact()

    def digest_of(self, owner: str, name: str) -> int | None:
        """In a fork, return the digest of a global, or of an attribute of the class at `owner`."""
        kind = self._definitions[int(owner)] if owner else None
        return script_globals.find_own_digest((kind, name), self)


def _find_definition(token: bytes, address: int, qualname: str) -> Any:
    snapshot = _snapshots.get(token)
    if snapshot is None:  # another process uses the pool, or the pool has ended
        return script_globals.look_up(qualname)
    return snapshot._definitions[address]


def _needs_no_copy(value: Any) -> bool:
    """Return whether a fork's object stays equal to the parent's, whatever the parent does."""
    kind = type(value)
    if kind in (str, bytes):
        return len(value) >= ASKED_BYTES_MIN
    modules = "multiprocessing.", "dsm_native._native.primitives.pipe"
    return str(kind.__module__).startswith(modules)
