# Acquires and releases key locks: a binding of csrc/object/key_lock.h.
#
# An attempt holds the GIL unless another writer has the stripe's lock. Nothing here decides how to
# sleep: a thread that must wait calls `_sleep`, which dsm_native.regions.key_lock supplies.
cimport cython
from dsm_native._native.codec cimport decode_key, encode_key
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NOT_FOUND, DSM_OK, DSM_VERSION_CONFLICT,
    cbool, dsm_call, dsm_call_make, dsm_key, dsm_key_stripe, dsm_os_monotonic_ns, dsm_os_pause,
    dsm_repair_request, dsm_space, dsm_status, uint8_t, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.handle cimport Handle, handle_ready
from dsm_native._native.region cimport RegionCore
from dsm_native._native.waiting cimport Call, TimedCall
from libc.math cimport INFINITY

import os
import threading
from types import BuiltinFunctionType

from dsm_native._native.sync import give_by, take_by
from dsm_native._native.waiting import process_alive, process_self
from dsm_native.exceptions import DSMError, ForkedError, NotOwnerError, UsageError


cdef extern from "object/key_lock.h" nogil:
    enum:
        DSM_KEY_LOCK_KEY_BYTES
    ctypedef struct dsm_key_holder_shm:
        uint64_t pid
        uint64_t start_ticks
        uint64_t thread
    dsm_status dsm_key_locks_open(dsm_call *call) noexcept
    dsm_status dsm_key_lock_holder(dsm_call *call, const dsm_key *key,
                                   dsm_key_holder_shm *out) noexcept
    dsm_status dsm_key_lock_take(dsm_call *call, const dsm_key *key, uint32_t replicas,
                                 const dsm_key_holder_shm *previous,
                                 const dsm_key_holder_shm *self) noexcept
    dsm_status dsm_key_lock_release(dsm_call *call, const dsm_key *key, uint32_t replicas,
                                    const dsm_key_holder_shm *self) noexcept
    cbool dsm_key_lock_spin(const dsm_space *space, const dsm_key *key) noexcept
    cbool dsm_key_lock_placed(const dsm_space *space, uint16_t region, uint32_t stripe,
                              uint8_t *bytes, dsm_key *out) noexcept

cdef extern from "stripe/change_notify.h" nogil:
    uint32_t dsm_change_notify_arm(dsm_space *space, uint32_t stripe) noexcept
    void dsm_change_notify_wait(dsm_space *space, uint32_t stripe, uint32_t armed,
                                uint32_t wait_us) noexcept

cdef extern from *:
    """
    static inline bool dsm__has_stamps(const dsm_space *space) {
      return dsm_load_acquire_u64(&dsm_space_control(space)->clock) != 0;
    }
    """
    bint dsm__has_stamps(const dsm_space *space) noexcept nogil

cdef extern from "Python.h":
    unsigned long PyThread_get_thread_ident() noexcept nogil

cdef enum:
    SPINS = 4  # lost races after which a waiter goes to sleep
    REPLACING_S = 2  # how long a change waits for a segment that is being replaced


cdef dsm_key_holder_shm own_process  # its pid is 0 until first needed, and again after a fork
# gevent replaces `threading.get_ident`, and so makes each greenlet a holder of its own.
cdef dict threading_names = vars(threading)
cdef object native_get_ident = (
    threading.get_ident if type(threading.get_ident) is BuiltinFunctionType
    and threading.get_ident.__module__ == "_thread" else None)
cdef object plain_acquire = None, plain_release = None


def inline_methods(acquire, release):
    """Let `with` skip these two methods, which only call the core, unless they are replaced."""
    global plain_acquire, plain_release
    plain_acquire, plain_release = acquire, release


def _forget_identity():
    own_process.pid = 0


os.register_at_fork(after_in_child=_forget_identity)


cdef inline int identify(dsm_key_holder_shm *out) except -1:
    if own_process.pid == 0:
        pid, own_process.start_ticks = process_self()
        own_process.pid = pid
    out[0] = own_process
    get_ident = threading_names["get_ident"]
    if get_ident is native_get_ident:
        out.thread = PyThread_get_thread_ident()
    else:
        out.thread = get_ident()
    return 0


cdef inline bint same_holder(const dsm_key_holder_shm *one,
                             const dsm_key_holder_shm *other) noexcept:
    return (one.pid == other.pid and one.thread == other.thread
            and one.start_ticks == other.start_ticks)


cdef inline object as_tuple(const dsm_key_holder_shm *holder):
    return (holder.pid, holder.start_ticks, holder.thread) if holder.pid else None


cdef inline dsm_status apply(dsm_call *call, const dsm_key *key, uint32_t replicas,
                             const dsm_key_holder_shm *previous,
                             const dsm_key_holder_shm *caller) noexcept nogil:
    if previous == NULL:
        return dsm_key_lock_release(call, key, replicas, caller)
    return dsm_key_lock_take(call, key, replicas, previous, caller)


