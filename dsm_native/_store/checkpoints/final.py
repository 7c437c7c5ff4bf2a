"""Protects a final checkpoint from interrupts, and from other calls that close the same cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from dsm_native._base.threads import is_in_hub, sleep

_POLL_S = 0.005


def retry_if_interrupted(save: Callable[..., object], *arguments: object) -> None:
    """Call `save` again if `sys.exit` or gevent interrupts it, and then pass the interrupt on."""
    try:
        save(*arguments)
    except (Exception, KeyboardInterrupt):
        raise
    except BaseException:
        save(*arguments)
        raise


class SaveLock:
    """Lets one caller at a time save a closing cluster. The holder must not wait for user code.

    One atomic `setdefault` both takes the lock and names its holder, so a signal handler never
    finds one without the other. It also works between greenlets and native threads.
    """

    def __init__(self) -> None:
        self._state: dict[str, tuple[int, int]] = {}  # "holder": the result of `_identify_caller`
        self._was_awaited = False

    @property
    def is_holder_suspended(self) -> bool:
        """Whether the caller is a signal handler that has suspended the holder."""
        holder, caller = self._state.get("holder", (0, 0)), _identify_caller()
        return holder == caller or (holder[0] == caller[0] and is_in_hub())

    def __enter__(self) -> None:
        caller = _identify_caller()
        while self._state.setdefault("holder", caller) != caller:
            sleep(_POLL_S)
        # The interpreter's exit waits for the holder, so it must not freeze a daemon thread.
        thread: Any = threading.current_thread()
        self._was_awaited = getattr(thread, "ends_with_cluster", False)
        thread.ends_with_cluster = True

    def __exit__(self, *exception: object) -> None:
        thread: Any = threading.current_thread()
        thread.ends_with_cluster = self._was_awaited
        self._state.clear()


def _identify_caller() -> tuple[int, int]:
    """Return the ids of the native thread and, under gevent, of the greenlet."""
    return threading.get_native_id(), threading.get_ident()
