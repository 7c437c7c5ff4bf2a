"""The leases of locks and deliveries. etcd deletes a lease's keys unless it is renewed in time.

One thread per process renews them, and exits when there are none. A forked child does not renew
its parent's leases.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from dsm_native._base.validation import check_seconds
from dsm_native._etcd.gateway import REQUEST_S, GoneError, seconds_left
from dsm_native.exceptions import (
    ClosedError,
    DSMError,
    NotOwnerError,
    OutcomeUnknownError,
    UnreachableError,
)

if TYPE_CHECKING:
    from dsm_native._etcd.gateway import Gateway

PROCESS_LEASE_S = 10
RENEWALS = 3  # per TTL


class Leases:
    """The leases that one process holds in one etcd."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._lock = threading.RLock()
        self._ttls: dict[str, int] = {}
        # Every lease that may have keys, also during an `acquire` or a `release`.
        self._granted: set[str] = set()
        self._is_closed = False
        self._wakeup = threading.Event()
        self._thread: threading.Thread | None = None
        self._process_lease = ""
        self._deferred: dict[Callable[[float | None], None], None] = {}

    def get_process_lease(self) -> str:
        """Return the lease that ends with this process. After `drop`, it is a new one."""
        if self._process_lease not in self._ttls:
            lease = self.grant(PROCESS_LEASE_S)
            with self._lock:
                if self._process_lease not in self._ttls:  # or another thread was faster
                    self.keep_alive(lease, PROCESS_LEASE_S)
                    self._process_lease = lease
        return self._process_lease

    def defer(self, cleanup: Callable[[float | None], None]) -> None:
        """Call `cleanup(timeout)` after each renewal until it succeeds. Safe in a finalizer."""
        self._deferred[cleanup] = None

    def run_deferred(self, timeout: float | None = None, deadline: float = math.inf) -> None:
        """Call the deferred functions now. Threads that race may each call the same one."""
        for cleanup in self._deferred.copy():
            if seconds_left(deadline):
                cleanup(timeout)
                self._deferred.pop(cleanup, None)

    def grant(self, ttl: float, timeout: float | None = None) -> str:
        """Create a lease of `ttl` seconds and return its ID. An unused lease expires by itself."""
        seconds = math.ceil(min(check_seconds("ttl", ttl), 1e18))  # etcd reports its own limit
        self._check_open()
        lease = str(self._gateway.read("/v3/lease/grant", {"TTL": str(seconds)}, timeout)["ID"])
        with self._lock:
            self._check_open()  # the lease then never gets a key
            self._granted.add(lease)
        return lease

    def _check_open(self) -> None:
        if self._is_closed:
            self._gateway.check_open()
            raise ClosedError(
                "cannot acquire a lock or a queue item in etcd: the application is being closed; "
                "call dsm.open again and use the new application"
            )

    def keep_alive(self, lease: str, ttl: float) -> None:
        """Renew a lease until it is revoked or this process exits."""
        with self._lock:
            self._check_open()
            self._ttls[lease] = math.ceil(ttl)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="dsm leases", daemon=True)
                self._thread.start()
            self._wakeup.set()

    def revoke(self, lease: str, timeout: float | None = None) -> None:
        """End a lease, which deletes its keys.

        If etcd is unreachable, the lease expires by itself, because it is no longer renewed.

        Raises:
            NotOwnerError: If the lease has already expired.
        """
        with self._lock:
            self._ttls.pop(lease, None)
        deadline = self._gateway.deadline_after(timeout)
        try:
            self._gateway.change("/v3/lease/revoke", {"ID": lease}, timeout)
        except GoneError:
            if not self._is_closed:
                raise NotOwnerError(
                    "the etcd lease has expired, so another process may hold the lock"
                ) from None
        except OutcomeUnknownError:
            with contextlib.suppress(DSMError):  # the lease is gone if the first request arrived
                self._gateway.read("/v3/lease/revoke", {"ID": lease}, seconds_left(deadline))
        except DSMError:
            pass
        finally:
            self._granted.discard(lease)

    def drop(self, lease: str, timeout: float | None = None) -> None:
        """Revoke a lease, unless it has already expired."""
        with contextlib.suppress(NotOwnerError):
            self.revoke(lease, timeout)

    def close(self) -> None:
        """Refuse new leases and revoke all others, including those of calls in progress."""
        with self._lock:
            self._is_closed = True
            leases = [*self._ttls, *self._granted.copy().difference(self._ttls)]
        self._drop_all(leases)

    def revoke_held(self) -> None:
        """Revoke the leases that are being renewed. Later exit handlers can still get new ones."""
        self._drop_all(list(self._ttls))

    def _drop_all(self, leases: list[str]) -> None:
        deadline = self._gateway.deadline_after(REQUEST_S)
        for lease in leases:
            if seconds_left(deadline):
                self.drop(lease, seconds_left(deadline))
        self._ttls.clear()

    def _run(self) -> None:
        while True:
            with self._lock:
                ttls = dict(self._ttls)
                if not ttls:
                    self._thread = None
                    return
                self._wakeup.clear()
            for lease in ttls:
                try:
                    self._gateway.read("/v3/lease/keepalive", {"ID": lease}, min(ttls.values()) / 3)
                except UnreachableError:
                    self._wakeup.set()  # retry at once, before the lease expires
                except DSMError:
                    pass
            with contextlib.suppress(DSMError):
                self.run_deferred(0, self._gateway.deadline_after(REQUEST_S))
            self._wakeup.wait(min(ttls.values()) / RENEWALS)
