"""Repeats a node's initializers in its deputies, so that a timeout changes no task's result.

An initializer configures its whole process, as `django.setup` does, and so affects the subtasks of
any executor. Some cannot run twice, for example if they bind a port or take an id from a queue. The
deputy's task then fails with InitializerError.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

from dsm_native import exceptions  # naming InitializerError imports concurrent.futures

# A repetition gets these seconds, plus a multiple of the first run.
LIMIT_S, LIMIT_FACTOR = 10.0, 10


class _OverdueError(BaseException):
    """Ends an initializer, even if it catches `Exception`."""


def _raise_overdue(*_: object) -> None:
    raise _OverdueError("it takes far longer than it did in the node")


def repeat_initializer(run: Callable[[], object], first_s: float) -> None:
    """In a deputy's main thread, run an initializer that took `first_s` seconds before."""
    previous = signal.signal(signal.SIGALRM, _raise_overdue)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, LIMIT_S + LIMIT_FACTOR * first_s)
            run()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    except (Exception, SystemExit, _OverdueError) as error:
        raise exceptions.InitializerError(
            "cannot run the nested task: it needs a process of its own, for its task_timeout or "
            f"its directory and variables, and an initializer has failed there ({error!r}); make "
            "the initializer repeatable"
        ) from error
    finally:
        if signal.getsignal(signal.SIGALRM) is _raise_overdue:
            signal.signal(signal.SIGALRM, previous)
