# Changes the objects of one region: put, delete and add.
#
# A change first tries with the GIL held, which succeeds unless another writer holds the stripe.
# It then waits without the GIL, in slices, so that it honors Ctrl-C and the timeout. No Python
# code runs while a stripe is locked.
from cpython.list cimport PyList_GET_ITEM
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from dsm_native._native.free_threading cimport HAS_GIL
from dsm_native._native.values.codec cimport (
    CODEC_PICKLE, Encoded, encode_ascii_key, encode_object, encode_plain,
)
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_CORRUPT, DSM_LOCK_TIMEOUT, DSM_OK, dsm_add, dsm_ahead, dsm_ahead_heads,
    dsm_ahead_slots, dsm_call, dsm_delete, dsm_key, dsm_part, dsm_put, dsm_space,
    dsm_status, dsm_value, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.regions.reader cimport (
    BATCH, RegionReader, encode_own_key, encode_own_sought_key, level_of, region_ready,
)
from dsm_native._native.values.record_codec cimport RECORD_BYTES_MAX, encode_record
from dsm_native._native.waiting cimport Call, TimedCall

from contextlib import suppress

from dsm_native._native import hooks
from dsm_native._native.regions.mapping_arguments import (
    count_stored, iterate_pairs, may_read_ahead, plain_amount,
)
from dsm_native._native.parsing import as_integer
from dsm_native.exceptions import DSMError, UsageError, ValueTypeError

include "../durations.pxi"
include "../start_call.pxi"
include "../write_check.pxi"
include "repair_wait.pxi"


cdef extern from "stripe/prefetch.h":
    void dsm_ahead_slabs(dsm_ahead *ahead, const dsm_space *space, uint64_t length) noexcept
    void dsm_ahead_extents(const dsm_ahead *ahead, const dsm_space *space, int region) noexcept

cdef extern from "object/overwrite.h":
    uint64_t dsm_batch_overwrite(dsm_space *space, const dsm_ahead *ahead, const dsm_key *key,
                                 const dsm_value *value, uint32_t replicas) noexcept

cdef extern from "object/presize.h" nogil:
    void dsm_presize_tables(dsm_space *space, uint64_t keys, unsigned replicas) noexcept
    void dsm_shrink_tables(dsm_space *space) noexcept

cdef extern from "Python.h":
    bint PyTuple_CheckExact(PyObject *value)
    Py_ssize_t PyTuple_GET_SIZE(PyObject *pair)
    PyObject *PyTuple_GET_ITEM(PyObject *pair, Py_ssize_t index)

cdef extern from *:
    void prefetch "__builtin_prefetch"(const void *address)

cdef enum:
    USUAL_RECORD_BYTES = 300
    BULK_KEYS_MIN = 50_000  # fewer do not repay two passes over the stripes
    HEADER_BYTES = 24  # of an object (csrc/stripe/object.h)

cdef object create_key_lock = None  # until the first lock


cdef struct Ahead:
    dsm_key key  # first, so that its address is that of the struct
    dsm_ahead ahead
    unsigned char scratch[8]


cdef dsm_status apply_change(dsm_call *call, Change *change) noexcept nogil:
    if change.kind == OP_PUT:
        return dsm_put(call, change.key, change.value, change.condition, &change.version)
    if change.kind == OP_DELETE:
        return dsm_delete(call, change.key, change.condition, &change.version)
    return dsm_add(call, change.key, change.difference, change.condition.replicas,
                   &change.counter, &change.version)


cdef list fill_parts(list buffers, dsm_part *parts, uint64_t *length):
    cdef const unsigned char[::1] window
    cdef Py_ssize_t i
    windows = []
    length[0] = 0
    for i in range(len(buffers)):
        buffer = buffers[i]
        if type(buffer) is bytes:
            windows.append(buffer)
            parts[i].bytes = <const char *><bytes>buffer
            parts[i].length = len(<bytes>buffer)
            length[0] += parts[i].length
            continue
        window = memoryview(buffer).cast("B")
        windows.append(window)
        parts[i].length = <uint64_t>window.shape[0]
        parts[i].bytes = <const void *>parts  # an empty part is never read
        if window.shape[0]:
            parts[i].bytes = &window[0]
        length[0] += parts[i].length
    return windows


cdef uint64_t estimate_length(object value) noexcept:
    # A guess at the encoded length, for prefetching. Runs no Python code.
    if type(value) is bytes:
        return len(<bytes>value)
    if type(value) is str:
        return len(<str>value)
    return USUAL_RECORD_BYTES if type(value) is dict else 8


