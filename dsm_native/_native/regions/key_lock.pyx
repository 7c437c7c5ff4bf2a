# Acquires and releases key locks: a binding of csrc/object/key_lock.h.
#
# An attempt holds the GIL unless another writer has the stripe's lock. Callers that are willing
# to wait take turns (turns.pyx). regions/key_lock.py adds the wait of an asyncio task.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from cpython.object cimport Py_TYPE, PyObject
from dsm_native._native.values.codec cimport (
    PyUnicode_DATA, PyUnicode_GET_LENGTH, PyUnicode_IS_COMPACT_ASCII, decode_key, encode_key,
)
from dsm_native._native.values.cpython_api cimport Class, class_attribute
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_KEY_BYTES, DSM_KEY_INTEGER, DSM_KEY_TEXT, DSM_KEY_TUPLE, DSM_LOCK_SLICE_MS,
    DSM_LOCK_TIMEOUT, DSM_NOT_FOUND, DSM_OK, DSM_VERSION_CONFLICT, cbool, dsm_call, dsm_key,
    dsm_key_hash, dsm_key_stripe, dsm_os_monotonic_ns, dsm_space, dsm_status, int64_t, uint8_t,
    uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.regions.region cimport RegionCore
from dsm_native._native.primitives.turns cimport Turn, dsm_turn_claimed, dsm_turn_shm
from dsm_native._native.waiting cimport Call, TimedCall
from libc.math cimport INFINITY

import sys
import threading

from dsm_native._native.forks import call_in_child
from dsm_native._native.primitives.sync import publish_session_for, merge_session_for
from dsm_native._native.waiting import Awaited, process_alive, process_self
from dsm_native._native.stalls import StalledError
from dsm_native.exceptions import DSMError, ForkedError, NotOwnerError, UsageError

include "../greenlets.pxi"
include "../start_call.pxi"
include "../thread_identity.pxi"
include "../values/tuple_items.pxi"
include "repair_wait.pxi"


cdef extern from "object/key_lock.h" nogil:
    enum:
        DSM_KEY_LOCK_KEY_BYTES
    ctypedef struct dsm_key_holder_shm:
        uint64_t pid
        uint64_t start_ticks
        uint64_t thread
    dsm_status dsm_key_locks_open(dsm_call *call) noexcept
    dsm_turn_shm *dsm_key_lock_turn(const dsm_space *space, uint32_t stripe) noexcept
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
    void dsm_change_notify(dsm_space *space, uint32_t stripe) noexcept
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

cdef extern from *:
    """
    #define dsm__current_context() (PyThreadState_Get()->context)
    """
    PyObject *current_context "dsm__current_context"() noexcept  # of `contextvars`, or NULL

cdef enum:
    SPINS = 4  # lost races after which a waiter goes to sleep
    RECHECK_S = 1  # how often a greenlet checks a holder that may have left the cluster
    SHORT_KEY_BYTES = 110
    SHORT_NAME_BYTES = 2 * ITEM_HEADER_BYTES + 8 + SHORT_KEY_BYTES


cdef dsm_key_holder_shm own_process  # its pid is 0 until first needed, and again after a fork
cdef uint64_t main_thread  # loaded with `own_process`
cdef type lock_class = None
cdef object plain_acquire = None, plain_release = None


def register_class(type subclass not None):
    """Set the public class. `with` skips its `acquire` and `release` unless they are replaced."""
    global lock_class, plain_acquire, plain_release
    if not issubclass(subclass, KeyLockCore):
        raise TypeError(f"cannot register {subclass!r}: it is no subclass of KeyLockCore")
    lock_class, plain_acquire, plain_release = subclass, subclass.acquire, subclass.release


cdef inline bint has_method(object lock, str name, object method) noexcept:
    return class_attribute(<Class *>Py_TYPE(lock), name) == <PyObject *>method


def _forget_identity():
    own_process.pid = 0


call_in_child(_forget_identity)


cdef int load_identity() except -1:
    global main_thread
    main_thread = threading.main_thread().ident
    pid, own_process.start_ticks = process_self()
    own_process.pid = pid
    return 0


