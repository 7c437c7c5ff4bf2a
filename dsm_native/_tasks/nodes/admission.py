"""Decides when a node that an owner has started may join, and that it joins the right cluster.

The owner sends its cluster's identity once the cluster is filled. It may be killed while the node
is still importing, and its successor may already have created another cluster of the same name.
"""

from __future__ import annotations

import os
import select
from contextlib import closing

from dsm_native._native.cluster.handle import VISITOR, Handle
from dsm_native._native.cluster.members import sizes

_IDENTITY_BYTES = 8


def read_identity(handle: Handle) -> bytes:
    """Return the bytes that distinguish a cluster from others of the same name."""
    return sizes(handle)["identity"].to_bytes(_IDENTITY_BYTES, "little")


def await_admission(name: str, owner: int) -> bool:
    """In a node, wait for the message on the owner's socket. Return whether to join the cluster.

    Raises:
        ClusterNotFoundError: If the cluster has ended with its owner.
    """
    readable = select.poll()
    readable.register(owner, select.POLLIN)
    readable.poll()  # the socket does not block if the owner has set a default timeout
    identity = os.read(owner, _IDENTITY_BYTES)
    if not identity:
        return False
    if not readable.poll(0):  # the owner is alive
        return True
    with closing(Handle.attach(name, VISITOR)) as handle:
        return read_identity(handle) == identity
