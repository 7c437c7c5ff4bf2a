"""A channel layer for Django Channels, shared by all workers of a host.

Select it in the settings::

    CHANNEL_LAYERS = {
        "default": {"BACKEND": "dsm_native.channels.ChannelLayer", "CONFIG": {"cluster": "shop"}}
    }

Each channel of the layer is a `dsm_native.Channel` whose receivers delete what they take. Its ttl
frees it when its consumer is gone. The members of a group are spread over a few entries of a cache,
so that joining a large group is cheap and sending to a group reads no other group.
"""

from __future__ import annotations

import contextlib
import math
import os
import pickle
import re
import struct
import time
import zlib
from collections.abc import Mapping
from typing import Any

from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer

from dsm_native._base.awaiting import give_way
from dsm_native._base.validation import OWN_REGIONS, check_count, check_name, check_seconds
from dsm_native._native.parsing import Count, Duration
from dsm_native.cache.cache import Cache
from dsm_native.cache.contents import set_retained
from dsm_native.cluster.adapters import cache_name, open_cluster_of
from dsm_native.cluster.cluster import Cluster
from dsm_native.exceptions import UsageError, VersionConflictError
from dsm_native.regions.hidden import cached_region
from dsm_native.sync import waiting
from dsm_native.sync.channels import HISTORY_MAX, Channel, open_channel, parse_ttl

_FLUSHES = OWN_REGIONS + "flushes"  # the name of a layer's cache -> the time of its latest flush
_SENT_AT = struct.Struct("d")  # precedes the pickle of a message
_CREATOR = re.compile(r"dsm-(\d{1,9})!")  # the pid in a name from `new_channel`
_SHARDS = 32  # cache entries per group; each maps channels to the end of their membership
_OPEN_MAX = 16_384  # channels that a layer keeps open between calls


class ChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A channel layer with the extensions "groups" and "flush". Each message has one receiver.

    Args:
        cluster: The name of the cluster.
        prefix: Separates the layers of several applications in one cluster.
        expiry: Seconds after which a message that was not received is dropped.
        group_expiry: Seconds after the latest `group_add` at which a membership ends.
        capacity: The number of waiting messages at which `send` raises `ChannelFull`.
        channel_capacity: Other capacities, by glob pattern or compiled regular expression.
        **options: Keywords of `dsm_native.open`.

    Raises:
        UsageError: If a setting is invalid.
    """

    extensions = ("groups", "flush")
    ChannelFull = ChannelFull
    MessageTooLarge = MessageTooLarge

    def __init__(
        self,
        cluster: str = "channels",
        *,
        prefix: str = "",
        expiry: Duration = 60,
        group_expiry: Duration = 86_400,
        capacity: Count = 100,
        channel_capacity: Mapping[str | re.Pattern[str], Count] | None = None,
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
        self._cluster_name, self._options = check_name(cluster), options
        self._name = cache_name("channels", prefix)
        self._cluster: Cluster | None = None
        self._memberships: Cache[str, dict[str, float]] | None = None
        self._open: dict[str, Channel] = {}
        self._close_at = 0.0

    def _members(self) -> Cache[str, dict[str, float]]:
        """Return the cache of memberships. It opens the cluster, or its successor after a stop."""
        if self._memberships is None or self._memberships._handle.closed:
            self._cluster = open_cluster_of(self._cluster_name, self._options)
            set_retained(self._cluster._handle, self._name, True)
            self._memberships = self._cluster.cache(self._name, ttl=self.group_expiry)
            self._open = {}
        return self._memberships

    def _inbox(self, channel: str) -> Channel:
        """Open a channel. Handles are dropped regularly, so that unused channels can expire."""
        handle, now = self._members()._handle, time.monotonic()
        if now > self._close_at or len(self._open) > _OPEN_MAX:
            self._open, self._close_at = {}, now + self.expiry
        inbox = self._open.get(channel)
        if inbox is None:
            ttl_ms = parse_ttl(self.expiry)
            inbox = open_channel(handle, f"{self._name}\0{channel}", HISTORY_MAX, ttl_ms)
            inbox._retune(None, ttl_ms)
            self._open[channel] = inbox
        return inbox

    def _is_stale(self, packed: bytes | None) -> bool:
        """Return whether a message is gone, has expired or was sent before a flush."""
        if packed is None:
            return True
        sent_at: float = _SENT_AT.unpack_from(packed)[0]
        flushes = cached_region(self._members()._handle, _FLUSHES)
        limit: float = max(time.monotonic() - self.expiry, flushes.get(self._name, -math.inf))
        return sent_at <= limit

    def _drop_stale(self, inbox: Channel) -> bool:
        """Delete the stale messages at the front, and return whether there were any."""
        oldest, last = inbox._span()
        number = oldest
        while number <= last and self._is_stale(inbox._peek(number, None)):
            number += 1
        if number > oldest:
            inbox._drop_through(number - 1)
        return number > oldest

    def _offer(self, inbox: Channel, channel: str, packed: bytes) -> bool:
        """Append a message, or return False if the channel is full."""
        oldest, last = inbox._span()
        has_space: bool = last + 1 - oldest < self.get_capacity(channel)
        if has_space:
            inbox.put(packed)
        return has_space

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to one channel without waiting.

        Raises:
            channels.exceptions.ChannelFull: If the channel is at its capacity.
        """
        self.require_valid_channel_name(channel)
        packed, inbox = _pack(message), self._inbox(channel)
        self._drop_stale(inbox)
        if not self._offer(inbox, channel, packed):
            raise ChannelFull(channel)

    async def receive(self, channel: str) -> dict[str, Any]:
        """Wait for the next message of a channel. A cancelled call takes no message."""
        self.require_valid_channel_name(channel)
        inbox = self._inbox(channel)

        def has_message() -> bool:
            oldest, last = inbox._span()
            return oldest <= last

        while True:
            await give_way()
            if not has_message():
                await waiting.until(inbox, 0, has_message, None)
            number, last = inbox._span()
            if number > last:
                continue
            packed = inbox._peek(number, None)
            if inbox._remove(number) and not self._is_stale(packed):
                message: dict[str, Any] = pickle.loads(memoryview(packed)[_SENT_AT.size :])
                return message

    async def new_channel(self, prefix: str = "specific.") -> str:
        """Return the name of a new channel for a consumer in this process."""
        return f"{prefix}.dsm-{os.getpid()}!{os.urandom(12).hex()}"

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group, or renew its membership."""
        self._set_membership(group, channel, time.time() + self.group_expiry)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group if it is a member."""
        self._set_membership(group, channel, 0.0)

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to every member of a group that is not full.

        A member is removed once one of its messages has expired and its process has exited.
        """
        self.require_valid_group_name(group)
        packed, now = _pack(message), time.time()
        shards = map(self._members().get, [f"{group} {shard}" for shard in range(_SHARDS)])
        for channel in [one for shard in shards if shard for one in shard if shard[one] > now]:
            inbox = self._inbox(channel)
            if self._drop_stale(inbox) and _has_creator_exited(channel):
                self._set_membership(group, channel, 0.0)
            else:
                self._offer(inbox, channel, packed)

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
        members = self._members()
        cached_region(members._handle, _FLUSHES)[self._name] = time.monotonic()
        members.clear()

    async def close(self) -> None:
        """Release the channels that this layer keeps open. The layer stays usable."""
        self._open = {}


def _pack(message: dict[str, Any]) -> bytes:
    if not isinstance(message, dict):
        raise TypeError(f"a message must be a dict, not {type(message).__name__}")
    return _SENT_AT.pack(time.monotonic()) + pickle.dumps(message, pickle.HIGHEST_PROTOCOL)


def _has_creator_exited(channel: str) -> bool:
    found = _CREATOR.search(channel)
    try:
        with contextlib.suppress(PermissionError):  # it runs as another user
            if found is not None:
                os.kill(int(found[1]), 0)
    except ProcessLookupError:
        return True
    return False
