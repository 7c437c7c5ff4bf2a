"""Completes the files that an actor has left open, or warns. This runs after all exit handlers.

Freeing the actor's object completes the writers of libraries. After the cluster has stopped, the
program's own finalizers are spared: one that saves shared data would truncate its file and then get
`ClosedError`. They, classes and threads can retain files, which the interpreter then never closes.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import io
import os
import sys
import threading
import traceback
from collections import Counter
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Any

from dsm_native._base.log import warn
from dsm_native.nodes import open_files, output
from dsm_native.nodes.grace import READS, WRITES, list_files
from dsm_native.shipping.sharing import list_within_at_exit

_FRAMES = {GeneratorType: "gi_frame", CoroutineType: "cr_frame", AsyncGeneratorType: "ag_frame"}
_REFERRERS_MAX = 32  # `gc.get_referrers` compares each reference with each argument
_IGNORED_PACKAGES = ("asyncio", "dsm_native", "tempfile")  # their finalizers write no user's data


def _find_finalizer(kind: type) -> FunctionType | None:
    """Return the Python function that runs when an instance is freed."""
    bases = type.__getattribute__(kind, "__mro__")  # a metaclass may warn or raise
    names = ("__del__", "close") if id(io.IOBase) in map(id, bases) else ("__del__",)
    found = (type.__getattribute__(one, "__dict__").get(name) for name in names for one in bases)
    return next((one for one in found if type(one) is FunctionType), None)


def _list_classes_with_finalizers() -> list[type]:
    """Omit the standard streams and archives, which need only to be closed."""
    layers = (io.IOBase, *open_files.list_archive_types())
    return [
        kind
        for kind in filter(_find_finalizer, open_files.list_subclasses(object))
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


def _is_program_code(scope: dict[str, Any]) -> bool:
    is_library = _is_standard(scope.get("__name__")) or "-packages/" in str(scope.get("__file__"))
    return bool(scope) and not is_library


def _select_within(roots: Any, objects: list[Any]) -> list[Any]:
    kinds = tuple({id(type(one)): type(one) for one in objects}.values())
    within = set(map(id, list_within_at_exit(roots, kinds) if objects else ()))
    return [one for one in objects if id(one) in within]


def list_spared(instance: object) -> list[Any]:
    """Return the parts of an object that must outlive it, because the cluster has stopped."""
    if _find_finalizer(type(instance)):
        return [instance]
    gc.unfreeze()
    classes = {id(kind): kind for kind in (*_list_classes_with_finalizers(), *_FRAMES)}
    found = open_files.list_file_objects(*classes.values())
    open_files.flush_files([*filter(_is_written_to_disk, found)])  # freeing may use up the time
    owners = [one for one in found if id(type(one)) in classes]
    return _select_within(instance, [one for one in owners if _is_program_code(_find_scope(one))])


def _is_open_stream(value: Any) -> bool:
    return issubclass(type(value), io.IOBase) and open_files.is_unfinished(value)


def _select_writers(owners: list[Any]) -> list[Any]:
    """Return the objects whose finalizer is the program's own, or whose class holds a file."""
    writers, by_class = [], dict[int, list[Any]]()  # one search for each object would be quadratic
    for owner in owners:
        scope = _find_scope(owner)
        if _is_program_code(scope) or scope.get("__name__") == "shelve" or _is_open_stream(owner):
            writers.append(owner)
        else:
            by_class.setdefault(id(type(owner)), []).append(owner)
    for group in by_class.values():
        files = list_within_at_exit(group, (io.FileIO,))
        if any(map(_is_written_to_disk, files)):
            writers += group
    return writers


def _has_native_descriptor(files: list[Any]) -> bool:
    """Return whether compiled code writes a file that is neither a database nor a lock."""
    known = {*map(open_files.get_descriptor, files), *output.list_descriptors()}
    databases = {path for _, path, _ in list_files(os.getpid(), READS | WRITES)}
    for number, path, _ in list_files(os.getpid(), WRITES):
        if number not in known and path not in databases and os.path.isfile(path):
            with contextlib.suppress(OSError), open(f"/proc/self/fdinfo/{number}", "rb") as entry:
                if b"\nlock:" not in entry.read():
                    return True
    return False