@cython.final
cdef class KeyLockTable:
    """All key locks of a cluster. A lock's name is (number of its region, key)."""

    cdef readonly RegionCore region  # its keys are the names
    cdef Handle handle

    def __cinit__(self, RegionCore region not None):
        cdef Call call = Call(region.handle)
        call.check(dsm_key_locks_open(&call.raw), region.name)
        self.region = region
        self.handle = region.handle

    def names(self):
        """Return the names of the locks that have a holder, whether it is alive or not."""
        cdef uint8_t text[DSM_KEY_LOCK_KEY_BYTES]
        cdef dsm_key key
        cdef uint32_t stripe
        names = list(self.region)
        for stripe in range(self.handle.stripes):
            handle_ready(self.handle)
            if dsm_key_lock_placed(self.handle.space, self.region.index, stripe, text, &key):
                names.append(decode_key(key.kind, text, key.length))
        return names

    def holder(self, tuple name):
        """Return the (pid, start in clock ticks, thread) of a lock's holder, or None."""
        cdef dsm_key key
        cdef dsm_key_holder_shm holder
        _keep = self.encode(name, &key)
        self.read(&key, name, &holder)
        return as_tuple(&holder)

    def wait(self, tuple name, tuple holder, double seconds):
        """Sleep for at most one slice while a lock has this holder. Any wake-up ends the sleep.

        Returns:
            True if the lock no longer has that holder, and otherwise None.
        """
        cdef dsm_key key
        _keep = self.encode(name, &key)
        cdef Call call = Call(self.handle, 0)
        cdef uint32_t stripe = dsm_key_stripe(call.raw.space, key.hash)
        cdef uint32_t armed = dsm_change_notify_arm(call.raw.space, stripe)
        cdef uint32_t wait_us = <uint32_t>min(max(seconds, 0) * 1e6 + 1, DSM_LOCK_SLICE_MS * 1e3)
        if self.holder(name) != holder:
            return True
        if seconds <= 0:
            return None
        with nogil:
            dsm_change_notify_wait(call.raw.space, stripe, armed, wait_us)
        return self.holder(name) != holder or None

    cdef object encode(self, tuple name, dsm_key *key):
        # Returns the object that owns the key's bytes.
        cdef unsigned char scratch[8]  # tuple keys do not use it
        handle_ready(self.handle)
        return encode_key(name, scratch, self.handle, self.region.index, key)

    cdef int read(self, const dsm_key *key, tuple name, dsm_key_holder_shm *out) except -1:
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = dsm_key_lock_holder(&call, key, out)
        return 0 if status == DSM_OK else raise_for(status, &call, name)

    cdef bint change(self, const dsm_key *key, tuple name, const dsm_key_holder_shm *previous,
                     const dsm_key_holder_shm *caller) except -1:
        # Takes the lock from `previous`, or releases it if that is NULL. Returns False if the lock
        # has another holder.
        cdef uint32_t replicas = self.region.replication_factor
        cdef TimedCall timed_call = None
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = apply(&call, key, replicas, previous, caller)
        if status == DSM_LOCK_TIMEOUT or status == DSM_CORRUPT:
            timed_call = TimedCall(self.handle)
        while timed_call is not None:
            with nogil:
                status = apply(&timed_call.raw, key, replicas, previous, caller)
            if status == DSM_CORRUPT and timed_call.passed() < min(REPLACING_S, timed_call.limit):
                with nogil:  # the coordinator is giving the node a new segment
                    dsm_repair_request(timed_call.raw.space,
                                       dsm_key_stripe(timed_call.raw.space, key.hash))
                    dsm_os_pause(5000)
                status = DSM_LOCK_TIMEOUT
            if (status == DSM_VERSION_CONFLICT or status == DSM_NOT_FOUND
                    or timed_call.done(status, name)):
                break
        if status != DSM_OK and status != DSM_VERSION_CONFLICT and status != DSM_NOT_FOUND:
            raise fault_error(status, &call.fault, name, 0)
        return status == DSM_OK


