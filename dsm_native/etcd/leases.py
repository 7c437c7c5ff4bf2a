"""The leases of locks. etcd deletes a lease's keys unless the lease is renewed in time.

One thread per process renews them, and exits when there are none. A forked child does not renew
its parent's leases.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
from typing import TYPE_CHECKING

from dsm_native._base.validation import check_seconds
from dsm_native.etcd.gateway import REQUEST_S, GoneError, left
from dsm_native.exceptions import DSMError, NotOwnerError, UnreachableError

if TYPE_CHECKING:
    from dsm_native.etcd.gateway import Gateway

RENEWALS = 3  # within a lease's time


class Leases:
    """Those of one process in one etcd."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._lock = threading.Lock()
        self._begin()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._kept: dict[str, int] = {}
        self._woken = threading.Event()
        self._thread: threading.Thread | None = None

    def grant(self, ttl: float, timeout: float | None = None) -> str:
        """A new one, for so many seconds; its number. One that nobody uses ends by itself."""
        seconds = math.ceil(min(check_seconds("ttl", ttl), 1e18))  # etcd names its limit
        answer = self._gateway.read("/v3/lease/grant", {"TTL": str(seconds)}, timeout)
        return str(answer["ID"])

    def keep(self, lease: str, ttl: float) -> None:
        """It is kept alive from now on, until it is revoked or this process ends."""
        with self._lock:
            if self._pid != os.getpid():
                self._begin()
            self._kept[lease] = math.ceil(ttl)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="dsm leases", daemon=True)
                self._thread.start()
            self._woken.set()

    def revoke(self, lease: str, timeout: float | None = None) -> None:
        """It ends, and what hangs on it goes. NotOwnerError if it has ended already.

        Where etcd cannot be reached it ends by itself, since nobody keeps it any more.
        """
        with self._lock:
            self._kept.pop(lease, None)
        try:
            self._gateway.change("/v3/lease/revoke", {"ID": lease}, timeout)
        except GoneError:
            raise NotOwnerError(
                "the etcd lease has expired, so another process may hold the lock"
            ) from None
        except DSMError:
            pass

    def drop(self, lease: str, timeout: float | None = None) -> None:
        """As revoke, whether it is there or not."""
        with contextlib.suppress(NotOwnerError):
            self.revoke(lease, timeout)

    def end(self) -> None:
        """At the end, so that others need not wait for what was held here."""
        end = self._gateway.end_of(REQUEST_S)
        for lease in list(self._kept) if self._pid == os.getpid() else ():
            if left(end):
                self.drop(lease, left(end))
        self._kept.clear()

    def _run(self) -> None:
        while True:
            with self._lock:
                kept = dict(self._kept)
                if not kept:
                    self._thread = None
                    return
                self._woken.clear()
            for lease in kept:
                try:
                    self._gateway.read("/v3/lease/keepalive", {"ID": lease}, min(kept.values()) / 3)
                except UnreachableError:
                    self._woken.set()  # after a pause it would be too late
                except DSMError:
                    pass
            self._woken.wait(min(kept.values()) / RENEWALS)
