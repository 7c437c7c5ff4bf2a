"""Refuses to create shared memory while a worker imports a module, which its parent has too."""

from __future__ import annotations

import sys
from types import FrameType

from dsm_native._native import upstream
from dsm_native.exceptions import UsageError


def refuse_during_import(call: str, noun: str) -> None:
    """Raise UsageError if this is a worker that is importing a module."""
    if _is_worker() and (module := _find_running_import()):
        raise UsageError(
            f"cannot call {call} while a worker imports {module}: the worker would get its own "
            f"{noun}, and share no write with its parent; move the call under `if __name__ == "
            f'"__main__":` or into a function, and pass the {noun} to the tasks as an argument or '
            "in initargs"
        )


def _is_worker() -> bool:
    import multiprocessing

    return bool(
        multiprocessing.parent_process()
        or upstream.is_importing_main(multiprocessing.current_process())
        or getattr(
            sys.modules.get("dsm_native._tasks.shipping.pickling"), "is_importing_on_node", bool
        )()
        or _is_fork_server()
    )


def _is_fork_server() -> bool:
    """Return whether this is the process that preloads modules for "forkserver"."""
    frame: FrameType | None = sys._getframe(1)
    if "multiprocessing.forkserver" not in sys.modules:
        return False
    while frame and frame.f_globals.get("__name__") != "multiprocessing.forkserver":
        frame = frame.f_back
    return frame is not None and frame.f_code.co_name != "_serve_one"  # that runs in its children


def _find_running_import() -> str | None:
    """Return the file and line of the innermost module that this worker is importing, or None."""
    frame: FrameType | None = sys._getframe(1)
    # The frames below the start of a forked process are those of its parent.
    while frame and (name := frame.f_globals.get("__name__")) != "multiprocessing.process":
        if frame.f_code.co_name == "<module>" and name != "__main__" and name in sys.modules:
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return None
