"""Serves the read-only dashboard on 127.0.0.1 to clients that have its token.

A request without the token gets status 403. A `Host` header that is not a loopback name is refused,
which prevents DNS rebinding. No response echoes any part of a request, and a
Content-Security-Policy restricts the page. Each connection has its own thread. The first thread
that finds the latest sample stale takes the next one for all, so an unwatched dashboard does no
work.

Any local user can connect. The number of connections is therefore limited, further ones wait in the
kernel's backlog, and a client that has not sent its request within REQUEST_TIMEOUT_S is dropped.
"""

from __future__ import annotations

import contextlib
import hmac
import io
import json
import os
import re
import secrets
import socket
import threading
import weakref
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

# `Cluster.stats` needs these. A fork must not find one of the server's threads importing them.
import dsm_native._native.cluster.check
import dsm_native._store.health.links
import dsm_native._store.health.reports
import dsm_native._store.regions.replicated  # noqa: F401
from dsm_native._base.threads import join_unless_in_hub
from dsm_native._base.validation import check_count
from dsm_native._cluster.dashboard.history import History
from dsm_native._cluster.dashboard.page import Page, frame
from dsm_native._native import steady_time as time
from dsm_native._native.forks import call_in_child
from dsm_native._native.parsing import Count
from dsm_native._native.weak_set import WeakSet
from dsm_native._store.health.metrics import CONTENT_TYPE
from dsm_native.exceptions import ClosedError, DSMError, UsageError
from dsm_native.prometheus import generate_latest

if TYPE_CHECKING:
    from dsm_native._store.attached import ClusterLike

ADDRESS = "127.0.0.1"
HOSTS = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d*)?", re.I)  # ssh forwards ::1 too
TOKEN = "DSM_DASHBOARD_TOKEN"  # the variable that fixes the token, as Prometheus needs
REFRESH_INTERVAL_S = 0.5
WATCHERS_MAX = 32
CONNECTIONS_MAX = WATCHERS_MAX + 16
REQUEST_TIMEOUT_S = 5.0  # for the complete request to arrive
IDLE_TIMEOUT_S = 30  # a connection that reads nothing for this long is closed
ACCEPT_RETRY_S = 0.1  # before `accept` is retried when no file descriptor is free


_open: WeakSet[Dashboard] = WeakSet()


def _close_after_fork() -> None:
    for dashboard in list(_open):
        dashboard.close()


call_in_child(_close_after_fork)


