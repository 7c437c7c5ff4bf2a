"""What lies under a key of a cache, and who holds the key.

A value without a time, and that is no tuple, lies there as it is. All else is an *entry*, a tuple:

    (state, value, fresh, expires, holders)

fresh, expires: by `CacheReader.now`, which is the same in all processes; inf: never. holders:
who is about to change the entry, each (purpose, pid, start, serial). An entry is replaced by its
version, so whoever was overtaken notices: the version of the entry that says "I load" is the right
to store what was loaded. Nothing needs to be cleaned up after a killed holder: whoever comes upon
it sees that it is dead.
"""

from __future__ import annotations

import itertools
import math
from typing import Any, TypeAlias

from dsm_native._native.region import RegionCore
from dsm_native._native.waiting import process_alive, process_self, version_of
from dsm_native.cache.storage import NO_VALUE
from dsm_native.exceptions import DSMError, KeyNotFoundError

Holder: TypeAlias = tuple[int, int, int, int]
Entry: TypeAlias = tuple[int, Any, float, float, tuple[Holder, ...]]

UNKNOWN, PRESENT, ABSENT = range(3)  # states; ABSENT: the storage has no such key
LOAD, STORE, CHANGE = range(3)  # purposes; CHANGE: somebody changes the storage by other means

NOTHING: Entry = (UNKNOWN, None, 0.0, 0.0, ())

_serial = itertools.count()


def holder(purpose: int) -> Holder:
    """A new holder of this process."""
    return (purpose, *process_self(), next(_serial))


def look(region: RegionCore, key: Any) -> tuple[Entry, int]:
    """The entry and its version, without holders that are dead; (NOTHING, 0) if there is none."""
    try:
        found, version = RegionCore.get_versioned(region, key)
    except KeyNotFoundError:
        return NOTHING, 0
    if type(found) is not tuple:
        return (PRESENT, found, math.inf, math.inf, ()), version
    return (living(found) if found[4] else found), version


def look_or_forget(region: RegionCore, key: Any) -> tuple[Entry, int]:
    """The same for who is about to drop the value: one that cannot be unpickled here is none."""
    version = version_of(region, key)
    try:
        return look(region, key)
    except DSMError:
        raise
    except Exception:
        return NOTHING, version


def living(entry: Entry) -> Entry:
    """The entry without dead holders. If one of them was changing the storage, nobody knows what
    that has now."""
    state, value, fresh, expires, holders = entry
    left = tuple(one for one in holders if process_alive(one[1], one[2]))
    if any(one[0] != LOAD for one in holders if one not in left):
        return (*NOTHING[:4], left)
    return state, value, fresh, expires, left


def absent(fresh: float, expires: float) -> Entry:
    """What is put when there is known to be no value."""
    return ABSENT, None, fresh, expires, ()


def value_of(found: Any) -> Any:
    """Of what lies under a key, or is put there; NO_VALUE if the key is absent."""
    if type(found) is not tuple:
        return found
    return found[1] if found[0] == PRESENT else NO_VALUE


def stored(value: Any, fresh: float, expires: float) -> Any:
    """What is put for a value."""
    if expires == math.inf == fresh and type(value) is not tuple:
        return value
    return PRESENT, value, fresh, expires, ()