cdef inline int identify_process(dsm_key_holder_shm *out) except -1:
    if own_process.pid == 0:
        load_identity()
    out[0] = own_process
    return 0


cdef inline int identify(dsm_key_holder_shm *out) except -1:
    identify_process(out)
    out.thread = thread_ident()
    return 0


cdef inline bint same_holder(const dsm_key_holder_shm *one,
                             const dsm_key_holder_shm *other) noexcept:
    return (one.pid == other.pid and one.thread == other.thread
            and one.start_ticks == other.start_ticks)


cdef inline object as_tuple(const dsm_key_holder_shm *holder):
    return (holder.pid, holder.start_ticks, holder.thread) if holder.pid else None


cdef inline uint32_t write_short_name(uint8_t *out, object region_number, object key) except? 0:
    # Writes the tuple key of a lock's name without creating an object. Returns its length, or 0 if
    # the key is long or has another type.
    cdef int64_t number, key_number
    cdef const void *data = &key_number
    cdef uint8_t kind = DSM_KEY_INTEGER
    cdef size_t start, length = 0
    if type(key) is str and PyUnicode_IS_COMPACT_ASCII(key):
        kind, data, length = DSM_KEY_TEXT, PyUnicode_DATA(key), PyUnicode_GET_LENGTH(key)
    elif type(key) is bytes:
        kind, data, length = DSM_KEY_BYTES, PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key)
    elif type(key) is int:
        length = measure_integer(key, &key_number)
    if not 0 < length <= SHORT_KEY_BYTES:
        return 0
    start = write_item(out, DSM_KEY_INTEGER, &number, measure_integer(region_number, &number))
    return <uint32_t>(start + write_item(out + start, kind, data, length))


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
    # The hash of a lock that a thread other than the main one holds -> the context that acquired it
    cdef dict contexts

    def __cinit__(self, RegionCore region not None):
        cdef Call call = Call(region.handle)
        call.check(dsm_key_locks_open(&call.raw), region.name)
        self.region = region
        self.handle = region.handle
        self.contexts = {}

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
        self.read(&key, name[1], &holder)
        return as_tuple(&holder)

    cdef object encode(self, tuple name, dsm_key *key):
        # Returns the object that owns the key's bytes.
        cdef unsigned char scratch[8]  # tuple keys do not use it
        handle_ready(self.handle)
        return encode_key(name, scratch, self.handle, self.region.index, key)

    cdef inline int read(self, const dsm_key *key, object subject,
                         dsm_key_holder_shm *out) except -1:
        handle_ready(self.handle)
        cdef dsm_call call
        start_call(&call, self.handle.space)
        cdef dsm_status status = dsm_key_lock_holder(&call, key, out)
        return 0 if status == DSM_OK else raise_for(status, &call, subject)

    cdef inline bint change(self, const dsm_key *key, object subject,
                            const dsm_key_holder_shm *previous,
                            const dsm_key_holder_shm *caller) except -1:
        # Takes the lock from `previous`, or releases it if that is NULL. Returns False if the lock
        # has another holder.
        handle_ready(self.handle)
        cdef dsm_call call
        start_call(&call, self.handle.space)
        cdef dsm_status status = apply(&call, key, self.region.replication_factor, previous, caller)
        if status == DSM_LOCK_TIMEOUT or status == DSM_CORRUPT:
            return self.change_with_retries(key, subject, previous, caller)
        if status != DSM_OK and status != DSM_VERSION_CONFLICT and status != DSM_NOT_FOUND:
            raise fault_error(status, &call.fault, subject, 0)
        return status == DSM_OK

    cdef bint change_with_retries(self, const dsm_key *key, object subject,
                                  const dsm_key_holder_shm *previous,
                                  const dsm_key_holder_shm *caller) except -1:
        cdef uint32_t replicas = self.region.replication_factor
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        while True:
            with nogil:
                status = apply(&timed_call.raw, key, replicas, previous, caller)
            status = await_repair(timed_call, key, status)
            if status == DSM_VERSION_CONFLICT or status == DSM_NOT_FOUND:
                return False
            if timed_call.done(status, subject):
                return True


