"""Finds the reasons why a forked worker could hang, or behave unlike a new interpreter.

Each `find_*` function returns a description of the first hazard, or "". None of them runs code of
the program. The search through objects is bounded, so it can miss an object in a large structure.
"""

from __future__ import annotations

import collections
import contextlib
import gc
import io
import itertools
import logging
import os
import posix
import stat
import sys
import threading
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from dsm_native._base.retention import hidden_ids
from dsm_native._base.sockets import open_socket
from dsm_native._base.threads import Thread
from dsm_native._lifetime.proc import Stat, list_numbers
from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native.nodes.orphans import reaper_ids
from dsm_native.shipping import libraries
from dsm_native.shipping.top_level import GuardedScript

OBJECTS_MAX = 10_000  # per search
ITEMS_MAX = 256  # per container
EXIT_S = 0.2  # for a thread that has been joined to disappear
_PF_EXITING = 4  # a flag in /proc/PID/stat

# These threads are stopped or replaced in a fork, or hold no lock for long.
_NATIVE_THREADS = ("dsm_native", "jemalloc_bg_thd")
_THREAD_MODULES = ("dsm_native.", "tqdm.", "multiprocessing.queues")
_ATOMS = {int, float, complex, str, bytes, bool, type(None)}
_CONTAINERS = (list, tuple, set, frozenset, collections.deque)
_LOCK = type(threading.Lock())
_FORK_AWARE = ("dsm_native.", "loguru.", "multiprocessing.")
_OPAQUE = (ModuleType, CodeType, FrameType, logging.Logger, logging.Handler)

# ---- threads -------------------------------------------------------------------------------------


def find_python_thread() -> str:
    """Find another thread of the program that `threading` knows."""
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not _is_harmless(thread):
            return f"the thread {thread.name!r} is running"
    return ""


def _is_harmless(thread: threading.Thread) -> bool:
    if isinstance(thread, Thread) or thread.name.startswith(("dsm ", "dsm-")):
        return True
    if upstream.is_foreign_thread(thread):  # it may have exited; it counts as a native thread
        return True
    runner = upstream.target_of(thread) or type(thread)
    return str(getattr(runner, "__module__", "")).startswith(_THREAD_MODULES)


def find_native_thread() -> str:
    """Find a thread of a native library. Call this just after a fork, for which some stop."""
    deadline, asleep = time.monotonic() + EXIT_S, 0
    while threads := _list_native_threads():
        asleep += all(state != "R" for _, state in threads)
        if asleep > 2 or time.monotonic() > deadline:
            return f"a native library runs the thread {threads[0][0]!r}"
        time.sleep(0.001)
    return ""


def _list_native_threads() -> list[tuple[str, str]]:
    """Return the name and state of each thread that is not known to be harmless."""
    ids, found = list_numbers("self/task"), []
    known = {one.native_id for one in threading.enumerate() if not upstream.is_foreign_thread(one)}
    known |= hidden_ids.get()
    for thread in {*ids} - known - reaper_ids - {threading.get_native_id()}:
        with contextlib.suppress(OSError):
            status = Stat(f"self/task/{thread}")
            if status.name not in _NATIVE_THREADS and not status.flags & _PF_EXITING:
                found.append((status.name, status.state))
    return found


# ---- descriptors ---------------------------------------------------------------------------------


def find_connection() -> str:
    """Find a socket, an event loop, an SQLite file, or a pipe whose reader awaits its closing."""
    inputs = _list_inputs_of_children()
    for descriptor in list_numbers("self/fd"):
        with contextlib.suppress(OSError):  # it has been closed, or is not readable
            info = os.fstat(descriptor)
            if descriptor <= 2:
                continue
            if stat.S_ISSOCK(info.st_mode) and (address := _find_address(descriptor)):
                return f"the socket {address!r} is open"
            if _is_event_loop(descriptor):  # a worker would use it, and share its registrations
                return "an event loop is open"
            if stat.S_ISFIFO(info.st_mode) and info.st_ino in inputs:
                return "a pipe to the standard input of a subprocess is open"
            if stat.S_ISREG(info.st_mode) and os.pread(descriptor, 15, 0) == b"SQLite format 3":
                file = os.readlink(f"/proc/self/fd/{descriptor}")
                if not os.path.basename(file).startswith(".coverage"):
                    return f"the SQLite database {file} is open"
    return ""


def _is_event_loop(descriptor: int) -> bool:
    """Return whether this is an epoll object that watches a socket pair, as asyncio's does."""
    if os.readlink(f"/proc/self/fd/{descriptor}") != "anon_inode:[eventpoll]":
        return False
    with open(f"/proc/self/fdinfo/{descriptor}") as info:
        watched = [int(line.split()[1]) for line in info if line.startswith("tfd:")]
    return any(stat.S_ISSOCK(os.fstat(one).st_mode) and _find_address(one) == "" for one in watched)


