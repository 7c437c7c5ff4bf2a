"""Requests to the JSON gateway that each member of an etcd cluster has, by `http.client`.

- Every request has a deadline, and each of its steps one of REQUEST_S: a member that hangs, or that
  lost its leader, answers after seven seconds or never.
- Reads are repeated at the next member until their time is over.
- A change is sent once. Only what no member can have received is sent again; if the answer is lost,
  that is OutcomeUnknownError, since a second time could bring an old value back over a newer one.

Safe from any thread, each of which has a connection of its own, and in forked children.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from dsm_native._base.entropy import chance
from dsm_native._base.validation import check_lock_timeout
from dsm_native.exceptions import (
    DSMError,
    LimitError,
    OutcomeUnknownError,
    StoreFullError,
    UnreachableError,
)

REQUEST_S = 2.0  # about as long as the members take to choose a new leader
PAUSE_S = 0.05
SILENCE_S = 60.0  # of a watch whose member answers: its connection alone may have been lost
HEADERS = {"Content-Type": "application/json"}
# As gRPC numbers the errors of which the member says that nothing was done.
INVALID, NOT_FOUND, EXHAUSTED, PRECONDITION, OUT_OF_RANGE = 3, 5, 8, 9, 11
REFUSED = (INVALID, EXHAUSTED, PRECONDITION, OUT_OF_RANGE)


class CompactedError(DSMError):
    """The history that was asked for is no longer kept."""


class LostError(Exception):
    """A request has no answer; `sent`: a member may have received it."""

    def __init__(self, reason: object, sent: bool) -> None:
        super().__init__(reason)
        self.sent = sent


class GoneError(DSMError):
    """There is no such lease any more."""


def left(end: float) -> float:
    """The seconds until then, from 0 on."""
    return max(0.0, end - time.monotonic())


class _Thread(threading.local):
    """A thread's connection, of this process."""

    pid = 0
    at = 0  # the member that it goes to
    connection: http.client.HTTPConnection | None = None
    step_end = 0.0  # no socket's time is over before


def _is_dropped(connection: http.client.HTTPConnection) -> bool:
    """Whether the member has closed it: on an idle connection there is nothing to read but that."""
    poll = select.poll()  # select() takes descriptors below 1024 only
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))


