"""Completes the files that an actor has left open, or warns. This runs after all exit handlers.

Freeing the actor's object completes the writers of libraries. After the cluster has stopped,
other finalizers are spared: one that saves shared data would truncate its file and then get
`ClosedError`. They, classes and threads can retain files, which the interpreter then never closes.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import sys
import threading
import traceback
from _io import open  # noqa: A004 - tests replace the built-in name
from collections import Counter
from typing import Any

from dsm_native._base.log import warn
from dsm_native.nodes import open_files, output
from dsm_native.nodes.grace import READS, WRITES, list_files
from dsm_native.residents.finalizers import (
    find_classes,
    find_finalizer,
    find_scope,
    group_owners,
    is_program_code,
    is_standard_or_writer,
    list_namespaces,
    may_use_cluster,
    select_within,
)
from dsm_native.shipping.sharing import list_within_at_exit

_REFERRERS_MAX = 32  # `gc.get_referrers` compares each reference with each argument


def list_spared(instance: object) -> list[Any]:
    """Return the parts of an object that must outlive it, because the cluster has stopped."""
    if find_finalizer(type(instance)):
        return [instance]
    gc.unfreeze()
    classes = find_classes()
    found = open_files.list_file_objects(*classes.values())
    open_files.flush_files([*filter(_is_written_to_disk, found)])  # freeing may use up the time
    owners = [one for one in found if id(type(one)) in classes and find_scope(one)]
    return [
        one
        for group in group_owners(select_within(instance, owners))
        if not is_standard_or_writer(group) or may_use_cluster(group, type(instance))
        for one in group
    ]


def _is_open_stream(value: Any) -> bool:
    return issubclass(type(value), io.IOBase) and open_files.is_unfinished(value)


def _select_writers(owners: list[Any]) -> list[Any]:
    """Return the objects whose finalizer is the program's own, or whose class holds a file."""
    writers = []
    for group in group_owners(owners):
        scope = find_scope(group[0])
        may_write = (
            is_program_code(scope)
            or scope.get("__name__") == "shelve"
            or any(map(_is_written_to_disk, list_within_at_exit(group, (io.FileIO,))))
        )
        writers += [one for one in group if may_write or _is_open_stream(one)]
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
    collect_cycles()
    classes = find_classes()
    derived = open_files.list_subclasses(*open_files.BUFFERED_TYPES)
    wrapper = getattr(sys.modules.get("tempfile"), "_TemporaryFileWrapper", io.FileIO)
    found = open_files.list_file_objects(io.FileIO, wrapper, *derived, *classes.values())
    files = [one for one in found if id(type(one)) not in classes]
    owners = [one for one in found if id(type(one)) in classes and find_scope(one)]
    open_files.flush_files([*filter(_is_written_to_disk, files)])
    kinds = open_files.list_archive_types()
    archives = [one for one in files if type(one) in kinds and open_files.is_unfinished(one)]
    streams = [one for one in found if issubclass(type(one), (io.IOBase, wrapper))]
    held = _select_held_natively([*filter(_is_written_to_disk, streams), *archives])
    if archives:
        _close_unneeded(archives, [held, owners, list_namespaces(owners)], files)
    open_files.flush_files(files)

    paths, writers = open_files.describe_written_files(os.getpid()), _select_writers(owners)
    groups = group_owners([one for one in spared if find_finalizer(type(one))])
    left = [one[0] for one in groups if paths or type(one[0]) is cls or may_use_cluster(one, cls)]
    left += filter(open_files.is_unfinished, archives)
    if not left and (suspects := writers if paths else [*filter(_is_open_stream, writers)]):
        left = select_within([spared, _list_retained(cls)], suspects)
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


def collect_cycles() -> None:
    """Keep files out of the collection, which could close a descriptor before its buffer."""
    gc.unfreeze()
    files = open_files.list_file_objects(*open_files.list_subclasses(*open_files.BUFFERED_TYPES))
    gc.collect()
    del files
