# Changing a replicated region: through its log, and into the copy of the home (replica/submit.h).
#
# A change first tries with the GIL, then waits without it, in slices that honour signals and the
# time-out. Nothing of Python is touched while a lock is held.
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.codec cimport (
    CODEC_BYTES, Encoded, decode_value, encode_key, encode_object, encode_plain, encode_sought_key,
)
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_KEY_KINDS, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_OK, DSM_OS, DSM_RETRY,
    DSM_STORE_FULL, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit,
    dsm_key, dsm_os_monotonic_ns, dsm_os_pause, dsm_part, dsm_status, int64_t, uint32_t, uint64_t,
    uint8_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.group cimport (
    DSM_BEHIND, DSM_LEVEL_SEQUENTIAL, DSM_MERGE_PARTS, DSM_OP_ADD, DSM_OP_ARRIVED, DSM_OP_CONDITION,
    DSM_OP_DELETE, DSM_OP_PUT, DSM_OP_TRANSACTION, DSM_PREPARED_BLOCKING, DSM_PREPARED_COORDINATOR,
    DSM_PREPARED_WORDS, DSM_UNREACHABLE, dsm_op, dsm_op_acceptable, dsm_outcome_forget,
    dsm_request_withdraw, dsm_seat_applied, dsm_seat_is_whole, dsm_submit, dsm_submit_done,
    dsm_sync_party_self, dsm_write_shm,
)
from dsm_native._native.handle cimport handle_ready
from dsm_native._native.reader cimport level_of
from dsm_native._native.region cimport lay_parts
from dsm_native._native.replica_reader cimport ReplicaReader, home_ready
from libc.string cimport memcpy, memset

from dsm_native._native.parsing import as_integer
from dsm_native.exceptions import (
    OutcomeUnknownError, ReplicaBehindError, UnreachableError, UsageError, ValueTypeError,
)

include "durations.pxi"

cdef enum:
    UNLOCKED_GIL_BYTES = 65536  # puts of this size copy without the GIL
    PAUSE_US = 200
    REPAIR_NS = 2000000000  # how long one waits for a segment that is being replaced


cdef inline void describe(dsm_op *record, uint8_t operation, dsm_part *parts, uint32_t count,
                          uint8_t codec, uint64_t length) noexcept:
    record.operation = operation
    record.parts = parts
    record.value.parts = parts
    record.value.part_count = count
    record.value.codec = codec
    record.value.length = length


