# Writes to a replicated region: first to its log, then to the home replica (replica/submit.h).
#
# A write first tries with the GIL held. It then waits without the GIL, in slices that honor signals
# and the timeout. No Python object is accessed while a lock is held.
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.exc cimport PyErr_CheckSignals
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.values.codec cimport (
    CODEC_BYTES, Encoded, decode_value, encode_object, encode_plain,
)
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_KEY_KINDS, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_OK, DSM_OS, DSM_RETRY,
    DSM_NO_REPLICAS, DSM_STORE_FULL, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_enter,
    dsm_cluster_exit, dsm_key, dsm_os_monotonic_ns, dsm_os_pause, dsm_part, dsm_space, dsm_status,
    int64_t, uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.replication.group cimport (
    DSM_BEHIND, DSM_LEVEL_SEQUENTIAL, DSM_MERGE_PARTS, DSM_OP_ADD, DSM_OP_ARRIVED, DSM_OP_CONDITION,
    DSM_OP_DELETE, DSM_OP_PUT, DSM_OP_TRANSACTION, DSM_PREPARED_BLOCKING, DSM_PREPARED_COORDINATOR,
    DSM_PREPARED_WORDS, DSM_UNREACHABLE, dsm_op, dsm_op_acceptable, dsm_outcome_forget,
    dsm_request_withdraw, dsm_replica_applied, dsm_replica_is_usable, dsm_submit, dsm_submit_done,
    dsm_group, dsm_replica_started, dsm_sync_party_self, dsm_write_shm,
)
from dsm_native._native.regions.reader cimport (
    encode_own_key, encode_own_sought_key, level_of, region_ready,
)
from dsm_native._native.regions.region cimport fill_parts
from dsm_native._native.replication.replica_reader cimport ReplicaReader, home_ready
from dsm_native._native.waiting cimport TimedCall
from libc.string cimport memcpy, memset

from operator import methodcaller

from dsm_native._native import waiting
from dsm_native._native.regions.mapping_arguments import iterate_pairs
from dsm_native._native.parsing import as_integer
from dsm_native._native.replication import locked_updates
from dsm_native.exceptions import (
    ClosedError, DSMError, LockTimeoutError, OutcomeUnknownError, ReplicaBehindError,
    StoreFullError, UnreachableError, UsageError, ValueTypeError,
)

include "../durations.pxi"
include "../write_check.pxi"

cdef extern from "replica/oplog.h" nogil:
    bint dsm_op_is_awaited(const dsm_group *group, const dsm_op *record) noexcept

cdef extern from "replica/follow.h" nogil:
    enum: DSM_LEVEL_EVENTUAL
    bint dsm_replicas_deliver(dsm_space *space, const dsm_group *group,
                              const uint64_t *clock) noexcept

cdef enum:
    PAUSE_US = 200
    REPAIR_NS = 2000000000  # how long a write waits for a segment that is being replaced

cdef dict held_locks = locked_updates.held
cdef object NO_WAIT = waiting.NO_WAIT


cdef inline void describe(dsm_op *record, uint8_t operation, dsm_part *parts, uint32_t count,
                          uint8_t codec, uint64_t length) noexcept:
    record.operation = operation
    record.parts = parts
    record.value.parts = parts
    record.value.part_count = count
    record.value.codec = codec
    record.value.length = length


class UnappliedWriteError(Exception):
    """A write with the timeout NO_WAIT is in the log. `args[0](timeout)` must complete it."""


cdef class _LoggedWrite:
    """Waits until the home replica has applied a record. This needs neither its key nor value."""

    cdef ReplicaCore region
    cdef dsm_op record
    cdef object key

    def __call__(self, timeout):
        return self.region.submit_with_retries(&self.record, self.key, timeout)


cdef object refuse_wait(ReplicaCore region, const dsm_op *record, object key):
    if not record.stamp:
        return LockTimeoutError(f"cannot write {key!r} to region {region.name!r} without waiting")
    cdef _LoggedWrite write = _LoggedWrite()
    write.region, write.key = region, key
    write.record = record[0]
    return UnappliedWriteError(write)


