"""Frees the objects that the program has created in a worker, and finds the files that remain.

The interpreter would never free the script's globals, because the worker's threads refer to them.
Those that came from the submitter stay, since their finalizers belong to that process. One walk
over the heap finds the globals and the files.
"""

from __future__ import annotations

import gc
import io
import os
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any

from dsm_native._native.tasks.object_graph import select_instances
from dsm_native._native.upstream import read_frames
from dsm_native._tasks.nodes import open_files
from dsm_native._tasks.shipping.namespaces import GIVEN, SENT, Globals, Namespaces, globals_of


def _find_globals(found: list[Any]) -> list[Globals]:
    """Return the script's globals that the worker can have set, unless a thread is using them."""
    scopes = [one.__globals__ for one in found if type(one) is FunctionType]
    scopes += [names for one in found if type(one) is Namespaces for names in one.shared.values()]
    own = {id(one): one for one in scopes if SENT in one or GIVEN in one}
    for thread, top in read_frames().items():
        for frame, _ in traceback.walk_stack(top) if thread != threading.get_ident() else ():
            own.pop(id(frame.f_globals), None)
    return [*own.values()]


def _list_own_names(names: Globals) -> list[str]:
    """Return the names that the worker has set: the script's finalizers first, then the newest."""

    def lacks_finalizer(name: str) -> bool:
        finalizer = getattr(type(names.get(name)), "__del__", None)
        return getattr(finalizer, "__globals__", None) is not names

    given = names.get(GIVEN, {}) | {name: id(value) for name, value in names.get(SENT, {}).items()}
    items = reversed(names.copy().items())
    own = [name for name, value in items if name[:2] != "__" and id(value) != given.get(name)]
    return sorted(own, key=lacks_finalizer)


def _find_needed_names(names: Globals) -> set[str]:
    """Return the globals that the methods of the script's classes with a finalizer may use."""
    kinds = [one if issubclass(type(one), type) else type(one) for one in names.copy().values()]
    bases = [base for kind in kinds if hasattr(kind, "__del__") for base in kind.__mro__]
    waiting, needed = [one for base in bases for one in vars(base).values()], set[str]()
    while waiting:
        if type(one := waiting.pop()) is FunctionType and one.__globals__ is names:
            waiting += map(names.get, globals_of(one.__code__) - needed)
            needed |= globals_of(one.__code__)
    return needed


def _free_globals(scopes: list[Globals]) -> None:
    """Delete the worker's own globals. Those that a finalizer may use are last."""
    first: list[tuple[Globals, str]] = []
    last: list[tuple[Globals, str]] = []
    for names in scopes:
        own, needed = _list_own_names(names), _find_needed_names(names)
        for name in own:
            (last if name in needed else first).append((names, name))
    for group in first, last:
        for names, name in group:
            names.pop(name, None)
        if group or group is first:
            gc.collect()


def _close_wrapped(files: list[Any], scopes: list[Globals], archives: tuple[type, ...]) -> None:
    """Close the script's archives that write through a library, while that library still works."""
    if wrapped := [one for one in files if type(one) in archives and open_files.is_wrapped(one)]:
        from dsm_native._tasks.shipping.sharing import (
            list_within_at_exit,  # most workers never need it
        )

        items = [item for names in scopes for item in names.copy().items()]
        values = [value for name, value in items if name != "__builtins__"]
        own = set(map(id, list_within_at_exit(values, archives)))
        open_files.flush_files(files)
        open_files.close_files([one for one in wrapped if id(one) in own], archives)


def release_objects() -> list[Any]:
    """Free the worker's globals and garbage. Return the files that are still open for writing.

    No file is freed before the finalizers that may write to it. No collection frees one either,
    because it could close a descriptor before its buffer.
    """
    archives = open_files.list_archive_types()
    streams: Any = (io.IOBase.__base__, *archives)
    found = select_instances(gc.get_objects(), (FunctionType, Namespaces, *streams))
    files = [*filter(open_files.is_unfinished, select_instances(found, streams))]
    scopes = _find_globals(found)
    del found
    # Freeing may use up the time. A pipe can block, so it is flushed later.
    open_files.flush_files(one for one in files if os.path.isfile(open_files.get_descriptor(one)))
    _free_globals(scopes)
    references = [*map(weakref.ref, files)]
    del files
    files = [file for one in references if (file := one()) is not None]
    _close_wrapped(files, scopes, archives)
    return files


class _Last:
    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def __del__(self) -> None:
        self._callback()


def call_after_modules(callback: Callable[[], None]) -> None:
    """Call a function when the exiting interpreter has freed the globals of the program's modules.

    The interpreter first collects the modules that nothing refers to. It then clears the others,
    from the end of `sys.modules`. The callback needs Python's own modules and this package.
    """
    last: Any = ModuleType(f"{__name__}.last")
    last.call = _Last(callback)
    sys.modules[last.__name__] = vars(sys)["_dsm_last"] = last
    needed = sys.stdlib_module_names | {"dsm_native"}
    for name in [one for one in [*sys.modules] if str(one).partition(".")[0] not in needed]:
        sys.modules[name] = sys.modules.pop(name)
