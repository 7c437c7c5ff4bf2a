"""Simulates a partly applied commit, as readers outside a transaction see it."""

from __future__ import annotations

from dsm_native._store.regions import transaction
from dsm_native._store.regions.region import DirectRegion

ABSENT = object()


class PassingRegion(DirectRegion):
    """Shows old values, by key, until a caller waits for the commit that replaces them."""

    def __init__(self, handle, name, *_):
        self.old = {}

    def get(self, key, default=None):
        value = self.old.get(key, self)
        if value is self:
            return super().get(key, default)
        return default if value is ABSENT else value

    def get_many(self, keys, default=None):
        return [self.get(key, default) for key in keys]

    def get_versioned(self, key):
        value, version = super().get_versioned(key)
        return (self.old[key], version - 1) if key in self.old else (value, version)

    def __getitem__(self, key):
        value = self.get(key, ABSENT)
        assert value is not ABSENT
        return value


def await_commit(region, *keys):
    """In place of the real one."""
    transaction.await_commit(region, *keys)
    for key in keys:
        region.old.pop(key, None)
