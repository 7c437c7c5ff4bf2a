"""Handles modules that create a cluster at their top level and are imported again elsewhere.

Nodes and children of `multiprocessing` import a module to get its functions. They reach the same
`Cluster(...)` call, which must not start more nodes that import the module again.

- The call returns the cluster that it created originally. That is found by name or, without one, by
  the file and line of the call, which are part of a generated name. A node may not create another.
- Clusters that tasks create for themselves are nested at most `DEPTH_MAX` deep.

A module that runs tasks while it is imported is sent by value instead (tasks/pickling.py).
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any

from dsm_native import attached
from dsm_native._base import stale_segments
from dsm_native.exceptions import DSMError, UsageError

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike

DEPTH_MAX = 3
WITHIN = "DSM_NATIVE_WITHIN"  # variable of a node's process: the clusters that it stands in
# ---- what runs on this thread ----------------------------------------------------------------


def being_imported() -> list[str]:
    """Names of the modules whose top level this thread is running, `__main__` left out."""
    names = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__")
            module = sys.modules.get(name) if isinstance(name, str) else None
            if name != "__main__" and module and module.__dict__ is frame.f_globals:
                names.append(module.__name__)
        frame = frame.f_back
    return names


def _place() -> str:
    """Where the package was called: file and line, as eight letters."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("dsm_native"):
        frame = frame.f_back
    file = frame.f_code.co_filename
    with contextlib.suppress(FileNotFoundError):  # the working directory was removed
        file = os.path.realpath(file)  # a script's is as it was called
    import zlib

    return f"{zlib.crc32(os.fsencode(f'{file}:{frame.f_lineno}')):08x}"


# ---- which cluster is meant ------------------------------------------------------------------


def new_name(private: bool) -> str:
    """For a cluster that is given none."""
    return f"anon.{_place()}.{os.urandom(6).hex()}{attached.PRIVATE if private else ''}"


def enclosing() -> list[str]:
    """The clusters in whose tasks this process stands, the outermost first."""
    return [name for name in os.environ.get(WITHIN, "").split(":") if name]


def existing(
    name: str | None, own: ClusterLike | None, attach: Callable[[str], ClusterLike]
) -> ClusterLike | None:
    """The cluster that `Cluster(name)` means here, because it has made it; None: a new one.

    own: the cluster of which this process is a node. UsageError if a new one is refused.
    """
    if own is not None and name == own.name:
        return own
    modules = being_imported()
    if modules and _imports_again(own, modules):
        found = _made_before(name, own, attach)
        if len(found) == 1:
            return found[0]
        if own is not None and (name is None or name not in stale_segments.running()):
            several = ", and several were made by this line: give each a name" if found else ""
            raise UsageError(
                f"module {modules[0]!r} is imported on a node of cluster {own.name!r} for a task, "
                f"and must not start another cluster there{several}; put Cluster(...) under "
                f'`if __name__ == "__main__":` or into a function'
            )
    around = enclosing()
    if len(around) >= DEPTH_MAX:
        raise UsageError(
            f"this process belongs to a task in the clusters {' > '.join(around)}; one more in "
            f"each other is refused as a runaway: let the tasks use dsm_native.current()"
        )
    return None


def _imports_again(own: ClusterLike | None, modules: list[str]) -> bool:
    """Whether these modules have run before: in a process for which this one works, or here, since
    the script that runs imports itself, as it does by `uvicorn.run("app:app")`."""
    script = _file("__main__")
    if own is not None or (script and script in map(_file, modules)):
        return True
    process: Any = sys.modules.get("multiprocessing.process")
    if process is None:
        return False
    # A spawned child learns of its parent only when it has imported all.
    begins = getattr(process.current_process(), "_inheriting", False)
    return begins or process.parent_process() is not None


def _file(module: str) -> str:
    file = getattr(sys.modules.get(module), "__file__", None)
    return os.path.realpath(file) if file else ""


def _ancestors() -> set[int]:
    """This process, its parent, and so on: a forkserver stands between its children and ours."""
    pids, pid = set(), os.getpid()
    while pid > 0 and pid not in pids:
        pids.add(pid)
        try:
            with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
                pid = int(file.read().rpartition(")")[2].split()[1])
        except OSError:
            break
    return pids


def _made_before(
    name: str | None, own: ClusterLike | None, attach: Callable[[str], ClusterLike]
) -> list[ClusterLike]:
    """The running clusters that may be meant, of those for which this process works."""
    start, family, found = f"anon.{_place()}.", _ancestors(), []
    for known in stale_segments.running():
        if known != name if name else not known.startswith(start):
            continue
        try:
            cluster = own if own is not None and known == own.name else attach(known)
        except DSMError:  # it has just ended, or is none of ours
            continue
        if cluster is own or any(e["pid"] in family for e in cluster._handle.participants()):
            found.append(cluster)
        else:
            cluster.close()
    return found