cdef inline void prefetch_pairs(list pairs, Py_ssize_t first) noexcept:
    # The objects of a long list are rarely in the cache. Prefetches the keys and values of the
    # batch at `first`, and the pairs of the batch after it.
    cdef Py_ssize_t i
    cdef PyObject *pair
    for i in range(first, min(first + <Py_ssize_t>BATCH, len(pairs))):
        pair = PyList_GET_ITEM(pairs, i)
        if PyTuple_CheckExact(pair) and PyTuple_GET_SIZE(pair) == 2:
            prefetch(PyTuple_GET_ITEM(pair, 0))
            prefetch(PyTuple_GET_ITEM(pair, 1))
        if i + BATCH < len(pairs):
            prefetch(PyList_GET_ITEM(pairs, i + BATCH))


cdef put_all(RegionCore region, items, timeout):
    cdef list keys, values
    cdef Py_ssize_t first
    cdef bint stored = False
    try:
        if type(items) is dict:  # a snapshot, because other threads may change the dict
            if not HAS_GIL:
                items = (<dict>items).copy()
            keys = list(items)
            values = list(items.values())
            for first in range(0, len(keys), BATCH):
                region.put_batch(keys, values, first, min(len(keys) - first, <Py_ssize_t>BATCH),
                                 timeout)
                stored = True
            return
        if type(items) is list:
            pairs = iter(items)
        else:
            pairs = iter(iterate_pairs(items))
            if not may_read_ahead(pairs):  # it may reuse a value, or read the earlier items
                region_ready(region)
                for key, value in pairs:
                    region.store(key, value, DSM_ANY_VERSION, timeout)
                    stored = True
                return
        failure = None
        first = 0
        while failure is None:
            first += BATCH
            if HAS_GIL and type(items) is list:  # it borrows the pairs
                prefetch_pairs(items, first)
            keys = []
            values = []
            try:
                for key, value in pairs:
                    keys.append(key)
                    values.append(value)
                    if len(keys) == BATCH:
                        break
            except BaseException as error:  # store the earlier items first
                failure = error
            region.put_batch(keys, values, 0, len(keys), timeout)
            stored |= len(keys) > 0
            if len(keys) < BATCH:
                break
        if failure is not None:
            raise failure
    except DSMError as error:
        error._in_batch(stored)
        raise


cdef put_bulk(RegionCore region, items, uint64_t count, timeout):
    cdef uint32_t replicas = region.replication_factor
    cdef Call call = Call(region.handle, 0)
    with nogil:
        dsm_presize_tables(call.raw.space, count, replicas)
    call.leave()
    try:
        put_all(region, items, timeout)
    finally:
        with suppress(DSMError):  # the cluster was closed meanwhile
            call.enter(0)
            with nogil:
                dsm_shrink_tables(call.raw.space)
            call.leave()


