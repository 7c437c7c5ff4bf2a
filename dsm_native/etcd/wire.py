"""Encodes HTTP/1.1 requests and reads their replies.

`http.client` sends a request in two packets and parses headers as email. That costs as much as
etcd's work for the receipt of a write.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

HEAD_BYTES_MAX = 1 << 16
_LINE_END, _HEAD_END = re.compile(rb"\n"), re.compile(rb"\n\r?\n")
_HEADER = re.compile(rb"\n(connection|content-length|date|transfer-encoding):[ \t]*(.*\S)", re.I)
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) +(\d{3})\b")


class Reply(NamedTuple):
    """A complete reply. After one with `is_last`, the connection cannot be used again."""

    status: int
    body: bytes
    date: str
    is_last: bool


def encode_post(host: str, path: str, headers: dict[str, str], body: bytes) -> bytes:
    """Return a request. Raises ValueError if a header has a control character."""
    lines = [
        f"POST {path} HTTP/1.1",
        f"Host: {host if host.isascii() else host.encode('idna').decode()}",
        "Accept-Encoding: identity",
        f"Content-Length: {len(body)}",
        *map(": ".join, headers.items()),
    ]
    if not all(map(str.isprintable, lines)):
        raise ValueError("a header of the request has a control character")
    return b"%b\r\n\r\n%b" % ("\r\n".join(lines).encode("latin-1"), body)


class _Input:
    def __init__(self, receive: Callable[[], bytes]) -> None:
        self._receive, self.unread = receive, bytearray()

    def _extend(self) -> None:
        if not (data := self._receive()):
            raise ConnectionResetError("the connection was closed before the end of the reply")
        self.unread += data

    def read(self, length: int) -> bytes:
        if length < 0:
            raise ValueError("the reply has a negative length")
        while len(self.unread) < length:
            self._extend()
        data = bytes(self.unread[:length])
        del self.unread[:length]
        return data

    def await_match(self, pattern: re.Pattern[bytes]) -> int:
        while not (match := pattern.search(self.unread)):
            if len(self.unread) > HEAD_BYTES_MAX:
                raise ValueError("the headers of the reply are too long")
            self._extend()
        return match.end()

    def read_line(self) -> bytes:
        return self.read(self.await_match(_LINE_END)).rstrip()

    def read_chunks(self) -> bytes:
        chunks = []
        while length := int(self.read_line().partition(b";")[0], 16):
            chunks.append(self.read(length))
            self.read_line()
        while self.read_line():  # the trailer
            pass
        return b"".join(chunks)


def read_reply(receive: Callable[[], bytes]) -> Reply:
    """Read one reply from a function that returns the next bytes, or none at the end.

    Raises:
        ConnectionResetError: If the reply is incomplete.
        ValueError: If the reply is not HTTP.
    """
    source = _Input(receive)
    while True:
        source.await_match(_LINE_END)
        if not (start := _STATUS_LINE.match(line := bytes(source.unread[:80]))):
            raise ValueError(f"the reply is not HTTP: {line!r}")
        status, head = int(start[2]), source.read(source.await_match(_HEAD_END))
        if status >= 200:
            break
    headers = {name.lower(): value for name, value in _HEADER.findall(head)}
    connection = headers.get(b"connection", b"").lower()
    is_last = b"close" in connection or (start[1] == b"0" and b"keep-alive" not in connection)
    if status in (204, 304):
        body = b""
    elif headers.get(b"transfer-encoding", b"").lower() == b"chunked":
        body = source.read_chunks()
    elif b"content-length" in headers:
        body = source.read(int(headers[b"content-length"]))
    else:
        body, is_last = b"".join([source.unread, *iter(receive, b"")]), True
    date = headers.get(b"date", b"").decode("latin-1")
    return Reply(status, body, date, is_last or bool(source.unread))
