"""Completes the files that an actor has left open, or warns. This runs after all exit handlers.

The end of a cluster does not free the actor's object: a `__del__` that saves shared data would
truncate its file and then get `ClosedError`. The interpreter therefore closes none of its files.
"""

from __future__ import annotations

import gc
import io
import os
import sys
import threading
import traceback
from types import FunctionType
from typing import Any

from dsm_native._base.log import warn
from dsm_native.nodes import open_files
from dsm_native.shipping.sharing import list_within_at_exit


def _find_finalizer(kind: type) -> FunctionType | None:
    """Return the Python function that runs when an instance is freed, if it could write data."""
    package = str(getattr(kind, "__module__", "")).partition(".")[0]
    if package in ("dsm_native", "tempfile") or kind in open_files.list_archive_types():
        return None
    is_stream = io.IOBase in kind.__mro__ and package not in sys.stdlib_module_names
    names = ("__del__", "close") if is_stream else ("__del__",)
    found = (vars(base).get(name) for name in names for base in kind.__mro__)
    return next((one for one in found if type(one) is FunctionType), None)


def _find_finalizers() -> dict[int, tuple[type, FunctionType]]:
    """Return the classes that have finalizers, by id, because a class may be unhashable."""
    waiting, kinds = [object], dict[int, type]()
    while waiting:
        if id(kind := waiting.pop()) not in kinds:
            kinds[id(kind)] = kind
            waiting += type.__subclasses__(kind)
    return {key: (one, found) for key, one in kinds.items() if (found := _find_finalizer(one))}


def _list_retained(instance: object) -> list[Any]:
    """Return the objects and namespaces that the interpreter may never free."""
    kinds = type(instance).__mro__
    modules = [getattr(sys.modules.get(kind.__module__), "__dict__", None) for kind in kinds]
    frames = sys._current_frames()
    frames.pop(threading.get_ident(), None)
    stacks = [dict(one.f_locals) for top in frames.values() for one, _ in traceback.walk_stack(top)]
    return [instance, *map(vars, kinds), modules, stacks, open_files.find_globals()]


def _is_on_disk(file: Any) -> bool:
    return os.path.isfile(open_files.get_descriptor(file))


def complete_files(instance: object) -> None:
    """Flush all files, and close the archives that no finalizer can still write to.

    Args:
        instance: The actor's object, or None if it has been released.
    """
    gc.unfreeze()
    finalizers = _find_finalizers()
    if instance is None:
        _collect_cycles()
    found = open_files.list_file_objects(*(kind for kind, _ in finalizers.values()))
    open_files.flush_files(
        [one for one in found if id(type(one)) not in finalizers and _is_on_disk(one)]
    )
    owners = [one for one in found if id(type(one)) in finalizers]
    kinds = open_files.list_archive_types()
    archives = [one for one in found if type(one) in kinds and open_files.is_writable(one)]
    if archives:
        scopes = [finalizers[id(type(one))][1].__globals__ for one in owners]
        needed = set(map(id, list_within_at_exit([owners, scopes], kinds)))
        open_files.close_archives([one for one in archives if id(one) not in needed])
    open_files.flush_files(found)  # pipes come last, because they can block

    unfinished = [one for one in owners if one is instance]
    unfinished += filter(open_files.is_writable, archives)
    if (files := open_files.describe_written_files(os.getpid())) and owners and not unfinished:
        classes = {id(type(one)): type(one) for one in owners}
        unfinished = list_within_at_exit(_list_retained(instance), tuple(classes.values()))
    if unfinished:
        warn(
            "actor %d exits and has not finalized its %s, so its files may be incomplete%s; close "
            "them in a method",
            os.getpid(),
            ", ".join(sorted({type(one).__name__ for one in unfinished})),
            files,
        )


def _collect_cycles() -> None:
    """Keep files out of the collection, which could close a descriptor before its buffer."""
    files = open_files.list_file_objects()
    gc.collect()
    del files
