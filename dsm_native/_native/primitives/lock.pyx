# Locks and semaphores. An uncontended acquire or release is one call of the core, with the GIL
# held. Callers that are willing to wait take turns (turns.pyx).
cimport cython
from dsm_native._native.core cimport (
    cbool, dsm_call, dsm_call_make, DSM_OK, dsm_os_monotonic_ns, dsm_os_process_state, dsm_status,
    uint32_t, uint64_t,
)
from dsm_native._native.faults cimport raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.primitives.sync cimport (
    Attempt, DSM_SYNC_EVERYONE, DSM_SYNC_LOCK, DSM_SYNC_PERMITS_MAX, DSM_SYNC_SEMAPHORE,
    DSM_SYNC_SEMAPHORE_HEAP_BYTES, SyncCore, attempt_at, core_ready, dsm_sync, dsm_sync_holder,
    dsm_sync_lock_depth, dsm_sync_lock_depth_set, dsm_sync_lock_holder, dsm_sync_lock_is_owned,
    dsm_sync_lock_release, dsm_sync_lock_spin, dsm_sync_lock_try, dsm_sync_party_self,
    dsm_sync_prepare, dsm_sync_semaphore_release, dsm_sync_semaphore_try, dsm_sync_semaphore_value,
    dsm_sync_wake, seconds_of,
)
from dsm_native._native.primitives.turns cimport Turn, dsm_turn_claimed, dsm_turn_of_record
from dsm_native._native.stalls cimport allow_stalls
from libc.math cimport INFINITY

import threading

from dsm_native._native.parsing import parse_count
from dsm_native._native.stalls import StalledError
from dsm_native.exceptions import ForkedError, NotOwnerError, UsageError

include "../durations.pxi"
include "../greenlets.pxi"
include "../start_call.pxi"
include "../thread_identity.pxi"

cdef extern from "sync/sync_semaphore.h" nogil:
    dsm_status dsm_sync_semaphore_borrow(dsm_call *call, const dsm_sync *sync,
                                         uint32_t *left) noexcept
    dsm_status dsm_sync_semaphore_return(dsm_call *call, const dsm_sync *sync) noexcept

cdef object NO_TIMEOUT = -1


cdef enum:
    SPINS = 4  # lost races after which a waiter goes to sleep


cdef inline uint32_t thread_self() except? 0:
    # Threads and greenlets are at least 64 bytes apart, and less than 2**38.
    return <uint32_t>(thread_ident() >> 6)


@cython.final
cdef class ObjectTurn(Turn):
    """A waiter's turn at a lock or semaphore."""

    cdef SyncCore core

    def __init__(self, SyncCore core not None):
        handle_ready(core.handle)
        self.core = core
        self.begin(core.handle, dsm_turn_of_record(core.sync.record), 0)

    cdef void wake_others(self, bint acquired) noexcept:
        if not acquired or self.core.sync.kind == DSM_SYNC_SEMAPHORE:
            dsm_sync_wake(&self.core.sync, 0, DSM_SYNC_EVERYONE)


