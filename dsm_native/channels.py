"""A channel layer for Django Channels, shared by all workers of a host.

Select it in the settings::

    CHANNEL_LAYERS = {
        "default": {"BACKEND": "dsm_native.channels.ChannelLayer", "CONFIG": {"cluster": "shop"}}
    }

Each channel of the layer is a `dsm_native.Channel` whose receivers delete what they take. Its ttl
frees it when its consumer is gone. The members of a group are spread over a few entries of a cache,
so that joining a large group is cheap and sending to a group reads no other group.

An entry of a channel starts with the time of sending. A short message for one receiver follows as a
pickle. Any other entry refers to a message store (sync/message_store.py). Groups have a store of
their own, because they drop messages where `send` refuses them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import pickle
import re
import struct
import zlib
from collections.abc import Mapping
from posix import urandom
from typing import Any

from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer

from dsm_native._base.awaiting import give_way
from dsm_native._base.log import warn
from dsm_native._base.validation import OWN_REGIONS, check_count, check_name, check_seconds
from dsm_native._cluster.adapters import cache_name, open_cluster_of, require_cluster
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Count, Duration, Size
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._store.cache.cache import Cache
from dsm_native._store.cache.contents import set_retained
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.steps import call_or_defer, run_step
from dsm_native._store.sync import waiting
from dsm_native._store.sync.channels import (
    HISTORY_MAX,
    Channel,
    open_channel,
    parse_max_bytes,
    parse_ttl,
)
from dsm_native._store.sync.message_store import Body, MessageStore, join_message, split_message
from dsm_native.exceptions import DSMError, StoreFullError, UsageError, VersionConflictError

_FLUSHES = OWN_REGIONS + "flushes"  # the name of a layer's cache -> the time of its latest flush
_SENT_AT = struct.Struct("d")  # precedes the pickle of a message
_CREATOR = re.compile(r"dsm-(\d{1,9})!")  # the pid in a name from `new_channel`
_SHARDS = 32  # cache entries per group; each maps channels to the end of their membership
_OPEN_MAX = 16_384  # channels that a layer keeps open between calls
_DIRECT, _GROUPS, _INLINE = 0, 1, pickle.PROTO[0]  # the byte after the time: a store, or a pickle
_INLINE_BYTES_MIN, _INLINE_BYTES_MAX = 128, 4096
_SPLIT_BYTES_MIN, _SPLIT_MEMBERS_MIN = 16_384, 8  # below these, copying strings is cheaper
_COMMIT_S = 1.0  # how long a killed or stopped sender can delay a receiver
_DRAIN_POLLS, _DRAIN_POLL_S = 25, 0.02  # a sender's wait for receivers in a nearly full store
_DRAIN_PAUSE_S = 5.0  # without such waits, after one has failed


class _GroupSend:
    """The progress of one `group_send`."""

    inboxes: list[Channel] | None = None
    copied: list[Channel]  # the inboxes that have yet to get their copy
    reference: bytes | None = None  # while it is not committed
    reached = 0  # the number of inboxes that have that reference
    is_committed = False

    def __init__(self, group: str, message: dict[str, Any]) -> None:
        self.group, self.data = group, _pickle(message)
        self.message: dict[str, Any] | None = message  # None once other tasks may have changed it

    def build_body(self, members: int) -> Body:
        if self.message and len(self.data) >= _SPLIT_BYTES_MIN and members >= _SPLIT_MEMBERS_MIN:
            return split_message(self.message)
        return self.data, []


class ChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A channel layer with the extensions "groups" and "flush". Each message has one receiver.

    Args:
        cluster: The name of the cluster. Required.
        prefix: Separates the layers of several applications in one cluster.
        expiry: Seconds after which a message that was not received is dropped.
        group_expiry: Seconds after the latest `group_add` at which a membership ends.
        capacity: The number of waiting messages at which `send` raises `ChannelFull`.
        channel_capacity: Other capacities, by glob pattern or compiled regular expression.
        max_bytes: The most bytes of waiting group messages, and separately of other messages. By
            default, the replicas of each kind take at most a quarter of the store.
        **options: Keywords of `dsm_native.open`.

    Raises:
        UsageError: If a setting is invalid.
    """

    extensions = ("groups", "flush")
    ChannelFull = ChannelFull
    MessageTooLarge = MessageTooLarge

    def __init__(
        self,
        cluster: str | None = None,
        *,
        prefix: str = "",
        expiry: Duration = 60,
        group_expiry: Duration = 86_400,
        capacity: Count = 100,
        channel_capacity: Mapping[str | re.Pattern[str], Count] | None = None,
        max_bytes: Size | None = None,
        **options: Any,
    ) -> None:
        super().__init__(
            expiry=check_seconds("expiry", expiry),
            capacity=check_count("capacity", capacity, 1, HISTORY_MAX),
        )
        if not isinstance(prefix, str):
            raise UsageError(f"prefix must be a str, not {prefix!r}")
        self.channel_capacity = [
            (pattern, check_count("channel_capacity", value, 1, HISTORY_MAX))
            for pattern, value in self.compile_capacities(channel_capacity or {})
        ]
        self.group_expiry = check_seconds("group_expiry", group_expiry)
        cluster = require_cluster(cluster, __name__, '"CONFIG": {"cluster": "{}"}', "channels")
        self._cluster_name, self._options = check_name(cluster), options
        self._name = cache_name("channels", prefix)
        self._cluster: Cluster | None = None
        self._memberships: Cache[str, dict[str, float]] | None = None
        self._open: dict[str, Channel] = {}
        self._stores: dict[int, MessageStore] = {}
        self._max_bytes = parse_max_bytes(max_bytes)
        self._close_at = self._drain_at = 0.0

    def _members(self) -> Cache[str, dict[str, float]]:
        """Return the cache of memberships. It opens the cluster, or its successor after a stop."""
        if self._memberships is None or self._memberships._handle.closed:
            self._cluster = open_cluster_of(self._cluster_name, self._options)
            set_retained(self._cluster._handle, self._name, True)
            self._memberships = self._cluster.cache(self._name, ttl=self.group_expiry)
            self._open, self._stores = {}, {}
        return self._memberships

    def _open_channel(self, name: str) -> Channel:
        ttl_ms = parse_ttl(self.expiry)
        opened = open_channel(self._members()._handle, f"{self._name}\0{name}", HISTORY_MAX, ttl_ms)
        opened._retune(None, ttl_ms)
        return opened

    def _refresh(self) -> float:
        """Start a call, and return the time up to which messages have expired or were flushed.

        Handles are dropped regularly, so that unused channels can expire.
        """
        handle, now = self._members()._handle, time.monotonic()
        if now > self._close_at or len(self._open) > _OPEN_MAX:
            self._open, self._stores, self._close_at = {}, {}, now + self.expiry
        flushed_at = cached_region(handle, _FLUSHES).get(self._name, -math.inf)
        limit: float = max(now - self.expiry, flushed_at)
        return limit

    def _inbox(self, channel: str) -> Channel:
        inbox = self._open.get(channel)
        if inbox is None:
            inbox = self._open[channel] = self._open_channel(channel)
        return inbox

    def _store(self, tag: int) -> MessageStore:
        store = self._stores.get(tag)
        if store is None:
            channel = self._open_channel("(groups)" if tag == _GROUPS else "(direct)")
            store = self._stores[tag] = MessageStore(channel, tag, self._max_bytes)
        return store

    def _is_stale(self, entry: bytes | None, limit: float) -> bool:
        """Return whether a message is gone, has expired or was sent before a flush."""
        if entry is None or _SENT_AT.unpack_from(entry)[0] <= limit:
            return True
        tag = entry[_SENT_AT.size]
        return tag != _INLINE and not self._store(tag).has(entry)

    def _drop_stale(self, inbox: Channel, limit: float) -> tuple[int, int]:
        """Delete the stale messages at the front. Return their number and that of the others."""
        oldest, last = inbox._span()
        number = oldest
        while number <= last and self._is_stale(inbox._peek(number, None), limit):
            number += 1
        if number > oldest:
            inbox._drop_through(number - 1)
        return number - oldest, last + 1 - number

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to one channel without waiting.

        Raises:
            channels.exceptions.ChannelFull: If the channel is at its capacity, or the layer at its
                `max_bytes`. The second half of that is reserved for empty channels.
        """
        self.require_valid_channel_name(channel)
        data = _pickle(message)
        try:
            call_step(self, self._send, channel, data)
        except StalledError:
            await run_step(self, self._send, channel, data)

    def _send(self, channel: str, data: bytes) -> None:
        limit, inbox = self._refresh(), self._inbox(channel)
        backlog = self._drop_stale(inbox, limit)[1]
        if backlog >= self.get_capacity(channel):
            raise ChannelFull(channel)
        if _fits_inline(data, backlog):
            inbox.put(_SENT_AT.pack(time.monotonic()) + data)
            return
        store = self._store(_DIRECT)
        store.drop_stale(limit)

        def check_bound() -> None:
            share = store.retention.max_bytes // (2 if backlog else 1)
            if store.retention.exceeds(max(0, share - len(data))):
                raise ChannelFull(channel)

        check_bound()
        reference = None
        try:
            reference = store.add((data, []), receivers=1)
            inbox.put(reference)
        except DSMError as error:
            if reference is not None:
                store.release(reference)
            if isinstance(error, StoreFullError) and store.retention.follow_memory_limit():
                check_bound()
            raise

    async def receive(self, channel: str) -> dict[str, Any]:
        """Wait for the next message of a channel. A cancelled call takes no message."""
        self.require_valid_channel_name(channel)
        self._refresh()
        inbox = self._inbox(channel)

        def has_message() -> bool:
            oldest, last = inbox._span()
            return oldest <= last

        while True:
            await give_way()
            if not has_message():
                await waiting.until(inbox, 0, has_message, None)
            number, last = inbox._span()
            if number <= last and (body := await self._take(inbox, number)) is not None:
                message: dict[str, Any] = join_message(body)
                return message

    async def _take(self, inbox: Channel, number: int) -> Body | None:
        """Remove the oldest message. Return None if it is stale or another receiver was faster."""
        entry, store = inbox._peek(number, None), None
        body: Body | None
        if entry is None or _SENT_AT.unpack_from(entry)[0] <= self._refresh():
            body = None
        elif entry[_SENT_AT.size] == _INLINE:
            body = entry[_SENT_AT.size :], []
        else:
            store = self._store(entry[_SENT_AT.size])
            body = await store.read(entry)
        try:
            is_taken = call_step(None, inbox._remove, number)
        except StalledError:
            is_taken = await run_step(None, inbox._remove, number)
        if is_taken and store is not None:
            call_step(None, store.release, entry)
        return body if is_taken else None

    async def new_channel(self, prefix: str = "specific.") -> str:
        """Return the name of a new channel for a consumer in this process."""
        return f"{prefix}.dsm-{os.getpid()}!{urandom(11).hex()}"

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group, or renew its membership."""
        await run_step(self, self._set_membership, group, channel, time.time() + self.group_expiry)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group if it is a member."""
        await run_step(self, self._set_membership, group, channel, 0.0)

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to every member of a group that is not full, or to none if this fails.

        A member is removed once it has missed a message and its process has exited.
        """
        self.require_valid_group_name(group)
        send = _GroupSend(group, message)
        try:
            try:
                call_step(self, self._deliver, send)
            except StalledError:
                send.message = None
                await run_step(self, self._deliver, send)
        except BaseException:
            self._abort(send)
            raise
        if send.inboxes:  # no wait precedes the delivery, so concurrent sends keep their order
            await self._let_receivers_drain()

    def _deliver(self, send: _GroupSend) -> None:
        """Send a group's message. After a stall, the next call continues."""
        if send.inboxes is None:
            send.inboxes, send.copied = self._select_inboxes(send.group, send.data)
        if send.inboxes and not send.is_committed:
            try:
                self._broadcast(send.inboxes, send)
            except StoreFullError:
                if not self._store(_GROUPS).retention.follow_memory_limit():
                    raise
                self._abort(send)
                self._make_space(len(send.data), time.monotonic() - self.expiry)
                self._broadcast(send.inboxes, send)
        while send.copied:
            send.copied[-1].put(_SENT_AT.pack(time.monotonic()) + send.data)
            send.copied.pop()

    def _abort(self, send: _GroupSend) -> None:
        """Delete the message if it is stored but not committed."""
        reference, send.reference, send.reached = send.reference, None, 0
        if reference is not None:
            with contextlib.suppress(DSMError):
                call_or_defer(self._store(_GROUPS).commit, reference, 0)

    def _select_inboxes(self, group: str, data: bytes) -> tuple[list[Channel], list[Channel]]:
        """Return the inboxes that get a reference to the message, and those that get a copy."""
        limit, now = self._refresh(), time.time()
        shards = map(self._members().get, [f"{group} {shard}" for shard in range(_SHARDS)])
        inboxes: list[Channel] = []
        copied: list[Channel] = []
        for channel in [one for shard in shards if shard for one in shard if shard[one] > now]:
            inbox = self._inbox(channel)
            missed, backlog = self._drop_stale(inbox, limit)
            if missed and _has_creator_exited(channel):
                self._set_membership(group, channel, 0.0)
            elif not backlog or backlog < self.get_capacity(channel):
                inboxes.append(inbox)
        if len(inboxes) == 1 and _fits_inline(data, self._drop_stale(inboxes[0], limit)[1]):
            copied.append(inboxes.pop())
        if inboxes:
            self._make_space(len(data), limit)
        return inboxes, copied

    def _make_space(self, size: int, limit: float) -> None:
        store = self._store(_GROUPS)
        store.drop_stale(limit)
        if store.retention.trim(size):
            warn(
                "the channel layer of cluster %r drops its oldest group messages, because those "
                "that some member has not received reached max_bytes=%d; raise it, or enlarge "
                "/dev/shm and the memory limit",
                self._cluster_name, store.retention.max_bytes,
                once=(self._cluster_name, self._name),
            )  # fmt: skip

    def _broadcast(self, inboxes: list[Channel], send: _GroupSend) -> None:
        """Distribute references and commit. Repeat that if a receiver has stopped waiting."""
        store, seconds = self._store(_GROUPS), _COMMIT_S
        while not send.is_committed:
            if send.reference is None:
                send.reference = store.add(send.build_body(len(inboxes)), commit_within=seconds)
            for inbox in inboxes[send.reached :]:
                inbox.put(send.reference)
                send.reached += 1
            send.is_committed = store.commit(send.reference, len(inboxes))
            send.reference, send.reached, seconds = None, 0, 2 * seconds

    async def _let_receivers_drain(self) -> None:
        """Slow down a burst that is about to push out messages."""
        retention = self._store(_GROUPS).retention
        if retention.may_exceed(retention.max_bytes * 5 / 8) and time.monotonic() > self._drain_at:
            for _ in range(_DRAIN_POLLS):
                if not retention.exceeds(retention.max_bytes / 2):
                    return
                await asyncio.sleep(_DRAIN_POLL_S)
            self._drain_at = time.monotonic() + _DRAIN_PAUSE_S

    def _set_membership(self, group: str, channel: str, end: float) -> None:
        """Set when a membership ends, and remove those of the same shard that have ended."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        members, key = self._members(), f"{group} {zlib.crc32(channel.encode()) % _SHARDS}"
        while True:
            try:
                old, version = members.get_versioned(key)
            except KeyError:
                old, version = {}, 0
            now = time.time()
            shard = {one: until for one, until in (old | {channel: end}).items() if until > now}
            with contextlib.suppress(VersionConflictError, KeyError):
                if shard:
                    members.put(key, shard, if_version=version)
                elif version:
                    members.delete(key, if_version=version)
                return

    async def flush(self) -> None:
        """Drop all messages and groups of this layer, for all processes."""
        await run_step(self, self._flush)

    def _flush(self) -> None:
        members = self._members()
        cached_region(members._handle, _FLUSHES)[self._name] = time.monotonic()
        members.clear()
        limit = self._refresh()
        for tag in (_DIRECT, _GROUPS):
            self._store(tag).drop_stale(limit)

    async def close(self) -> None:
        """Release the channels that this layer keeps open. The layer stays usable."""
        self._open, self._stores = {}, {}


def _pickle(message: dict[str, Any]) -> bytes:
    if not isinstance(message, dict):
        raise TypeError(f"a message must be a dict, not {type(message).__name__}")
    return pickle.dumps(message, pickle.HIGHEST_PROTOCOL)


def _fits_inline(data: bytes, backlog: int) -> bool:
    """Such messages do not count toward `max_bytes`, so a long backlog takes only tiny ones."""
    return len(data) <= max(_INLINE_BYTES_MIN, _INLINE_BYTES_MAX // (backlog + 1))


def _has_creator_exited(channel: str) -> bool:
    found = _CREATOR.search(channel)
    try:
        with contextlib.suppress(PermissionError):  # it runs as another user
            if found is not None:
                os.kill(int(found[1]), 0)
    except ProcessLookupError:
        return True
    return False