def _find_address(descriptor: int) -> Any:
    """Return a socket's address. Pairs and the sockets of managers and pools have none here."""
    is_blocking = os.get_blocking(descriptor)
    one = open_socket(descriptor)
    try:
        address = one.getsockname()
        with contextlib.suppress(OSError):  # it is not connected
            address = one.getpeername() or address
    finally:
        one.detach()
        os.set_blocking(descriptor, is_blocking)  # a default timeout changes it
    return None if any(mark in repr(address) for mark in ("pymp-", "dsm-")) else address


def _list_inputs_of_children() -> set[int]:
    inodes = set()
    with contextlib.suppress(OSError), open("/proc/thread-self/children") as children:
        for pid in children.read().split():
            with contextlib.suppress(OSError):
                inodes.add(posix.stat(f"/proc/{pid}/fd/0").st_ino)
    return inodes


# ---- objects -------------------------------------------------------------------------------------


def find_private_object(guarded: GuardedScript | None) -> str:
    """Find a generator, file, connection or held lock that a new interpreter would not share.

    Such an interpreter imports all modules again, and runs the top level of a guarded script.
    """
    own_modules, library_modules = _list_modules()
    roots = [
        (f"{module}.{name}", value)
        for module, namespace in own_modules.items()
        for name, value in [*namespace.items()]
        if not str(name).startswith("__")
    ]
    if guarded is not None:
        used = guarded.list_used_names()
        roots[:0] = [
            (name, value)
            for name, value in [*vars(sys.modules["__main__"]).items()]
            if name in guarded.names
            and (name in used or issubclass(type(value), (type, FunctionType)))
        ]
    return _search(roots, {"__main__", *own_modules}) or _find_library_generator(library_modules)


def _list_modules() -> tuple[dict[str, dict[str, Any]], dict[str, dict[str, Any]]]:
    """Return the globals of the program's own modules, and those of installed packages."""
    own: dict[str, dict[str, Any]] = {}
    installed: dict[str, dict[str, Any]] = {}
    skipped = {*sys.stdlib_module_names, "__main__", "__mp_main__", "dsm_native", "numpy", "pandas"}
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] not in skipped and issubclass(type(module), ModuleType):
            namespace = object.__getattribute__(module, "__dict__")  # a lazy module stays unloaded
            if isinstance(file := namespace.get("__file__"), str):
                (installed if "-packages/" in file else own)[name] = namespace
    return own, installed


def _find_library_generator(modules: dict[str, dict[str, Any]]) -> str:
    generators = libraries.list_generator_classes()
    kinds = set(generators)
    for kind in generators:
        kinds.update(kind.__subclasses__())
    identities = {*map(id, kinds)}
    for module, namespace in modules.items():
        if not identities.isdisjoint(map(id, map(type, [*namespace.values()]))):
            for name, value in [*namespace.items()]:
                if id(type(value)) in identities and libraries.is_private_generator(value):
                    return f"the global {module}.{name} is a random generator"
    return ""


def _search(roots: Iterable[tuple[str, Any]], own_modules: set[str]) -> str:
    """Search the objects that the named roots refer to, nearest first."""
    waiting = collections.deque(roots)
    seen: dict[int, Any] = {}  # it keeps the objects alive, so that no address is reused
    generators = libraries.list_generator_classes()
    while waiting and len(seen) < OBJECTS_MAX:
        name, value = waiting.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        kind = type(value)
        if issubclass(kind, generators):
            if libraries.is_private_generator(value):
                return f"the global {name} holds a random generator"
        elif kind is io.FileIO:
            if not value.closed and value.fileno() > 2:
                return f"the global {name} holds an open file"
        elif kind is _LOCK:
            if value.locked():  # no thread of a worker would release it
                return f"the global {name} holds a lock that is acquired"
        elif kind.__name__.endswith(("Connection", "connection")) and hasattr(kind, "cursor"):
            return f"the global {name} holds a database connection"
        elif len(waiting) < OBJECTS_MAX:
            parts = itertools.islice(_list_parts(value, own_modules), ITEMS_MAX)
            waiting += [(name, part) for part in parts if type(part) not in _ATOMS]
    return ""


def _list_parts(value: Any, own_modules: set[str]) -> Iterator[Any]:
    kind = type(value)
    if issubclass(kind, type):
        if str(vars(value).get("__module__")) in own_modules:
            yield from (*vars(value).values(), *value.__bases__)
    elif kind is FunctionType:
        yield from (value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value))
    elif issubclass(kind, dict):
        yield from [*itertools.islice(dict.values(value), ITEMS_MAX)]
    elif kind in _CONTAINERS:
        yield from [*itertools.islice(value, ITEMS_MAX)]
    elif not issubclass(kind, _OPAQUE) and not str(kind.__module__).startswith(_FORK_AWARE):
        yield from gc.get_referents(value)
