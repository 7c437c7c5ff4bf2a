"""Completes the files that an actor has left open, or warns. This runs after all exit handlers.

The end of a cluster does not free the actor's object: a `__del__` that saves shared data would
truncate its file and then get `ClosedError`. The interpreter therefore closes none of its files.
"""

from __future__ import annotations

import dis
import gc
import io
import os
import sys
import threading
import traceback
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Any

from dsm_native._base.log import warn
from dsm_native.nodes import open_files, output
from dsm_native.nodes.grace import WRITES, list_files
from dsm_native.shipping.sharing import list_within_at_exit

_FRAMES = {GeneratorType: "gi_frame", CoroutineType: "cr_frame", AsyncGeneratorType: "ag_frame"}
_IGNORED_PACKAGES = ("asyncio", "dsm_native", "tempfile")  # their finalizers write no user's data


def _find_finalizer(kind: type) -> FunctionType | None:
    """Return the Python function that runs when an instance is freed."""
    bases = type.__getattribute__(kind, "__mro__")  # a metaclass may warn or raise
    names = ("__del__", "close") if id(io.IOBase) in map(id, bases) else ("__del__",)
    found = (type.__getattribute__(one, "__dict__").get(name) for name in names for one in bases)
    return next((one for one in found if type(one) is FunctionType), None)


def _list_classes_with_finalizers() -> list[type]:
    """Omit the standard streams and archives, which need only to be closed."""
    waiting, kinds = [object], dict[int, type]()  # by id, because a class may be unhashable
    while waiting:
        if id(kind := waiting.pop()) not in kinds:
            kinds[id(kind)] = kind
            waiting += type.__subclasses__(kind)
    layers = (io.IOBase, *open_files.list_archive_types())
    return [
        kind
        for kind in filter(_find_finalizer, kinds.values())
        if not (_is_standard(kind.__module__) and issubclass(kind, layers))
    ]


def _is_standard(module: object) -> bool:
    return str(module).partition(".")[0] in sys.stdlib_module_names


def _find_scope(value: Any) -> dict[str, Any]:
    """Return the globals of the code that runs when an object is freed, or an empty dict."""
    if finalizer := _find_finalizer(type(value)):
        scope = finalizer.__globals__
    else:  # a suspended generator runs its `finally` blocks
        frame = getattr(value, _FRAMES[type(value)])
        has_handler = frame and dis.opmap["PUSH_EXC_INFO"] in frame.f_code.co_code[::2]
        scope = frame.f_globals if has_handler else {}
    return {} if str(scope.get("__name__")).partition(".")[0] in _IGNORED_PACKAGES else scope


def _select_writers(owners: list[Any]) -> list[Any]:
    """Return the objects whose finalizer is the program's own, or whose class holds a file."""
    writers, by_class = [], dict[int, list[Any]]()  # one search for each object would be quadratic
    for owner in owners:
        scope = _find_scope(owner)
        module, path = scope.get("__name__"), str(scope.get("__file__"))
        if module != "shelve" and (_is_standard(module) or "-packages/" in path):
            by_class.setdefault(id(type(owner)), []).append(owner)
        else:
            writers.append(owner)
    for group in by_class.values():
        files = list_within_at_exit(group, (io.FileIO,))
        if any(open_files.is_writable(one) and _is_on_disk(one) for one in files):
            writers += group
    return writers


def _has_native_writer(files: list[Any]) -> bool:
    """Return whether compiled code has a write-only file open. A database also reads its file."""
    known = {*map(open_files.get_descriptor, files), *output.list_descriptors()}
    written = list_files(os.getpid(), WRITES)
    return any(number not in known and os.path.isfile(path) for number, path, _ in written)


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


def complete_files(instance: object) -> bool:
    """Flush all files, and close the archives that no finalizer can still write to.

    Args:
        instance: The actor's object, or None if it has been released.

    Returns:
        Whether the rest of the interpreter's exit has nothing left to write.
    """
    gc.unfreeze()
    if instance is None:
        _collect_cycles()
    classes = {id(kind): kind for kind in (*_list_classes_with_finalizers(), *_FRAMES)}
    found = open_files.list_file_objects(io.FileIO, *classes.values())
    files = [one for one in found if id(type(one)) not in classes]
    open_files.flush_files([*filter(_is_on_disk, files)])
    owners = [one for one in found if id(type(one)) in classes and _find_scope(one)]
    kinds = open_files.list_archive_types()
    archives = [one for one in files if type(one) in kinds and open_files.is_writable(one)]
    if archives:
        needed = set(map(id, list_within_at_exit([owners, [*map(_find_scope, owners)]], kinds)))
        open_files.close_archives([one for one in archives if id(one) not in needed])
    open_files.flush_files(files)  # pipes come last, because they can block

    paths, writers = open_files.describe_written_files(os.getpid()), _select_writers(owners)
    left = [one for one in owners if one is instance]
    left += filter(open_files.is_writable, archives)
    if paths and writers and not left:
        kinds = tuple({id(type(one)): type(one) for one in writers}.values())
        retained = set(map(id, list_within_at_exit(_list_retained(instance), kinds)))
        left = [one for one in writers if id(one) in retained]
    names = {type(one).__name__ for one in left}
    if paths and _has_native_writer(files):
        names.add("native writer")
    if names:
        warn(
            "actor %d exits and has not finalized its %s, so its files may be incomplete%s; close "
            "them in a method",
            os.getpid(),
            ", ".join(sorted(names)),
            paths,
        )
    return not (names or writers)


def _collect_cycles() -> None:
    """Keep files out of the collection, which could close a descriptor before its buffer."""
    files = open_files.list_file_objects()
    gc.collect()
    del files
