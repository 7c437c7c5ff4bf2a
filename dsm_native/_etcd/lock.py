"""Locks that all machines share. A lock is an etcd key attached to its holder's lease.

One machine cannot see whether a process on another is alive, so a lock expires when its holder is
killed, stopped or disconnected for longer than the lease. The holder may not notice, so its
writes are conditional on the lock (fences.py).

A waiter watches the key in etcd. It does not use the host's cluster, which may belong to a release
with another segment layout.
"""

from __future__ import annotations

import math
import os
import socket
import threading
from typing import TYPE_CHECKING, Any

from dsm_native._base.log import warn
from dsm_native._etcd.fences import Hold
from dsm_native._etcd.gateway import REQUEST_S, GoneError, LostError, seconds_left
from dsm_native._etcd.keyspace import encode_key, encode_value, to_base64
from dsm_native._native import steady_time as time
from dsm_native._native.parsing import Duration, parse_seconds
from dsm_native._native.tasks.completion import Taken
from dsm_native._store.regions.key_lock import limit_of
from dsm_native.exceptions import (
    LockTimeoutError,
    NotOwnerError,
    OutcomeUnknownError,
    StoreFullError,
    UnreachableError,
    UsageError,
    VersionConflictError,
)

if TYPE_CHECKING:
    from dsm_native._etcd.region import EtcdRegion

LEASE_S = 10
ATTEMPT_S = 3 * REQUEST_S  # so that one attempt outlasts an election, even with a timeout of 0
RECHECK_S = 5.0  # a waiter asks etcd this often, in case it has missed the release
POLL_S = 0.25  # the same without a watch; also how soon a waiter notices a closed application
WATCH_S_MIN = 0.01  # a shorter wait is over before a watch has started