cdef class ReplicaCore(ReplicaReader):
    """Reads and writes of a replicated region at one replica. See `ReplicatedRegion`."""

    cdef uint64_t submit_with_retries(self, dsm_op *record, object key, object timeout) except? 0:
        cdef dsm_cluster *cluster
        cdef dsm_call call
        cdef dsm_status status
        cdef uint64_t result = 0, start = dsm_os_monotonic_ns()
        cdef double limit = (self.handle.lock_timeout if timeout is None
                             else timeout_seconds(timeout))
        cdef bint written = record.stamp != 0
        while True:
            try:
                region_ready(self)
            except ClosedError as error:
                raise self.unfinished(error, record)
            cluster = self.handle.cluster
            call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
            dsm_cluster_enter(cluster)
            with nogil:
                if written:
                    status = dsm_submit_done(&call, &self.group, self.replica, record, &result)
                else:
                    status = dsm_submit(&call, &self.group, self.replica, record, &result)
                if status == (DSM_RETRY if written else DSM_BEHIND):
                    dsm_os_pause(PAUSE_US)
                dsm_cluster_exit(cluster)
            written = record.stamp != 0
            if status == DSM_OK:
                return result
            if written and status == DSM_BEHIND:
                raise OutcomeUnknownError(
                    f"cannot confirm the write of {key!r} to region {self.name!r}: its result "
                    "could not be stored. It may have been applied; read the key before retrying"
                )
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
            raise self.timeout_error(status, &call, record, key, limit)

    cdef object timeout_error(self, dsm_status status, dsm_call *call, const dsm_op *record,
                              object key, double limit):
        cdef bint written = record.stamp != 0
        holder = call.fault.process.pid if status == DSM_LOCK_TIMEOUT else 0
        stored = "Some items may be stored" if self.batches_requests else "Nothing was changed"
        if self.withdraw(record) or (status == DSM_RETRY and not written):
            return UnreachableError(
                f"cannot write {key!r}: no majority of the members of region {self.name!r} "
                f"agreed within {limit:.3g} s. {stored}; see cluster.links and region.status()"
                + self._describe_stopped()
            )
        if holder and not written:
            return fault_error(status, &call.fault, key, limit)
        if not written and record.sent_ns > DSM_OP_ARRIVED:
            return self.failure(<dsm_status>DSM_UNREACHABLE, call, record, key, limit)
        what = "The change is in the log, and will be applied" if written else stored
        return self.unfinished(self._behind_error(key, self.replica, limit, what, holder), record)

    cdef object unfinished(self, object error, const dsm_op *record):
        # Sets the outcome of a write that was neither withdrawn nor applied at the home. An awaited
        # record can still fail: it is an unordered request, or depends on the key's value.
        if record.stamp:
            error.outcome = "unknown" if dsm_op_is_awaited(&self.group, record) else "committed"
        return error

    cdef bint withdraw(self, const dsm_op *record):
        # Withdraws a request that awaits a decision. Returns True if it can never be applied.
        if self.handle.cluster == NULL:  # closed by a signal handler
            return False
        cdef bint written = record.stamp != 0  # `record` may be `self.last`
        dsm_outcome_forget(self.handle.space, &self.group, record)
        cdef dsm_call call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
        cdef bint taken = (self.group.protocol and written and record.log != 0
                           and dsm_request_withdraw(&call, &self.group, record) == DSM_OK)
        dsm_outcome_forget(self.handle.space, &self.group, &self.last)
        self.last.stamp = 0
        # Withdraw from the latest backwards and stop at the first failure, so that the stored items
        # form a prefix.
        while self.posted and self.last.log != 0 and (taken or not written):
            self.last.position = self.posted[len(self.posted) - 1]
            if dsm_request_withdraw(&call, &self.group, &self.last) != DSM_OK:
                break
            self.posted.pop()
        return taken

    cdef object failure(self, dsm_status status, dsm_call *call, const dsm_op *record, object key,
                        double limit):
        nodes = self._member_nodes()
        if (record.stamp and status in (DSM_STORE_FULL, DSM_OS, DSM_CORRUPT)
                and not self.withdraw(record)):
            return self.unfinished(ReplicaBehindError(
                f"the write of {key!r} is in the log of region {self.name!r} and will be "
                f"applied, but the replica at node {nodes[self.replica]} cannot apply it now: "
                f"{fault_error(status, &call.fault, key, limit, True)}",
                replica=self.replica, node=nodes[self.replica],
                records=self._lags()[self.replica][0]), record)
        if status == DSM_NO_REPLICAS and not self.withdraw(record):
            return self.unfinished(fault_error(status, &call.fault, key, limit), record)
        if status != DSM_UNREACHABLE:
            return fault_error(status, &call.fault, key, limit)
        return UnreachableError(
            f"cannot write {key!r}: the link from node {nodes[self.replica]} to node {nodes[0]}, "
            f"which holds the log of region {self.name!r}, is cut or too slow. Nothing was "
            "changed; see cluster.links"
        )

    cdef uint64_t submit(self, dsm_op *record, object key, object timeout) except? 0:
        cdef dsm_call call
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        cdef uint64_t result = 0
        record.stamp = record.sent_ns = 0
        if not is_long_work(record.value.length) or self.batches_requests or timeout is NO_WAIT:
            call = dsm_call_make(self.handle.space, 0)
            status = dsm_submit(&call, &self.group, self.replica, record, &result)
            if status == DSM_OK:
                return result
            if status not in (DSM_LOCK_TIMEOUT, DSM_RETRY, DSM_BEHIND, DSM_CORRUPT):
                raise self.failure(status, &call, record, key, 0)
            if timeout is NO_WAIT:
                raise refuse_wait(self, record, key)
        if not self.batches_requests or record.stamp == 0:
            return self.submit_with_retries(record, key, timeout)
        dsm_outcome_forget(self.handle.space, &self.group, &self.last)
        self.last = record[0]
        self.posted.append(record.position)
        return record.stamp

    def _await_posted(self, timeout=None):
        """Wait until the posted requests are decided and applied at the home replica."""
        if self.last.stamp:
            try:
                self.submit_with_retries(&self.last, self.name, timeout)
            finally:  # the outcome of a request can be collected only once
                memset(&self.last, 0, sizeof(self.last))

    @property
    def _posted_count(self):
        """The number of posted requests that were not withdrawn."""
        return len(self.posted)

    def _start_posting(self, ReplicaReader other):
        """Post later changes as requests at the home of `other`, until `_await_posted`."""
        self._share_group(other, other.replica)
        self.batches_requests = True
        self.posted = []

    cdef uint64_t submit_at(self, dsm_op *record, object consistency, object key,
                            object timeout) except? 0:
        # At a stronger level, a change follows all earlier ones and reaches every replica.
        if timeout is not None and not timeout_seconds(timeout) >= 0:
            raise UsageError(f"timeout must be a number of seconds, 0 or more, not {timeout!r}")
        if (self.must_catch_up
                or not dsm_replica_is_usable(self.handle.space,
                                             &self.group.replicas[self.replica])):
            self._await_required(timeout)
        if consistency is None or level_of(consistency) >= self.group.level or self.group.protocol:
            if (held_locks and self.group.level == DSM_LEVEL_EVENTUAL
                    and record.operation == DSM_OP_PUT):
                locked_updates.note_put(self, key)
            return self.submit(record, key, timeout)
        if self.group.level != DSM_LEVEL_SEQUENTIAL:
            self.catch_up(timeout)
        cdef uint64_t result = self.submit(record, key, timeout)
        stamps = [record.stamp if log == record.log
                  else dsm_replica_applied(&self.group.replicas[self.replica], log)
                  for log in range(self.group.log_count)]
        try:
            self._await_everywhere(stamps, key, "The change is in the log, and will be applied",
                                   timeout)
        except DSMError as error:
            error.outcome = "committed"
            raise
        return result

    cdef int condition(self, dsm_op *record, object if_version) except -1:
        record.flags = 0
        record.argument = 0
        if if_version is None:
            return 0
        if self.group.level != DSM_LEVEL_SEQUENTIAL:
            raise UsageError(
                f"if_version= needs a total order of changes, which region {self.name!r} at level "
                f"{self.consistency!r} does not have; use a strong or a sequential region"
            )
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
            _windows = fill_parts(buffers, parts, &record.value.length)
            check_write(region_ready(self))
            _keep = encode_own_key(self, key, scratch, &record.key)
            self.condition(&record, if_version)
            return self.submit_at(&record, consistency, key, timeout)
        finally:
            PyMem_Free(parts)

    def put(self, key, value, *, if_version=None, timeout=None, consistency=None):
        """Store a value. The call returns once the home replica has it.

        Args:
            key: The key to write.
            value: The value to store.
            if_version: Write only if the key has this version. This needs a total order of changes.
            timeout: Seconds to wait. Defaults to `lock_timeout`.
            consistency: A level stronger than the region's waits until all replicas have the value.

        Returns:
            The new version, which is equal on all replicas.

        Raises:
            LockTimeoutError: If a lock is not acquired in time. Nothing was changed.
            UnreachableError: If a required link is cut. Nothing was changed.
            StoreFullError: If there is not enough shared memory. Nothing was changed.
            ReplicaBehindError: If a replica lags. Its `outcome` says whether the write will still
                be applied.
            OutcomeUnknownError: If the write may or may not have been applied.
        """
        cdef Encoded plain
        cdef dsm_part parts[3]
        cdef dsm_op record
        cdef unsigned char scratch[8]
        keep_value = encode_plain(value, &plain)
        if keep_value is NotImplemented:
            buffers, codec = encode_object(value, self.allow_pickle)
            return self.put_parts(key, buffers, codec, if_version, timeout, consistency)
        check_write(region_ready(self))
        _keep = encode_own_key(self, key, scratch, &record.key)
        parts[0] = plain.parts[0]
        describe(&record, DSM_OP_PUT, parts, 1, plain.codec, plain.length)
        self.condition(&record, if_version)
        return self.submit_at(&record, consistency, key, timeout)

    def __setitem__(self, key, value):
        self.put(key, value)

    def delete(self, key, *, if_version=None, timeout=None, consistency=None):
        """Remove a key. It takes the same keywords and raises the same errors as `put`.

        Returns:
            The version of the deletion.

        Raises:
            KeyNotFoundError: If the key is absent. A sequential region decides this in log order,
                and other regions by the home replica.
        """
        error = None
        region_ready(self)
        if dsm_replica_is_usable(self.handle.space, &self.group.replicas[self.replica]):
            try:
                return self.delete_at_home(key, if_version, timeout, consistency)
            except StoreFullError as full:
                error = full
        return self._remove(
            methodcaller("_delete_at_home", key, if_version, timeout, consistency), error)

    def _delete_at_home(self, key, if_version, timeout, consistency):
        return self.delete_at_home(key, if_version, timeout, consistency)

    @property
    def _is_usable(self):
        """Whether the home replica is open and needs no repair."""
        region_ready(self)
        return dsm_replica_is_usable(self.handle.space, &self.group.replicas[self.replica])

    cdef object delete_at_home(self, key, if_version, timeout, consistency):
        cdef dsm_op record
        cdef unsigned char scratch[8]
        check_write(region_ready(self))
        _keep = encode_own_sought_key(self, key, scratch, &record.key)
        describe(&record, DSM_OP_DELETE, NULL, 0, 0, 0)
        self.condition(&record, if_version)
        return self.submit_at(&record, consistency, key, timeout)

    def __delitem__(self, key):
        self.delete(key)

    def add(self, key, delta=1, *, timeout=None, consistency=None):
        """Add to a counter. No completed addition is lost.

        In a sequential region, the sum is exact. Otherwise, additions from other replicas count
        when they arrive, and a concurrent put preserves those that it has not seen.

        Args:
            key: The counter's key.
            delta: The amount to add. Defaults to 1.
            timeout: As for `put`.
            consistency: As for `put`.

        Returns:
            The sum at the home replica.
        """
        cdef dsm_op record
        cdef dsm_part parts[3]
        cdef unsigned char scratch[8]
        if type(delta) is not int:
            if (amount := as_integer(delta)) is None:
                raise ValueTypeError(f"add() takes an int, not {type(delta).__qualname__}")
            delta = amount
        if not -(1 << 63) <= delta < 1 << 63:
            raise UsageError(f"cannot add {delta}: it does not fit a signed 64-bit counter")
        check_write(region_ready(self))
        _keep = encode_own_key(self, key, scratch, &record.key)
        describe(&record, DSM_OP_ADD, parts, 0, 0, 0)
        record.flags = 0
        record.argument = <uint64_t><int64_t>delta
        return <int64_t>self.submit_at(&record, consistency, key, timeout)

    def put_many(self, items, *, timeout=None, consistency=None):
        """Store several values, each as by `put`.

        Args:
            items: A mapping, or an iterable of (key, value) pairs.
            timeout: As for `put`.
            consistency: As for `put`.
        """
        cdef bint stored = False
        try:
            for key, value in iterate_pairs(items):
                self.put(key, value, timeout=timeout, consistency=consistency)
                stored = True
        except DSMError as error:
            # A posted request may be withdrawn.
            error._in_batch(stored and not self.batches_requests)
            raise

    def _needs_handover(self):
        """Return False if the receiver of a message needs no clock of this region.

        That is so if the region is eventual, or every replica has all that this handle has seen.
        """
        cdef uint64_t clock[5]
        cdef unsigned log
        if self.group.level == DSM_LEVEL_EVENTUAL:
            return False
        region_ready(self)
        for log in range(self.group.log_count):
            clock[log] = max(dsm_replica_started(&self.group.replicas[self.replica], log),
                             self.required_clock[log])
        return not dsm_replicas_deliver(self.handle.space, &self.group, clock)

    # ---- transactions over ordered regions (replica/prepared.h) ----------------------------------

    def _encode_write(self, key, value, bint removes=False):
        """Encode one write for a transaction's log record."""
        cdef dsm_write_shm head
        cdef dsm_key name
        cdef Encoded plain
        cdef dsm_op record
        cdef unsigned char scratch[8]
        cdef int codec = 0
        cdef TimedCall timed_call
        region_ready(self)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        _keep = encode_own_key(self, key, scratch, &name)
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
        record.operation = DSM_OP_DELETE if removes else DSM_OP_PUT
        cdef dsm_status status = dsm_op_acceptable(&call, &self.group, 1, 0, &record)
        if status == DSM_LOCK_TIMEOUT:  # eviction waits for an arena
            timed_call = TimedCall(self.handle)
            while not timed_call.done(status, key):
                with nogil:
                    status = dsm_op_acceptable(&timed_call.raw, &self.group, 1, 0, &record)
        else:
            raise_for(status, &call, key)
        memset(&head, 0, sizeof(head))
        head.key_bytes = name.length
        head.key_kind = name.kind & DSM_KEY_KINDS if removes else name.kind
        head.codec = <uint8_t>codec
        head.operation = DSM_OP_DELETE if removes else DSM_OP_PUT
        head.value_bytes = <uint64_t>len(data)
        return (PyBytes_FromStringAndSize(<const char *>&head, sizeof(head))
                + PyBytes_FromStringAndSize(<const char *>name.bytes, name.length) + data)

    @staticmethod
    def _decode_write(bytes write not None):
        """Decode a private copy of the value in an encoded write."""
        cdef dsm_write_shm head
        memcpy(&head, PyBytes_AS_STRING(write), sizeof(head))
        return decode_value(head.codec, bytearray(write[sizeof(head) + head.key_bytes:]))

    def _prepare_commit(self, bytes writes not None, uint64_t number, uint64_t words,
                        unsigned place, bint blocking, timeout):
        """Append a transaction's record to the log, after which the region awaits the decision.

        Return its timestamp once the home replica has applied all earlier records.
        """
        cdef dsm_op record
        cdef dsm_part parts[3]
        memset(&record, 0, sizeof(record))
        parts[0].bytes = PyBytes_AS_STRING(writes)
        parts[0].length = <uint64_t>len(writes)
        describe(&record, DSM_OP_TRANSACTION, parts, 1, CODEC_BYTES, parts[0].length)
        record.argument = number
        check_write(region_ready(self))
        home_ready(self)
        record.seen[DSM_PREPARED_COORDINATOR] = dsm_sync_party_self(self.handle.space)
        record.seen[DSM_PREPARED_WORDS] = words | <uint64_t>place << 16
        if blocking:
            record.seen[DSM_PREPARED_WORDS] |= DSM_PREPARED_BLOCKING
        try:
            return self.submit(&record, "transaction", timeout)
        except DSMError as error:
            error.outcome = "unchanged"  # the record has no effect without a decision
            raise
