# Ends a coroutine's wait for an internal lock that a stopped process may hold.
#
# A step is a plain call that a coroutine makes through `call_step`. It waits for running lock
# holders as any call does, because programs rely on no other task running meanwhile. It stalls, by
# raising StalledError, if it has waited for one slice and a process of the cluster is stopped. That
# process need not be the holder, which may itself be waiting for it.
#
# A step must be repeatable after a stall. So the code that follows its effect either catches the
# error or turns stalls off. regions/steps.py continues stalled steps.
from dsm_native._native.core cimport (
    dsm_os_monotonic_ns, dsm_os_process, dsm_os_process_state, dsm_space, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport lock_error

from _thread import get_ident

from dsm_native.exceptions import LockTimeoutError


cdef extern from "mem/space.h" nogil:
    uint32_t dsm_space_slots(const dsm_space *space) noexcept
    bint dsm_space_living(const dsm_space *space, uint32_t index, dsm_os_process *out) noexcept

cdef extern from *:
    """
    static _Thread_local int dsm__may_stall;
    static _Thread_local uint64_t dsm__stalled_at;
    static _Thread_local dsm_os_process dsm__stopped;
    """
    bint may_stall "dsm__may_stall"
    uint64_t stalled_at "dsm__stalled_at"
    dsm_os_process stopped "dsm__stopped"

cdef enum:
    RECENT_NS = 500_000_000  # for this long after a stall, the next one needs no slice

stalled_lines = {}  # by thread and name. regions/steps.py owns it.
cdef dict lines = stalled_lines


class StalledError(LockTimeoutError):
    """A step must wait. `__cause__` is the error of a plain call after `handle.lock_timeout`."""

    handle = None


def call_step(line, step, /, *arguments):
    """Return `step(*arguments)`. It also stalls while earlier steps of `line` wait, unless None."""
    if lines and (earlier := lines.get((get_ident(), line))) and earlier.holds_back():
        raise StalledError("an earlier call is waiting for a stopped process")
    cdef bint was_allowed = allow_stalls(True)
    try:
        return step(*arguments)
    finally:
        allow_stalls(was_allowed)


def call_plainly(function, /, *arguments):
    """Return `function(*arguments)` without stalls. A step calls the program's code this way."""
    cdef bint was_allowed = allow_stalls(False)
    try:
        return function(*arguments)
    finally:
        allow_stalls(was_allowed)


def is_in_step():
    """Return whether the caller may stall."""
    return may_stall


def raise_stall(handle, cause):
    """Stall the current step. Its coroutine raises `cause` if it gives up."""
    error = StalledError(*cause.args)
    error.handle = handle
    raise error from cause


cdef bint allow_stalls(bint is_allowed) noexcept:
    global may_stall
    cdef bint was_allowed = may_stall
    may_stall = is_allowed
    return was_allowed


cdef bint is_stopped(const dsm_os_process *process) noexcept:
    return dsm_os_process_state(process) in b"Tt"


cpdef bint is_still_stalled() noexcept:
    return may_stall and dsm_os_monotonic_ns() - stalled_at < RECENT_NS and is_stopped(&stopped)


cdef bint find_stopped(const dsm_space *space, long pid) noexcept:
    # Records a stopped process of the cluster. A `pid` of 0 matches any.
    global stalled_at, stopped
    cdef dsm_os_process process
    cdef uint32_t index
    for index in range(dsm_space_slots(space)):
        if dsm_space_living(space, index, &process) and pid in (0, process.pid) and (
                is_stopped(&process)):
            stopped = process
            stalled_at = dsm_os_monotonic_ns()
            return True
    return False


def must_stall(Handle handle not None, long holder_pid):
    """Return whether the caller, which has waited for a lock, must call `raise_stall`."""
    if not may_stall or handle.cluster == NULL:
        return False
    if holder_pid and find_stopped(handle.space, holder_pid):
        return True
    # Behind a running holder, only a full slice renews the record. Otherwise ordinary contention
    # would stall for as long as an unrelated process is stopped.
    return is_still_stalled() or find_stopped(handle.space, 0)


cdef int check_stall(Handle handle, const dsm_fault *fault, object subject) except -1:
    if may_stall and must_stall(handle, fault.process.pid):
        raise_stall(handle, lock_error(fault, subject, handle.lock_timeout))
    return 0
