"""Makes a fork wait while another thread imports this package or something that it may import.

The child would inherit the module's lock without its owner, and hang at its first use of the
module. Any thread can start such an import, even by unpickling one of our objects in a standard
pool, so the handler reads the locks of the import system. It does not wait for the program's own
modules, whose top level may run for as long as the program.
"""

from __future__ import annotations

import _thread
import os
import sys

from dsm_native._native import steady_time as time
from dsm_native._native import upstream

_PACKAGES = frozenset({"dsm_native", "cloudpickle", "numpy", "posix_ipc", "psutil"})
_WAIT_S_MAX = 20.0  # an import may be waiting for something that the forking thread holds
_PAUSE_S = 0.001
_IS_AFTER_LOGGING = "logging" in sys.modules  # whose handler then runs after ours


def _list_awaited() -> list[str]:
    return [
        name
        for name in upstream.list_imports(other_than=_thread.get_ident())
        if (package := name.partition(".")[0]) in _PACKAGES or package in sys.stdlib_module_names
    ]


def _wait_for_imports() -> None:
    if not _list_awaited():
        return
    if (lock := upstream.find_held_logging_lock()) is not None:
        lock.release()  # an import that calls `getLogger` needs it
    try:
        deadline = time.monotonic() + _WAIT_S_MAX
        while _list_awaited() and time.monotonic() < deadline:
            time.sleep_thread(_PAUSE_S)
    finally:
        if lock is None and not _IS_AFTER_LOGGING and upstream.find_imported("logging"):
            # It was imported during this fork, so only its handler that releases the lock will run.
            lock = upstream.find("logging:_lock")
        if lock is not None:
            lock.acquire()


def _forget_imports() -> None:
    """In the child, undo the imports that have started between the wait and the fork."""
    for name in _list_awaited():
        upstream.forget_import(name)


os.register_at_fork(before=_wait_for_imports, after_in_child=_forget_imports)
