"""Deaths, replacements and losses go to the logger "dsm_native", each once for a cluster.

Every process that has made or opened the cluster listens. Of those that have configured logging,
the first to have something to tell takes a lock, and with it the log, until it ends; then the next
one does. As libraries do, it is silent until a program says where its log goes.
"""

from __future__ import annotations

import contextlib
import logging
import weakref

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.handle import Handle
from dsm_native.exceptions import DSMError
from dsm_native.health.failures import NodeEvent
from dsm_native.health.subscription import Subscription
from dsm_native.sync.locks import Lock

LOGGER = logging.getLogger("dsm_native")
_SILENCE = logging.NullHandler()
LOGGER.addHandler(_SILENCE)
_LOCK = OWN_REGIONS + "log"
HANDOVER_S = 5.0  # what a dead process held is free long before

_TEXTS = {
    "dead": (logging.WARNING, "node {0.node} (pid {0.pid}) died, found by {0.found}"),
    "client_dead": (logging.WARNING, "client (pid {0.pid}) died, found by {0.found}"),
    "owner_dead": (logging.WARNING, "owner (pid {0.pid}) died, found by {0.found}"),
    "replaced": (
        logging.INFO,
        "node {0.node} is served again, by pid {0.pid}, {0.recovery_ms:.0f} ms after the death",
    ),
    "segment_lost": (logging.WARNING, "the segment of node {0.node} is lost"),
    "damage_found": (logging.ERROR, "{0.amount} objects are lost: no copy of them is whole"),
    "array_lost": (logging.ERROR, "{0.amount} arrays are lost: no copy of them is whole"),
}
_RESTART = logging.INFO, "node {0.node} (pid {0.pid}) has ended, to be started anew as asked"


def _is_heard(level: int) -> bool:
    """Whether a record of that level would reach a handler that does something with it."""
    logger: logging.Logger | None = LOGGER if LOGGER.isEnabledFor(level) else None
    while logger is not None:
        if any(each.level <= level and each is not _SILENCE for each in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False


class EventLog:
    """Listens until the cluster ends, or is closed here."""

    def __init__(self, handle: Handle) -> None:
        self._handle = weakref.ref(handle)  # who only listens keeps no cluster open
        self._name = handle.name
        self._is_ours = False
        self.subscription = Subscription(handle, self._note, None)

    def _note(self, event: NodeEvent) -> None:
        if event.kind not in _TEXTS:
            return
        level, text = _RESTART if event.found == "restart" else _TEXTS[event.kind]
        if _is_heard(level) and (self._is_ours or self._take_over(event)):
            LOGGER.log(level, "cluster %r: %s", self._name, text.format(event))

    def _take_over(self, event: NodeEvent) -> bool:
        handle = self._handle()
        with contextlib.suppress(DSMError):  # the cluster may end just now
            if handle is not None:
                lock = Lock(handle, _LOCK, False)
                holder = lock.holder
                died = holder is not None and holder.pid == event.pid
                self._is_ours = lock.acquire(timeout=HANDOVER_S if died else 0)
        return self._is_ours
