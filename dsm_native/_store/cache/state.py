"""The part of a cache that loading, conditional writes and maintenance work on."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.prefixes import Prefix
from dsm_native._store.cache.contents import Entries
from dsm_native._store.cache.notifications import Notifier
from dsm_native._store.cache.settings import CacheSettings
from dsm_native._store.cache.storage import Storage


class CacheState(Entries):
    """A cache's entries, with its settings, its backing store and its notifications."""

    def __init__(
        self, handle: Handle, name: str, settings: CacheSettings, storage: Storage
    ) -> None:
        super().__init__(handle, name)
        self._settings, self._storage = settings, storage
        self._published_reads = [0, 0]  # see reads.py
        self._notifier = Notifier(self)

    def _save_due(self) -> None:
        """Save the dirty entries that have waited long enough."""

    def _save_expired(self, key: Any) -> None:
        """Save the key's entry if it is dirty and has expired, so that a load finds its value."""

    def _notify(self, kind: str, key: Any) -> None:
        self._notifier.notify(kind, key)

    def _stored_count(self) -> int:
        """Count all entries, including expired ones and placeholders. Reads none of them."""
        return len(self._objects)

    def _stored_keys(self, prefix: Prefix | None = None) -> Iterator[Any]:
        """Iterate over the keys of all entries, including expired ones and placeholders."""
        return self._objects._iter_keys(prefix)
