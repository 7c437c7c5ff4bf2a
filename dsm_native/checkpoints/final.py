"""Protects a final checkpoint from interrupts, and from other calls that close the same cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable

from dsm_native._base.threads import is_in_hub


def complete(save: Callable[..., object], *arguments: object) -> None:
    """Call `save` again if `sys.exit` or gevent interrupts it, and then pass the interrupt on."""
    try:
        save(*arguments)
    except (Exception, KeyboardInterrupt):
        raise
    except BaseException:
        save(*arguments)
        raise


class Turn:
    """The right to save a closing cluster. Its holder never waits for a user's callback."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._holder: int | None = None

    @property
    def is_unreachable(self) -> bool:
        """Whether the caller is a signal handler that has suspended the holder."""
        return self._holder is not None and (self._holder == threading.get_ident() or is_in_hub())

    def __enter__(self) -> None:
        self._lock.acquire()
        self._holder = threading.get_ident()

    def __exit__(self, *exception: object) -> None:
        self._holder = None
        self._lock.release()
