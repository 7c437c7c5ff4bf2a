"""Protects a final checkpoint from interrupts, and from other calls that close the same cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable

from dsm_native._base.threads import is_in_hub, sleep, unpatched
from dsm_native._typing import Any

_POLL_S = 0.005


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
    """The right to save a closing cluster. Its holder must not wait for a user's code."""

    def __init__(self) -> None:
        self._lock = unpatched("_thread", "allocate_lock")()  # native threads also close clusters
        self._holder = (0, 0)  # the native thread, and the thread or greenlet
        self._was_awaited = False

    @property
    def is_unreachable(self) -> bool:
        """Whether the caller is a signal handler that has suspended the holder."""
        native, ident = self._holder
        return native == threading.get_native_id() and (
            ident == threading.get_ident() or is_in_hub()
        )

    def __enter__(self) -> None:
        while not self._lock.acquire(blocking=False):
            sleep(_POLL_S)
        self._holder = threading.get_native_id(), threading.get_ident()
        # The interpreter's exit waits for the holder, so it must not freeze a daemon thread.
        thread: Any = threading.current_thread()
        self._was_awaited = getattr(thread, "ends_with_cluster", False)
        thread.ends_with_cluster = True

    def __exit__(self, *exception: object) -> None:
        thread: Any = threading.current_thread()
        thread.ends_with_cluster, self._holder = self._was_awaited, (0, 0)
        self._lock.release()
