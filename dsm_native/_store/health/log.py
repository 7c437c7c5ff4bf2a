"""Logs deaths, replacements and losses to the logger "dsm_native", once per cluster.

Every process that created or opened the cluster subscribes to its events. Among those that have
configured logging, the first with an event to log takes a lock. It writes the log until it leaves,
and then another process takes over. No event is logged until the program configures a handler.
Each of these processes reports an unlinked control segment, with or without a handler.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from typing import TYPE_CHECKING, Any

from dsm_native._base.lifetime import unit
from dsm_native._base.lifetime.stale_segments import control_of
from dsm_native._base.log_forks import running_handlers
from dsm_native._base.threads import importing
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.health.subscription import Subscription
from dsm_native._store.health.throttling import HAS_HIGH_LIMIT, avert_throttling
from dsm_native._store.health.unlinking import report_unlinked
from dsm_native.exceptions import DSMError

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable

    from dsm_native._store.health.failures import NodeEvent

INFO, WARNING, ERROR = 20, 30, 40  # the levels of `logging`, which is slow to import
_LOCK = OWN_REGIONS + "log"
HANDOVER_S = 5.0  # a dead holder's lock is released much sooner

_MESSAGES = {
    "dead": (WARNING, "node {0.node} (pid {0.pid}) died, detected by {0.detected_by}"),
    "client_dead": (
        WARNING,
        "client (pid {0.pid}) died, detected by {0.detected_by}; any tasks that it submitted "
        "without detach=True end with it",
    ),
    "owner_dead": (WARNING, "owner (pid {0.pid}) died, detected by {0.detected_by}"),
    "replaced": (
        INFO,
        "node {0.node} was replaced by pid {0.pid} after {0.recovery_ms:.0f} ms",
    ),
    "segment_lost": (WARNING, "the segment of node {0.node} is lost"),
    "damage_found": (ERROR, "{0.amount} objects are lost: no replica is intact; see lost()"),
    "array_lost": (ERROR, "{0.amount} arrays are lost: no replica is intact; see lost()"),
}
_RESTART = INFO, "node {0.node} (pid {0.pid}) exited for a requested restart"
_STOP = INFO, "process {0.pid} exited while its unit was stopping"
_POLL_S = 0.01


def get_logger(level: int) -> logging.Logger | None:
    """Return the package's logger, or None if no handler would process a record of this level."""
    if "logging" not in sys.modules:
        return None
    import logging

    own = logging.getLogger("dsm_native")
    logger: logging.Logger | None = own if own.isEnabledFor(level) else None
    while logger is not None:
        for handler in logger.handlers:
            if handler.level <= level and type(handler) is not logging.NullHandler:
                return own
        logger = logger.parent if logger.propagate else None
    return None


def log_setting(cluster: str, setting: str, old: object, new: object) -> None:
    """Log that this process has changed a setting of a running cluster."""
    if logger := get_logger(WARNING):
        logger.warning("cluster %r: %s changed from %s to %s", cluster, setting, old, new)


class _LogSubscription(Subscription):
    """Skips events, and the modules that describe them, in a program that does not log.

    Its thread also watches the name of the control segment, and `memory.high`.
    """

    _drains = True
    _thread_name = "dsm log"
    _writes = False

    def __init__(
        self, handle: Handle, callback: Callable[[NodeEvent], object], finish: Callable[[], None]
    ) -> None:
        self._finish = finish
        self._handle = weakref.ref(handle)
        self._name = handle.name
        self._control = os.fsencode(f"/{control_of(handle.name)}")
        super().__init__(handle, callback, None)

    @property
    def is_closing(self) -> bool:
        return bool(self._reader.over)

    def _deliver(self) -> None:
        super()._deliver()
        self._finish()

    def _wait(self) -> bool:
        reader = self._reader
        if reader.unlinked:
            return reader.wait()
        running = reader.wait(self._control, HAS_HIGH_LIMIT)
        if HAS_HIGH_LIMIT and (handle := self._handle()) is not None:
            avert_throttling(handle)
        if running and reader.unlinked:  # an orderly stop comes before the unlinking
            report_unlinked(self._name)
        return running

    def _import_event_types(self) -> None:
        # An import in the background can coincide with Ctrl-C. If the module evaluates a string,
        # as a named tuple does, CPython forgets the interrupt and exits with status 1.
        self._prepare_logging()

    def _call(self, entry: Any, sequence: int) -> None:
        if self._prepare_logging():
            super()._call(entry, sequence)

    def _prepare_logging(self) -> bool:
        """Return whether the program has a handler, and if so, import what logging needs."""
        if get_logger(ERROR) is None:
            return False
        with importing:
            import dsm_native._store.health.failures
            import dsm_native._store.sync.locks  # noqa: F401
        return True


class EventLog:
    """Logs a cluster's events until the cluster stops or this process closes it."""

    def __init__(self, handle: Handle) -> None:
        self._handle = weakref.ref(handle)  # the log must not keep the cluster open
        self._name = handle.name
        self._holds_lock = False
        self._is_subscribed = False  # the first event can arrive before the constructor returns
        self.subscription = _LogSubscription(handle, self._log_event, self._hand_over)
        self._is_subscribed = True

    def _log_event(self, event: NodeEvent) -> None:
        from dsm_native._store.health.failures import DEATHS  # loaded by `_prepare_logging`

        if event.kind not in _MESSAGES:
            return
        level, text = _RESTART if event.detected_by == "restart" else _MESSAGES[event.kind]
        logger = get_logger(level)
        if logger is not None and (self._holds_lock or self._take_over(event)):
            if event.kind in DEATHS and event.detected_by == "kernel" and self._await_stop(event):
                level, text = _STOP
            with running_handlers():
                logger.log(level, "cluster %r: %s", self._name, text.format(event))

    def _await_stop(self, event: NodeEvent) -> bool:
        """Return whether this unit is stopping. Wait briefly for its guard to announce that."""
        own, deadline = unit.find_unit(), event.monotonic + unit.SIGNAL_SPREAD_S
        while not self._is_locked(unit.NO_BACKGROUND_STARTS + own):
            is_closing = self._is_subscribed and self.subscription.is_closing
            if is_closing or time.monotonic() > deadline or not self._is_locked(unit.GUARD + own):
                return False
            time.sleep(_POLL_S)
        return True

    def _is_locked(self, number: int) -> bool:
        with contextlib.suppress(OSError, DSMError):  # the descriptor has been closed
            if (handle := self._handle()) is not None:
                return unit.is_locked(handle.descriptor, number)
        return False

    def _hand_over(self) -> None:
        """Release the lock, which a view would retain after this process has closed the cluster."""
        if self._holds_lock and (handle := self._handle()) is not None:
            from dsm_native._store.sync.locks import Lock

            with contextlib.suppress(DSMError):  # the cluster may have stopped
                Lock(handle, _LOCK, False).release()

    def _take_over(self, event: NodeEvent) -> bool:
        from dsm_native._store.sync.locks import Lock

        handle = self._handle()
        with contextlib.suppress(DSMError):  # the cluster may be stopping
            if handle is not None:
                lock = Lock(handle, _LOCK, False)
                holder = lock.holder
                died = holder is not None and holder.pid == event.pid
                self._holds_lock = lock.acquire(timeout=HANDOVER_S if died else 0)
        return self._holds_lock
