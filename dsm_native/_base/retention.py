"""Retains values in this process for as long as another process needs them.

The holder polls, so the other process need not know its holders, and may be killed. One thread
polls while any value is retained, and another serves `poll_hidden`. Any thread may call these
functions.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Hashable
from typing import Any

from dsm_native._base.per_process import PerProcess, declare_lock
from dsm_native._base.threads import green, start_native
from dsm_native._native import steady_time as time

POLL_S, POLL_S_MAX = 0.5, 30.0
_PAUSE_FACTOR = 20  # polls are at least this many times their duration apart

_Table = dict[Hashable, tuple[Any, Callable[[], bool]]]
_retained: PerProcess[_Table] = PerProcess(dict)
_hidden: PerProcess[_Table] = PerProcess(dict)
hidden_ids: PerProcess[set[int]] = PerProcess(set)  # of the threads that serve `poll_hidden`
_changing = declare_lock()


def get_retained(key: Hashable) -> Any:
    """Return the value that is retained under the key, or None."""
    return _retained.get().get(key, (None,))[0]


def retain(key: Hashable, value: Any, is_needed: Callable[[], bool]) -> Any:
    """Retain the value until `is_needed` returns False or raises. Return the key's first value."""
    retained = _retained.get()
    with _changing.get():
        if not retained:
            threading.Thread(
                target=_poll, args=[retained], name="dsm retention", daemon=True
            ).start()
        return retained.setdefault(key, (value, is_needed))[0]


def poll_hidden(key: Hashable, is_needed: Callable[[], bool]) -> None:
    """Call `is_needed` periodically until it returns False or raises.

    The thread receives no signal, and `threading` does not list it. A worker that uses no cluster
    can therefore still block signals or join all threads.
    """
    if green():
        retain(key, None, is_needed)
        return
    hidden = _hidden.get()
    with _changing.get():
        if not hidden:
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            try:
                signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                start_native(_run_hidden)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        hidden.setdefault(key, (None, is_needed))


def _run_hidden() -> None:
    hidden_ids.get().add(threading.get_native_id())
    _poll(_hidden.get())
    hidden_ids.get().discard(threading.get_native_id())


def _poll(retained: _Table) -> None:
    spent_s = 0.0
    while True:
        time.sleep(min(max(POLL_S, _PAUSE_FACTOR * spent_s), POLL_S_MAX))
        start = time.monotonic()
        unneeded = [key for key, entry in retained.copy().items() if not _ask(entry[1])]
        spent_s = time.monotonic() - start
        with _changing.get():
            released = [retained.pop(key) for key in unneeded]
            is_empty = not retained
        del released  # after the lock, because finalizers may run any code
        if is_empty:
            return


def _ask(is_needed: Callable[[], bool]) -> bool:
    with contextlib.suppress(Exception):  # the other process is gone, or cannot be reached
        return is_needed()
    return False
