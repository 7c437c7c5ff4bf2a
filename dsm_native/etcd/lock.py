"""Locks that all machines share. A lock is an etcd key attached to its holder's lease.

One machine cannot see whether a process on another is alive, so a lock expires when its holder is
killed, stopped or disconnected for longer than the lease. The holder may not notice. Writes that
depend on the lock should therefore pass `while_held=lock`.
"""

from __future__ import annotations

import math
import os
import socket
import threading
import time
from typing import TYPE_CHECKING, Any

from dsm_native._base.aliases.names import pickled_as
from dsm_native._native.completion import Taken
from dsm_native._native.parsing import parse_seconds
from dsm_native.etcd.gateway import REQUEST_S, GoneError, left
from dsm_native.etcd.keyspace import coded, place_of, value_bytes
from dsm_native.exceptions import (
    LimitError,
    LockTimeoutError,
    NotOwnerError,
    OutcomeUnknownError,
    ReplicaBehindError,
    StoreFullError,
    UnreachableError,
    UsageError,
    VersionConflictError,
    WaitTimeoutError,
)
from dsm_native.regions.key_lock import limit_of

if TYPE_CHECKING:
    from dsm_native.etcd.region import EtcdRegion

LEASE_S = 10
LOOK_S = 5.0  # that a lock was given back is told; in case it was not


@pickled_as("dsm_native.backends.lock")
class EtcdLock(Taken):
    """A lock for all machines, with the interface of `threading.Lock`. Created by `lock(key)`.

    The lock belongs to a thread and is not reentrant. It excludes only other users of the same
    lock. A background thread renews its lease. Another process can acquire it seven to ten seconds
    after the holder's process exits, is stopped or is disconnected.
    """

    def __init__(self, region: EtcdRegion, key: Any) -> None:
        self._region, self._key = region, key
        self._place = place_of(region._application.locks._prefix, self._address)

    @property
    def _held(self) -> dict[str, tuple[int, str, int]]:
        """What this thread holds, through whichever handle: pid, lease, revision by place."""
        return vars(self._region._application.held)

    @property
    def _address(self) -> tuple[str, Any]:
        return self._region.name, self._key

    @property
    def fence(self) -> int:
        """A fencing token, which grows from one holder to the next."""
        return self._own()[2]

    def _own(self) -> tuple[int, str, int]:
        held = self._held.get(self._place)
        if held is None or held[0] != os.getpid():
            raise NotOwnerError(f"{self!r} is not held by this thread")
        return held

    def condition(self) -> dict[str, Any]:
        """For etcd: that this thread still holds it."""
        revision = str(self._own()[2])
        return {
            "key": self._place,
            "target": "CREATE",
            "result": "EQUAL",
            "create_revision": revision,
        }

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock. A slow etcd can delay the call by a few seconds beyond its timeout.

        Args:
            blocking: Whether to wait if the lock is held.
            timeout: Seconds to wait. -1 waits without a limit.

        Returns:
            False if the lock did not become free, or etcd did not reply, in time. Otherwise True.

        Raises:
            UnreachableError: If there is no timeout and etcd does not reply.
        """
        return self._take(time.monotonic() + limit_of(blocking, timeout))

    def _take(self, end: float) -> bool:
        if self._held.get(self._place, (0,))[0] == os.getpid():
            raise UsageError(f"this thread holds {self!r} already")
        application = self._region._application
        last = end + REQUEST_S  # for all requests: one attempt is made in any case
        while True:
            lease, taken, kept = "", 0, False
            try:
                lease = application.leases.grant(LEASE_S, self._left(last))
                taken = self._try(lease, last)
                if taken > 0:
                    application.leases.keep(lease, LEASE_S)
                    self._held[self._place] = os.getpid(), lease, taken
                    kept = True
                    return True
            except GoneError:  # this process was stopped for as long as the lease lasts
                continue
            except UnreachableError:
                if end == math.inf:
                    raise
                return False
            finally:
                if lease and not kept:  # were the lock taken, it would go with its lease
                    application.leases.drop(lease, self._left(last))
            if time.monotonic() >= end:
                return False
            self._await(-taken, min(left(end), LOOK_S))

    def _left(self, last: float) -> float | None:
        return None if last == math.inf else left(last)

    def _try(self, lease: str, last: float) -> int:
        """The revision at which it was taken, or below zero that of its holder."""
        locks = self._region._application.locks
        who = f"{socket.gethostname()}, pid {os.getpid()}, thread {threading.get_native_id()}"
        value = coded(value_bytes(self._key, who, False))
        put = {"request_put": {"key": self._place, "value": value, "lease": lease}}
        try:
            answer = locks._change(self._address, put, 0, None, self._left(last))
            return int(answer["header"]["revision"])
        except VersionConflictError as error:
            return -error.version
        except StoreFullError:  # the caller revokes the lease, which undoes the put
            raise
        except OutcomeUnknownError:  # only the lease can tell whose the object is
            found = locks._find(self._address, self._left(last))
            if found is None:
                return self._try(lease, last)
            version = int(found["mod_revision"])
            return version if found.get("lease") == lease else -version

    def _await(self, version: int, seconds: float) -> None:
        application = self._region._application
        try:
            near = application.near(application.locks.name, "eventual")
            near.wait(self._address, newer_than=version, timeout=seconds)
        except WaitTimeoutError:
            pass
        except (ReplicaBehindError, LimitError):  # without a usable replica, poll etcd
            time.sleep(min(seconds, 1.0))

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """UsageError: the lock belongs to a thread, and an event loop's tasks share theirs."""
        raise UsageError("await asyncio.to_thread(work), and take the lock in that function")

    def release(self) -> None:
        """Release the lock and wake its waiters.

        Raises:
            NotOwnerError: If this thread does not hold the lock, or its lease has expired.
        """
        _, lease, _ = self._own()
        del self._held[self._place]
        try:
            self._region._application.leases.revoke(lease)
        except NotOwnerError as error:
            raise NotOwnerError(f"{self!r} was lost: {error}") from None

    def locked(self) -> bool:
        """Return whether any thread on any machine holds the lock."""
        return self._address in self._region._application.locks

    def acquire_within(self, timeout: float) -> None:
        """Acquire the lock, or raise a LockTimeoutError that names its holder."""
        timeout = parse_seconds("timeout", timeout)
        if not self.acquire(timeout=timeout):
            holder = self._region._application.locks.get(self._address, "nobody any more")
            raise LockTimeoutError(
                f"{self!r} was not granted within {timeout} s; it is held by {holder}"
            )

    def __repr__(self) -> str:
        named = self._region is self._region._application.locks
        where = "" if named else f" of region {self._region.name!r}"
        return f"<EtcdLock {self._key!r}{where}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return EtcdLock, (self._region, self._key)