cdef class Acquirable(SyncCore):
    """The base class of locks and semaphores, with their waits."""

    cdef bint is_available(self) except -1:
        raise NotImplementedError

    cdef int undo(self, Attempt *what) except -1:
        # Releases what that attempt has acquired.
        raise NotImplementedError

    @cython.final
    cdef inline bint try_in_turn(self, Attempt *what, Turn turn) except -1:
        # Makes one attempt, unless an older waiter has a claim. `turn` is None before the wait.
        core_ready(self)
        if turn is None:
            return (not dsm_turn_claimed(dsm_turn_of_record(self.sync.record), 0)
                    and self.try_once(what))
        return turn.allows(self.is_available()) and self.try_once(what)

    cdef bint wait_in_turn(self, Attempt *what, double seconds) except -1:
        # Like `retry_until`. When the time is up, a last attempt ignores the other waiters.
        cdef Turn turn = ObjectTurn(self)
        cdef bint acquired = False
        cdef double limit = INFINITY if seconds < 0 else seconds
        try:
            green_wait = greenlet_waits()
            if green_wait is None:
                acquired = self.block_thread(what, turn, limit)
            else:
                acquired = self.block_greenlet(green_wait, what, turn, limit)
        finally:
            turn.end(acquired)
        return acquired or self.try_once(what) or self.try_after_reaping(what)

    cdef bint block_thread(self, Attempt *what, Turn turn, double seconds) except -1:
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef uint32_t prepared = 0
        cdef bint is_first
        cdef double left
        turn.join_line(self.sync.index)
        while True:
            is_first = turn.is_first()
            if is_first:
                prepared = dsm_sync_prepare(&self.sync, 0)
                if self.try_in_turn(what, turn):
                    return True
            left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
            if left <= 0:
                return False
            if is_first:
                self.sleep_slice(0, prepared, min(left, turn.claim()))
            else:
                turn.sleep_in_line(left, self.sync.index + 1)

    cdef bint block_greenlet(self, green_wait, Attempt *what, Turn turn, double seconds) except -1:
        from dsm_native._native.primitives.listener import ObjectWatch
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef bint is_first, acquired = False
        try:
            with green_wait(ObjectWatch(self, 0), (self.sync.index, 0)) as wait:
                while True:
                    is_first = wait.arm()
                    acquired = is_first and self.try_in_turn(what, turn)
                    left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
                    if acquired or left <= 0:
                        break
                    wait.block(min(left, turn.claim()) if is_first else left)
        except BaseException:
            if acquired:  # the end of the wait was interrupted
                self.undo(what)
            raise
        return acquired