cdef class KeyLockCore:
    """The native part of `dsm_native.KeyLock`.

    Subclasses provide `acquire`, `release`, `_open_table` and `_sleep`. The `with` statement is
    compiled, so that no exception from a signal handler leaves the lock held.
    """

    cdef readonly object _region
    cdef readonly object _key
    cdef public object owner_died
    cdef readonly KeyLockTable _table  # None until the first use
    cdef readonly tuple _name
    cdef object key_memory
    cdef dsm_key encoded
    # The thread that holds the lock through this object. Only that thread stores it.
    cdef dsm_key_holder_shm held
    cdef uint64_t acquisitions

    def __init__(self, region, key):
        self._region = region
        self._key = key

    def _holder(self):
        """Return the (pid, start in clock ticks, thread) of the holder, or None."""
        return self.bind().holder(self._name)

    cdef KeyLockTable bind(self):
        # Encodes the lock's name on first use.
        cdef KeyLockTable table = self._table
        cdef dsm_key encoded
        if table is not None:
            return table
        table = (<Handle?>self._region._handle).kept.get("key locks")
        if table is None:
            table = self._open_table()
        name = self._region._number, self._key
        memory = table.encode(name, &encoded)
        with cython.critical_section(self):
            if self._table is None:
                self.encoded, self.key_memory, self._name = encoded, memory, name
                self._table = table
        return table

    cdef bint attempt(self, const dsm_key_holder_shm *caller, bint spins,
                      dsm_key_holder_shm *holder) except -1:
        # Takes the lock if it is free or its holder is dead. Otherwise sets `holder`.
        cdef KeyLockTable table = self.bind()
        cdef int spins_left = SPINS if spins else 0
        while True:
            table.read(&self.encoded, self._name, holder)
            if holder.pid == caller.pid and holder.start_ticks == caller.start_ticks:
                return False
            if holder.pid and spins_left:
                spins_left -= 1
                if dsm_key_lock_spin(table.handle.space, &self.encoded):
                    continue
            if holder.pid and process_alive(holder.pid, holder.start_ticks):
                return False
            if table.change(&self.encoded, self._name, holder, caller):
                break
        self.held = caller[0]
        self.acquisitions += 1
        self.owner_died = holder.pid or None
        if table.handle.cluster != NULL and dsm__has_stamps(table.handle.space):
            try:
                take_by(table.handle, holder.pid != 0, "key", *self._name)
            except BaseException:
                self.undo(caller)
                raise
        return True

    def _try_acquire(self):
        """Acquire the lock and return None, or return its live holder, even if it is the caller."""
        cdef dsm_key_holder_shm caller, holder
        identify(&caller)
        return None if self.attempt(&caller, False, &holder) else as_tuple(&holder)

    def _acquire(self, double seconds):
        """Acquire the lock and return None, or return its holder after `seconds`."""
        return self.take(seconds)

    cdef object take(self, double seconds):
        cdef dsm_key_holder_shm caller, holder
        cdef uint64_t start = 0
        cdef double left
        identify(&caller)
        while not self.attempt(&caller, seconds > 0, &holder):
            if same_holder(&holder, &caller):
                raise UsageError(
                    f"cannot acquire the lock of {self._key!r}: this thread already holds it, and "
                    "it is not reentrant")
            start = start or dsm_os_monotonic_ns()
            left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
            if left <= 0:
                return as_tuple(&holder)
            self._sleep(as_tuple(&holder), left)
        return None

    def _release(self):
        """Release the lock and wake its waiters."""
        self.give()

    cdef int give(self) except -1:
        cdef dsm_key_holder_shm caller
        identify(&caller)
        if self.held.pid == 0 or self.held.thread != caller.thread:
            raise NotOwnerError(
                f"cannot release the lock of {self._key!r}: it is not held through this handle by "
                f"thread {caller.thread}; its holders are "
                f"{[self.held.thread] if self.held.pid else 'none'}")
        if self.held.pid != caller.pid:
            raise ForkedError(
                f"cannot release the lock of {self._key!r} in a forked child: it is held by the "
                f"parent process {self.held.pid}")
        cdef Handle handle = self._table.handle
        try:
            if handle.cluster != NULL and dsm__has_stamps(handle.space):
                give_by(handle, "key", *self._name)
        finally:
            self.free(&caller)
        return 0

    cdef int free(self, const dsm_key_holder_shm *caller) except -1:
        cdef bint freed
        self.held.pid = 0  # first, because the next thread may acquire before the release returns
        try:
            freed = self._table.change(&self.encoded, self._name, NULL, caller)
        except BaseException:
            self.held.pid = caller.pid
            raise
        if not freed:
            raise DSMError(
                f"cannot release the lock of {self._key!r}: its record was changed while it was "
                "held, so another process may hold it")
        return 0

    cdef int undo(self, const dsm_key_holder_shm *caller) except -1:
        # Releases the lock while another exception is being raised.
        try:
            self.free(caller)
        except DSMError:
            pass
        return 0

    cdef int release_if_held(self) except -1:
        cdef dsm_key_holder_shm caller
        identify(&caller)
        if same_holder(&self.held, &caller):
            try:
                self.give()
            except Exception:
                pass
        return 0

    def __enter__(self):
        cdef uint64_t before = self.acquisitions
        try:
            if type(self).acquire is plain_acquire:
                self.take(INFINITY)
            else:
                self.acquire()
        except BaseException:
            if self.acquisitions != before:  # it may have been interrupted after the acquisition
                self.release_if_held()
            raise
        return self

    def __exit__(self, *exception):
        try:
            if type(self).release is plain_release:
                self.give()
            else:
                self.release()
        except BaseException:
            self.release_if_held()  # it may have been interrupted before the release
            raise
