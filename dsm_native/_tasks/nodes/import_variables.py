"""Retains the variables that a node's imports have set, although a task's own changes are undone.

A node imports a module once for all tasks. A variable that the import has set therefore stays, for
each submitter that has its earlier value. Any thread may import.
"""

from __future__ import annotations

import os
import posix
import threading
from importlib.machinery import ModuleSpec

from dsm_native._native import upstream
from dsm_native._tasks.nodes.surroundings import NODE_VARIABLES, Place, Variables, switches

# By name and earlier value, the value after an import. None stands for an unset variable.
_changes: dict[tuple[bytes, bytes | None], bytes | None] = {}
# By thread, its outermost import, with the variables and the finished switches at the start.
_running: dict[int, tuple[ModuleSpec, Variables, int]] = {}


def watch_import(spec: ModuleSpec) -> None:
    """Record the changes of the variables while this module runs."""
    if threading.get_ident() not in _running:
        upstream.call_around_import(spec, _note_step)


def _note_step(spec: ModuleSpec, is_start: bool) -> None:
    thread, finished, now = threading.get_ident(), switches[1], posix.environ.copy()
    if is_start:
        _running.setdefault(thread, (spec, now, finished))
    elif thread in _running and _running[thread][0] is spec:
        _, before, finished = _running.pop(thread)
        if switches[0] != finished:  # a background thread has imported while the task changed
            return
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
