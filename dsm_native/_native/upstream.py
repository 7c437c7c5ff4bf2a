"""Every patch of another package, and every use of its private names.

`SYMBOLS` lists each name with the fallback that applies if a release of that package drops it. The
tests check both. This module imports no package that the program has not imported itself.
"""

from __future__ import annotations

import atexit
import sys

from dsm_native._typing import Any

SYMBOLS = {
    "atexit:_clear": "Pool does not fork.",
    "atexit:_run_exitfuncs": "Pool does not fork.",
    "threading:_shutdown": "A forked worker runs its exit handlers before it joins its threads.",
    "weakref:finalize._registry": "Pool does not fork.",
    "weakref:finalize._exitfunc": "Pool does not fork.",
}


def find(symbol: str, default: Any = None) -> Any:
    """Return a listed symbol, or `default` if it does not exist or its module is not imported."""
    assert symbol in SYMBOLS, symbol
    module, _, path = symbol.partition(":")
    found = sys.modules.get(module, _MISSING)
    for name in path.split("."):
        found = getattr(found, name, _MISSING)
    return default if found is _MISSING else found


_MISSING: Any = object()

# ---- exit handlers and threads -------------------------------------------------------------------


def can_reset_exit_handlers() -> bool:
    """Return whether `reset_exit_handlers` and `run_exit_handlers` work."""
    needed = [symbol for symbol in SYMBOLS if symbol.startswith(("atexit:", "weakref:"))]
    return all(find(symbol) is not None for symbol in needed)


def reset_exit_handlers() -> None:
    """In a forked child, drop the exit handlers and finalizers of the parent."""
    find("atexit:_clear")()
    registry = find("weakref:finalize._registry")
    _inherited.extend(registry.values())  # freeing their arguments could run other finalizers
    registry.clear()
    atexit.register(find("weakref:finalize._exitfunc"))


_inherited: list[Any] = []


def run_exit_handlers() -> None:
    """Join the threads and run the exit handlers, as the interpreter does before it exits."""
    find("threading:_shutdown", int)()
    find("atexit:_run_exitfuncs")()


def target_of(thread: Any) -> Any:
    """Return the function that a thread runs, or None."""
    return getattr(thread, "_target", None)
