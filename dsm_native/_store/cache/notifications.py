"""A cache's messages (update, invalidate and broadcast), on a channel of its own.

Messages are only hints. Reads compare versions, so a process that misses one is slower but never
wrong. Writers send them once any process has listened. With `on_change="update"`, a thread listens
and decodes the new values of keys that are in the process-local cache.
"""

from __future__ import annotations

import threading
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

from dsm_native._base.threads import Thread
from dsm_native._native.stalls import StalledError, is_in_step
from dsm_native._native.waiting import busy_lines
from dsm_native.exceptions import ClosedError, DSMError

if TYPE_CHECKING:
    from dsm_native._native.caches.cache import CacheCore
    from dsm_native._store.sync.channels import Channel

_SLICE_S = 0.5


class CacheMessage(NamedTuple):
    """A notification from `Cache.messages`.

    Attributes:
        kind: "update" if a key has a new value, "invalidate" if it was deleted or invalidated, or
            "broadcast".
        about: The key, or the object that was passed to `Cache.broadcast`.
    """

    kind: str
    about: Any


class Notifier:
    """The channel of one cache, and this process's listener on it."""

    def __init__(self, cache: CacheCore) -> None:
        self._cache = weakref.proxy(cache)
        self._channel: Channel | None = None
        self._stopped = threading.Event()
        self._thread: Thread | None = None

    def reader(self) -> Channel:
        """Return a reader of the messages that are sent from now on."""
        from dsm_native._store.sync.channels import open_public_channel

        channel = open_public_channel(self._cache._handle, f"cache:{self._cache.name}")
        self._cache._listen()
        return channel

    def send(self, kind: str, about: Any) -> None:
        """Send a message if any process has listened."""
        if self._cache._listened:
            self._channel = self._channel or self.reader()
            self._channel.put(CacheMessage(kind, about))

    def notify(self, kind: str, key: Any) -> None:
        """Report a change. The change stands even if its message cannot be sent."""
        if not (busy_lines and is_in_step() and self._cache._get_threads().has_line(self)):
            try:
                self.send(kind, key)
                return
            except StalledError:
                pass
            except DSMError:
                return
        self._cache._get_threads().start(
            lambda left: self.send(kind, key) if left else None, line=self
        )

    def listen(self) -> None:
        """Start the listener unless it runs. A forked child starts its own."""
        if not (self._thread and self._thread.is_alive()) and not self._stopped.is_set():
            self._thread = Thread(self._run, (self.reader(),), name="dsm-news")
            self._thread.start()

    def stop(self) -> None:
        """Stop the listener for good."""
        self._stopped.set()

    def _run(self, reader: Channel) -> None:
        while not self._stopped.is_set():
            try:
                self._refresh(reader)
            except (ClosedError, ReferenceError):
                return
            except Exception:  # a timeout, lost messages, or a value that cannot be unpickled here
                continue

    def _refresh(self, reader: Channel) -> None:
        if not self._cache._handle.closed:
            kind, key = reader.get(timeout=_SLICE_S)
            if kind == "update" and self._cache._has_copy(key):
                self._cache._refresh_copy(key)
        else:
            self._stopped.set()