cdef class RegionCore(RegionReader):
    """Reads and changes of one region's objects. See `dsm_native.Region`."""

    cdef int change_with_retries(self, Change *change, object key, object timeout) except -1:
        # Waits for the stripe without the GIL, in slices that check for signals and the timeout.
        cdef TimedCall timed_call = TimedCall(self.handle,
                                              None if timeout is None else seconds_of(timeout))
        cdef dsm_call *call = &timed_call.raw
        cdef dsm_status status
        while True:
            with nogil:
                status = apply_change(call, change)
            status = await_repair(timed_call, change.key, status)
            if timed_call.done(status, key):
                return 0

    cdef int change(self, Change *change, object key, object timeout) except -1:
        cdef dsm_call call
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        if change.kind != OP_PUT or not is_long_work(change.value.length):
            start_call(&call, self.handle.space)
            call.prefetched = change.prefetched
            status = apply_change(&call, change)
            if status == DSM_OK:
                return 0
            if status != DSM_LOCK_TIMEOUT and status != DSM_CORRUPT:
                raise fault_error(status, &call.fault, key, 0)
        return self.change_with_retries(change, key, timeout)

    cdef uint64_t store(self, object key, object value, uint64_t if_version,
                        object timeout) except 0:
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        check_write(region_ready(self))
        if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
            _keep = encode_own_key(self, key, scratch, &encoded)
        return self.store_encoded(&encoded, key, value, if_version, timeout, False)

    cdef uint64_t store_encoded(self, const dsm_key *encoded, object key, object value,
                                uint64_t if_version, object timeout,
                                bint prefetched) except 0:
        # If `prefetched`, `encoded` is the key of an Ahead, and there is no condition.
        cdef Encoded plain
        cdef dsm_value parts
        cdef Change change
        cdef unsigned char record[RECORD_BYTES_MAX]
        keep_value = encode_plain(value, &plain)
        change.kind = OP_PUT
        change.prefetched = prefetched
        change.key = encoded
        change.value = &parts
        change.condition.replicas = self.replication_factor
        change.condition.if_version = if_version
        if keep_value is NotImplemented:
            plain.length = encode_record(value, record) if self.allow_pickle else 0
            if plain.length == 0:
                self.store_object(&change, &parts, key, value, timeout)
                return change.version
            plain.codec = CODEC_PICKLE
            plain.parts[0].bytes = record
            plain.parts[0].length = plain.length
        parts.parts = plain.parts
        parts.part_count = 1
        parts.codec = plain.codec
        parts.length = plain.length
        if prefetched:
            change.version = dsm_batch_overwrite(self.handle.space, &(<Ahead *>encoded).ahead,
                                                 encoded, &parts, self.replication_factor)
            if change.version:
                return change.version
        self.change(&change, key, timeout)
        return change.version

    cdef int store_object(self, Change *change, dsm_value *parts, object key, object value,
                          object timeout) except -1:
        cdef list buffers
        cdef int codec
        cdef Py_ssize_t count
        buffers, codec = encode_object(value, self.allow_pickle)
        region_ready(self)
        count = len(buffers)
        cdef dsm_part *part_array = <dsm_part *>PyMem_Malloc(count * sizeof(dsm_part))
        if part_array == NULL:
            raise MemoryError()
        try:
            _windows = fill_parts(buffers, part_array, &parts.length)
            parts.parts = part_array
            parts.part_count = <uint32_t>count
            parts.codec = <uint8_t>codec
            self.change(change, key, timeout)
        finally:
            PyMem_Free(part_array)
        return 0

    def put(self, key, value, *, if_version=None, timeout=None, consistency=None):
        """Store a value. The call returns once every replica has it.

        After any of the errors below, nothing was changed.

        Args:
            key: The key to write.
            value: The value to store.
            if_version: Write only if the key has this version. 0 means only if it is absent.
            timeout: Seconds to wait for the stripe's lock. Defaults to `lock_timeout`.
            consistency: Validated, but every write to a strong region is strong.

        Returns:
            The new version, which is never reused for this key.

        Raises:
            VersionConflictError: If the key does not have `if_version`.
            LockTimeoutError: If the timeout expires.
            StoreFullError: If there is not enough shared memory.
            KeyTypeError: If the key's type is not supported.
            ValueTypeError: If the value needs pickle and the region does not allow it.
        """
        if timeout is not None:
            seconds_of(timeout)
        if consistency is not None:
            level_of(consistency)
        return self.store(key, value, condition_of(if_version), timeout)

    def __setitem__(self, key, value):
        self.store(key, value, DSM_ANY_VERSION, None)

    cdef int put_batch(self, list keys, list values, Py_ssize_t first, Py_ssize_t count,
                       object timeout) except -1:
        # Each step runs for all keys before the next one, so that their cache misses overlap.
        cdef Ahead encoded[BATCH]
        cdef const dsm_space *space
        cdef Py_ssize_t i
        cdef list keep = []
        cdef object failure = None
        cdef bint stored = False
        region_ready(self)  # the iteration, or another thread, may have closed it
        space = self.handle.space
        for i in range(count):
            key = keys[first + i]
            if not encode_ascii_key(key, space, self.index, &encoded[i].key):
                try:
                    keep.append(encode_own_key(self, key, encoded[i].scratch, &encoded[i].key))
                except Exception as error:  # store the earlier items first
                    region_ready(self)
                    failure = error
                    count = i
                    break
            dsm_ahead_heads(&encoded[i].ahead, space, encoded[i].key.hash)
        for i in range(count):
            dsm_ahead_slots(&encoded[i].ahead, space)
        for i in range(count):
            dsm_ahead_slabs(&encoded[i].ahead, space, HEADER_BYTES + encoded[i].key.length
                            + estimate_length(values[first + i]))
        for i in range(count):
            dsm_ahead_extents(&encoded[i].ahead, space, self.index)
        try:
            for i in range(count):
                check_write(region_ready(self))
                self.store_encoded(&encoded[i].key, keys[first + i], values[first + i],
                                   DSM_ANY_VERSION, timeout, True)
                stored = True
            if failure is not None:
                raise failure
        except DSMError as error:
            error._in_batch(stored)
            raise
        return 0

    def put_many(self, items, *, timeout=None, consistency=None):
        """Store several values. Each write is atomic by itself.

        If one fails, the earlier ones stay stored, and the error of `put` is raised. Its `outcome`
        is then "partial".

        Args:
            items: A mapping, or an iterable of (key, value) pairs. A generator may reuse its value.
            timeout: Seconds to wait for a stripe's lock. Defaults to `lock_timeout`.
            consistency: Validated, but every write to a strong region is strong.
        """
        cdef uint64_t count
        if timeout is not None:
            seconds_of(timeout)
        if consistency is not None:
            level_of(consistency)
        if type(items) is dict or type(items) is list:
            count = len(items)
        else:
            count = count_stored(items)
        if count >= BULK_KEYS_MIN:
            put_bulk(self, items, count, timeout)
        else:
            put_all(self, items, timeout)

    def delete(self, key, *, if_version=None, timeout=None, consistency=None):
        """Remove a key.

        Args:
            key: The key to remove.
            if_version: Remove it only if it has this version.
            timeout: Seconds to wait for the stripe's lock. Defaults to `lock_timeout`.
            consistency: Validated, but every write to a strong region is strong.

        Returns:
            The version of the deletion.

        Raises:
            KeyNotFoundError: If the key is absent.
            VersionConflictError: If the key does not have `if_version`.
            LockTimeoutError: If the timeout expires.
        """
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef Change change
        if timeout is not None:
            seconds_of(timeout)
        if consistency is not None:
            level_of(consistency)
        check_write(region_ready(self))
        _keep = encode_own_sought_key(self, key, scratch, &encoded)
        change.kind = OP_DELETE
        change.prefetched = False
        change.key = &encoded
        change.condition.replicas = self.replication_factor
        change.condition.if_version = condition_of(if_version)
        self.change(&change, key, timeout)
        return change.version

    def __delitem__(self, key):
        self.delete(key)

    def add(self, key, delta=1, *, timeout=None, consistency=None):
        """Add to a counter atomically. An absent key counts as 0.

        Args:
            key: The counter's key.
            delta: The amount to add. Defaults to 1.
            timeout: Seconds to wait for the stripe's lock. Defaults to `lock_timeout`.
            consistency: Validated, but every write to a strong region is strong.

        Returns:
            The new value.

        Raises:
            CounterOverflowError: If the sum leaves the signed 64-bit range. Nothing was changed.
            ValueTypeError: If the stored value is not such an int. Nothing was changed.
        """
        if type(delta) is not int:
            delta = plain_amount(delta)
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef Change change
        if timeout is not None:
            seconds_of(timeout)
        if consistency is not None:
            level_of(consistency)
        if type(delta) is not int:
            raise ValueTypeError(f"add() takes an int, not {type(delta).__qualname__}")
        if not -(1 << 63) <= delta < 1 << 63:
            raise UsageError(f"cannot add {delta}: it does not fit a signed 64-bit counter")
        check_write(region_ready(self))
        _keep = encode_own_key(self, key, scratch, &encoded)
        change.kind = OP_ADD
        change.prefetched = False
        change.key = &encoded
        change.difference = delta
        change.condition.replicas = self.replication_factor
        self.change(&change, key, timeout)
        return change.counter

    def lock(self, key):
        """Return the cluster-wide lock of a key, whether or not the key has a value.

        The lock excludes only other holders of it. Reads, writes and transactions continue. If
        the holder is killed, the lock is released at once. See `KeyLock`.
        """
        global create_key_lock
        if create_key_lock is None:
            create_key_lock = hooks.resolve("key locks").create_key_lock
        return create_key_lock(self, key)


cdef double seconds_of(object timeout) except? -1:
    cdef double seconds = timeout_seconds(timeout)
    if not seconds >= 0:
        raise UsageError(f"timeout must be a number of seconds, 0 or more, not {timeout!r}")
    return seconds


cdef uint64_t condition_of(object if_version) except? 1:
    if if_version is None:
        return DSM_ANY_VERSION
    version = if_version if type(if_version) is int else as_integer(if_version)
    if version is None or not 0 <= version < 1 << 44:
        raise UsageError(f"if_version must be a version that put() returned, or 0, "
                         f"not {if_version!r}")
    return version
