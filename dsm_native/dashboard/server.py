"""Serves the page on 127.0.0.1: reads only, and only for who has the token.

The link holds a token, without which nothing is answered but 403. A `Host` header with another name
than this machine's own is refused, so that no web site can have a browser read the page under its
name (DNS rebinding). No answer repeats anything of a request. What a page may do is bounded by its
Content-Security-Policy. Whoever looks has a thread of his own; who is first to find the latest
sample too old takes the next one for all, so nothing runs while nobody looks.

Any user of this machine can connect. So there are few connections at a time, the next ones wait in
the kernel, and who has not sent his request in HEAD_S, token and all, has to go.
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
import time
import weakref
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from dsm_native._base.validation import check_count
from dsm_native.dashboard.history import History
from dsm_native.dashboard.page import Page, frame
from dsm_native.exceptions import ClosedError, DSMError, UsageError
from dsm_native.health.metrics import CONTENT_TYPE
from dsm_native.prometheus import generate_latest

if TYPE_CHECKING:
    from dsm_native.attached import ClusterLike

ADDRESS = "127.0.0.1"
HOSTS = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d*)?", re.I)  # ssh forwards ::1 too
TOKEN = "DSM_DASHBOARD_TOKEN"  # the variable that keeps it the same, as Prometheus needs it
EVERY_S = 0.5
WATCHERS_MAX = 32
CONNECTIONS_MAX = WATCHERS_MAX + 16
HEAD_S = 5.0  # for a request to arrive as a whole
IDLE_S = 30  # a connection that takes nothing of its answer for so long is closed
FULL_S = 0.1  # until the next try when there is no descriptor for who wants to connect


_open: weakref.WeakSet[Dashboard] = weakref.WeakSet()


def _leave_to_parent() -> None:
    for dashboard in list(_open):
        dashboard.close()


os.register_at_fork(after_in_child=_leave_to_parent)


class Dashboard:
    """A page about one cluster, served by a thread of this process; made by `Cluster.dashboard`.

    `url` is the link, which lets in whoever has it. In a notebook the object shows as one.
    """

    def __init__(self, cluster: ClusterLike, port: int = 0) -> None:
        port = check_count("port", port, 0, 65535)
        self._cluster = weakref.ref(cluster)  # a page keeps no cluster open
        self._history, self._page = History(), Page()
        self._parts: dict[str, str] = {}
        self._looking = threading.Lock()
        self._seen = 0.0
        self.token = os.environ.get(TOKEN) or secrets.token_urlsafe(16)
        if not re.fullmatch(r"[\w-]{16,}", self.token, re.ASCII):
            raise UsageError(f"{TOKEN} must have 16 or more letters, digits, '_' or '-'")
        self.watchers = threading.BoundedSemaphore(WATCHERS_MAX)
        try:
            self._server = _Server((ADDRESS, port), _Handler)
        except OSError as error:
            raise UsageError(
                f"port {port} of {ADDRESS} is not available: {error.strerror}"
            ) from None
        self._server.dashboard = self
        self.pid = os.getpid()
        self.port = int(self._server.server_address[1])
        self._thread = threading.Thread(target=self._server.serve, name="dsm page", daemon=True)
        self._thread.start()
        _open.add(self)

    @property
    def url(self) -> str:
        """The link to the page."""
        return f"http://{ADDRESS}:{self.port}/?token={self.token}"

    def close(self) -> None:
        """Ends the page. Idempotent; closing the cluster does it, too."""
        if self.pid == os.getpid() and not self._server.closing:
            self._server.closing = True
            with contextlib.suppress(OSError):  # wakes the thread, and needs no descriptor
                self._server.socket.shutdown(socket.SHUT_RDWR)
            self._thread.join(1)
        self._server.server_close()

    def parts(self) -> dict[str, str]:
        """The page's parts as of now, or of half a second ago. ClosedError without a cluster."""
        with self._looking:
            if time.monotonic() - self._seen >= EVERY_S:
                self._history.look(self._running())
                self._parts = self._page.parts(self._history)
                self._seen = time.monotonic()
            return self._parts

    def metrics(self) -> bytes:
        """All figures, for Prometheus."""
        return generate_latest(self._running())

    def _running(self) -> ClusterLike:
        cluster = self._cluster()
        if cluster is None or cluster.closed or self._server.closing:
            raise ClosedError("the cluster has ended")
        return cluster

    def name(self) -> str:
        """The cluster's."""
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
        self._room = threading.BoundedSemaphore(CONNECTIONS_MAX)
        super().__init__(*arguments)

    def serve(self) -> None:
        """Until it is closing; sleeps between requests."""
        while not self.closing:
            self.handle_request()

    def get_request(self) -> Any:
        """The next connection."""
        try:
            return super().get_request()
        except OSError:  # who waits goes on waiting, so `serve` would be back at once
            if not self.closing:
                time.sleep(FULL_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Starts a thread for it, once there are few enough."""
        self._room.acquire()
        try:
            super().process_request(request, client_address)
        except BaseException:  # there was no thread to be had
            self._room.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Answers it, in that thread."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._room.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Who looked has gone; nobody needs to hear of it."""


class _Request(io.RawIOBase):
    """What a client sends, all of it within HEAD_S, however it trickles."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._end = connection, time.monotonic() + HEAD_S

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left = self._end - time.monotonic()
        if left <= 0:
            raise TimeoutError
        self._connection.settimeout(left)
        return self._connection.recv_into(buffer)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    server_version, sys_version = "dsm", ""
    timeout = IDLE_S

    def setup(self) -> None:
        """Before the request is read."""
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_Request(self.connection))

    def do_GET(self) -> None:  # noqa: N802 - as the base class has it
        """Answers one request."""
        self.connection.settimeout(IDLE_S)
        address = urlsplit(self.path)
        given = parse_qs(address.query).get("token", [""])[0]
        given = given or re.sub("(?i)^bearer ", "", self.headers.get("Authorization", ""))
        if not HOSTS.fullmatch(self.headers.get("Host", "")):
            self.send_error(HTTPStatus.MISDIRECTED_REQUEST)
        elif not hmac.compare_digest(given.encode(), self.server.dashboard.token.encode()):
            self.send_error(HTTPStatus.FORBIDDEN)
        elif answer := self._answers().get(address.path):
            try:
                answer()
            except DSMError as error:
                ended = isinstance(error, ClosedError)
                self.send_error(HTTPStatus.GONE if ended else HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _answers(self) -> dict[str, Callable[[], None]]:
        return {"/": self._frame, "/events": self._events, "/metrics": self._metrics}

    def _metrics(self) -> None:
        text = self.server.dashboard.metrics()
        self._begin(CONTENT_TYPE)
        self.wfile.write(text)

    def _begin(self, kind: str, policy: str = "default-src 'none'") -> None:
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
        self._begin(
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
            self._begin("text/event-stream; charset=utf-8")
            sent: dict[str, str] = {}
            while True:
                try:
                    parts = self.server.dashboard.parts()
                except DSMError as error:
                    if isinstance(error, ClosedError):  # after any other the browser comes again
                        self.wfile.write(b"event: end\ndata: \n\n")
                    return
                news = {part: html for part, html in parts.items() if sent.get(part) != html}
                self.wfile.write(f"data: {json.dumps(news)}\n\n".encode())
                sent = parts
                time.sleep(EVERY_S)
        finally:
            self.server.dashboard.watchers.release()

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """A status and nothing else: what the base class would say repeats the request."""
        self.close_connection = True
        self.send_response(code)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:  # noqa: A002
        """Says nothing: requests hold the token."""
