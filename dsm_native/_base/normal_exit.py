"""Decides whether the exit of this process waits for its unfinished calls."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_interrupted: set[int] = set()  # the pid of this process, once Ctrl-C has ended a wait at its exit


def is_exit_normal() -> bool:
    """Return False if this process exits because of an exception or Ctrl-C."""
    is_interactive = hasattr(sys, "ps1") or sys.flags.inspect  # the session has survived its errors
    has_failed = not is_interactive and getattr(sys, "last_value", None) is not None
    return not has_failed and os.getpid() not in _interrupted


@contextmanager
def waiting_at_exit() -> Iterator[None]:
    """Let Ctrl-C within the block also prevent the exit's later waits."""
    try:
        yield
    except KeyboardInterrupt:
        _interrupted.add(os.getpid())
        raise