cdef class ReplicaCore(ReplicaReader):
    """Reads and changes of a replicated region from one of its seats. See `ReplicatedRegion`."""

    cdef uint64_t submit_patiently(self, dsm_op *record, object key, object timeout) except? 0:
        cdef dsm_cluster *cluster
        cdef dsm_call call
        cdef dsm_status status
        cdef uint64_t result = 0, start = dsm_os_monotonic_ns()
        cdef double limit = (self.handle.lock_timeout if timeout is None
                             else timeout_seconds(timeout))
        cdef bint written = record.stamp != 0
        while True:
            handle_ready(self.handle)
            cluster = self.handle.cluster
            call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
            dsm_cluster_enter(cluster)
            with nogil:
                if written:
                    status = dsm_submit_done(&call, &self.group, self.seat, record, &result)
                else:
                    status = dsm_submit(&call, &self.group, self.seat, record, &result)
                if status == (DSM_RETRY if written else DSM_BEHIND):
                    dsm_os_pause(PAUSE_US)
                dsm_cluster_exit(cluster)
            written = record.stamp != 0
            if status == DSM_OK:
                return result
            if written and status == DSM_BEHIND:
                raise OutcomeUnknownError(
                    f"{key!r}: what came of the change in region {self.name!r} could not be kept. "
                    f"It may have been made; read the key before it is tried again")
            if status != DSM_RETRY and status != DSM_LOCK_TIMEOUT and status != DSM_BEHIND and (
                    status != DSM_CORRUPT or dsm_os_monotonic_ns() - start > REPAIR_NS):
                raise self.failure(status, &call, record, key, limit)
            try:
                PyErr_CheckSignals()
            except BaseException:
                self.withdraw(record)
                raise
            if (dsm_os_monotonic_ns() - start) * 1e-9 < limit:
                continue
            stored = "Some may be stored" if self.posts else "Nothing was changed"
            if self.withdraw(record) or (status == DSM_RETRY and not written):
                raise UnreachableError(
                    f"{key!r}: no majority of the members of region {self.name!r} agreed within "
                    f"{limit:.3g} s. {stored}; "
                    f"see cluster.links and region.status()")
            if status == DSM_LOCK_TIMEOUT and not written and call.fault.process.pid:
                raise fault_error(status, &call.fault, key, limit)
            if not written and record.sent_ns > DSM_OP_ARRIVED:
                raise self.failure(<dsm_status>DSM_UNREACHABLE, &call, record, key, limit)
            raise self.behind(key, self.seat, limit, "The change is in the log, and will be seen"
                              if written else stored)

    cdef bint withdraw(self, const dsm_op *record):
        # Gives up. A request that waits for a decision is taken back: True if it will never be one.
        if self.handle.cluster == NULL:  # closed by a signal's handler
            return False
        dsm_outcome_forget(self.handle.space, &self.group, record)
        cdef dsm_call call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
        cdef bint taken = (self.group.protocol and record.stamp != 0 and record.log != 0
                           and dsm_request_withdraw(&call, &self.group, record) == DSM_OK)
        dsm_outcome_forget(self.handle.space, &self.group, &self.last)
        self.last.stamp = 0
        # The latest first, and none before one that stays: what is stored is the beginning.
        while self.posted and self.last.log != 0 and (taken or record.stamp == 0):
            self.last.position = self.posted.pop()
            if dsm_request_withdraw(&call, &self.group, &self.last) != DSM_OK:
                break
        return taken

    cdef object failure(self, dsm_status status, dsm_call *call, const dsm_op *record, object key,
                        double limit):
        nodes = self.nodes()
        if (record.stamp and status in (DSM_STORE_FULL, DSM_OS, DSM_CORRUPT)
                and not self.withdraw(record)):
            return ReplicaBehindError(
                f"{key!r}: the change is in the log of region {self.name!r}, and will be seen, but "
                f"the copy at node {nodes[self.seat]} cannot take it now: "
                f"{fault_error(status, &call.fault, key, limit, True)}",
                seat=self.seat, node=nodes[self.seat], records=self.lags()[self.seat][0])
        if status != DSM_UNREACHABLE:
            return fault_error(status, &call.fault, key, limit)
        return UnreachableError(
            f"{key!r}: the link from node {nodes[self.seat]} to node {nodes[0]}, where the log of "
            f"region {self.name!r} is, is cut or too slow. Nothing was changed; see cluster.links")

    cdef uint64_t submit(self, dsm_op *record, object key, object timeout) except? 0:
        cdef dsm_call call
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        cdef uint64_t result = 0
        record.stamp = record.sent_ns = 0
        if record.value.length < UNLOCKED_GIL_BYTES or self.posts:
            call = dsm_call_make(self.handle.space, 0)
            status = dsm_submit(&call, &self.group, self.seat, record, &result)
            if status == DSM_OK:
                return result
            if status not in (DSM_LOCK_TIMEOUT, DSM_RETRY, DSM_BEHIND, DSM_CORRUPT):
                raise self.failure(status, &call, record, key, 0)
        if not self.posts or record.stamp == 0:
            return self.submit_patiently(record, key, timeout)
        dsm_outcome_forget(self.handle.space, &self.group, &self.last)
        self.last = record[0]
        self.posted.append(record.position)
        return record.stamp

    def _await_posted(self, timeout=None):
        """Blocks until what was left as requests is decided, and the home has it. Once."""
        if self.last.stamp:
            self.submit_patiently(&self.last, self.name, timeout)

    def _start_posting(self, ReplicaReader other):
        """From now on changes through this handle are left as requests at the other's home, until
        _await_posted()."""
        self.share(other, other.seat)
        self.posts = True
        self.posted = []

    cdef uint64_t submit_at(self, dsm_op *record, object consistency, object key,
                            object timeout) except? 0:
        # At a stronger level a change comes after all earlier ones, and reaches every copy.
        if timeout is not None and not timeout_seconds(timeout) >= 0:
            raise UsageError(f"timeout must be a number of seconds from 0 on, not {timeout!r}")
        if self.owes or not dsm_seat_is_whole(self.handle.space, &self.group.seats[self.seat]):
            self.await_owed(timeout)
        if consistency is None or level_of(consistency) >= self.group.level or self.group.protocol:
            return self.submit(record, key, timeout)
        if self.group.level != DSM_LEVEL_SEQUENTIAL:
            self.catch_up(timeout)
        cdef uint64_t result = self.submit(record, key, timeout)
        self.spread([record.stamp if log == record.log
                     else dsm_seat_applied(&self.group.seats[self.seat], log)
                     for log in range(self.group.log_count)],
                    key, "The change is in the log, and will be seen", timeout)
        return result

    cdef int condition(self, dsm_op *record, object if_version) except -1:
        record.flags = 0
        record.argument = 0
        if if_version is None:
            return 0
        if self.group.level != DSM_LEVEL_SEQUENTIAL:
            raise UsageError(
                f"if_version= needs one order of all changes, which region {self.name!r} at level "
                f"{self.consistency!r} does not have; use a strong or a sequential region")
        version = if_version if type(if_version) is int else as_integer(if_version)
        if version is None or not 0 <= version < 1 << 64:
            raise UsageError(f"if_version must be a version that put() returned, or 0, "
                             f"not {if_version!r}")
        record.flags = DSM_OP_CONDITION
        record.argument = version
        return 0

    cdef uint64_t put_parts(self, object key, list buffers, int codec, object if_version,
                            object timeout, object consistency) except? 0:
        cdef uint32_t count = len(buffers)
        cdef dsm_op record
        cdef unsigned char scratch[8]
        cdef dsm_part *parts = <dsm_part *>PyMem_Malloc(
            (count + DSM_MERGE_PARTS) * sizeof(dsm_part))
        if parts == NULL:
            raise MemoryError()
        try:
            describe(&record, DSM_OP_PUT, parts, count, <uint8_t>codec, 0)
            _windows = lay_parts(buffers, parts, &record.value.length)
            handle_ready(self.handle)
            _keep = encode_key(key, scratch, self.handle, self.index, &record.key)
            self.condition(&record, if_version)
            return self.submit_at(&record, consistency, key, timeout)
        finally:
            PyMem_Free(parts)

    def put(self, key, value, *, if_version=None, timeout=None, consistency=None):
        """Stores the value under the key and returns its version, the same at every seat.

        Returns when the home's copy has it; the others follow. `consistency`: with a stronger level
        than the region's own it returns when all copies have it. `if_version`: at level sequential.
        LockTimeoutError, UnreachableError, StoreFullError: nothing was changed. ReplicaBehindError
        says whether the change is in the log, and will be seen. OutcomeUnknownError: nobody knows.
        """
        cdef Encoded plain
        cdef dsm_part parts[3]
        cdef dsm_op record
        cdef unsigned char scratch[8]
        keep_value = encode_plain(value, &plain)
        if keep_value is NotImplemented:
            buffers, codec = encode_object(value, self.allow_pickle)
            return self.put_parts(key, buffers, codec, if_version, timeout, consistency)
        handle_ready(self.handle)
        _keep = encode_key(key, scratch, self.handle, self.index, &record.key)
        parts[0] = plain.parts[0]
        describe(&record, DSM_OP_PUT, parts, 1, plain.codec, plain.length)
        self.condition(&record, if_version)
        return self.submit_at(&record, consistency, key, timeout)

    def __setitem__(self, key, value):
        self.put(key, value)

    def delete(self, key, *, if_version=None, timeout=None, consistency=None):
        """Removes the key and returns the version at which it ended.

        KeyNotFoundError if it is absent: in the one order at level sequential, else in the home's
        copy, and then nothing is written. All else as for put().
        """
        cdef dsm_op record
        cdef unsigned char scratch[8]
        handle_ready(self.handle)
        _keep = encode_sought_key(key, scratch, self.handle, self.index, &record.key)
        describe(&record, DSM_OP_DELETE, NULL, 0, 0, 0)
        self.condition(&record, if_version)
        return self.submit_at(&record, consistency, key, timeout)

    def __delitem__(self, key):
        self.delete(key)

    def add(self, key, difference=1, *, delta=None, timeout=None, consistency=None):
        """Adds to the counter under the key and returns the sum that the home has by then.

        No acknowledged addition is lost. At level sequential the sum is exact; else additions of
        other seats come when their records do, and a concurrent put keeps those that it has not
        seen.
        """
        if delta is not None:
            difference = delta
        cdef dsm_op record
        cdef dsm_part parts[3]
        cdef unsigned char scratch[8]
        if type(difference) is not int:
            raise ValueTypeError(f"add() takes an int, not {type(difference).__qualname__}")
        if not -(1 << 63) <= difference < 1 << 63:
            raise UsageError(f"{difference} does not fit a signed 64-bit counter")
        handle_ready(self.handle)
        _keep = encode_key(key, scratch, self.handle, self.index, &record.key)
        describe(&record, DSM_OP_ADD, parts, 0, 0, 0)
        record.flags = 0
        record.argument = <uint64_t><int64_t>difference
        return <int64_t>self.submit_at(&record, consistency, key, timeout)

    def put_many(self, items, *, timeout=None, consistency=None):
        """Stores many objects: a mapping, or an iterable of (key, value). Each item is a put."""
        for key, value in list(items.items()) if hasattr(items, "items") else items:
            self.put(key, value, timeout=timeout, consistency=consistency)

    # ---- transactions over ordered regions (replica/prepared.h) ----------------------------------

    def encode_write(self, key, value, bint removes=False):
        """The write of one key as a transaction's record has it; the value as it is now."""
        cdef dsm_write_shm head
        cdef dsm_key name
        cdef Encoded plain
        cdef dsm_op record
        cdef unsigned char scratch[8]
        cdef int codec = 0
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        _keep = encode_key(key, scratch, self.handle, self.index, &name)
        data = b""
        if not removes:
            keep_value = encode_plain(value, &plain)
            if keep_value is NotImplemented:
                buffers, codec = encode_object(value, self.allow_pickle)
                data = b"".join([memoryview(part).cast("B") for part in buffers])
            else:
                codec = plain.codec
                data = PyBytes_FromStringAndSize(<const char *>plain.parts[0].bytes,
                                                 <Py_ssize_t>plain.parts[0].length)
        memset(&record, 0, sizeof(record))
        record.key = name
        record.value.length = <uint64_t>len(data)
        record.operation = DSM_OP_PUT
        raise_for(dsm_op_acceptable(&call, &self.group, 1, 0, &record), &call, key)
        memset(&head, 0, sizeof(head))
        head.key_bytes = name.length
        head.key_kind = name.kind & DSM_KEY_KINDS if removes else name.kind
        head.codec = <uint8_t>codec
        head.operation = DSM_OP_DELETE if removes else DSM_OP_PUT
        head.value_bytes = <uint64_t>len(data)
        return (PyBytes_FromStringAndSize(<const char *>&head, sizeof(head))
                + PyBytes_FromStringAndSize(<const char *>name.bytes, name.length) + data)

    @staticmethod
    def written(bytes write not None):
        """The value of such a write, a private copy."""
        cdef dsm_write_shm head
        memcpy(&head, PyBytes_AS_STRING(write), sizeof(head))
        return decode_value(head.codec, bytearray(write[sizeof(head) + head.key_bytes:]))

    def prepare(self, bytes writes not None, uint64_t number, uint64_t words, unsigned place,
                bint blocking, timeout):
        """Puts a transaction's record into the region's log, and returns its stamp once the home
        has all that comes before it. From then on the region waits for the decision."""
        cdef dsm_op record
        cdef dsm_part parts[3]
        memset(&record, 0, sizeof(record))
        parts[0].bytes = PyBytes_AS_STRING(writes)
        parts[0].length = <uint64_t>len(writes)
        describe(&record, DSM_OP_TRANSACTION, parts, 1, CODEC_BYTES, parts[0].length)
        record.argument = number
        home_ready(self)
        record.seen[DSM_PREPARED_COORDINATOR] = dsm_sync_party_self(self.handle.space)
        record.seen[DSM_PREPARED_WORDS] = words | <uint64_t>place << 16
        if blocking:
            record.seen[DSM_PREPARED_WORDS] |= DSM_PREPARED_BLOCKING
        return self.submit(&record, "transaction", timeout)
