"""A cache's messages: update, invalidate and broadcast, on a channel of its own.

Only hints: a read compares versions in any case, so whoever misses one is slower and not wrong.
Writers send them once anybody has listened. With `copies="update"` a thread of the process listens,
and decodes anew what it has at hand.
"""

from __future__ import annotations

import threading
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

from dsm_native._base.aliases.names import public
from dsm_native._base.threads import Thread
from dsm_native._base.validation import OWN_REGIONS
from dsm_native.exceptions import ClosedError, DSMError
from dsm_native.regions.hidden import kept_region
from dsm_native.sync.channels import Channel, open_channel

if TYPE_CHECKING:
    from dsm_native.cache.reading import CacheReader

LISTENED = OWN_REGIONS + "listened"  # names of the caches that have had a listener
_SLICE_S = 0.5


@public
class CacheMessage(NamedTuple):
    """kind "update": the key `about` has a new value. "invalidate": it was deleted or forgotten.
    "broadcast": `about` is what somebody gave to `Cache.broadcast`."""

    kind: str
    about: Any


class News:
    """The channel of one cache, and this process's ear on it."""

    def __init__(self, cache: CacheReader, updates: bool) -> None:
        self._cache, self._handle, self._name = weakref.ref(cache), cache.handle, cache.name
        self._listened = kept_region(cache.handle, LISTENED)
        self._channel: Channel | None = None
        self._ended = threading.Event()
        self._thread = Thread(self._run)
        self.updates = updates

    def reader(self) -> Channel:
        """Of what is sent from now on."""
        channel = open_channel(self._handle, f"cache:{self._name}", None, None)
        self._listened[self._name] = True
        return channel

    def send(self, kind: str, about: Any) -> None:
        """To all who listen."""
        if self._name in self._listened:
            self._channel = self._channel or self.reader()
            self._channel.put(CacheMessage(kind, about))

    def tell(self, kind: str, key: Any) -> None:
        """The same after a change, which stands even if there is no room for its message."""
        try:
            self.send(kind, key)
        except DSMError:
            return

    def listen(self) -> None:
        """From now on, if not yet; also after a fork."""
        if not self._thread.is_alive() and not self._ended.is_set():
            self._thread = Thread(self._run, (self.reader(),), name="dsm-news")
            self._thread.start()

    def end(self) -> None:
        """It hears nothing more."""
        self._ended.set()

    def _run(self, reader: Channel) -> None:
        while not self._ended.is_set() and self._cache() is not None:
            try:
                self._renew(*reader.get(timeout=_SLICE_S))
            except ClosedError:
                return
            except Exception:  # nothing came, too much, or what cannot be unpickled here
                continue

    def _renew(self, kind: str, key: Any) -> None:
        cache = self._cache()
        if kind == "update" and cache is not None and cache.has_copy(key):
            cache.unwrap(key, None)
