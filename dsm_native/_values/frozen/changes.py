"""Finds the data that the reached code itself changes, such as a counter or a memo.

A fingerprint reaches all methods of a class, but a setter that never runs must hide no setting. A
change therefore counts only if its function is *running*: a root leads to it through variables, or
through the name of a method. The data of a class is also left out if only functions that change it
name it. A missed change can only cause a needless computation.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from types import FunctionType
from typing import Any

from dsm_native._values.frozen.accesses import scan_accesses
from dsm_native._values.frozen.bytecode import scan_names
from dsm_native._values.frozen.program import MUTATORS

ALL: Any = object()  # as the key of a change
Target = tuple[Any, Any]  # an object, and its key or attribute

# The special methods that the use of an existing object runs without naming them.
_IMPLICIT = "call", "contains", "enter", "exit", "get", "getattr", "getitem", "iter", "missing"


def list_running(
    links: dict[Any, set[Any]],
    functions: list[FunctionType],
    implicit: list[str],
    ambiguous: Iterable[str] = (),
) -> set[Any]:
    """Return the nodes that the roots lead to.

    Args:
        links: The nodes that each node leads to. None stands for the roots, an identity for a
            definition, a name for the members of classes, and a tuple for a variable.
        functions: All functions that the walk has reached.
        implicit: The methods that run without being named.
        ambiguous: The attributes of unknown objects that do not lead to the members of classes.
    """
    codes, nodes = {id(it): it.__code__ for it in functions}, list[Any]([None, *implicit])
    running = {*nodes}
    for node in nodes:  # which grows meanwhile
        following = {*links.get(node, ())}
        if (code := codes.get(node)) is not None:
            following |= scan_accesses(code).mentions.difference(ambiguous)
        nodes += following - running
        running |= following
    return running


class Changes:
    """The changes that the walks of one fingerprint have found.

    Attributes:
        keys: By the identity of an object, its changed keys and attributes, or None for all.
    """

    def __init__(self) -> None:
        self.keys: dict[int, set[Any] | None] = {}
        self._retained: list[Any] = []
        self._pending: list[tuple[int, str | None, Target]] = []

    def note(self, function: Any, targets: Iterable[Target], shared: str | None = None) -> None:
        """Record what a function changes. `shared` names the attribute of a class with the data."""
        self._pending += [(id(function), shared, it) for it in targets]

    def has(self, value: Any, key: Any = ALL) -> bool:
        """Return whether a part of an object is left out."""
        keys = self.keys.get(id(value), ())
        return keys is None or key in keys

    def settle(self, links: dict[Any, set[Any]], functions: list[FunctionType]) -> list[int]:
        """Apply the changes of the running functions, and return the newly changed identities."""
        pending, self._pending = [it for it in self._pending if not self.has(*it[2])], []
        if not pending:
            return []
        codes = {id(it): it.__code__ for it in functions}
        running = list_running(links, functions, [f"__{it}__" for it in _IMPLICIT], MUTATORS)
        count, changers = len(self._retained), {it[:2] for it in pending}

        @functools.cache
        def is_private(name: str) -> bool:
            users = (key for key, code in codes.items() if name in scan_names(code))
            return all((it, name) in changers for it in users)

        for function, shared, (value, key) in pending:
            if function in running or (shared is not None and is_private(shared)):
                self._retained.append(value)
                if key is ALL:
                    self.keys[id(value)] = None
                elif (keys := self.keys.setdefault(id(value), set())) is not None:
                    keys.add(key)
        return [*map(id, self._retained[count:])]
