"""Backing stores for tests. All processes share them, and they can be made slow or failing."""

from __future__ import annotations

import time
from collections.abc import Iterator, MutableMapping
from typing import Any

import dsm_native as dsm


class Slow(MutableMapping[Any, Any]):
    """A region as a backing store. `trouble` maps a key to an error message or a delay."""

    def __init__(self, cluster: dsm.Cluster, label: str) -> None:
        self.kept = cluster.region(f"{label} kept")
        self.trouble = cluster.region(f"{label} trouble")
        self.writes = cluster.region(f"{label} writes")

    def _go_wrong(self, key: Any) -> None:
        trouble = self.trouble.get(key) or self.trouble.get("all")
        if isinstance(trouble, str):
            raise OSError(trouble)
        time.sleep(trouble or 0)

    def __getitem__(self, key: Any) -> Any:
        return self.kept[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._go_wrong(key)
        self.kept[key] = value
        self.writes.add(key)
        self._go_wrong(key)  # it answers late, too

    def __delitem__(self, key: Any) -> None:
        self._go_wrong(key)
        del self.kept[key]
        self._go_wrong(key)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.kept)

    def __len__(self) -> int:
        return len(self.kept)


def counted(cluster, label, seconds=0.0):
    """A loader that counts its calls in all processes."""
    calls = cluster.region("calls")

    def load(key):
        calls.add(label)
        time.sleep(seconds)
        return [key, calls[label]]

    return load
