# Barriers, events and the waiter lists of conditions.
from dsm_native._native.core cimport (
    DSM_OK, DSM_RETRY, dsm_call, dsm_call_make, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.primitives.sync cimport (
    Attempt, DSM_SYNC_BARRIER, DSM_SYNC_BARRIER_HEAP_BYTES, DSM_SYNC_CONDITION,
    DSM_SYNC_CONDITION_HEAP_BYTES, DSM_SYNC_EVENT, DSM_SYNC_EVERYONE, DSM_SYNC_PARTIES_MAX,
    SyncCore, attempt_at, dsm_sync_barrier_arrive, dsm_sync_barrier_break, dsm_sync_barrier_pass,
    dsm_sync_barrier_poll, dsm_sync_barrier_read, dsm_sync_barrier_reset, dsm_sync_barrier_state,
    dsm_sync_condition_enlist, dsm_sync_condition_leave, dsm_sync_condition_notify,
    dsm_sync_condition_poll, dsm_sync_event_change, dsm_sync_event_read, seconds_of,
)

PARTIES_MAX = DSM_SYNC_PARTIES_MAX

cdef enum:
    TAKE = 0
    ARRIVE = 2
    BREAK = 3
    RESET = 4
    CHANGE = 5
    ENLIST = 6
    LEAVE = 7
    NOTIFY = 8
    ARRIVE_ACTING = 9
    RELEASE_PARTIES = 10


cdef class BarrierCore(SyncCore):
    """The native part of `dsm_native.Barrier`."""

    def __init__(self, Handle handle, str name, uint32_t parties):
        self.open(handle, DSM_SYNC_BARRIER, name, (parties,), DSM_SYNC_BARRIER_HEAP_BYTES)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef uint32_t index = 0
        cdef dsm_status status
        if what.action == ARRIVE or what.action == ARRIVE_ACTING:
            status = dsm_sync_barrier_arrive(call, &self.sync, what.action == ARRIVE_ACTING, &index,
                                             &what.number)
            what.word = index
            return status
        if what.action == RELEASE_PARTIES:
            return dsm_sync_barrier_pass(call, &self.sync, what.number)
        if what.action == BREAK:
            return dsm_sync_barrier_break(call, &self.sync, what.number)
        if what.action == RESET:
            return dsm_sync_barrier_reset(call, &self.sync)
        return dsm_sync_barrier_poll(call, &self.sync, what.number)

    def _arrive(self, bint acts):
        """Arrive at the barrier, and return (index, generation, whether this was the last party).

        With `acts`, the last party runs an action and then calls `_release_generation` or
        `_break_generation`. An index of `parties` or more means that the generation is full but not
        yet released. Raises BrokenBarrierError if the barrier is broken.
        """
        cdef Attempt what
        self.publish_session()
        what.action = ARRIVE_ACTING if acts else ARRIVE
        waiting = self.perform(&what)
        if not waiting:
            self.merge_session(False)
        return what.word, what.number, not waiting

    def _release_generation(self, uint32_t generation):
        """Release all parties. Raises BrokenBarrierError if the barrier was broken meanwhile."""
        cdef Attempt what = attempt_at(RELEASE_PARTIES, generation)
        self.publish_session()
        self.perform(&what)

    def _await_generation(self, uint32_t generation, timeout):
        """Wait for the generation's release. Return False on timeout, or raise BrokenBarrierError.
        """
        cdef Attempt what = attempt_at(TAKE, generation)
        return self.retry_until(&what, 0, seconds_of(timeout)) and self.finish_wait()

    def _has_passed(self, uint32_t generation):
        """Return whether the generation was released, or raise BrokenBarrierError."""
        cdef Attempt what = attempt_at(TAKE, generation)
        return self.try_once(&what) and self.finish_wait()

    def _break_generation(self, uint32_t generation):
        """Break the barrier if this generation is still waiting."""
        cdef Attempt what = attempt_at(BREAK, generation)
        self.perform(&what)

    def abort(self):
        """Break the barrier. Current and later waits raise `BrokenBarrierError` until `reset`."""
        self._break_generation(DSM_SYNC_EVERYONE)

    def reset(self):
        """Return the barrier to its empty state. Waiting parties get `BrokenBarrierError`."""
        cdef Attempt what
        what.action = RESET
        self.perform(&what)

    @property
    def parties(self):
        """The number of parties that must arrive to pass the barrier."""
        return self.sync.settings[0]

    def _state(self):
        """Return the approximate number of waiting parties, and whether the barrier is broken."""
        cdef dsm_sync_barrier_state state
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_sync_barrier_read(&call, &self.sync, &state), &call, self.name)
        return state.waiting, bool(state.broken)


