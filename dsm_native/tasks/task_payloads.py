"""What tasks get: arguments and functions, stored once for all that need them.

A buffer is one object of the payloads' region. It lives as long as tasks or functions refer to it,
so whatever becomes of a task (done, cancelled, lost, never sent), its arguments go with it, and if
it runs again they are still there. One that is sent again is stored again only if its owner has
changed it meanwhile, which its checksum tells: each task gets what was there when it was submitted.
"""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._native.handle import Handle
from dsm_native._native.mailbox import PICKLE, SPLIT_PICKLE
from dsm_native._native.payload import StoredBuffer, address, checksum, living, store
from dsm_native.exceptions import DSMError
from dsm_native.tasks import inheritance
from dsm_native.tasks.payloads import Encoded, Payloads, place_of

BUFFERS_MAX = 64  # of one call that are shared; more are stored together, for this call alone
_ENDS_BYTES = 1024  # compared first: a buffer that is filled anew mostly differs there


class TaskPayloads(Payloads):
    """Encodes what tasks get. For any thread; the scheduler's calls `sweep`."""

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle, handle.participant)
        self._known: dict[Any, int] = {}  # see Noted
        self._gone: list[bytes] = []  # keys of what nobody needs any more

    def encode_function(self, function: Any) -> Encoded:
        """A function, or an initializer with its arguments."""
        try:
            return self._encode(function, PICKLE, SPLIT_PICKLE)
        except RuntimeError as error:
            if not inheritance.is_refused(error):
                raise
        with inheritance.spawning() as inherited:
            payload, codec, held = self._encode(function, PICKLE, SPLIT_PICKLE)
        return payload, codec, (held, inherited)

    def keep(self, parts: list[Any]) -> tuple[bytes, Any]:
        """Stores what is not stored yet; see Payloads.keep."""
        if len(parts) > BUFFERS_MAX:
            entry = StoredBuffer(self.new_key(), self._gone)
            self.store_together(entry.key, parts)
            return entry.key, entry
        entries = [self._store_once(part) for part in parts]
        return place_of([entry.key for entry in entries]), entries

    def _store_once(self, part: Any) -> StoredBuffer:
        # A buffer is known by where it lies. A pickle, made anew each time, by what it holds.
        where = checksum(part) if type(part) is bytes else address(part)
        place = (type(part), where, len(part))
        entry: StoredBuffer | None = living(self._known, place)
        if entry is None or not self._has_now(entry, part):
            entry = StoredBuffer(self.new_key(), self._gone, self._known, place)
            store(self._handle, self.region.index, entry.key, [part])
            self.stored_bytes += len(part)
        return entry

    def _has_now(self, entry: StoredBuffer, part: Any) -> bool:
        try:
            stored = memoryview(self.region.view(entry.key))
        except DSMError:
            return False
        for ends in (slice(_ENDS_BYTES), slice(-_ENDS_BYTES, None)):
            if bytes(stored[ends]) != bytes(part[ends]):
                return False
        if entry.check is None:
            entry.check = checksum(stored)
        return bool(entry.check == checksum(part))

    def sweep(self) -> None:
        """Deletes what nobody needs any more."""
        for key in self._gone[:]:
            self.drop((key,))
            with contextlib.suppress(ValueError):  # another thread was faster
                self._gone.remove(key)  # not before: an interrupt may come
