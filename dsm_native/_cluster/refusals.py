"""Detects a process that leaves its cluster because `cache` or `region` has refused its settings.

Such a process does not restart the linger time (csrc/node/lifetime.h). Otherwise a release that
fails at each start would keep alive the cluster that it conflicts with. A process that handles the
error and continues is an ordinary user, and so is one in any doubtful case.
"""

from __future__ import annotations

import os
import sys
from posix import urandom
from types import FrameType
from typing import Any

from dsm_native._native import steady_time as time
from dsm_native._native import upstream
from dsm_native._native.cluster import members
from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import UsageError

STARTUP_S = 10.0  # a process that was attached for longer has used the cluster

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


os.register_at_fork(before=_count_fork)


class Refusals:
    """The refusals that one attachment has met."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._attached_at, self._forks = time.monotonic(), _forks
        self.forget()

    def forget(self) -> None:
        """Forget earlier refusals. A process that opens something afterward has continued."""
        # The errors are not retained, because their tracebacks would keep the callers' locals.
        self._token = urandom(8)
        self._importing: set[str] = set()

    def record(self, error: UsageError) -> None:
        """Record an error that is about to reach the application."""
        vars(error)["_refused_by"] = self._token
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            spec: Any = frame.f_globals.get("__spec__")
            if upstream.is_being_imported(spec):
                self._importing.add(spec.name)
            frame = frame.f_back

    def withdraw_if_fatal(self) -> None:
        """Before the handle closes, stop counting as a user if a refusal has ended the startup."""
        is_starting = time.monotonic() - self._attached_at < STARTUP_S and self._forks == _forks
        if is_starting and not self._handle.closed and self._is_fatal():
            self._forks = -1  # a process withdraws only once
            members.withdraw(self._handle)

    def _is_fatal(self) -> bool:
        """Whether a refusal is propagating, was never caught, or has made an import fail."""
        errors = sys.exception(), getattr(sys, "last_value", None)
        return any(getattr(error, "_refused_by", None) == self._token for error in errors) or any(
            name not in sys.modules for name in self._importing.copy()
        )
