"""Notices that a build runs code which has changed on the disk since this process loaded it.

The time of an import is unknown, so the start of the program stands for it. A file that such a
process builds records the time of the change. A process that has started later builds it again.
Older ones use it, because they could not do better.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress

from dsm_native._base.files.file_systems import is_on_overlay
from dsm_native._native import steady_time as time
from dsm_native._native.lifetime.proc import Stat

_LINKS_MAX = 40
_TICK_NS = 25_000_000  # between the times that one call gives to two files

# For each file that this process has built with old code: the specs of those listed modules.
_specs: dict[str, dict[str, object]] = {}


def date_old_code(location: str, listed: Iterable[str], modules: Iterable[str]) -> int | None:
    """Return the latest change of a loaded file since the start, in nanoseconds, or None.

    Args:
        location: The frozen file.
        listed: The paths of the files among its sources.
        modules: The paths of the modules that define its classes.
    """
    loaded = list_loaded_files()
    code = [path for path in listed if os.path.basename(path) in loaded]
    changes = {path: _date_change(path, _LINKS_MAX) for path in (*code, *modules)}
    start = _date_start() if changes else 0
    old = [path for path in code if changes[path] > start]
    _specs[location] = {it: _get_spec(it) for path in old for it in loaded[os.path.basename(path)]}
    return max((change for change in changes.values() if change > start), default=None)


def list_loaded_files() -> dict[str, dict[str, str]]:
    """Return the files of the modules, by base name and module. A link may have changed since."""
    loaded: dict[str, dict[str, str]] = {}
    for name, module in sys.modules.copy().items():
        with suppress(AttributeError, KeyError, TypeError):  # `getattr` could start a lazy import
            path = object.__getattribute__(module, "__dict__")["__file__"]
            loaded.setdefault(os.path.basename(path), {})[name] = path
    return loaded


def has_newer_code(location: str, change_ns: int) -> bool:
    """Return whether this process has started after a change, or has reloaded the changed code."""
    specs = _specs.get(location, {})
    return _date_start() >= change_ns or any(_get_spec(it) is not specs[it] for it in specs)


def _get_spec(name: str) -> object:
    with suppress(AttributeError, KeyError):
        return object.__getattribute__(sys.modules[name], "__dict__")["__spec__"]
    return None


def _date_change(path: str, links_left: int) -> int:
    """Return when a path last got other content: by a write, a new link or a renamed directory."""
    folder, latest = os.path.dirname(path), 0
    with suppress(OSError):
        status = os.lstat(path)
        if os.path.islink(path) and links_left:
            latest = _date_change(os.path.join(folder, os.readlink(path)), links_left - 1)
        if not os.path.isdir(path) or os.path.islink(path) or _is_moved(path, status):
            latest = max(latest, status.st_ctime_ns)
    return latest if folder == path else max(latest, _date_change(folder, links_left))


def _is_moved(path: str, status: os.stat_result) -> bool:
    """A new entry changes both times of a directory, and a rename only that of its status.

    So do `chmod`, and the first write below a directory in a container's image. Unlike a rename,
    they do not change the parent. OverlayFS renames no directory of the image, nor its root.
    """
    parent = os.path.dirname(path)
    if status.st_ctime_ns <= status.st_mtime_ns or is_on_overlay(path) or is_on_overlay(parent):
        return False
    return os.stat(parent).st_mtime_ns > status.st_ctime_ns - _TICK_NS


def identify_loaders(paths: Iterable[str]) -> tuple[object, object]:
    """Return a name for this program, and one for the processes that have loaded the same files.

    The second is None if this process has certainly loaded the files that are on the disk. The
    workers that a server forks after a change have all loaded them, or have all inherited them.
    """
    change = max(_date_change(os.path.abspath(it), _LINKS_MAX) for it in paths)
    try:
        process = Stat("self")
    except OSError:
        return None, None
    program = _find_program(process)
    name = program.start_time, program.stack
    if change > _date_process(process):
        return name, (os.getpid(), process.start_time)
    return name, name if change > _date_process(program) else None


def _date_start() -> int:
    """Return when the program started. A forked process has the code of its parent."""
    try:
        return _date_process(_find_program(Stat("self")))
    except OSError:
        return sys.maxsize


def _find_program(process: Stat) -> Stat:
    with suppress(OSError):
        while process.is_forked and (parent := Stat(process.parent)).stack == process.stack:
            process = parent
    return process


def _date_process(process: Stat) -> int:
    # The kernel rounds down to a tick, and Python takes longer than one to reach a script.
    ticks = process.start_time + 1
    return time.read_boot_date_ns() + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
