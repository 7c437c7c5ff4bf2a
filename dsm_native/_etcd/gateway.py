"""Requests to the JSON gateway of an etcd cluster's members.

- Every request has a deadline, and each of its steps is limited to REQUEST_S. A member that hangs
  or has lost its leader would otherwise answer after seven seconds or never.
- A read is repeated at the next member until its deadline.
- A write is repeated only if it was certainly not applied. A lost reply raises OutcomeUnknownError,
  because a second attempt could overwrite a newer value. receipts.py finds out the outcome.

Each thread has its own connection. A forked child opens new ones.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import select
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, cast

from dsm_native._base.entropy import chance
from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import check_lock_timeout
from dsm_native._etcd.access import Access, AccessDeniedError, PatientSocket
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    LimitError,
    OutcomeUnknownError,
    StoreFullError,
    UnreachableError,
)

REQUEST_S = 2.0  # about as long as an election takes
PAUSE_S = 0.05
SILENCE_S = 60.0  # a watch reconnects after this, because its connection alone may be lost
# With "hasleader", a member without a leader rejects a request or ends a stream at once.
HEADERS = {"Content-Type": "application/json", "Grpc-Metadata-hasleader": "true"}
_encode_json = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
UNCHANGED = "Nothing was changed"
# gRPC status codes.
INVALID, NOT_FOUND, DENIED, EXHAUSTED, PRECONDITION, OUT_OF_RANGE = 3, 5, 7, 8, 9, 11
# These errors precede any change, and another member or a later attempt may succeed. They are
# matched by text, because other errors with the same codes leave the outcome open.
NOT_SERVED = (
    "not supported for learner",
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: not capable",
    "too many requests",
    "raft proposal dropped",
)
STALE_TOKEN = (
    "invalid auth token",
    "user name is empty",
    "revision of auth store is old",
    "revision in header is old",
)
GATEWAY_REMEDY = (
    "this server does not offer etcd's JSON gateway; check that the address is a client URL of "
    "etcd 3.4 or later, and set `enable-grpc-gateway: true` in its configuration file"
)
FULL_REMEDY = "compact and defragment etcd, then run `etcdctl alarm disarm`"


class CompactedError(DSMError):
    """etcd does not have the requested revision."""


class LostError(Exception):
    """A member did not serve a request.

    Attributes:
        sent: The request may have been applied.
        denied: The cause is a certificate, so this member will not serve a retry either.
    """

    def __init__(self, reason: object, sent: bool, denied: bool = False) -> None:
        super().__init__(reason)
        self.sent, self.denied = sent, denied


class GoneError(DSMError):
    """The lease has expired or was revoked."""


class LeaseExistsError(LimitError):
    """A lease with the requested id has already been granted."""


class AuthenticationOffError(LimitError):
    """etcd issues no token, because its authentication is not enabled."""


class QuotaExceededError(OutcomeUnknownError, StoreFullError):
    """etcd's database is full. etcd applies the writes that cross its quota and then fails them."""

    def __new__(cls, *args: object) -> QuotaExceededError:
        # Instances have the layout of OSError. tblib, which Dask installs, calls this directly.
        return OSError.__new__(cls, *args)


class UnansweredError(UnreachableError, OutcomeUnknownError):
    """A write without a condition timed out after a lost reply, and was not applied.

    Callers of such a write expect OutcomeUnknownError for a lost reply.
    """

    outcome = "unchanged"


class StaleTokenError(AccessDeniedError):
    """The request had no valid token."""


def seconds_left(deadline: float) -> float:
    """Return the seconds until a monotonic deadline, or 0 if it has passed."""
    return max(0.0, deadline - time.monotonic())


class _ThreadState(threading.local):
    """The connection of one thread."""

    member_index = 0  # index of the connected member
    connection: http.client.HTTPConnection | None = None
    step_deadline = 0.0  # the socket does not time out before this


def _is_dropped(connection: http.client.HTTPConnection) -> bool:
    """Return whether the member has closed an idle connection, which makes it readable."""
    poll = select.poll()  # select() takes descriptors below 1024 only
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))


