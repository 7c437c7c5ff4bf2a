"""Locks of addresses for all machines: an object in etcd that hangs on its holder's lease.

No machine can tell whether a process on another one lives. So such a lock is lost by time: when
the holder was killed, but also when it was stopped, or cut off, for longer than the lease. What
must not be changed by one who lost the lock without knowing it is put with `while_held=lock`.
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
    LockTimeoutError,
    NotOwnerError,
    OutcomeUnknownError,
    ReplicaBehindError,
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
    """Made by `lock(key)` of a region in etcd. Interface of `threading.Lock`; the owner is a
    thread.

    It excludes who takes the same lock, on whatever machine, and nothing else. Who holds it keeps
    it alive from a thread of his process; seven to ten seconds after that has ended, was stopped or
    cut off, the next one gets it. Not re-entrant.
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
        """A number that grows from one holder to the next: for storages that compare such."""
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
        """Takes the lock; False if it was not free, or did not become so within `timeout` seconds,
        or if etcd did not answer in that time.

        timeout -1 waits without a bound; UnreachableError if etcd does not answer. All may take two
        seconds longer where etcd is slow.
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
        except OutcomeUnknownError:  # only the lease can tell whose the object is
            found = locks._find(self._address, self._left(last))
            if found is None:
                return self._try(lease, last)
            version = int(found["mod_revision"])
            return version if found.get("lease") == lease else -version

    def _await(self, version: int, seconds: float) -> None:
        application = self._region._application
        near = application.near(application.locks.name, "eventual")
        try:
            near.wait(self._address, newer_than=version, timeout=seconds)
        except WaitTimeoutError:
            pass
        except ReplicaBehindError:  # nobody tells us, so we ask
            time.sleep(min(seconds, 1.0))

    async def acquire_async(self, timeout: float | None = None) -> bool:
        """UsageError: the lock belongs to a thread, and an event loop's tasks share theirs."""
        raise UsageError("await asyncio.to_thread(work), and take the lock in that function")

    def release(self) -> None:
        """Gives the lock up, and wakes who waits. NotOwnerError unless this thread holds it, or if
        it was lost meanwhile."""
        _, lease, _ = self._own()
        del self._held[self._place]
        try:
            self._region._application.leases.revoke(lease)
        except NotOwnerError as error:
            raise NotOwnerError(f"{self!r} was lost: {error}") from None

    def locked(self) -> bool:
        """Whether somebody holds the lock."""
        return self._address in self._region._application.locks

    def acquire_within(self, timeout: float) -> None:
        """acquire(), but LockTimeoutError, which names the holder, instead of False."""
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