class Dashboard:
    """A web page about one cluster, served by a thread of this process. See `Cluster.dashboard`.

    Anyone on this machine who has `url` can open the page. A notebook displays the object as a
    link.
    """

    def __init__(self, cluster: ClusterLike, port: Count = 0) -> None:
        port = check_count("port", port, 0, 65535)
        self._cluster = weakref.ref(cluster)  # the dashboard must not keep the cluster open
        self._history, self._page = History(), Page()
        self._parts: dict[str, str] = {}
        self._sample_lock = threading.Lock()
        self._sampled_at = 0.0
        self.token = os.environ.get(TOKEN) or secrets.token_urlsafe(16)
        if not re.fullmatch(r"[\w-]{16,}", self.token, re.ASCII):
            raise UsageError(
                f"cannot start the dashboard: {TOKEN} must have 16 or more letters, digits, "
                "'_' or '-'; change it, or unset it for a random token"
            )
        self.watchers = threading.BoundedSemaphore(WATCHERS_MAX)
        try:
            self._server = _Server((ADDRESS, port), _Handler)
        except OSError as error:
            raise UsageError(
                f"cannot start the dashboard: port {port} of {ADDRESS} is not available "
                f"({error.strerror}); choose another port, or 0 for any free one"
            ) from None
        self._server.dashboard = self
        self.pid = os.getpid()
        self.port = int(self._server.server_address[1])
        self._thread = threading.Thread(target=self._server.serve, name="dsm page", daemon=True)
        self._thread.start()
        _open.add(self)

    @property
    def url(self) -> str:
        """The URL of the page, including its token."""
        return f"http://{ADDRESS}:{self.port}/?token={self.token}"

    def close(self) -> None:
        """Stop serving the page. Closing the cluster does this too. Closing twice is harmless."""
        if self.pid == os.getpid() and not self._server.closing:
            self._server.closing = True
            with contextlib.suppress(OSError):  # wakes the thread, and needs no descriptor
                self._server.socket.shutdown(socket.SHUT_RDWR)
            join_unless_in_hub(self._thread, 1)
        self._server.server_close()

    def parts(self) -> dict[str, str]:
        """Return the page's HTML parts, at most half a second old. Raises ClosedError."""
        with self._sample_lock:
            if time.monotonic() - self._sampled_at >= REFRESH_INTERVAL_S:
                self._history.sample(self._running())
                self._parts = self._page.parts(self._history)
                self._sampled_at = time.monotonic()
            return self._parts

    def metrics(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._running())

    def _running(self) -> ClusterLike:
        cluster = self._cluster()
        if cluster is None or cluster.closed or self._server.closing:
            raise ClosedError("cannot read the dashboard: it or its cluster was closed")
        return cluster

    def name(self) -> str:
        """Return the name of the cluster."""
        return str(self._history.stats["name"])

    def __repr__(self) -> str:
        return f"<Dashboard {self.url}>"

    def _repr_html_(self) -> str:
        return f'<a href="{self.url}" target="_blank" rel="noreferrer">{self.url}</a>'


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = CONNECTIONS_MAX
    closing = False
    dashboard: Dashboard

    def __init__(self, *arguments: Any) -> None:
        self._connection_slots = threading.BoundedSemaphore(CONNECTIONS_MAX)
        super().__init__(*arguments)

    def serve(self) -> None:
        """Accept connections until the server is closed."""
        while not self.closing:
            self.handle_request()

    def get_request(self) -> Any:
        """Accept the next connection."""
        try:
            return super().get_request()
        except OSError:  # the connection stays pending, so `serve` would spin
            if not self.closing:
                time.sleep(ACCEPT_RETRY_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Wait for a free connection slot, and start a thread for the request."""
        self._connection_slots.acquire()
        try:
            super().process_request(request, client_address)
        except BaseException:  # the thread could not be started
            self._connection_slots.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Answer the request, and release its connection slot."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connection_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore the error, which means that the client has disconnected."""


class _Request(io.RawIOBase):
    """Reads a request, with one deadline for all of its bytes."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._end = connection, time.monotonic() + REQUEST_TIMEOUT_S

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        remaining = self._end - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        self._connection.settimeout(remaining)
        return self._connection.recv_into(buffer)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    server_version, sys_version = "dsm", ""
    timeout = IDLE_TIMEOUT_S

    def setup(self) -> None:
        """Apply the deadline for reading the request."""
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_Request(self.connection))

    def do_GET(self) -> None:  # noqa: N802 - named by the base class
        """Answer one request."""
        self.connection.settimeout(IDLE_TIMEOUT_S)
        address = urlsplit(self.path)
        token = parse_qs(address.query).get("token", [""])[0]
        token = token or re.sub("(?i)^bearer ", "", self.headers.get("Authorization", ""))
        if not HOSTS.fullmatch(self.headers.get("Host", "")):
            self.send_error(HTTPStatus.MISDIRECTED_REQUEST)
        elif not hmac.compare_digest(token.encode(), self.server.dashboard.token.encode()):
            self.send_error(HTTPStatus.FORBIDDEN)
        elif answer := self._routes().get(address.path):
            try:
                answer()
            except DSMError as error:
                is_closed = isinstance(error, ClosedError)
                self.send_error(HTTPStatus.GONE if is_closed else HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _routes(self) -> dict[str, Callable[[], None]]:
        return {"/": self._frame, "/events": self._events, "/metrics": self._metrics}

    def _metrics(self) -> None:
        text = self.server.dashboard.metrics()
        self._send_headers(CONTENT_TYPE)
        self.wfile.write(text)

    def _send_headers(self, kind: str, policy: str = "default-src 'none'") -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Security-Policy", f"{policy}; frame-ancestors 'none'")
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()

    def _frame(self) -> None:
        parts, nonce = self.server.dashboard.parts(), secrets.token_urlsafe(16)
        own = f"'nonce-{nonce}'"
        self._send_headers(
            "text/html; charset=utf-8",
            f"default-src 'none'; connect-src 'self'; img-src data:; script-src {own}; "
            f"style-src {own}; base-uri 'none'; form-action 'none'",
        )
        self.wfile.write(frame(self.server.dashboard.name(), nonce, parts).encode())

    def _events(self) -> None:
        if not self.server.dashboard.watchers.acquire(blocking=False):
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
            return
        try:
            self._send_headers("text/event-stream; charset=utf-8")
            sent: dict[str, str] = {}
            while True:
                try:
                    parts = self.server.dashboard.parts()
                except DSMError as error:
                    if isinstance(error, ClosedError):  # after other errors the browser reconnects
                        self.wfile.write(b"event: end\ndata: \n\n")
                    return
                changed = {part: html for part, html in parts.items() if sent.get(part) != html}
                self.wfile.write(f"data: {json.dumps(changed)}\n\n".encode())
                sent = parts
                time.sleep(REFRESH_INTERVAL_S)
        finally:
            self.server.dashboard.watchers.release()

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Send only a status, because the base class's error page echoes the request."""
        self.close_connection = True
        self.send_response(code)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:  # noqa: A002
        """Log nothing, because requests contain the token."""