cdef class LockCore(Acquirable):
    """The native part of `dsm_native.Lock`: acquiring and releasing."""

    cdef uint32_t held_as
    cdef bint died
    cdef uint32_t died_pid

    def __init__(self, Handle handle, str name, bint reentrant):
        self.open(handle, DSM_SYNC_LOCK, name, (reentrant,), 0)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef cbool died = False
        cdef uint32_t pid = 0
        cdef dsm_status status
        status = dsm_sync_lock_try(call, &self.sync, what.number, &died, &pid)
        if status == DSM_OK:
            if dsm_sync_lock_depth(&self.sync) == 1:
                self.died = died
                self.died_pid = pid
            self.held_as = dsm_sync_party_self(call.space)
        return status

    cdef bint is_available(self) except -1:
        cdef dsm_sync_holder holder
        dsm_sync_lock_holder(self.handle.space, &self.sync, &holder)
        return holder.party == 0

    cdef int undo(self, Attempt *what) except -1:
        return self.release_record()

    @cython.final
    cdef inline bint acquire_record(self, Attempt *what, double seconds) except -1:
        cdef int _time
        if self.try_in_turn(what, None):
            return True
        if self.sync.settings[0] and dsm_sync_lock_is_owned(self.handle.space, &self.sync,
                                                            what.number):
            return self.try_once(what)  # the owner does not wait for its turn
        # Spin first, because a lock that is held only briefly is not worth sleeping for.
        for _time in range(SPINS):
            if not dsm_sync_lock_spin(self.handle.space, &self.sync):
                break
            if self.try_in_turn(what, None):
                return True
        return self.wait_in_turn(what, seconds)

    def _try_in_turn(self, Turn turn):
        """Acquire the lock if it is free and no older waiter has a claim."""
        cdef Attempt what
        what.number = thread_self()
        if not self.try_in_turn(&what, turn):
            return False
        self.finish_acquire()
        return True

    def acquire(self, bint blocking=True, timeout=-1):
        """Acquire the lock, like `threading.Lock.acquire`.

        The wait releases the GIL, and Ctrl-C interrupts it. If the holder is killed, the lock is
        granted within about a millisecond and `previous_owner_died` is true. `holder` identifies
        the current owner.

        Args:
            blocking: Whether to wait until the lock is free.
            timeout: Seconds to wait. -1 waits without a limit.

        Returns:
            True if the lock was acquired.

        Raises:
            UsageError: If `timeout` is invalid, or is given with `blocking=False`.
        """
        cdef Attempt what
        cdef double seconds = -1 if timeout is NO_TIMEOUT else timeout_seconds(timeout)
        if seconds != -1:
            if not blocking:
                raise UsageError("can't specify a timeout for a non-blocking call")
            if seconds < 0:
                raise UsageError("timeout value must be a non-negative number")
            if seconds > threading.TIMEOUT_MAX:
                raise OverflowError("timeout value is too large")
            seconds = seconds_of(timeout)
        what.number = thread_self()
        if not (self.acquire_record(&what, seconds) if blocking
                else self.try_once(&what) or self.try_after_reaping(&what)):
            return False
        self.finish_acquire()
        return True

    @cython.final
    cdef inline int finish_acquire(self) except -1:
        # The lock is now held. If the Python code here is interrupted, it is released again.
        try:
            self.merge_session(self.died)
        except BaseException:
            self.release_record()
            raise
        return 0

    @cython.final
    cdef inline int release_record(self) except -1:
        core_ready(self)
        cdef dsm_call call
        start_call(&call, self.handle.space)
        if dsm_sync_lock_release(&call, &self.sync, thread_self()) != DSM_OK:
            raise self.not_owner_error("release the lock")
        return 0

    def release(self):
        """Release the lock. Unless it is reentrant, any thread of the holding process may do that.

        Raises:
            NotOwnerError: If this process does not hold the lock, or if the lock is reentrant and
                this thread does not hold it. This is a `RuntimeError`.
            ForkedError: If this is a forked child and its parent holds the lock.
        """
        try:
            self.publish_session()
        except StalledError:  # the release is repeated
            raise
        except BaseException:
            self.release_record()
            raise
        self.release_record()

    cdef object not_owner_error(self, str what):
        cdef dsm_sync_holder holder
        dsm_sync_lock_holder(self.handle.space, &self.sync, &holder)
        pid = holder.process.pid
        if holder.party and holder.party == self.held_as != dsm_sync_party_self(self.handle.space):
            return ForkedError(
                f"lock {self.name!r} is held by process {pid}, which forked this one; a "
                f"child does not inherit its parent's locks")
        owner = f"thread {holder.thread:#x} of process {pid}" if holder.party else "no thread"
        return NotOwnerError(f"cannot {what}: lock {self.name!r} is held by {owner}, not by thread "
                             f"{thread_self():#x} of this process")

    def __enter__(self):
        cdef Attempt what
        what.number = thread_self()
        self.acquire_record(&what, -1)
        self.finish_acquire()
        return True

    def __exit__(self, *exception):
        self.release()

    def locked(self):
        """Return True if any thread of any process holds the lock."""
        cdef dsm_sync_holder holder
        core_ready(self)
        dsm_sync_lock_holder(self.handle.space, &self.sync, &holder)
        return holder.party != 0

    def _is_owned(self):
        """Return True if the calling thread holds the lock."""
        core_ready(self)
        return bool(dsm_sync_lock_is_owned(self.handle.space, &self.sync, thread_self()))

    @property
    def reentrant(self):
        """Whether the owner may acquire the lock again."""
        return bool(self.sync.settings[0])

    @property
    def previous_owner_died(self):
        """Whether the previous owner's process exited without releasing the lock.

        If so, the protected data may be partly updated. Only the current owner can rely on this
        value.
        """
        return bool(self.died)

    @property
    def previous_owner_pid(self):
        """The pid of the previous owner if it died, or None if it did not or is no longer known."""
        return self.died_pid or None if self.died else None

    def _holder_fields(self):
        """Return the holder's (pid, thread, process state letter), or None."""
        cdef dsm_sync_holder holder
        core_ready(self)
        dsm_sync_lock_holder(self.handle.space, &self.sync, &holder)
        if not holder.party:
            return None
        return holder.process.pid, holder.thread, chr(dsm_os_process_state(&holder.process))

    def _release_all(self, str what):
        """Release the lock completely and return its recursion depth. The caller must own it."""
        core_ready(self)
        if not dsm_sync_lock_is_owned(self.handle.space, &self.sync, thread_self()):
            raise self.not_owner_error(what)
        depth = dsm_sync_lock_depth(&self.sync)
        dsm_sync_lock_depth_set(&self.sync, 1)
        self.release()
        return depth

    def _reacquire(self, uint32_t depth):
        """Restore the recursion depth after acquire()."""
        core_ready(self)
        dsm_sync_lock_depth_set(&self.sync, depth)


cdef class Guarded:
    """A base class whose `with` statement acquires `self.lock`.

    It is compiled, so that no signal handler runs between the acquisition and the block.
    """

    cdef public LockCore lock

    def __enter__(self):
        return self.lock.__enter__()

    def __exit__(self, *exception):
        self.lock.release()


