"""Handles modules that create a cluster at their top level and are imported again elsewhere.

Nodes and children of `multiprocessing` import a module to get its functions. They reach the same
`Cluster(...)` call, which must not start more nodes that import the module again.

- The call returns the cluster that it created originally. That is found by name or, without one, by
  the file and line of the call, which are part of a generated name. A node may not create another.
- Clusters that tasks create for themselves are nested at most `DEPTH_MAX` deep.

A module that runs tasks while it is imported is sent by value instead (shipping/pickling.py).
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from posix import urandom
from types import FrameType
from typing import TYPE_CHECKING

from dsm_native._base.lifetime import stale_segments
from dsm_native._native import upstream
from dsm_native._native.lifetime.proc import Stat
from dsm_native._store import attached
from dsm_native.exceptions import DSMError, UsageError

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

DEPTH_MAX = 3
WITHIN = "DSM_NATIVE_WITHIN"  # an environment variable of nodes: the enclosing clusters


def being_imported() -> list[str]:
    """Return the modules whose top level this thread is running, except `__main__`."""
    names = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "<module>" and not _is_evaluated(frame):
            name = frame.f_globals.get("__name__")
            module = sys.modules.get(name) if isinstance(name, str) else None
            if name != "__main__" and module and module.__dict__ is frame.f_globals:
                names.append(module.__name__)
        frame = frame.f_back
    return names


def _is_evaluated(frame: FrameType) -> bool:
    """Return whether a frame runs a function's `eval` or `exec`. Since Python 3.12, a module's own
    frame also has separate locals while it runs a comprehension."""
    return frame.f_code.co_filename == "<string>" and frame.f_locals is not frame.f_globals


def _place() -> str:
    """Return eight hex digits that identify the file and line that called this package."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("dsm_native"):
        frame = frame.f_back
    file = frame.f_code.co_filename
    with contextlib.suppress(FileNotFoundError):  # the working directory was removed
        file = os.path.realpath(file)  # a script's path can be relative
    import zlib

    return f"{zlib.crc32(os.fsencode(f'{file}:{frame.f_lineno}')):08x}"


def new_name(private: bool) -> str:
    """Generate a name for a cluster that was given none."""
    return f"anon.{_place()}.{urandom(6).hex()}{attached.PRIVATE if private else ''}"


def enclosing() -> list[str]:
    """Return the clusters whose tasks have started this process, outermost first."""
    return [name for name in os.environ.get(WITHIN, "").split(":") if name]


def existing(
    name: str | None, own: ClusterLike | None, attach: Callable[[str], ClusterLike]
) -> ClusterLike | None:
    """Return the cluster that this `Cluster(name)` call created originally, or None for a new one.

    Args:
        name: The name that was passed to `Cluster`.
        own: The cluster of which this process is a node.
        attach: Attaches to a cluster by name.

    Raises:
        UsageError: If this process must not create a cluster.
    """
    if own is not None and name == own.name:
        return own
    modules = being_imported()
    if modules and _imports_again(own, modules):
        found = _find_created(name, own, attach)
        if len(found) == 1:
            return found[0]
        if own is not None and (name is None or name not in stale_segments.running()):
            several = " (this line has created several, so give each a name)" if found else ""
            raise UsageError(
                f"module {modules[0]!r} is imported on a node of cluster {own.name!r} for a task, "
                f"and must not start another cluster there{several}; put Cluster(...) under "
                f'`if __name__ == "__main__":` or into a function'
            )
    around = enclosing()
    if len(around) >= DEPTH_MAX:
        raise UsageError(
            f"cannot create a cluster in a task of the nested clusters {' > '.join(around)}: "
            "deeper nesting is refused as a runaway; use dsm_native.current() in the tasks"
        )
    return None


def _imports_again(own: ClusterLike | None, modules: list[str]) -> bool:
    """Return whether these modules have run before, in a parent or submitter or in this process.

    A script runs twice in one process if it imports itself, as `uvicorn.run("app:app")` does.
    """
    script = _file("__main__")
    if own is not None or (script and script in map(_file, modules)):
        return True
    process = upstream.find_imported("multiprocessing.process")
    if process is None:
        return False
    is_starting = upstream.is_importing_main(process.current_process())
    return is_starting or process.parent_process() is not None


def _file(module: str) -> str:
    file = getattr(sys.modules.get(module), "__file__", None)
    return os.path.realpath(file) if file else ""


def find_ancestors() -> set[int]:
    """Return the pids of this process and all its ancestors. The parent may be a forkserver."""
    pids, pid = set(), os.getpid()
    while pid > 0 and pid not in pids:
        pids.add(pid)
        try:
            pid = Stat(pid).parent
        except OSError:
            break
    return pids


def _find_created(
    name: str | None, own: ClusterLike | None, attach: Callable[[str], ClusterLike]
) -> list[ClusterLike]:
    """Return the matching clusters to which this process or an ancestor is attached."""
    start, family, found = f"anon.{_place()}.", find_ancestors(), []
    for known in stale_segments.running():
        if known != name if name else not known.startswith(start):
            continue
        try:
            cluster = own if own is not None and known == own.name else attach(known)
        except DSMError:  # it has just stopped, or is incompatible
            continue
        if cluster is own or any(e["pid"] in family for e in cluster._handle.participants()):
            found.append(cluster)
        else:
            cluster.close()
    return found
