"""Client managers for python-socketio, through which the workers of a host reach all clients.

Pass one to the server::

    socketio.Server(client_manager=dsm_native.socketio.Manager("shop"))
    socketio.AsyncServer(client_manager=dsm_native.socketio.AsyncManager("shop"))

All managers with the same cluster and `channel` exchange their events on one `dsm_native.Channel`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from posix import urandom
from typing import Any

import socketio
from socketio.async_pubsub_manager import AsyncPubSubManager

from dsm_native._base.threads import green
from dsm_native._base.validation import check_name, check_object_name
from dsm_native._cluster.adapters import LINGER_S, open_cluster_of, require_cluster
from dsm_native._cluster.cluster import Cluster
from dsm_native._native import upstream
from dsm_native._native.forks import call_in_child
from dsm_native._native.parsing import Count, Size
from dsm_native._native.stalls import StalledError, call_step
from dsm_native._native.values.codec import copy_as_stored
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.regions.steps import run_step
from dsm_native._store.sync.channels import UNMANAGED, Channel, parse_history, parse_max_bytes
from dsm_native._store.sync.listeners import drop_read_messages, publish_position
from dsm_native._store.sync.retention import Retention
from dsm_native.exceptions import DSMError, MessagesLostError, QueueEmptyError, StoreFullError

_RETRY_S = 1.0  # after a failure of the cluster
_POLL_S = 0.005  # under eventlet, in which a wait would block all other greenlets
_SWEEP_BYTES = 1 << 22  # that a manager emits before it drops the events that are no longer needed

_managers: WeakSet[Any] = WeakSet()


class _Link:
    """One manager's connection to the channel. It follows a cluster that is stopped and started."""

    def __init__(
        self,
        cluster: str,
        channel: str,
        history: Count,
        max_bytes: Size | None,
        options: dict[str, Any],
    ) -> None:
        self._cluster_name, self._options = check_name(cluster), options
        self._name = check_object_name(f"socketio:{channel}")
        self._history, self._max_bytes = parse_history(history), parse_max_bytes(max_bytes)
        self._cluster: Cluster | None = None
        self._retention: Retention | None = None
        self._unswept_bytes = self._last_swept = 0

    def _open_retention(self) -> Retention:
        if self._retention is None or self._retention.channel._handle.closed:
            self._cluster = open_cluster_of(self._cluster_name, self._options)
            channel = self._cluster.channel(self._name, self._history, ttl=LINGER_S)
            # The retention bounds the events, and addresses them by their stored numbers.
            channel._bound, channel._offset = UNMANAGED, 0
            self._retention = Retention(channel, self._max_bytes)
            self._last_swept = 0
        return self._retention

    def open(self) -> Channel:
        """Return the channel, whose position only the listener advances."""
        channel = self._open_retention().channel
        publish_position(channel)
        return channel

    def publish(self, event: dict[str, Any]) -> None:
        """Send an event to all managers."""
        retention = self._open_retention()
        try:
            number = retention.put(event)
        except StoreFullError:
            if not retention.follow_memory_limit():
                raise
            retention.trim()
            number = retention.put(event)
        self._unswept_bytes += retention.channel._size(number)
        try:
            if self._unswept_bytes > _SWEEP_BYTES:
                # The newer events stay, for a listener that has yet to publish its position.
                drop_read_messages(retention.channel, self._last_swept)
                self._unswept_bytes, self._last_swept = 0, number
            retention.trim()
        except StalledError:  # the event was sent, and the next one repeats the clean-up
            pass

    def skip_to_end(self) -> None:
        """Make the listener start with the next event, even if this process has emitted before."""
        channel = self.open()
        channel._seek(channel._span()[1])


class _LinkedManager:
    """The setup of both managers. It must precede python-socketio's class among their bases."""

    name = "dsm_native"

    def __init__(
        self,
        cluster: str | None = None,
        channel: str = "socketio",
        write_only: bool = False,
        logger: Any = None,
        *,
        history: Count = 10_000,
        max_bytes: Size | None = None,
        **options: Any,
    ) -> None:
        cluster = require_cluster(cluster, __name__, 'cluster="{}"', "socketio")
        super().__init__(  # type: ignore[call-arg]
            channel=channel, write_only=write_only, logger=logger
        )
        self._link = _Link(cluster, channel, history, max_bytes, options)
        _managers.add(self)

    def initialize(self) -> None:
        """Start listening. The server calls this before it accepts its first client."""
        self._link.skip_to_end()
        super().initialize()  # type: ignore[misc]


def _after_fork() -> None:
    """Give each inherited manager an identity and a listener of its own."""
    for manager in _managers:
        manager.host_id = urandom(16).hex()  # a manager ignores the events that carry its id
        server = manager.server
        if server is not None and not _has_green_listener(server):
            server.manager_initialized = False  # its next client starts the listener


def _has_green_listener(server: Any) -> bool:
    """Return whether the listener is a greenlet, which continues in a forked child."""
    mode: str = server.async_mode
    return mode.startswith(("gevent", "eventlet")) or (mode == "threading" and green())


call_in_child(_after_fork)


def _report(manager: Any, error: DSMError) -> float:
    """Log a failure of the listener, and return the seconds to pause before it continues."""
    cause = str(error)
    if isinstance(error, MessagesLostError):
        cause = f"this worker has missed {error.lost}, as it fell behind by history or max_bytes"
    upstream.logger_of_socketio(manager).error(
        "cannot receive events from other workers: %s", cause
    )
    return 0.0 if isinstance(error, MessagesLostError) else _RETRY_S


class Manager(_LinkedManager, socketio.PubSubManager):  # type: ignore[misc]
    """A client manager for `socketio.Server` and Flask-SocketIO.

    Args:
        cluster: The name of the cluster. Required.
        channel: Separates several applications in one cluster.
        write_only: Whether the manager only emits, as in a process without a server.
        logger: The logger. Defaults to that of the server.
        history: The number of events by which a worker may fall behind before it misses some.
        max_bytes: The most bytes of those events. By default, their replicas take at most a quarter
            of the store.
        **options: Keywords of `dsm_native.open`.
    """

    def _publish(self, data: dict[str, Any]) -> None:
        self._link.publish(data)

    def _listen(self) -> Iterator[dict[str, Any]]:
        while True:
            try:
                yield self._link.open().get(block=self.server.async_mode != "eventlet")
            except QueueEmptyError:
                self.server.sleep(_POLL_S)
            except DSMError as error:
                self.server.sleep(_report(self, error))


class AsyncManager(_LinkedManager, AsyncPubSubManager):  # type: ignore[misc]
    """A client manager for `socketio.AsyncServer`.

    Args:
        cluster: The name of the cluster.
        channel: Separates several applications in one cluster.
        write_only: Whether the manager only emits, as in a process without a server.
        logger: The logger. Defaults to that of the server.
        history: The number of events by which a worker may fall behind before it misses some.
        max_bytes: The most bytes of those events. By default, their replicas take at most a quarter
            of the store.
        **options: Keywords of `dsm_native.open`.
    """

    async def _publish(self, data: dict[str, Any]) -> None:
        try:
            call_step(self._link, self._link.publish, data)
        except StalledError:  # other tasks may reuse the data
            await run_step(self._link, self._link.publish, copy_as_stored(data, True))

    async def _listen(self) -> AsyncIterator[dict[str, Any]]:
        while True:
            try:
                channel = await run_step(None, self._link.open)
                yield await channel.get_async()
            except DSMError as error:
                await self.server.sleep(_report(self, error))