class Gateway:
    """A client for the members of one etcd cluster, each given as "host:port"."""

    def __init__(
        self, members: tuple[str, ...], timeout_s: float, access: Access | None = None
    ) -> None:
        self.members, self.timeout_s = members, timeout_s
        self.closed = False
        self.date: tuple[str, float] | None = None  # the latest Date header, and when it arrived
        self._access = access or Access()
        self._token: str | None = None  # empty if etcd has authentication turned off
        self._member_index = chance.randrange(len(members))
        self._states = PerProcess(_ThreadState)

    @property
    def _local(self) -> _ThreadState:
        return self._states.get()

    @property
    def connection(self) -> object:
        """The calling thread's connection. While it is the same, its member has not restarted."""
        return self._local.connection

    def deadline_after(self, timeout: Duration | None) -> float:
        """Return the deadline of a call that starts now."""
        timeout_s = self.timeout_s if timeout is None else check_lock_timeout(timeout, "timeout")
        return time.monotonic() + timeout_s

    def check_open(self) -> None:
        """Raise ClosedError if the application was closed."""
        if self.closed:
            raise ClosedError(
                f"cannot use etcd at {', '.join(self.members)}: the application is closed; "
                f"call dsm.open again and get the region from the new application"
            )

    def read(self, path: str, body: Any, timeout: Duration | None = None) -> dict[str, Any]:
        """Send a request that is safe to repeat, and return the first reply.

        Raises:
            UnreachableError: If no member replies in time.
        """
        return self._request(path, body, timeout, repeatable=True)

    def change(self, path: str, body: Any, timeout: Duration | None = None) -> dict[str, Any]:
        """Send a request that must be applied at most once, and return the reply.

        Raises:
            UnreachableError: If no member accepted the request.
            OutcomeUnknownError: If a member may have applied it.
        """
        return self._request(path, body, timeout, repeatable=False)

    def _request(
        self, path: str, body: Any, timeout: Duration | None, repeatable: bool
    ) -> dict[str, Any]:
        timeout_s = self.timeout_s if timeout is None else check_lock_timeout(timeout, "timeout")
        deadline = time.monotonic() + (timeout_s or REQUEST_S)  # timeout=0 tries each member once
        text = _encode_json(body).encode()
        causes: dict[str, None] = {}
        denied: set[int] = set()
        failures, unanswered = 0, None
        while True:
            self.check_open()
            try:
                return self._send_with_token(path, text, deadline)
            except StoreFullError as error:
                if repeatable:
                    raise StoreFullError(f"{error}. {UNCHANGED}; {FULL_REMEDY}") from None
                raise QuotaExceededError(
                    f"{error}. The change may have been made, so read the key to find out; "
                    f"{FULL_REMEDY}"
                ) from None
            except LostError as error:
                if error.sent and not repeatable:
                    raise OutcomeUnknownError(
                        f"etcd did not confirm the write ({error}): the change may have been made, "
                        f"or may still be. Read the key to find out"
                    ) from error
                failures += 1
                unanswered = error if error.sent else unanswered
                if len(causes) < 2 * len(self.members):
                    causes[str(error)] = None
                if error.denied:
                    denied.add(self._local.member_index)
                if len(denied) == len(self.members):
                    raise AccessDeniedError(
                        f"cannot connect to etcd ({'; '.join(causes)}). {UNCHANGED}; check the "
                        f"options tls, cacert, cert and key of the URL"
                    ) from error
                tried_all = failures % len(self.members) == 0
                if tried_all and timeout_s:
                    time.sleep(min(PAUSE_S, seconds_left(deadline)))
                if not seconds_left(deadline) or (tried_all and not timeout_s):
                    raise UnreachableError(
                        f"no member of etcd at {', '.join(self.members)} served the request within "
                        f"{timeout_s:.3g} s ({'; '.join(causes)}). {UNCHANGED}"
                    ) from (unanswered or error)

    def _send_with_token(self, path: str, text: bytes, deadline: float) -> dict[str, Any]:
        """Send a request to one member, and log in first if the token is missing or stale."""
        if not self._access.user:
            return self._exchange(path, text, deadline, None)
        if self._token is not None:
            # Without a token, any denial may mean that authentication was turned on since.
            with contextlib.suppress(StaleTokenError if self._token else AccessDeniedError):
                return self._exchange(path, text, deadline, self._token)
        self._token = self._log_in(deadline)
        try:
            return self._exchange(path, text, deadline, self._token)
        except StaleTokenError as error:  # users or roles have just changed again
            raise LostError(
                f"{self._disconnect()}: the new token was rejected", sent=False
            ) from error

    def _log_in(self, deadline: float) -> str:
        body = json.dumps({"name": self._access.user, "password": self._access.read_password()})
        try:
            return str(
                self._exchange("/v3/auth/authenticate", body.encode(), deadline, None)["token"]
            )
        except LostError as error:
            error.sent = False  # the caller's own request was not sent
            raise
        except AuthenticationOffError:
            return ""

    def _connect(self, member: str, seconds: float) -> http.client.HTTPConnection:
        if not self._access.tls:
            connection = http.client.HTTPConnection(member, timeout=seconds)
            connection.connect()
            connection.sock = PatientSocket(fileno=connection.sock.detach())
            connection.sock.settimeout(seconds)
            return connection
        context = self._access.load_context()
        connection = http.client.HTTPSConnection(member, timeout=seconds, context=context)
        try:
            # TLS 1.3 rejects a client certificate after the handshake. Find that out with a
            # harmless request, so that it does not leave the outcome of a write open.
            connection.connect()
            with contextlib.suppress(ConnectionError, ssl.SSLEOFError):  # the alert says why
                connection.request("GET", "/version")
            connection.getresponse().read()
            if connection.sock is None:
                raise ConnectionError("the server does not keep connections open")
        except BaseException:
            connection.close()
            raise
        return connection

    def _get_connection(self, deadline: float) -> http.client.HTTPConnection:
        local = self._local
        connection = local.connection
        if connection is not None and connection.sock is not None:
            if not _is_dropped(connection):
                self._limit_step(connection.sock, deadline)
                return connection
            connection.close()
        local.connection = None
        local.member_index = self._member_index
        local.connection = connection = self._connect(
            self.members[local.member_index], self._start_step(deadline)
        )
        self._limit_step(connection.sock, deadline)
        return connection

    def _start_step(self, deadline: float) -> float:
        """Return the seconds that the next step may take."""
        seconds = max(0.001, min(REQUEST_S, seconds_left(deadline)))
        self._local.step_deadline = time.monotonic() + seconds
        return seconds

    def _limit_step(self, sock: socket.socket, deadline: float) -> None:
        if (seconds := self._start_step(deadline)) != sock.gettimeout():  # saves a system call
            sock.settimeout(seconds)

    def _receive(
        self, connection: http.client.HTTPConnection, deadline: float
    ) -> tuple[http.client.HTTPResponse, bytes]:
        sock = cast("PatientSocket", connection.sock)
        sock.before_read = lambda: self._limit_step(sock, deadline)
        try:
            with connection.getresponse() as response:
                return response, response.read()
        finally:
            sock.before_read = None

    def _exchange(
        self, path: str, text: bytes, deadline: float, token: str | None
    ) -> dict[str, Any]:
        sent, local = False, self._local
        try:
            connection = self._get_connection(deadline)
            # A signal handler or finalizer must not find the connection, or it would get the reply.
            index, local.connection, is_reusable = local.member_index, None, False
            try:
                connection.request("POST", path, text, _headers(token))
                sent = True  # a partial request has no effect
                response, body = self._receive(connection, deadline)
                is_reusable = True
            finally:
                if not is_reusable:
                    connection.close()
                if local.connection is not None:  # such a caller has opened its own
                    self.close_connection()
                local.member_index, local.connection = index, connection
            if response.status == 200:
                reply: dict[str, Any] = json.loads(body)
                if type(reply) is not dict:
                    raise ValueError("the reply is not from etcd")
                if date := response.getheader("Date"):
                    self.date = date, time.monotonic()
        except AccessDeniedError:
            raise
        except (OSError, http.client.HTTPException, ValueError, RecursionError) as error:
            member = self._disconnect()
            early = time.monotonic() < self._local.step_deadline
            if early and isinstance(error, TimeoutError) and error.errno is None:
                raise  # a signal handler raised it
            denied = not sent and type(error) in (ssl.SSLError, ssl.SSLCertVerificationError)
            raise LostError(f"{member}: {str(error) or repr(error)}", sent, denied) from error
        except BaseException:  # after Ctrl-C, the next request would receive this reply
            self._disconnect()
            raise
        if response.status != 200:
            self._raise_error_reply(response.status, body)
        return reply

    def close_connection(self) -> None:
        """Close the calling thread's connection."""
        local = self._local
        if local.connection is not None:
            local.connection.close()
            local.connection = None

    def _disconnect(self) -> str:
        """Close the thread's connection, move new connections on, and return the member's name."""
        local = self._local
        self.close_connection()
        if self._member_index == local.member_index:
            self._member_index = (local.member_index + 1) % len(self.members)
        return self.members[local.member_index]

    def _raise_error_reply(self, status: int, body: bytes) -> NoReturn:
        """Raise the exception for an error reply."""
        try:
            reply = json.loads(body)
            if isinstance(reply.get("error"), dict):  # the reply of a stream
                reply = reply["error"]
            code = reply.get("code", reply.get("grpc_code"))
            text = str(reply.get("message") or reply["error"])  # newer gateways omit "error"
        except (ValueError, AttributeError, KeyError, RecursionError):
            code, text = None, body[:200].decode(errors="replace").strip()
        if code is None:  # from a proxy, from etcd's HTTP layer or from another kind of server
            has_common_name = "CommonName" in text
            if has_common_name:
                text += " (with authentication, use a client certificate without a common name)"
            if status == http.HTTPStatus.NOT_FOUND:
                text += f" ({GATEWAY_REMEDY})"
            raise LostError(
                f"{self._disconnect()}: HTTP {status} {text}", status >= 500, has_common_name
            )
        if any(cause in text for cause in NOT_SERVED):
            raise LostError(f"{self._disconnect()}: {text}", sent=False)
        refusal = f"etcd rejected the request: {text}"
        if any(cause in text for cause in STALE_TOKEN) or (
            code == DENIED and not self._access.user
        ):
            raise StaleTokenError(f"{refusal}. {UNCHANGED}; open etcd://USER@host/name")
        if code == DENIED or "authentication failed" in text:
            raise AccessDeniedError(
                f"{refusal}. {UNCHANGED}; check the password of user {self._access.user!r}, and "
                f"that it may read and write the application's prefix and the key dsm_native.id"
            )
        if code == OUT_OF_RANGE and "revision" in text:
            raise CompactedError(text)
        if code == NOT_FOUND and "lease" in text:
            raise GoneError(text)
        if "lease already exists" in text:
            raise LeaseExistsError(f"{refusal}. {UNCHANGED}")
        if "authentication is not enabled" in text:
            raise AuthenticationOffError(f"{refusal}. {UNCHANGED}")
        if code == EXHAUSTED and "space" in text:
            raise StoreFullError(
                f"etcd's database is full ({text}); compact and defragment it, or raise "
                "--quota-backend-bytes, and then run `etcdctl alarm disarm`"
            )
        if "request is too large" in text:
            refusal += " (the default limit is 1.5 MiB)"
        too_large = code == EXHAUSTED and "received message larger" in text
        if too_large or code in (INVALID, PRECONDITION, OUT_OF_RANGE):
            raise LimitError(f"{refusal}. {UNCHANGED}")
        raise LostError(f"{self._disconnect()}: {text}", sent=code != NOT_FOUND)

    @contextlib.contextmanager
    def watch(self, request: Any, quiet_s: float, probe: Callable[[], bool]) -> Iterator[Watch]:
        """Open a stream of changes on a new connection to the member that last served this thread.

        Silence alone does not break the stream, because a member collects all missed changes before
        it sends any.

        Args:
            request: The watch request.
            quiet_s: Seconds of silence between calls of `probe`.
            probe: Sends the member a request, and returns whether to continue.

        Raises:
            UnreachableError: If the member does not start the stream.
            LostError: If the stream breaks.
        """
        control_connection, watch, opened_at = self._local.connection, None, time.monotonic()

        def keep_waiting() -> bool:
            silence = time.monotonic() - (watch.received_at if watch else opened_at)
            return silence < SILENCE_S and probe() and self._local.connection is control_connection

        try:
            member = self.members[self._local.member_index]
            with contextlib.closing(self._connect(member, REQUEST_S)) as connection:
                cast("PatientSocket", connection.sock).keep_waiting = keep_waiting
                connection.sock.settimeout(REQUEST_S)
                connection.request("POST", "/v3/watch", json.dumps(request), _headers(self._token))
                connection.sock.settimeout(quiet_s)
                watch = Watch(connection)
                yield watch
        except DSMError:
            raise
        except (OSError, http.client.HTTPException, ValueError) as error:
            if watch is not None:
                raise LostError(error, sent=True) from error
            raise UnreachableError(f"cannot watch etcd at {self._disconnect()}: {error}") from error


def _headers(token: str | None) -> dict[str, str]:
    return {**HEADERS, "Authorization": token} if token else HEADERS


class Watch:
    """The messages of a watch stream, until another thread calls `close`."""

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self._socket = connection.sock
        self._response = connection.getresponse()
        self.received_at = time.monotonic()

    def close(self) -> None:
        """Stop the iteration, even if it is blocked."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # leaves the TLS state alone

    def __iter__(self) -> Iterator[dict[str, Any]]:
        while line := self._response.readline():
            message = json.loads(line)
            if "result" not in message:
                raise ValueError(message)
            yield message["result"]
            self.received_at = time.monotonic()
