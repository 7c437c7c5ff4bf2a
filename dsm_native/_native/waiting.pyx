# Timeouts, waits for a key to change, the registry of waiters, and process liveness checks.
#
# A wait sleeps on a word of the key's stripe without the GIL. After each slice it checks for
# signals, a stopped cluster and a change of the object. A greenlet waits in its hub instead.
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from dsm_native._native.values.codec cimport encode_key, encode_sought_key
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NOT_FOUND, DSM_OK, dsm_call, dsm_call_make,
    dsm_cluster, dsm_cluster_enter, dsm_cluster_exit, dsm_fault, dsm_key, dsm_key_stripe,
    dsm_os_monotonic_ns, dsm_os_process, dsm_os_process_alive, dsm_os_process_state,
    dsm_read_version, dsm_space, dsm_status, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, lock_error, no_fault, raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.stalls cimport check_stall, is_still_stalled

import os

include "durations.pxi"
include "greenlets.pxi"


# The timeout of an attempt in an event loop. Any other, even 0, waits for one slice.
NO_WAIT = 1e-300
cdef double no_wait = NO_WAIT
# The calls that coroutines have moved to threads. regions/call_threads.py owns it, but is slow to
# import.
busy_lines = {}

cdef dict known_self = {}  # this process's pid -> the result of `process_self`


cdef extern from "stripe/change_notify.h" nogil:
    void dsm_change_notify_all(dsm_space *space) noexcept
    uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe) noexcept
    void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed,
                                uint32_t wait_us) noexcept


cdef extern from "sync/sync.h" nogil:
    void *dsm_sync_report_wait(const dsm_space *space, uint32_t was, uint32_t now) noexcept


cdef extern from "os/os.h" nogil:
    dsm_status dsm_os_process_self(dsm_os_process *out) noexcept
    int dsm_os_pidfd_open(uint32_t pid) noexcept


cdef class Call:
    """A call of the core that releases the GIL.

    The segments stay mapped during the call, even if another thread closes the handle. `wait_ms`
    limits the wait for a lock, and None means `lock_timeout`.
    """

    def __init__(self, Handle handle, wait_ms=None):
        self.handle = handle
        self.enter(<uint32_t>(handle.lock_timeout * 1000) if wait_ms is None else <uint32_t>wait_ms)

    def __dealloc__(self):
        self.leave()

    cdef int enter(self, uint32_t wait_ms) except -1:
        handle_ready(self.handle)
        self.entered = self.handle.cluster
        self.participant = self.entered.space.participant
        self.raw = dsm_call_make(self.handle.space, wait_ms)
        dsm_cluster_enter(self.entered)
        return 0

    cdef void leave(self) noexcept:
        # A forked child that has rejoined has reset its count of calls in progress.
        if self.entered != NULL and self.entered.space.participant == self.participant:
            dsm_cluster_exit(self.entered)
        self.entered = NULL

    cdef int check(self, dsm_status status, object subject) except -1:
        return raise_for(status, &self.raw, subject)


cdef class TimedCall(Call):
    """A call that is retried in time slices for `timeout` seconds. None means `lock_timeout`."""

    def __init__(self, Handle handle, timeout=None):
        self.handle = handle
        self.limit = handle.lock_timeout if timeout is None else timeout_seconds(timeout)
        self.start = dsm_os_monotonic_ns()
        self.enter(0 if self.limit == no_wait or is_still_stalled() else DSM_LOCK_SLICE_MS)

    cdef double passed(self) noexcept:
        return (dsm_os_monotonic_ns() - self.start) * 1e-9

    cdef uint32_t slice_ms(self) noexcept:
        cdef double left = self.limit - self.passed()
        if left <= 0:
            return 0
        return min(<uint32_t>DSM_LOCK_SLICE_MS, <uint32_t>(left * 1000) + 1)

    cdef bint done(self, dsm_status status, object subject) except -1:
        # Returns whether the last slice succeeded. If not, `raw` is ready for the next one.
        if status != DSM_OK:
            self.again(status, &self.raw.fault, subject)
        return status == DSM_OK

    cdef int again(self, dsm_status status, const dsm_fault *fault, object subject) except -1:
        # Handles a failed slice. Raises unless it only lacked a lock and the timeout has not
        # expired. Signal handlers may do anything, so they run outside the core.
        if status != DSM_LOCK_TIMEOUT:
            raise fault_error(status, fault, subject, 0)
        self.leave()
        PyErr_CheckSignals()
        check_stall(self.handle, fault, subject)
        if self.passed() >= self.limit:
            raise lock_error(fault, subject, self.limit)
        return self.enter(DSM_LOCK_SLICE_MS)


def version_of(region, key):
    """Return the key's version, or 0 if it is absent."""
    cdef Handle handle = region._handle
    cdef dsm_key encoded
    cdef unsigned char scratch[8]
    handle_ready(handle)
    _keep = encode_sought_key(key, scratch, handle, region._index, &encoded)
    cdef dsm_call call = dsm_call_make(handle.space, 0)
    cdef uint64_t version = 0
    cdef dsm_status status = dsm_read_version(&call, &encoded, &version)
    if status == DSM_NOT_FOUND:
        return 0
    if status != DSM_OK:
        raise fault_error(status, &call.fault, key, 0)
    return version


