"""Retains the variables that a node's imports have set, although a task's own changes are undone.

A node imports a module once for all tasks. A variable that the import has set therefore stays, for
each submitter that has its earlier value. Any thread may import.
"""

from __future__ import annotations

import os
import posix
import threading
from functools import partial

from dsm_native._native import upstream
from dsm_native._tasks.nodes.surroundings import NODE_VARIABLES, Place, Variables, switches

# By name and earlier value, the value after an import. None stands for an unset variable.
_changes: dict[tuple[bytes, bytes | None], bytes | None] = {}
_importing: set[int] = set()  # the threads whose outermost import is watched


def watch_import(module: str) -> None:
    """Record the changes of the variables until the calling thread has imported this module."""
    if (thread := threading.get_ident()) not in _importing:
        finish = partial(_note_changes, thread, switches[1], posix.environ.copy())
        if upstream.call_after_import(module, finish):
            _importing.add(thread)


def _note_changes(thread: int, finished_switches: int, before: Variables) -> None:
    _importing.discard(thread)
    now = posix.environ.copy()
    if switches[0] == finished_switches:  # or a background thread has imported across two tasks
        for name, _ in before.items() ^ now.items():
            if os.fsdecode(name) not in NODE_VARIABLES:
                _changes[name, before.get(name)] = now.get(name)


def add_import_variables(place: Place) -> Place:
    """Return the place of a task, with the variables that imports have set."""
    if not _changes:
        return place
    values: dict[bytes, bytes | None] = {**place.variables}
    for (name, before), after in _changes.copy().items():
        if values.get(name) == before:
            values[name] = after
    return Place(place.directory, {name: one for name, one in values.items() if one is not None})
