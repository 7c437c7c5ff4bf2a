"""Makes a fork wait while another thread imports this package or something that it may import.

The child would inherit the module's lock without its owner, and hang at its first use of the
module. Any thread can start such an import, even by unpickling one of our objects in a standard
pool, so the handler reads the locks of the import system. It does not wait for the program's own
modules, whose top level may run for as long as the program.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import sys
from collections.abc import Iterator

from dsm_native._native import steady_time as time
from dsm_native._native import upstream

_PACKAGES = frozenset({"dsm_native", "cloudpickle", "numpy", "posix_ipc", "psutil"})
_WAIT_S_MAX = 20.0  # an import may be waiting for something that the forking thread holds
_PAUSE_S = 0.001
_POOLS = "concurrent.futures.thread"
_POOLS_LOCK = "concurrent.futures.thread:_global_shutdown_lock"
_IS_AFTER_LOGGING = "logging" in sys.modules  # whose handler then runs after ours


def _list_imports() -> list[str]:
    return [
        name
        for name in upstream.list_imports(other_than=_thread.get_ident())
        if (package := name.partition(".")[0]) in _PACKAGES or package in sys.stdlib_module_names
    ]


def _must_wait() -> bool:
    """Ignore the search for a standard module. A thread may repeat a failing one all the time."""
    return any(
        name in sys.modules or name.partition(".")[0] in _PACKAGES for name in _list_imports()
    )


@contextlib.contextmanager
def admitting_imports(is_after_logging: bool) -> Iterator[None]:
    """Let a fork handler wait for imports. The flag says whether it is newer than `logging`.

    If a module is imported during the wait, this fork runs only the later ones of its handlers.
    Those of `logging` and of thread pools release a lock, which must therefore be acquired here.
    """
    pools_lock = upstream.find(_POOLS_LOCK)
    is_prepared = upstream.find_imported(_POOLS) or (pools_lock and pools_lock.locked())
    if (lock := upstream.find_held_logging_lock()) is not None:
        lock.release()  # an import that calls `getLogger` needs it
    try:
        yield
    finally:
        if not is_prepared and upstream.find_imported(_POOLS):
            upstream.find(_POOLS_LOCK, _thread.allocate_lock()).acquire()
        if lock is None and not is_after_logging and upstream.find_imported("logging"):
            lock = upstream.find("logging:_lock")
        if lock is not None:
            lock.acquire()


def _wait_for_imports() -> None:
    if _must_wait():
        with admitting_imports(_IS_AFTER_LOGGING):
            deadline = time.monotonic() + _WAIT_S_MAX
            while _must_wait() and time.monotonic() < deadline:
                time.sleep_thread(_PAUSE_S)


def _forget_imports() -> None:
    """In the child, undo the imports that have started between the wait and the fork."""
    for name in _list_imports():
        upstream.forget_import(name)


os.register_at_fork(before=_wait_for_imports, after_in_child=_forget_imports)
