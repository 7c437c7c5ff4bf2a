"""Delivers scrapes over WSGI, ASGI, an HTTP server thread, or a file."""

from __future__ import annotations

import os
import threading
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dsm_native._native.parsing import AnyPath, parse_path
from dsm_native._store.health.metrics import CONTENT_TYPE
from dsm_native._store.regions.steps import run_step
from dsm_native.prometheus.registry import REGISTRY, Collector, generate_latest

if TYPE_CHECKING:
    from wsgiref.simple_server import WSGIServer


def _respond(registry: Collector, use_gzip: bool) -> tuple[list[tuple[str, str]], bytes]:
    headers, body = [("Content-Type", CONTENT_TYPE)], generate_latest(registry=registry)
    if use_gzip:
        import gzip

        body = gzip.compress(body, compresslevel=1)
        headers.append(("Content-Encoding", "gzip"))
    return [*headers, ("Content-Length", str(len(body)))], body


def make_wsgi_app(
    registry: Collector = REGISTRY, disable_compression: bool = False
) -> Callable[[dict[str, Any], Callable[..., Any]], list[bytes]]:
    """Return a WSGI application that answers every request with a scrape.

    Args:
        registry: The registry to report.
        disable_compression: Never use gzip, even if the client accepts it.
    """

    def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        accepts_gzip = "gzip" in environ.get("HTTP_ACCEPT_ENCODING", "")
        headers, body = _respond(registry, accepts_gzip and not disable_compression)
        start_response("200 OK", headers)
        return [body]

    return application


def make_asgi_app(
    registry: Collector = REGISTRY, disable_compression: bool = False
) -> Callable[..., Awaitable[None]]:
    """Return an ASGI application that answers every HTTP request with a scrape.

    Args:
        registry: The registry to report.
        disable_compression: Never use gzip, even if the client accepts it.
    """

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] != "http" or (await receive())["type"] != "http.request":
            return
        accepts_gzip = b"gzip" in dict(scope.get("headers", ())).get(b"accept-encoding", b"")
        use_gzip = accepts_gzip and not disable_compression
        # No thread runs the collectors, because they may read the loop's own objects.
        headers, body = await run_step(None, _respond, registry, use_gzip)
        encoded = [(name.lower().encode(), value.encode()) for name, value in headers]
        await send({"type": "http.response.start", "status": 200, "headers": encoded})
        await send({"type": "http.response.body", "body": body})

    return application


def start_http_server(
    port: int, addr: str = "127.0.0.1", registry: Collector = REGISTRY
) -> tuple[WSGIServer, threading.Thread]:
    """Serve scrapes from a daemon thread, without authentication.

    Args:
        port: The TCP port, or 0 for any free port.
        addr: The address to listen on. Unlike in `prometheus_client`, the default is loopback.
        registry: The registry to report.

    Returns:
        The server and its thread. Stop it with `server.shutdown()` and `server.server_close()`.

    Raises:
        OSError: If the port is in use.
    """
    import socket
    from socketserver import ThreadingMixIn
    from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

    class Server(ThreadingMixIn, WSGIServer):
        daemon_threads = True
        address_family = socket.AF_INET6 if ":" in addr else socket.AF_INET

    class Handler(WSGIRequestHandler):
        def log_message(self, *arguments: Any) -> None:
            pass

    server = make_server(addr, port, make_wsgi_app(registry), Server, Handler)
    thread = threading.Thread(target=server.serve_forever, name="dsm metrics server", daemon=True)
    thread.start()
    return server, thread


start_wsgi_server = start_http_server


def write_to_textfile(path: AnyPath, registry: Collector = REGISTRY) -> None:
    """Replace a file with a scrape atomically, for the node exporter's textfile collector.

    Args:
        path: The file to replace.
        registry: The registry to report.
    """
    path = parse_path("path", path)
    page = generate_latest(registry=registry)
    temporary = f"{path}.{os.getpid()}.{threading.get_ident()}"
    try:
        with open(temporary, "wb") as file:
            file.write(page)
        os.replace(temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.remove(temporary)
