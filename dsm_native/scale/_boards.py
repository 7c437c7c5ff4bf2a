"""A small table in the engine's scheduler, which the submitter and all workers can reach.

It lists the parcels and the pools that are still needed, and holds interim replies.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from importlib import import_module
from typing import Any, Protocol

from dsm_native._native import upstream

SWEEP_S = 1.0  # between two searches of Dask's scheduler for the entries of lost clients


class Board(Protocol):
    """The operations of the table. They block, so the engine's own threads must not call them."""

    name: str  # equal for the objects that reach the same entries

    def put(self, key: str, value: Any) -> None:
        """Store bytes."""

    def get(self, key: str) -> bytes | None:
        """Return the bytes of a key, or None."""

    def select(self, keys: list[str]) -> list[str]:
        """Return those of the keys that exist."""

    def has(self, key: str) -> bool:
        """Return whether the key exists."""

    def delete(self, key: str) -> None:
        """Delete the key if it exists."""


def call_scheduler(peer: Any, handler: str, install: Callable[..., None], **request: Any) -> Any:
    """In a client or a worker, call a handler that `install` has added to Dask's scheduler."""
    from distributed.utils import sync

    reply = sync(peer.loop, getattr(peer.scheduler, handler), **request)
    if reply is None:  # the scheduler has restarted, and lacks the handler
        sync(peer.loop, peer.scheduler.run_function, function=pickle.dumps(install))
        reply = sync(peer.loop, getattr(peer.scheduler, handler), **request)
    return reply


def install_board(dask_scheduler: Any = None) -> None:
    """Add a handler to Dask's scheduler that stores entries while their client is connected."""
    tables: dict[str, dict[str, Any]] = {}

    def sweep(owner: str) -> None:
        if tables[owner] and owner in dask_scheduler.clients:
            asyncio.get_running_loop().call_later(SWEEP_S, sweep, owner)
        else:
            del tables[owner]

    async def serve(owner: str, action: str, key: str, value: Any = None, index: int = 0) -> Any:
        table = tables.get(owner, {})
        if action == "get_piece":
            return {"value": table.get(key, {}).get(index)}
        if action == "read":
            return {"value": table.get(key)}
        if action == "select":
            return {"value": [one for one in value if one in table]}
        if action in ("put", "put_piece"):
            if action == "put":
                table[key] = value
            else:
                table.setdefault(key, {})[index] = value
            if owner not in tables:
                tables[owner] = table
                sweep(owner)
        elif action == "delete":
            table.pop(key, None)
        return {"value": key in table}

    dask_scheduler.handlers.setdefault("dsm_board", serve)


class DaskBoard:
    """The entries of the client with the id `owner`, for that client or else for this worker."""

    def __init__(self, owner: str, client: Any = None) -> None:
        from distributed import get_worker

        self.name, self._peer = owner, client or get_worker()

    def _call(self, action: str, key: str, value: Any = None, **request: Any) -> Any:
        request |= {"owner": self.name, "action": action, "key": key, "value": value}
        timeout = (
            None if action.startswith(("put", "get")) else 60
        )  # the peer's loop may have stopped
        reply = call_scheduler(
            self._peer, "dsm_board", install_board, callback_timeout=timeout, **request
        )
        return reply["value"]

    def put(self, key: str, value: Any) -> None:
        self._call("put", key, import_module("distributed.protocol").to_serialize(value))

    def get(self, key: str) -> bytes | None:
        value: bytes | None = self._call("read", key)
        return value

    def put_piece(self, key: str, index: int, arrays: list[Any]) -> None:
        """Store one piece of a parcel. Deleting the key deletes all pieces."""
        import numpy as np

        is_copied = not self._peer.scheduler.address.startswith("inproc")  # by the transport
        piece = arrays[0] if is_copied and len(arrays) == 1 else np.concatenate(arrays)
        value = import_module("distributed.protocol").to_serialize(piece)
        self._call("put_piece", key, value, index=index)

    def get_piece(self, key: str, index: int) -> list[Any] | None:
        """Return the arrays of one piece of a parcel, or None."""
        piece = self._call("get_piece", key, index=index)
        return None if piece is None else [piece]

    def select(self, keys: list[str]) -> list[str]:
        return list(self._call("select", "", keys))

    def has(self, key: str) -> bool:
        return bool(self._call("has", key))

    def delete(self, key: str) -> None:
        self._call("delete", key)


class RayBoard:
    """Entries in the head's key-value store. Ray ends the workers of a killed submitter."""

    name = "ray"

    def _call(self, action: str, key: str, *value: bytes, fallback: Any = None) -> Any:
        function = upstream.find_ray_store(action)
        return fallback if function is None else function(key, *value, namespace="dsm_native")

    def put(self, key: str, value: Any) -> None:
        self._call("put", key, value)

    def get(self, key: str) -> bytes | None:
        value: bytes | None = self._call("get", key)
        return value

    def select(self, keys: list[str]) -> list[str]:
        return list(filter(self.has, keys))

    def has(self, key: str) -> bool:
        return bool(self._call("exists", key, fallback=True))

    def delete(self, key: str) -> None:
        self._call("del", key)


OpenBoard = Callable[[], Board]
