"""Keeps the raw memory of named arrays shared after their cluster's handle is closed.

A process that closes its handle while it has an exported ndarray attaches once more, and stays a
client until the last such ndarray is gone. Every view, buffer and tensor that derives from an
export refers to it. Any thread may call these functions.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import Any

from dsm_native._native.cluster.handle import Handle
from dsm_native.exceptions import ClosedError, ClusterNotFoundError

_CLIENT = "client of exports"  # a key of `Handle.kept`


class _Client:
    """The attachment that the exports of one handle keep alive. Freeing it leaves the cluster."""

    handle: Handle | None = None


# By the id of the weak reference to an export: that reference, its client, and what it retains.
_exports: dict[int, tuple[weakref.ref[Any], _Client, Any]] = {}


def record_export(handle: Handle, export: Any, elements: Any) -> None:
    """Count an ndarray as a user of the cluster, and retain `elements` for as long as it exists."""
    client = handle.kept.get(_CLIENT) or handle.kept.setdefault(_CLIENT, _Client())
    reference = weakref.ref(export, _forget_export)
    _exports[id(reference)] = reference, client, elements


def _forget_export(reference: weakref.ref[Any], exports: dict[int, Any] = _exports) -> None:
    del exports[id(reference)]  # the module's globals may be gone at exit


def stay_for_exports(handle: Handle) -> None:
    """Attach again if the handle, which is about to be closed, has exports."""
    client = handle.kept.pop(_CLIENT, None)
    if not handle.closed and any(client is known for _, known, _ in _exports.copy().values()):
        with contextlib.suppress(ClosedError, ClusterNotFoundError):
            client.handle = Handle.attach(handle.name)
