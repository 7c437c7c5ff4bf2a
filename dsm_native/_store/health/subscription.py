"""Delivers a cluster's events to a callback, in order and exactly once per subscription.

Each subscription has a daemon thread that sleeps in the core until an event is recorded. It reads
the shared ring with its own cursor, so subscribers do not affect each other. A subscription belongs
to the process that created it. A forked child must subscribe again.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dsm_native._base.threads import Thread, guarded
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import Reader
from dsm_native._native.parsing import Count, parse_count
from dsm_native.exceptions import UsageError

if TYPE_CHECKING:
    from dsm_native._store.health.failures import NodeEvent

END_TIMEOUT_S = 5.0


class Subscription:
    """Calls `callback(event)` until it is closed or the cluster stops. See `Cluster.subscribe`."""

    _drains = False  # whether `close` first delivers the events that have been recorded
    _thread_name = "dsm events"
    _writes = True  # whether the callback may write to the cluster

    def __init__(
        self, handle: Handle, callback: Callable[[NodeEvent], object], since: Count | None
    ) -> None:
        if not callable(callback):
            raise UsageError(f"callback must be callable, not {callback!r}")
        if since is not None and not 1 <= (since := parse_count("since", since)) < 1 << 63:
            raise UsageError(f"since must be the sequence number of an event, not {since!r}")
        self._import_event_types()
        self._callback = callback
        self._reader = Reader(handle, since)
        self._pid = os.getpid()
        name = f"{self._thread_name} of {handle.name}"
        self._thread = Thread(self._deliver, name=name, ends=True, writes=self._writes)
        self._thread.start()

    def _import_event_types(self) -> None:
        """Import in the caller's thread, where the import cannot overlap the caller's fork."""
        import dsm_native._store.health.failures  # noqa: F401

    def _deliver(self) -> None:
        reader = self._reader
        reader.begin()
        try:
            while not reader.over:
                sequence = reader.next
                entry = reader.take()
                if entry is not None:
                    self._call(entry, sequence)
                elif not self._wait():
                    break
            # Deliver the events that were recorded before the cluster stopped.
            while (self._drains or not reader.over) and (entry := reader.take()) is not None:
                self._call(entry, reader.next - 1)
        finally:
            reader.release()

    def _wait(self) -> bool:
        return self._reader.wait()

    def _call(self, entry: Any, sequence: int) -> None:
        from dsm_native._store.health.failures import event_of

        event = event_of(entry, sequence)
        guarded(self._callback, event, what=f"a callback for {event.kind!r} events")

    @property
    def active(self) -> bool:
        """Whether events are still delivered, in this process."""
        return os.getpid() == self._pid and self._thread.is_alive()

    def close(self) -> None:
        """Stop the delivery. No callback starts after this call has returned.

        The call waits for a running callback, unless that callback is the caller. Closing a closed
        subscription does nothing.
        """
        self._reader.over = True
        if os.getpid() != self._pid:  # the thread is the parent's
            self._reader.release()
            return
        deadline, pause = time.monotonic() + END_TIMEOUT_S, 0.001
        while self._thread.is_alive() and not self._thread.is_current():
            self._reader.wake()  # repeated, because the thread may have been about to sleep
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                break
            self._thread.join(min(pause, remaining))
            pause *= 2

    def __repr__(self) -> str:
        state = "active" if self.active else "ended"
        return f"<Subscription to {self._thread.name[len('dsm ') :]}, {state}>"

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