def _select_held_natively(files: list[Any]) -> list[Any]:
    """Return the files that compiled code or a thread refers to. It may have more to write.

    Such a file has more references than the collector finds in Python's objects.
    """
    if not files:
        return []
    probes: list[Any] = [*files, []]  # the last one shows the references of this function
    holders = gc.get_referrers(*probes) if len(probes) < _REFERRERS_MAX else gc.get_objects()
    wanted = set(map(id, probes))
    visible = Counter(filter(wanted.__contains__, map(id, gc.get_referents(*holders))))
    del holders  # it includes files
    *hidden, own = [sys.getrefcount(one) - visible[id(one)] for one in probes]
    return [one for one, count in zip(files, hidden, strict=True) if count > own]


def _list_retained(cls: type) -> list[Any]:
    """Return the objects and namespaces that the interpreter may never free."""
    kinds = cls.__mro__
    modules = [getattr(sys.modules.get(kind.__module__), "__dict__", None) for kind in kinds]
    frames = sys._current_frames()
    frames.pop(threading.get_ident(), None)
    stacks = [dict(one.f_locals) for top in frames.values() for one, _ in traceback.walk_stack(top)]
    return [*map(vars, kinds), modules, stacks, open_files.find_globals()]


def _is_written_to_disk(file: Any) -> bool:
    if type(file).__name__.endswith("TemporaryFileWrapper"):
        file = vars(file).get("file")
    if not issubclass(type(file), (io.IOBase, *open_files.list_archive_types())):
        return False
    return open_files.is_writable(file) and os.path.isfile(open_files.get_descriptor(file))


def _close_unneeded(archives: list[Any], users: list[Any], files: list[Any]) -> None:
    """Close the archives that are not within `users`. Pipes come last, because they can block."""
    needed = set(map(id, list_within_at_exit(users, open_files.list_archive_types())))
    unneeded = [one for one in archives if id(one) not in needed]
    open_files.close_archives([*filter(_is_written_to_disk, unneeded)])
    open_files.flush_files(files)
    open_files.close_archives([*filter(open_files.is_unfinished, unneeded)])


def complete_files(cls: type, spared: list[Any]) -> bool:
    """Flush all files, and close the archives that no finalizer can still write to.

    Args:
        cls: The class of the actor's object, which has been released.
        spared: The result of `list_spared`.

    Returns:
        Whether the rest of the interpreter's exit has nothing left to write.
    """
    gc.unfreeze()
    _collect_cycles()
    classes = {id(kind): kind for kind in (*_list_classes_with_finalizers(), *_FRAMES)}
    derived = open_files.list_subclasses(*open_files.BUFFERED_TYPES)
    wrapper = getattr(sys.modules.get("tempfile"), "_TemporaryFileWrapper", io.FileIO)
    found = open_files.list_file_objects(io.FileIO, wrapper, *derived, *classes.values())
    files = [one for one in found if id(type(one)) not in classes]
    owners = [one for one in found if id(type(one)) in classes and _find_scope(one)]
    open_files.flush_files([*filter(_is_written_to_disk, files)])
    kinds = open_files.list_archive_types()
    archives = [one for one in files if type(one) in kinds and open_files.is_unfinished(one)]
    streams = [one for one in found if issubclass(type(one), (io.IOBase, wrapper))]
    held = _select_held_natively([*filter(_is_written_to_disk, streams), *archives])
    if archives:
        _close_unneeded(archives, [held, owners, [*map(_find_scope, owners)]], files)
    open_files.flush_files(files)

    paths, writers = open_files.describe_written_files(os.getpid()), _select_writers(owners)
    left = [one for one in spared if _find_finalizer(type(one))]
    left += filter(open_files.is_unfinished, archives)
    if not left and (suspects := writers if paths else [*filter(_is_open_stream, writers)]):
        left = _select_within([spared, _list_retained(cls)], suspects)
    names = {type(one).__name__ for one in left}
    if paths and (held or _has_native_descriptor(files)):
        names.add("native writer or thread")
    if names:
        warn(
            "actor %d exits and has not finalized its %s, so its files may be incomplete%s; close "
            "them in a method",
            os.getpid(),
            ", ".join(sorted(names)),
            paths,
        )
    return not (names or writers or paths)  # HDF5 completes its files in an exit handler of C


def _collect_cycles() -> None:
    """Keep files out of the collection, which could close a descriptor before its buffer."""
    files = open_files.list_file_objects()
    gc.collect()
    del files