@cython.final
cdef class KeyTurn(Turn):
    """A waiter's turn at a key lock."""

    cdef uint32_t stripe

    def __init__(self, KeyLockCore lock not None):
        cdef Handle handle = lock.bind().handle
        handle_ready(handle)
        self.stripe = dsm_key_stripe(handle.space, lock.encoded.hash)
        self.begin(handle, dsm_key_lock_turn(handle.space, self.stripe), lock.encoded.hash)

    cdef void wake_others(self, bint acquired) noexcept:
        if not acquired:
            dsm_change_notify(self.handle.space, self.stripe)


cdef class KeyLockCore:
    """The native part of `dsm_native.KeyLock`.

    Subclasses provide `acquire`, `release`, `_open_table` and `_watch_holder`. The `with` statement
    is compiled, so that no exception from a signal handler leaves the lock held.
    """

    cdef readonly object _region
    cdef readonly object _key
    cdef public object owner_died
    cdef readonly KeyLockTable _table  # None until the first use
    cdef dsm_key encoded  # the name, whose bytes are in one of the next two
    cdef uint8_t short_name[SHORT_NAME_BYTES]
    cdef object long_name
    # The thread that acquired the lock through this object.
    cdef dsm_key_holder_shm held
    cdef uint64_t acquisitions

    def __init__(self, region, key):
        self._region = region
        self._key = key

    @property
    def _name(self):
        return self._region._number, self._key

    def _holder(self):
        """Return the (pid, start in clock ticks, thread) of the holder, or None."""
        return self.bind().holder(self._name)

    @cython.final
    cdef inline KeyLockTable bind(self):
        # Encodes the lock's name on first use.
        cdef KeyLockTable table = self._table
        return self.encode_name() if table is None else table

    @cython.final
    cdef KeyLockTable encode_name(self):
        cdef KeyLockTable table
        cdef Handle handle
        cdef dsm_key encoded
        if isinstance(self._region, RegionCore):
            handle, number = (<RegionCore>self._region).handle, (<RegionCore>self._region).index
        else:
            handle, number = self._region._handle, self._region._number
        table = handle.kept.get("key_locks")  # an identifier is interned, and so compared quickly
        if table is None:
            table = self._open_table()
        handle_ready(handle)
        with cython.critical_section(self):
            if self._table is not None or self.encode_short_name(table, number):
                return table
        long_name = table.encode((number, self._key), &encoded)
        with cython.critical_section(self):
            if self._table is None:
                self.encoded, self.long_name = encoded, long_name
                self._table = table
        return table

    @cython.final
    cdef inline bint encode_short_name(self, KeyLockTable table, object number) except -1:
        # Runs no Python code. Returns False if the key is long or has another type.
        cdef uint32_t length = write_short_name(self.short_name, number, self._key)
        if length == 0:
            return False
        self.encoded.bytes, self.encoded.length = self.short_name, length
        self.encoded.kind, self.encoded.region = DSM_KEY_TUPLE, table.region.index
        self.encoded.hash = dsm_key_hash(table.handle.space, self.short_name, length, DSM_KEY_TUPLE,
                                         table.region.index)
        self._table = table
        return True

    @cython.final
    cdef bint attempt(self, const dsm_key_holder_shm *caller, bint spins,
                      dsm_key_holder_shm *holder) except -1:
        # Takes the lock if it is free or its holder is dead. Otherwise sets `holder`.
        cdef KeyLockTable table = self.bind()
        cdef int spins_left = SPINS if spins else 0
        while True:
            table.read(&self.encoded, self._key, holder)
            if holder.pid == caller.pid and holder.start_ticks == caller.start_ticks:
                return False
            if holder.pid and spins_left:
                spins_left -= 1
                if dsm_key_lock_spin(table.handle.space, &self.encoded):
                    continue
            if holder.pid and process_alive(holder.pid, holder.start_ticks):
                return False
            if table.change(&self.encoded, self._key, holder, caller):
                break
        self.held = caller[0]
        self.acquisitions += 1
        if caller.thread != main_thread and current_context() != NULL:
            table.contexts[self.encoded.hash] = <object>current_context()
        with cython.critical_section(self):
            self.owner_died = holder.pid or None
        if table.handle.cluster != NULL and dsm__has_stamps(table.handle.space):
            try:
                merge_session_for(table.handle, holder.pid != 0, "key", *self._name)
            except BaseException:
                self.undo(caller)
                raise
        return True

    @cython.final
    cdef bint attempt_in_turn(self, const dsm_key_holder_shm *caller, Turn turn,
                              dsm_key_holder_shm *holder, bint spins=False) except -1:
        # Like `attempt`, unless an older waiter has a claim. `turn` is None before the wait.
        cdef KeyLockTable table = self.bind()
        cdef bint available
        handle_ready(table.handle)
        cdef dsm_space *space = table.handle.space
        cdef uint64_t hash = self.encoded.hash
        if not dsm_turn_claimed(dsm_key_lock_turn(space, dsm_key_stripe(space, hash)), hash):
            return self.attempt(caller, spins, holder)
        table.read(&self.encoded, self._key, holder)
        if turn is None:
            return False
        available = not holder.pid or not process_alive(holder.pid, holder.start_ticks)
        return turn.allows(available) and available and self.attempt(caller, False, holder)

    def _try_acquire(self):
        """Acquire the lock if it has no live holder, even if other callers wait."""
        cdef dsm_key_holder_shm caller, holder
        identify(&caller)
        return self.attempt(&caller, False, &holder)

    def _try_in_turn(self, Turn turn):
        """Acquire the lock if it has no live holder and no older waiter has a claim."""
        cdef dsm_key_holder_shm caller, holder
        identify(&caller)
        return self.attempt_in_turn(&caller, turn, &holder)

    @property
    def _line(self):
        """The name of the line in which the lock's waiters stand."""
        self.bind()
        return "key lock", self.encoded.hash

    def _acquire(self, double seconds):
        """Acquire the lock and return None, or return its holder after `seconds`."""
        return self.lock_key(seconds)

    @cython.final
    cdef inline object lock_key(self, double seconds):
        cdef dsm_key_holder_shm caller, holder
        identify(&caller)
        if self.attempt_in_turn(&caller, None, &holder, seconds > 0):
            return None
        return self.await_key(caller, holder, seconds)

    cdef object await_key(self, dsm_key_holder_shm caller, dsm_key_holder_shm holder,
                          double seconds):
        cdef bint acquired = False
        if same_holder(&holder, &caller) and not self.serves_another_caller():
            raise UsageError(
                f"cannot acquire the lock of {self._key!r}: this thread already holds it, and "
                "it is not reentrant")
        if seconds > 0:
            turn = KeyTurn(self)
            try:
                with Awaited(self._table.region, self._name):
                    green_wait = greenlet_waits()
                    if green_wait is None:
                        acquired = self.block_thread(&caller, turn, seconds)
                    else:
                        acquired = self.block_greenlet(green_wait, &caller, turn, seconds)
            finally:
                turn.end(acquired)
        return None if acquired or self.attempt(&caller, False, &holder) else as_tuple(&holder)

    cdef bint serves_another_caller(self) except -1:
        # A pool's thread can acquire the lock for one request and then run the next, as FastAPI's
        # do. Each request has its own context, and the first one releases in any thread.
        context = self._table.contexts.get(self.encoded.hash)
        if context is None or <PyObject *>context == current_context():
            return False
        find_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
        if find_loop is not None and find_loop() is not None:
            return False
        return threading.current_thread() is not threading.main_thread()

    cdef bint block_thread(self, const dsm_key_holder_shm *caller, KeyTurn turn,
                           double seconds) except -1:
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef dsm_key_holder_shm holder
        cdef uint32_t armed = 0, wait_us
        cdef bint is_first
        cdef double left
        cdef Call call
        turn.join_line(self._line)
        while True:
            handle_ready(turn.handle)
            is_first = turn.is_first()
            if is_first:
                armed = dsm_change_notify_arm(turn.handle.space, turn.stripe)
                if self.attempt_in_turn(caller, turn, &holder):
                    return True
            left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
            if left <= 0:
                return False
            if not is_first:
                turn.sleep_in_line(left, 0)
                continue
            if holder.pid:
                self._watch_holder(holder.pid)
            wait_us = <uint32_t>min(min(left, turn.claim()) * 1e6 + 1, DSM_LOCK_SLICE_MS * 1e3)
            call = Call(turn.handle, 0)
            with nogil:
                dsm_change_notify_wait(call.raw.space, turn.stripe, armed, wait_us)
            call.leave()
            PyErr_CheckSignals()

    cdef bint block_greenlet(self, green_wait, const dsm_key_holder_shm *caller, KeyTurn turn,
                             double seconds) except -1:
        from dsm_native._native.primitives.listener import KeyWatch
        cdef uint64_t start = dsm_os_monotonic_ns()
        cdef dsm_key_holder_shm holder
        cdef bint is_first
        with green_wait(KeyWatch(self._table.region, self._name), self._line) as wait:
            while True:
                is_first = wait.arm()
                if is_first and self.attempt_in_turn(caller, turn, &holder):
                    return True
                left = seconds - (dsm_os_monotonic_ns() - start) * 1e-9
                if left <= 0:
                    return False
                wait.block(min(left, turn.claim(), RECHECK_S) if is_first else left)

    def _release(self):
        """Release the lock and wake its waiters."""
        self.unlock_key()

    @cython.final
    cdef int unlock_key(self) except -1:
        cdef dsm_key_holder_shm caller
        identify_process(&caller)
        if self.held.pid == 0:
            raise NotOwnerError(
                f"cannot release the lock of {self._key!r}: it is not held through this handle")
        if self.held.pid != caller.pid:
            raise ForkedError(
                f"cannot release the lock of {self._key!r} in a forked child: it is held by the "
                f"parent process {self.held.pid}")
        cdef Handle handle = self._table.handle
        caller.thread = self.held.thread  # any thread may release
        if handle.cluster != NULL and dsm__has_stamps(handle.space):
            try:
                publish_session_for(handle, "key", *self._name)
            except StalledError:  # the release is repeated
                raise
            except BaseException:
                self.free(&caller)
                raise
        self.free(&caller)
        return 0

    @cython.final
    cdef int free(self, const dsm_key_holder_shm *caller) except -1:
        cdef bint freed
        self.held.pid = 0  # first, because the next thread may acquire before the release returns
        if self._table.contexts:
            self._table.contexts.pop(self.encoded.hash, None)
        try:
            freed = self._table.change(&self.encoded, self._key, NULL, caller)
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

    cdef int release_if_held(self, uint64_t acquisition) except -1:
        # Releases the lock unless that has happened, or another thread has acquired it since.
        if self.held.pid and self.acquisitions == acquisition:
            try:
                self.unlock_key()
            except Exception:
                pass
        return 0

    def __enter__(self):
        cdef uint64_t before = self.acquisitions
        try:
            if has_method(self, "acquire", plain_acquire):
                self.lock_key(INFINITY)
            else:
                self.acquire()
        except BaseException:
            # It may have been interrupted after the acquisition.
            if self.acquisitions != before and self.held.thread == thread_ident():
                self.release_if_held(self.acquisitions)
            raise
        return self

    def __exit__(self, kind=None, error=None, traceback=None, /):
        cdef uint64_t acquisition = self.acquisitions
        try:
            if has_method(self, "release", plain_release):
                self.unlock_key()
            else:
                self.release()
        except BaseException:
            self.release_if_held(acquisition)  # it may have been interrupted before the release
            raise


def create_key_lock(region, key, /):
    """Return `KeyLock(region, key)`, without the cost of calling a class."""
    cdef KeyLockCore lock = <KeyLockCore>lock_class.__new__(lock_class)
    lock._region, lock._key = region, key
    return lock
