"""Stores the arguments and functions of tasks, once for all tasks that use them.

Each buffer is one stored object, which lives as long as a task or function refers to it. Arguments
are therefore deleted with their task, however it ends, and are still there for a retry. A buffer
that is sent again is stored again only if its checksum has changed. Each task gets the contents at
the time of its submission.
"""

from __future__ import annotations

import contextlib
import copy
from typing import Any

from dsm_native._native.handle import Handle
from dsm_native._native.mailbox import PICKLE, SPLIT_PICKLE
from dsm_native._native.payload import StoredBuffer, address, checksum, living
from dsm_native.exceptions import DSMError
from dsm_native.tasks import inheritance
from dsm_native.tasks.payloads import READ_ONLY, Encoded, Payloads, join_keys, spill_offset
from dsm_native.tasks.spill import SpillFile

BUFFERS_MAX = 64  # the most shared buffers per call; more are stored as one unshared object
_ENDS_BYTES = 1024  # compared first, because a refilled buffer usually differs at its ends


class TaskPayloads(Payloads):
    """Encodes functions and arguments. Thread-safe. The scheduler calls `sweep`."""

    shares_tensors = True

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle, handle.participant)
        self._known: dict[Any, int] = {}  # see Noted
        self._unreferenced: list[bytes] = []  # the keys of buffers that are no longer referenced
        self.sent_bytes = 0  # a running total, including buffers that were already stored
        self.spill = SpillFile.create()

    def read_only(self) -> TaskPayloads:
        """Return an encoder whose buffers the nodes use in place, without write access."""
        other = copy.copy(self)
        other._sender, other._known = self._sender + READ_ONLY, {}
        return other

    def close(self) -> None:
        """Close the temporary file."""
        if self.spill is not None:
            self.spill.close()

    def encode_function(self, function: Any) -> Encoded:
        """Encode a function, or an initializer with its arguments."""
        try:
            return self._encode(function, PICKLE, SPLIT_PICKLE)
        except RuntimeError as error:
            if not inheritance.is_refused(error):
                raise
        with inheritance.spawning() as inherited:
            payload, codec, held = self._encode(function, PICKLE, SPLIT_PICKLE)
        return payload, codec, (held, inherited)

    def store_buffers(self, parts: list[Any]) -> tuple[bytes, Any]:
        """Store the buffers that are not stored yet. See `Payloads.store_buffers`."""
        self.sent_bytes += sum(map(len, parts))
        if len(parts) > BUFFERS_MAX:
            entry = StoredBuffer(
                self.new_key(), self._unreferenced
            )  # first, in case of an interrupt
            key = self.store_together(entry.key, parts)
            if key != entry.key:
                entry = StoredBuffer(key, self._unreferenced)
            return entry.key, entry
        entries = [self._store_once(part) for part in parts]
        return join_keys([entry.key for entry in entries]), entries

    def _store_once(self, part: Any) -> StoredBuffer:
        # A buffer is identified by its address. A pickle is a new object each time, so it is
        # identified by its checksum.
        locator = checksum(part) if type(part) is bytes else address(part)
        identity = (type(part), locator, len(part))
        entry: StoredBuffer | None = living(self._known, identity)
        if entry is None or not self._is_current(entry, part):
            entry = StoredBuffer(self.new_key(), self._unreferenced, self._known, identity)
            key = self.store(entry.key, [part])
            if key != entry.key:
                entry = StoredBuffer(key, self._unreferenced, self._known, identity)
                entry.check = checksum(part)
        return entry

    def _is_current(self, entry: StoredBuffer, part: Any) -> bool:
        if spill_offset(entry.key) is not None:
            return bool(entry.check == checksum(part))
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
        """Delete the buffers that are no longer referenced."""
        for key in self._unreferenced[:]:
            self.drop((key,))
            with contextlib.suppress(ValueError):  # another thread was faster
                self._unreferenced.remove(key)  # last, in case of an interrupt