class EtcdLock(Taken):
    """A lock for all machines, with the interface of `threading.Lock`. Created by `lock(key)`.

    The lock belongs to a thread. It excludes only other users of the same lock. A background thread
    renews its lease. Another process can acquire it seven to ten seconds after the holder's process
    exits, is stopped or is disconnected. The holder's writes to the application then raise
    `NotOwnerError`.

    Attributes:
        reentrant: Whether the holder may acquire the lock again through this handle.
    """

    def __init__(self, region: EtcdRegion, key: Any, reentrant: bool = False) -> None:
        self._region, self._key, self.reentrant = region, key, reentrant
        self._etcd_key = encode_key(region._application._locks._prefix, self._address)

    @property
    def _held(self) -> dict[str, Hold]:
        """The locks of this thread, through any handle, by etcd key."""
        return self._region._application._fences.get().holds

    @property
    def _address(self) -> tuple[str, Any]:
        return self._region.name, self._key

    @property
    def fence(self) -> int:
        """A fencing token, which grows from one holder to the next."""
        return self._ownership().revision

    def _ownership(self) -> Hold:
        held = self._held.get(self._etcd_key)
        if held is None:
            raise NotOwnerError(f"{self!r} is not held by this thread; acquire it first")
        return held

    def _condition(self) -> dict[str, Any]:
        """Return the etcd condition that this thread still holds the lock."""
        revision = str(self._ownership().revision)
        return {
            "key": self._etcd_key,
            "target": "CREATE",
            "result": "EQUAL",
            "create_revision": revision,
        }

    def acquire(self, blocking: bool = True, timeout: Duration = -1) -> bool:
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

    def _take(self, deadline: float) -> bool:
        if self._etcd_key in self._held:
            if self.reentrant:
                hold = self._ownership()
                self._held[self._etcd_key] = hold._replace(depth=hold.depth + 1)
                return True
            raise UsageError(
                f"cannot acquire {self!r}: this thread already holds it, and it is not reentrant"
            )
        application = self._region._application
        request_deadline = deadline + ATTEMPT_S
        while True:
            lease, revision, acquired = "", 0, False
            try:
                lease = application._leases.grant(LEASE_S, self._request_timeout(request_deadline))
                revision = self._attempt(lease, request_deadline)
                if revision > 0:
                    application._leases.keep_alive(lease, LEASE_S)
                    self._held[self._etcd_key] = Hold(lease, revision, 1, repr(self))
                    acquired = True
                    return True
            except GoneError:  # the lease expired while this process was stopped
                continue
            except UnreachableError as error:
                if deadline == math.inf:
                    raise
                message = "acquire() of %r returns False, although it may be free: %s"
                warn(message, self, error, once="lock without a reply")
                return False
            finally:
                if lease and not acquired:  # this also releases the lock if the put was applied
                    application._leases.drop(lease, self._request_timeout(request_deadline))
            if time.monotonic() >= deadline:
                return False
            self._wait_for_release(-revision, min(seconds_left(deadline), RECHECK_S))

    def _request_timeout(self, request_deadline: float) -> float | None:
        return None if request_deadline == math.inf else seconds_left(request_deadline)

    def _attempt(self, lease: str, request_deadline: float) -> int:
        """Try to create the lock's key. Return its revision, negated if it has another holder."""
        locks = self._region._application._locks
        holder = f"{socket.gethostname()}, pid {os.getpid()}, thread {threading.get_native_id()}"
        value = to_base64(encode_value(self._key, holder, False))
        put = {"request_put": {"key": self._etcd_key, "value": value, "lease": lease}}
        try:
            return locks._change(
                self._address, put, 0, None, self._request_timeout(request_deadline)
            )
        except VersionConflictError as error:
            return -error.version
        except StoreFullError:  # the caller revokes the lease, which undoes the put
            raise
        except OutcomeUnknownError:  # without a receipt, the key's lease identifies its holder
            pair = locks._find(self._address, self._request_timeout(request_deadline))
            if pair is None and seconds_left(request_deadline):
                return self._attempt(lease, request_deadline)
            if pair is None:
                return 0
            version = int(pair["mod_revision"])
            return version if pair.get("lease") == lease else -version

    def _wait_for_release(self, version: int, seconds: float) -> None:
        """Wait at most `seconds` until the holder's key, which has this version, is gone."""
        deadline = time.monotonic() + seconds
        if seconds < WATCH_S_MIN or not self._watch_release(version, deadline):
            is_closed = self._region._application._gateway.closed
            time.sleep(0 if is_closed else min(seconds_left(deadline), POLL_S))

    def _watch_release(self, version: int, deadline: float) -> bool:
        """Return True once the key is gone, or False if the time is over or the watch fails."""
        application = self._region._application
        gateway, seconds = application._gateway, seconds_left(deadline)
        slice_s = max(seconds / (seconds // POLL_S + 1), WATCH_S_MIN)
        request = {"create_request": {"key": self._etcd_key, "filters": ["NOPUT"]}}

        def keeps_waiting() -> bool:
            return seconds_left(deadline) > slice_s / 2 and not gateway.closed

        try:
            with gateway.watch(request, slice_s, keeps_waiting) as watch:
                # The watch starts first. etcd serves one from an earlier revision after a delay.
                messages = iter(watch)
                if next(messages, {"canceled": True}).get("canceled"):
                    return False
                pair = application._locks._find(self._address, seconds_left(deadline), True)
                if pair is None or int(pair["mod_revision"]) != version:
                    return True
                return bool(next(messages, {}).get("events"))
        except (LostError, UnreachableError):  # the next attempt reports a lasting failure
            return False

    async def acquire_async(self, timeout: Duration | None = None) -> bool:
        """Raise UsageError, because the lock belongs to a thread, which all coroutines share."""
        raise UsageError(
            f"cannot acquire {self!r} in a coroutine: the lock belongs to a thread; acquire it in "
            f"a function, and run that with asyncio.to_thread()"
        )

    def release(self) -> None:
        """Release the lock and wake its waiters.

        Raises:
            NotOwnerError: If this thread does not hold the lock, or its lease has expired.
        """
        hold = self._ownership()
        if hold.depth > 1:
            self._held[self._etcd_key] = hold._replace(depth=hold.depth - 1)
            return
        del self._held[self._etcd_key]
        try:
            self._region._application._leases.revoke(hold.lease)
        except NotOwnerError as error:
            raise NotOwnerError(
                f"cannot release {self!r}: the lock was lost, because {error}"
            ) from None

    def locked(self) -> bool:
        """Return whether any thread on any machine holds the lock."""
        return self._address in self._region._application._locks

    def acquire_within(self, timeout: Duration) -> None:
        """Acquire the lock, or raise an error that names its holder.

        Args:
            timeout: Seconds to wait.

        Raises:
            LockTimeoutError: If the lock did not become free in time.
        """
        timeout = parse_seconds("timeout", timeout)
        if not self.acquire(timeout=timeout):
            holder = self._region._application._locks.get(self._address, "no process now")
            raise LockTimeoutError(
                f"cannot acquire {self!r} within {timeout} s: it is held by {holder}"
            )

    def __repr__(self) -> str:
        named = self._region is self._region._application._locks
        where = "" if named else f" of region {self._region.name!r}"
        return f"<EtcdLock {self._key!r}{where}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return EtcdLock, (self._region, self._key, self.reentrant)


class LockHold:
    """The calling thread's hold of a lock, which another thread can pass as `while_held`."""

    def __init__(self, lock: EtcdLock) -> None:
        self._lock, self._etcd_key, self.fence = lock, lock._etcd_key, lock.fence
        self._comparison = lock._condition()

    def _condition(self) -> dict[str, Any]:
        return self._comparison

    def __repr__(self) -> str:
        return repr(self._lock)