def wait_version(region, key, uint64_t newer_than, double seconds, bint once=False):
    """Wait at most `seconds` for a key to have a version above `newer_than`.

    An absent key counts as deleted if `newer_than` is above 0, and is awaited otherwise. With
    `once`, any wake-up ends the wait, for callers that also watch for a process's death.

    Returns:
        The version, 0 if the key was deleted, or None if neither happened.
    """
    cdef Handle handle = region._handle
    cdef dsm_key encoded
    cdef unsigned char scratch[8]
    cdef dsm_status status
    cdef dsm_cluster *cluster
    cdef dsm_call call
    cdef uint32_t stripe, armed = 0, wait_us
    cdef uint64_t version, start = dsm_os_monotonic_ns()
    cdef double left
    cdef bint slept = False
    if seconds > 0 and (green_wait := greenlet_waits()) is not None:
        return wait_version_green(green_wait, region, key, newer_than, seconds, once)
    handle_ready(handle)
    _keep = encode_key(key, scratch, handle, region._index, &encoded)
    stripe = dsm_key_stripe(handle.space, encoded.hash)
    while True:
        handle_ready(handle)
        call = dsm_call_make(handle.space, 0)
        if seconds > 0:  # a mere check must not make writers notify
            armed = dsm_change_notify_arm(handle.space, stripe)
        version = 0
        status = dsm_read_version(&call, &encoded, &version)
        if status != DSM_OK and status != DSM_NOT_FOUND:
            raise fault_error(status, &call.fault, key, 0)
        if version > newer_than:
            return version
        if version == 0 and newer_than > 0:
            return 0
        if once and slept:
            return None
        left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
        if left <= 0:
            return None
        if slept:
            handle.check_wait()
        wait_us = DSM_LOCK_SLICE_MS * 1000
        if left * 1e6 < wait_us:
            wait_us = <uint32_t>(left * 1e6) + 1
        cluster = handle.cluster
        dsm_cluster_enter(cluster)
        with nogil:
            dsm_change_notify_wait(&cluster.space, stripe, armed, wait_us)
            dsm_cluster_exit(cluster)
        slept = True
        PyErr_CheckSignals()


cdef object wait_version_green(green_wait, region, key, newer_than, double seconds, bint once):
    from dsm_native._native.primitives.listener import KeyWatch
    cdef uint64_t start = dsm_os_monotonic_ns()
    with green_wait(KeyWatch(region, key, None if once else newer_than)) as wait:
        while True:
            wait.arm()
            version = wait_version(region, key, newer_than, 0)
            left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
            if version is not None or left <= 0:
                return version
            wait.block(left)
            if once:
                seconds = 0


cdef class Awaited:
    """A context manager that lists `index` in this participant's `awaits`, for monitoring."""

    cdef Handle handle
    cdef readonly uint32_t index  # above the indexes of named objects
    cdef bint reported

    def __cinit__(self, region, key):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        self.handle = region._handle
        handle_ready(self.handle)
        _keep = encode_key(key, scratch, self.handle, region._index, &encoded)
        self.index = <uint32_t>1 << 31 | <uint32_t>encoded.hash >> 2

    def __enter__(self):
        handle_ready(self.handle)
        self.reported = dsm_sync_report_wait(self.handle.space, 0, self.index + 1) != NULL

    def __exit__(self, *_exception):
        if self.reported and self.handle.cluster != NULL:
            dsm_sync_report_wait(self.handle.space, self.index + 1, 0)


def wake_all(Handle handle):
    """Wake all threads that wait for a key, so that they check it again."""
    handle_ready(handle)
    dsm_change_notify_all(handle.space)


def process_self():
    """Return this process's pid and its start time in clock ticks since boot.

    Raises:
        SystemCallError: If the start time cannot be read. With a wrong one, other processes would
            consider this process dead.
    """
    cdef dsm_os_process process
    cdef dsm_fault fault = no_fault()
    cdef dsm_status status
    found = known_self.get(os.getpid())
    if found is None:  # queried once, and again after a fork
        status = dsm_os_process_self(&process)
        if status != DSM_OK:
            raise fault_error(status, &fault, "this process", 0)
        known_self.clear()
        found = known_self[process.pid] = process.pid, process.start_ticks
    return found


def process_alive(uint32_t pid, uint64_t start_ticks):
    """Return whether the process with this pid and start time is alive."""
    cdef dsm_os_process process
    process.pid = pid
    process.start_ticks = start_ticks
    return bool(dsm_os_process_alive(&process))


def pidfd_open(uint32_t pid):
    """Replace `os.pidfd_open`, which builds for old systems, such as conda's, lack."""
    cdef int descriptor = dsm_os_pidfd_open(pid)
    if descriptor < 0:
        PyErr_SetFromErrno(OSError)
    return descriptor


def process_state(uint32_t pid, uint64_t start_ticks):
    """Return the kernel's state letter of a process: R, S, D, T, Z, or '?' if it is gone."""
    cdef dsm_os_process process
    process.pid = pid
    process.start_ticks = start_ticks
    return chr(dsm_os_process_state(&process))
