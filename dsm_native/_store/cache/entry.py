"""The vocabulary of cache entries. `csrc/cache/entry.h` defines their format.

An entry has a state, a value, two times and holders. The times are on the cache clock, which is
the same in all processes. A holder is a call that is about to change the entry. Entries are
replaced by version, so a call that was overtaken notices: the version of the entry that lists a
loader is that loader's right to store its result. A killed holder needs no cleanup, because
`CacheCore._entry` leaves out holders whose process is dead.
"""

from __future__ import annotations

from typing import TypeAlias

from dsm_native._native.caches.cache import Entry

Holder: TypeAlias = tuple[int, int, int, int]
Times: TypeAlias = tuple[float, float, bool]  # fresh until, expires, whether a call gave the ttl

PURPOSE, PID, START_TICKS, SERIAL = range(4)  # indexes of a holder
# Purposes. STORE writes through to the backing store, and CHANGE changes it by other means.
LOAD, STORE, CHANGE = range(3)


def writers_of(entry: Entry) -> tuple[Holder, ...]:
    """Return the holders that are changing the backing store."""
    return tuple(holder for holder in entry.holders if holder[PURPOSE] != LOAD)
