"""Runs a function before `os._exit`, which skips all exit handlers.

Forked workers, such as those of RQ and Celery, leave through it. Only their parent learns the exit
status, so the other processes of a cluster could not distinguish that from a kill.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Callable

from dsm_native._typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import NoReturn


def call_before_immediate_exit(callback: Callable[[], object]) -> None:
    """Replace `os._exit` with a function that calls `callback` first."""
    original = os._exit

    def _exit(status: int) -> NoReturn:
        status = operator.index(status)  # an invalid call must raise and change nothing
        try:
            callback()
        finally:
            original(status)

    _exit.__module__, _exit.__qualname__ = "os", "_exit"  # so that it is pickled by that name
    _exit.__doc__ = original.__doc__
    os._exit = _exit