class Gateway:
    """The members of one etcd cluster, as "host:port"."""

    def __init__(self, members: tuple[str, ...], patience_s: float) -> None:
        self.members, self.patience_s = members, patience_s
        self._at = chance.randrange(len(members))
        self._own = _Thread()

    def end_of(self, timeout: float | None) -> float:
        """When the time is over of a call that begins now."""
        patience = self.patience_s if timeout is None else check_lock_timeout(timeout, "timeout")
        return time.monotonic() + patience

    def read(self, path: str, body: Any, timeout: float | None = None) -> dict[str, Any]:
        """The answer of whichever member gives one in time; UnreachableError."""
        return self._ask(path, body, timeout, again=True)

    def change(self, path: str, body: Any, timeout: float | None = None) -> dict[str, Any]:
        """The answer; UnreachableError if no member received the request, OutcomeUnknownError if
        one may have, and did not answer."""
        return self._ask(path, body, timeout, again=False)

    def _ask(self, path: str, body: Any, timeout: float | None, again: bool) -> dict[str, Any]:
        patience = self.patience_s if timeout is None else check_lock_timeout(timeout, "timeout")
        end = time.monotonic() + patience
        text = json.dumps(body, separators=(",", ":")).encode()
        failures = 0
        while True:
            try:
                if not again and not left(end):
                    raise LostError("the time was over before it was sent", sent=False)
                return self._exchange(path, text, end)
            except LostError as error:
                failures += 1
                if error.sent and not again:
                    raise OutcomeUnknownError(
                        f"etcd did not answer in time ({error}): the change may have been made, or "
                        f"may still be. Read the key to find out"
                    ) from error
                if time.monotonic() >= end:
                    raise UnreachableError(
                        f"no member of etcd at {', '.join(self.members)} answered within "
                        f"{patience:.3g} s ({error}). Nothing was changed"
                    ) from error
            if failures % len(self.members) == 0:
                time.sleep(min(PAUSE_S, left(end)))

    def _connected(self, end: float) -> http.client.HTTPConnection:
        own = self._own
        found = own.connection
        if found is not None and own.pid == os.getpid() and found.sock is not None:
            if not _is_dropped(found):
                found.sock.settimeout(self._step(end))
                return found
            found.close()
        own.pid, own.connection = os.getpid(), None  # a parent's is closed by nobody but itself
        own.at = self._at
        made = http.client.HTTPConnection(self.members[own.at], timeout=self._step(end))
        made.connect()
        made.sock.settimeout(self._step(end))
        own.connection = made
        return made

    def _step(self, end: float) -> float:
        """The seconds that the next step may take."""
        seconds = max(0.001, min(REQUEST_S, left(end)))
        self._own.step_end = time.monotonic() + seconds
        return seconds

    def _exchange(self, path: str, text: bytes, end: float) -> dict[str, Any]:
        sent = False
        try:
            connection = self._connected(end)
            sock = connection.sock
            connection.request("POST", path, text, HEADERS)  # one that is cut off does nothing
            sent = True
            sock.settimeout(self._step(end))
            response = connection.getresponse()
            parts = []
            while part := response.read1(1 << 20):
                parts.append(part)
                sock.settimeout(self._step(end))
            response.close()  # so that the connection can be used again
            answer = json.loads(b"".join(parts))
        except (OSError, http.client.HTTPException, ValueError, RecursionError) as error:
            member = self._leave()
            early = time.monotonic() < self._own.step_end
            if early and isinstance(error, TimeoutError) and error.errno is None:
                raise  # a signal's handler has raised it
            raise LostError(f"{member}: {error or type(error).__name__}", sent) from error
        except BaseException:  # Ctrl-C: the answer would be taken for the next one's
            self._leave()
            raise
        if response.status != 200:
            self._refuse(answer)
        found: dict[str, Any] = answer
        return found

    def _leave(self) -> str:
        """The thread's connection is of no use; others do not try that member next, either."""
        own = self._own
        if own.connection is not None:
            own.connection.close()
            own.connection = None
        if self._at == own.at:
            self._at = (own.at + 1) % len(self.members)
        return self.members[own.at]

    def _refuse(self, answer: Any) -> NoReturn:
        code, text = answer.get("code", 0), str(answer.get("error", answer))
        if code == OUT_OF_RANGE and "revision" in text:
            raise CompactedError(text)
        if code == NOT_FOUND:
            raise GoneError(text)
        if "too many requests" in text:
            time.sleep(PAUSE_S)
            raise LostError(text, sent=False)
        if code == EXHAUSTED and "space" in text:
            raise StoreFullError(f"etcd refused it: {text}. Nothing was changed")
        if "request is too large" in text:
            text += " (by default it takes 1.5 MiB at once)"
        if code in REFUSED:
            raise LimitError(f"etcd refused it: {text}. Nothing was changed")
        raise LostError(f"{self._leave()}: {text}", sent=True)

    @contextlib.contextmanager
    def watching(self, request: Any, quiet_s: float, look: Callable[[], bool]) -> Iterator[Watch]:
        """A stream of changes, on a connection of its own, from the member that has answered this
        thread last. UnreachableError if that begins none; LostError when it breaks.

        Silence alone does not break it: a member gathers all that was missed before it tells any.
        `look` is called after each `quiet_s` of it, asks that member something, and says whether
        to go on.
        """
        # A member that has no leader ends the stream, rather than fall silent.
        headers = {**HEADERS, "Grpc-Metadata-hasleader": "true"}
        beside, watch = self._own.connection, None
        connection = http.client.HTTPConnection(self.members[self._own.at], timeout=REQUEST_S)
        try:
            connection.connect()
            connection.sock = _Patient(fileno=connection.sock.detach())
            connection.sock.goes_on = lambda: look() and self._own.connection is beside
            connection.sock.settimeout(REQUEST_S)
            connection.request("POST", "/v3/watch", json.dumps(request), headers)
            connection.sock.settimeout(quiet_s)
            watch = Watch(connection)
            yield watch
        except (OSError, http.client.HTTPException, ValueError) as error:
            if watch is not None:
                raise LostError(error, sent=True) from error
            raise UnreachableError(f"etcd at {self._leave()} tells no changes ({error})") from error
        finally:
            connection.close()


class _Patient(socket.socket):
    """Its time for receiving begins anew while `goes_on` says so, for up to SILENCE_S."""

    goes_on: Callable[[], bool]

    def recv_into(self, *arguments: Any, **more: Any) -> int:
        end = time.monotonic() + SILENCE_S
        while True:
            try:
                return super().recv_into(*arguments, **more)
            except TimeoutError:
                if not left(end) or not self.goes_on():
                    raise


class Watch:
    """What a member tells as it happens, until `end` is called from another thread."""

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self._socket = connection.sock
        self._response = connection.getresponse()

    def end(self) -> None:
        """The iteration ends, whatever it waits for."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        while line := self._response.readline():
            told = json.loads(line)
            if "result" not in told:
                raise ValueError(told)
            yield told["result"]
