"""Deaths, replacements and losses go to the logger "dsm_native", each once for a cluster.

Every process that has made or opened the cluster listens. Of those that have configured logging,
the first to have something to tell takes a lock, and with it the log, until it ends; then the next
one does. As libraries do, it is silent until a program says where its log goes.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import importing
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.handle import Handle
from dsm_native.exceptions import DSMError
from dsm_native.health.subscription import Subscription

if TYPE_CHECKING:
    import logging

    from dsm_native.health.failures import NodeEvent

INFO, WARNING, ERROR = 20, 30, 40  # the levels of `logging`, which is slow to import
_LOCK = OWN_REGIONS + "log"
HANDOVER_S = 5.0  # what a dead process held is free long before

_TEXTS = {
    "dead": (WARNING, "node {0.node} (pid {0.pid}) died, found by {0.detected_by}"),
    "client_dead": (WARNING, "client (pid {0.pid}) died, found by {0.detected_by}"),
    "owner_dead": (WARNING, "owner (pid {0.pid}) died, found by {0.detected_by}"),
    "replaced": (
        INFO,
        "node {0.node} is served again, by pid {0.pid}, {0.recovery_ms:.0f} ms after the death",
    ),
    "segment_lost": (WARNING, "the segment of node {0.node} is lost"),
    "damage_found": (ERROR, "{0.amount} objects are lost: no copy of them is whole"),
    "array_lost": (ERROR, "{0.amount} arrays are lost: no copy of them is whole"),
}
_RESTART = INFO, "node {0.node} (pid {0.pid}) has ended, to be started anew as asked"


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


class _LogSubscription(Subscription):
    """Skips events, and the modules that describe them, in a program that does not log."""

    def _import_event_types(self) -> None:
        pass

    def _call(self, entry: Any, sequence: int) -> None:
        if "logging" in sys.modules:
            with importing:
                import dsm_native.health.failures
                import dsm_native.sync.locks  # noqa: F401
            super()._call(entry, sequence)


class EventLog:
    """Listens until the cluster ends, or is closed here."""

    def __init__(self, handle: Handle) -> None:
        self._handle = weakref.ref(handle)  # who only listens keeps no cluster open
        self._name = handle.name
        self._is_ours = False
        self.subscription = _LogSubscription(handle, self._note, None)

    def _note(self, event: NodeEvent) -> None:
        if event.kind not in _TEXTS:
            return
        level, text = _RESTART if event.detected_by == "restart" else _TEXTS[event.kind]
        logger = get_logger(level)
        if logger is not None and (self._is_ours or self._take_over(event)):
            logger.log(level, "cluster %r: %s", self._name, text.format(event))

    def _take_over(self, event: NodeEvent) -> bool:
        from dsm_native.sync.locks import Lock

        handle = self._handle()
        with contextlib.suppress(DSMError):  # the cluster may end just now
            if handle is not None:
                lock = Lock(handle, _LOCK, False)
                holder = lock.holder
                died = holder is not None and holder.pid == event.pid
                self._is_ours = lock.acquire(timeout=HANDOVER_S if died else 0)
        return self._is_ours
