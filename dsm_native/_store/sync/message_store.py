"""Stores a message once for any number of receivers, each of which gets a small reference.

A message is two entries of a channel: its state, and then its body. The state holds the time of
sending and the number of receivers that have yet to take it. That number is 0 while the sender
distributes the references. The channel's ttl frees everything when the last process has left.

- A state changes only by compare-and-swap. One such change commits the message for all receivers.
- A receiver waits for the commit until the reference's deadline, and then deletes the state. A
  killed or stopped sender thus reaches no receiver, and one that continues sends again.
- The last receiver deletes both entries. After a kill, they stay until they are stale.
- Numbers restart when the channel expires, so a reference must match its state's time too.
"""

from __future__ import annotations

import io
import pickle
import struct
from typing import Any

from dsm_native._base.awaiting import wait_version_async
from dsm_native._native import steady_time as time
from dsm_native._native.stalls import StalledError
from dsm_native._native.values import stored_names
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._store.regions.steps import defer_step, run_step
from dsm_native._store.sync.channels import REGION, Channel
from dsm_native._store.sync.retention import Retention
from dsm_native.exceptions import DSMError, VersionConflictError

# The time of sending, a tag that no pickle starts with, the numbers of both entries, the deadline.
_REFERENCE = struct.Struct("=dBQQd")
_STATE = struct.Struct("dQ")
_STATE_BYTES_MAX = 4096  # as stored, which may include the token of a session
_SHARED_LENGTH_MIN = 1024
_RECENT_MAX = 4  # bodies that a process retains for its other receivers

Body = tuple[bytes, list[str | bytes]]  # a pickle, and the long strings that it refers to


class _Splitter(pickle.Pickler):
    strings: dict[int, tuple[int, str | bytes]]  # by id: its index, and the string

    def persistent_id(self, value: Any) -> int | None:
        if type(value) not in (str, bytes) or len(value) < _SHARED_LENGTH_MIN:
            return None
        return self.strings.setdefault(id(value), (len(self.strings), value))[0]


class _Joiner(stored_names.Unpickler):
    strings: list[str | bytes]

    def persistent_load(self, index: int) -> str | bytes:
        return self.strings[index]


def split_message(message: Any) -> Body:
    """Pickle a message without its long strings, which the receivers in a process can share."""
    splitter = _Splitter(file := io.BytesIO(), pickle.HIGHEST_PROTOCOL)
    splitter.strings = {}
    splitter.dump(message)
    return file.getvalue(), [string for _, string in splitter.strings.values()]


def join_message(body: Body) -> Any:
    """Return a copy of a message that shares nothing mutable with other copies."""
    if not body[1]:
        return stored_names.loads(body[0])
    joiner = _Joiner(io.BytesIO(body[0]))
    joiner.strings = body[1]
    return joiner.load()


class MessageStore:
    """One process's access to a store. Each of its references has `tag` at offset 8."""

    def __init__(self, channel: Channel, tag: int, max_bytes: int | None) -> None:
        self.retention = Retention(channel, max_bytes)
        self._channel, self._tag = channel, tag
        self._entries = cached_region(channel._handle, REGION)
        self._recent: dict[bytes, Body] = {}

    def add(self, body: Body, receivers: int = 0, commit_within: float = 0.0) -> bytes:
        """Store a message and return its reference. Without `receivers`, it needs a `commit`."""
        sent_at = time.monotonic()
        state = self.retention.put(_STATE.pack(sent_at, receivers))
        try:
            number = self.retention.put(body)
        except BaseException:
            self._delete(state)
            raise
        return _REFERENCE.pack(sent_at, self._tag, state, number, time.monotonic() + commit_within)

    def _read_state(self, reference: bytes) -> tuple[bytes, int, int]:
        """Return the state's key, its version and its receivers. The version is 0 if it is gone."""
        sent_at, _, number, _, _ = _REFERENCE.unpack(reference)
        key = self._channel._key(number)
        state, version = versioned(self._entries, key)
        stored_at, receivers = _STATE.unpack(state) if type(state) is bytes else (None, 0)
        return (key, version, receivers) if stored_at == sent_at else (key, 0, 0)

    def _replace_state(self, reference: bytes, key: bytes, version: int, receivers: int) -> bool:
        """Set the receivers, or delete the message if there are none. False after a conflict."""
        sent_at, _, _, number, _ = _REFERENCE.unpack(reference)
        try:
            if receivers:
                self._entries.put(key, _STATE.pack(sent_at, receivers), if_version=version)
                return True
            self._entries.delete(key, if_version=version)
        except (VersionConflictError, KeyError):
            return False
        self._delete(number)
        self._recent.pop(reference, None)
        return True

    def _delete(self, number: int) -> None:
        try:
            self._entries.delete(self._channel._key(number))
        except StalledError as stall:
            defer_step(stall, self._delete, number)
        except DSMError:  # it is gone, or `drop_stale` deletes it later
            pass

    def has(self, reference: bytes) -> bool:
        """Return whether the message is still stored."""
        return self._read_state(reference)[1] != 0

    def commit(self, reference: bytes, receivers: int) -> bool:
        """Deliver an uncommitted message, or abort it with 0. Return False if that is too late."""
        key, version, current = self._read_state(reference)
        is_open = version != 0 and current == 0
        return is_open and self._replace_state(reference, key, version, receivers)

    async def read(self, reference: bytes) -> Body | None:
        """Wait for the commit and return the body, or None if the message is gone."""
        _, _, _, number, deadline = _REFERENCE.unpack(reference)
        key, version, receivers = self._read_state(reference)
        while version and not receivers:
            if (left := deadline - time.monotonic()) > 0:
                await wait_version_async(self._entries, key, version, left)
            else:
                await run_step(None, self.commit, reference, 0)
            key, version, receivers = self._read_state(reference)
        if not version:
            return None
        if known := self._recent.get(reference):
            return known
        body: Body | None = self._channel._peek(number, None)
        if body is not None:
            self._recent = dict([*self._recent.copy().items(), (reference, body)][-_RECENT_MAX:])
        return body

    def release(self, reference: bytes) -> None:
        """Record that one receiver no longer needs the message."""
        try:
            while True:
                key, version, receivers = self._read_state(reference)
                if not receivers or self._replace_state(reference, key, version, receivers - 1):
                    return
        except StalledError as stall:
            defer_step(stall, self.release, reference)
        except DSMError:  # the receiver must still get what it has taken
            pass

    def drop_stale(self, limit: float) -> None:
        """Delete the entries before the first state whose time is after `limit`."""
        oldest, last = self._channel._span()
        number = oldest
        while number <= last:
            if 0 < self._channel._size(number) <= _STATE_BYTES_MAX:
                entry = self._channel._peek(number, None)
                if type(entry) is bytes and _STATE.unpack(entry)[0] > limit:
                    break
            number += 1
        if number > oldest:
            self._channel._drop_through(number - 1)
