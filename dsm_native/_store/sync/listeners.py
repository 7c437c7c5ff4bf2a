"""Drops the messages of a channel that all of its listeners have read.

It suits a channel whose new listeners start at the end. Each listener publishes its position. A
position that is out of date only retains more, and that of a dead process is ignored.
"""

from __future__ import annotations

import contextlib
from typing import Any

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native.waiting import process_alive, process_self
from dsm_native._store.regions.hidden import cached_region, versioned
from dsm_native._store.sync.channels import Channel
from dsm_native.exceptions import KeyNotFoundError, StoreFullError

_REGION = OWN_REGIONS + "listeners"


def publish_position(channel: Channel) -> None:
    """Protect the messages that this reader has not read yet."""
    key = channel.name, *process_self(), id(channel)
    with contextlib.suppress(StoreFullError):  # the next message brings another attempt
        cached_region(channel._handle, _REGION).put(key, channel.position)


def drop_read_messages(channel: Channel, through: int) -> None:
    """Drop the messages up to a number, except those that a live listener still needs."""
    positions: Any = cached_region(channel._handle, _REGION)
    for key in list(positions):
        if not process_alive(key[1], key[2]):
            with contextlib.suppress(KeyNotFoundError):
                positions.delete(key)
        elif key[0] == channel.name:
            through = min(through, versioned(positions, key, through)[0])
    channel._drop_through(through)