PERMITS_MAX = DSM_SYNC_PERMITS_MAX

cdef enum:
    TAKE = 0
    GIVE = 1
    BORROW = 2  # these two serve a `with` block
    RETURN = 3


cdef class SemaphoreCore(Acquirable):
    """The native part of `dsm_native.Semaphore`."""

    def __init__(self, Handle handle, str name, uint32_t value, bint bounded):
        self.open(handle, DSM_SYNC_SEMAPHORE, name, (value, bounded),
                  DSM_SYNC_SEMAPHORE_HEAP_BYTES)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        if what.action == GIVE:
            return dsm_sync_semaphore_release(call, &self.sync, what.number)
        if what.action == BORROW:
            return dsm_sync_semaphore_borrow(call, &self.sync, &what.number)
        if what.action == RETURN:
            return dsm_sync_semaphore_return(call, &self.sync)
        return dsm_sync_semaphore_try(call, &self.sync, &what.number)

    def acquire(self, bint blocking=True, timeout=None):
        """Acquire a permit, like `threading.Semaphore.acquire`.

        Args:
            blocking: Whether to wait until a permit is available.
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if a permit was acquired.

        Raises:
            UsageError: If `timeout` is given with `blocking=False`.
        """
        if not blocking and timeout is not None:
            raise UsageError("can't specify timeout for non-blocking acquire")
        return self.take_permit(TAKE, blocking, timeout)

    cdef bint take_permit(self, int action, bint blocking, object timeout) except -1:
        cdef Attempt what
        what.action = action
        if not blocking:
            if not (self.try_once(&what) or self.try_after_reaping(&what)):
                return False
        elif not self.try_in_turn(&what, None):
            if not self.wait_in_turn(&what, seconds_of(timeout)):
                return False
            if what.number:  # releases during this thread's wake-up woke no other waiter
                dsm_sync_wake(&self.sync, 0, 1)
        return self.finish_acquire(&what)

    def _try_in_turn(self, Turn turn):
        """Acquire a permit if one is available and no older waiter has a claim."""
        cdef Attempt what = attempt_at(TAKE, 0)
        return self.try_in_turn(&what, turn) and self.finish_acquire(&what)

    def _borrow_in_turn(self, Turn turn):
        """Acquire the permit of an `async with` block, as `_try_in_turn` does."""
        cdef Attempt what = attempt_at(BORROW, 0)
        return self.try_in_turn(&what, turn) and self.finish_acquire(&what)

    cdef bint is_available(self) except -1:
        return self.value > 0

    cdef int undo(self, Attempt *what) except -1:
        cdef Attempt release = attempt_at(RETURN if what.action == BORROW else GIVE, 1)
        return self.perform(&release)

    cdef bint finish_acquire(self, Attempt *what) except -1:
        # A permit is now held. If the Python code here is interrupted, it is released again.
        try:
            self.merge_session(False)
        except BaseException:
            allow_stalls(False)
            self.undo(what)
            raise
        return True

    cdef int release_permits(self, int action, uint32_t count) except -1:
        cdef Attempt what = attempt_at(action, count)
        try:
            self.publish_session()
        except StalledError:  # the release is repeated
            raise
        except BaseException:
            self.perform(&what)
            raise
        return self.perform(&what)

    def release(self, n=1):
        """Release permits. Those that this process holds are returned first, and the rest are new.

        Args:
            n: The number of permits.

        Raises:
            UsageError: If `n` is out of range, or if the semaphore is bounded and this process
                holds fewer permits. This is a `ValueError`.
        """
        if type(n) is not int:
            n = int(n) if type(n) is bool else parse_count("n", n)
        if n < 1:
            raise UsageError("n must be one or more")
        if n > DSM_SYNC_PERMITS_MAX:
            raise UsageError(f"n must be at most {DSM_SYNC_PERMITS_MAX}")
        self.release_permits(GIVE, n)

    def __enter__(self):
        return self.take_permit(BORROW, True, None)

    def __exit__(self, *exception):
        self.release_permits(RETURN, 1)

    @property
    def value(self):
        """The approximate number of available permits."""
        cdef uint32_t value = 0
        core_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_sync_semaphore_value(&call, &self.sync, &value), &call, self.name)
        return value