cdef class EventCore(SyncCore):
    """The native part of `dsm_native.Event`."""

    def __init__(self, Handle handle, str name):
        self.open(handle, DSM_SYNC_EVENT, name, (), 0)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        cdef uint64_t word = 0
        cdef dsm_status status
        if what.action == CHANGE:
            return dsm_sync_event_change(call, &self.sync, what.number != 0)
        status = dsm_sync_event_read(call, &self.sync, &word)
        if status != DSM_OK:
            return status
        if what.action == ENLIST:
            what.action = TAKE
            what.word = word
        return DSM_OK if word & 1 or word != what.word else DSM_RETRY

    def set(self):
        """Set the flag and wake all waiters."""
        cdef Attempt what = attempt_at(CHANGE, 1)
        self.publish_session()
        self.perform(&what)

    def clear(self):
        """Clear the flag."""
        cdef Attempt what = attempt_at(CHANGE, 0)
        self.perform(&what)

    def is_set(self):
        """Return True if the flag is set."""
        cdef Attempt what
        what.action = ENLIST
        return self.try_once(&what) and self.finish_wait()

    def wait(self, timeout=None):
        """Wait until the flag is set.

        Args:
            timeout: Seconds to wait. None waits without a limit.

        Returns:
            True if the flag is set or was set during the wait, or False if the timeout expired.
        """
        cdef Attempt what
        what.action = ENLIST
        return ((self.try_once(&what) or self.retry_until(&what, 0, seconds_of(timeout)))
                and self.finish_wait())

    def _begin_wait(self):
        """Return a word with the flag and how often it was set, for `_was_set_since`."""
        cdef Attempt what
        what.action = ENLIST
        self.try_once(&what)
        return what.word

    def _was_set_since(self, uint64_t word):
        """Return whether the flag is set, or was set since `_begin_wait` returned `word`."""
        cdef Attempt what
        what.action = TAKE
        what.word = word
        return self.try_once(&what) and self.finish_wait()


cdef class ConditionCore(SyncCore):
    """The waiter list of a condition. Its lock is a separate object."""

    def __init__(self, Handle handle, str name, uint32_t lock):
        self.open(handle, DSM_SYNC_CONDITION, name, (lock,), DSM_SYNC_CONDITION_HEAP_BYTES)

    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil:
        if what.action == ENLIST:
            return dsm_sync_condition_enlist(call, &self.sync, &what.number)
        if what.action == LEAVE:
            return dsm_sync_condition_leave(call, &self.sync, what.number)
        if what.action == NOTIFY:
            return dsm_sync_condition_notify(call, &self.sync, what.number)
        return dsm_sync_condition_poll(call, &self.sync, what.number)

    def enlist(self):
        """Add the caller to the list, and return the number of its entry."""
        cdef Attempt what
        what.action = ENLIST
        self.perform(&what)
        return what.number

    def leave(self, uint32_t entry):
        """Remove an entry, and return whether it was notified."""
        cdef Attempt what = attempt_at(LEAVE, entry)
        return not self.perform(&what)

    def notified(self, uint32_t entry):
        """Return whether the entry was notified."""
        cdef Attempt what = attempt_at(TAKE, entry)
        return self.try_once(&what)

    def await_entry(self, uint32_t entry, timeout):
        """Wait until the entry is notified. Return False if the timeout expires."""
        cdef Attempt what = attempt_at(TAKE, entry)
        return self.retry_until(&what, 0, seconds_of(timeout))

    def wake(self, uint32_t waiters):
        """Notify at most `waiters` entries."""
        cdef Attempt what = attempt_at(NOTIFY, waiters)
        self.perform(&what)
