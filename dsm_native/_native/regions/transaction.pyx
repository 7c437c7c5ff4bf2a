# The reads, buffered writes and commit of a transaction. regions/transaction.py adds the rest.
#
# Reads take no locks. Each read revalidates the earlier ones, so the caller always sees a
# consistent snapshot. Writes are encoded at once and buffered here. The commit is one call of the
# core, first with the GIL held and then without it in slices. The region views are in this module
# because they inline the transaction's steps.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.pythread cimport PyThread_get_thread_ident
from dsm_native._native.free_threading cimport HAS_GIL
from dsm_native._native.values.codec cimport (
    CODEC_BYTES, Encoded, decode_object, decode_plain, encode_ascii_key, encode_key,
    encode_object, encode_plain, encode_sought_key, plain_key,
)
from dsm_native._native.core cimport (
    DSM_ABORTED, DSM_ANY_VERSION, DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_NOT_FOUND,
    DSM_OK, DSM_RETRY, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit,
    dsm_cluster_forked, dsm_key, dsm_os_monotonic_ns, dsm_part, dsm_read_copy, dsm_read_pin,
    dsm_read_unpin, dsm_status, dsm_stripe_repair, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.regions.reader cimport SMALL_BYTES
from dsm_native._native.regions.transaction cimport (
    DSM_ACCESS_DELETE, DSM_ACCESS_PUT, DSM_ACCESS_READ, dsm_access, dsm_observation,
    dsm_read_set_revalidate, dsm_read_set_lookup, dsm_read_set_is_current, dsm_read_set_wait,
    dsm_transaction_commit,
)
from dsm_native._native.waiting cimport Call

from dsm_native.exceptions import (
    ForkedError, KeyNotFoundError, TransactionAbortedError, UsageError,
)

include "../durations.pxi"
include "../write_check.pxi"
include "read_values.pxi"

cdef enum:
    FEW_READS = 256  # revalidated one by one; further reads are revalidated by stripe

MISSING = object()  # the result of a lookup of an absent key
cdef object AGAIN = object()  # the result of a copy during which the object changed


@cython.freelist(64)
@cython.no_gc  # its fields cannot form a reference cycle
cdef class Access:
    """One key within a transaction; internal."""
    # One key of one region: the version read, and what will be written. `raw` borrows from the
    # fields after it, so an Access never moves and outlives the commit.
    cdef dsm_access raw
    cdef dsm_observation observation
    cdef Encoded plain
    cdef dsm_part part
    cdef unsigned char scratch[8]
    cdef object keep, key, stored_key, region, value, buffer

    cdef int encode(self, object value, bint allow_pickle) except -1:
        # Copies the value, so that later changes to the object do not affect the write.
        cdef int codec
        cdef Encoded plain
        keep = encode_plain(value, &plain)
        if keep is NotImplemented:
            buffers, codec = encode_object(value, allow_pickle)
            buffer = b"".join([memoryview(part).cast("B") for part in buffers])
            self.buffer = buffer
            self.value = None
            self.part.bytes = PyBytes_AS_STRING(buffer)
            self.part.length = <uint64_t>PyBytes_GET_SIZE(buffer)
            self.raw.value.codec = <unsigned char>codec
        else:
            # A number is in the encoder's scratch space, so copy it to this object's.
            self.plain = plain
            self.part = self.plain.parts[0]
            if self.part.bytes == <const void *>plain.scratch:
                self.part.bytes = <const void *>self.plain.scratch
            self.keep = keep if keep is not None else value
            self.value = value
            self.buffer = None
            self.raw.value.codec = self.plain.codec
        self.raw.value.parts = &self.part
        self.raw.value.part_count = 1
        self.raw.value.length = self.part.length
        self.raw.kind = DSM_ACCESS_PUT
        return 0

    cdef object written(self):
        # Returns a private copy of the buffered value, for a read after the write.
        if self.buffer is None:
            return self.value
        return decode_object(self.raw.value.codec, bytearray(self.buffer))


cdef class StripeReads(list):
    """The accesses that have read one stripe; internal."""
    cdef dsm_observation first  # the stripe's state before the accesses were revalidated
    cdef bint covered  # all used that replica, so they are valid while `first` is


@cython.freelist(8)
cdef class TransactionCore:
    """Reads and buffered writes of one transaction. Use `Region.transaction` instead."""

    cdef readonly Handle handle
    cdef dict views  # region index → accesses of that region, by key
    cdef list touched  # all accesses
    cdef list seen  # the first FEW_READS accesses that were read
    cdef dict stripes  # stripe → StripeReads, of the others
    cdef uint32_t participant
    cdef unsigned long thread
    cdef readonly str state  # "open", "committed", "discarded", "aborted"
    cdef readonly object error
    cdef double limit
    cdef ReadValues read_values  # None until a mutable value is read
    cdef public bint trusts_caller  # the package's own code stores all that it changes

    def __cinit__(self, Handle handle, timeout=None):
        handle_ready(handle)
        self.handle = handle
        self.views = {}
        self.touched = []
        self.seen = []
        self.stripes = {}
        self.participant = handle.space.participant
        self.thread = PyThread_get_thread_ident()
        self.state = "open"
        self.limit = handle.lock_timeout if timeout is None else timeout_seconds(timeout)
        if not self.limit >= 0:
            raise UsageError(f"timeout must be a number of seconds, 0 or more, not {timeout!r}")

    cdef int ready(self) except -1:
        cdef dsm_cluster *cluster = self.handle.cluster
        if cluster != NULL and (dsm_cluster_forked(cluster)
                                or cluster.space.participant != self.participant):
            raise ForkedError(
                "cannot use the transaction: it belongs to the parent process; start a new one"
            )
        cdef int is_read_only = handle_ready(self.handle)
        if self.state != "open":
            raise UsageError(
                f"cannot use the transaction: it has ended ({self.state}); start a new one"
            ) \
                from self.error
        if PyThread_get_thread_ident() != self.thread:
            raise UsageError(
                "cannot use the transaction: it belongs to another thread; start one in each "
                "thread"
            )
        return is_read_only

    cdef int abort(self, Access access, uint64_t found) except -1:
        expected = access.raw.expected
        text = "no object" if found == 0 else f"version {found}"
        was = "no object" if expected == 0 else f"version {expected}"
        self.state = "aborted"
        advice = ""
        if self.stripes:
            advice = ". To read this many keys at one instant, use region.snapshot()"
        self.error = TransactionAbortedError(
            f"transaction aborted: {access.key!r} of region {access.region.name!r} was "
            f"changed after it was read (read {was}, found {text}). Nothing was changed; run "
            f"it again, or use transact(){advice}",
            key=access.key, region=access.region.name, expected=expected, version=found)
        raise self.error

    # ---- reading --------------------------------------------------------------------------------

    cdef int await_commit(self, uint32_t stripe, Access access, uint64_t start) except -1:
        # Another commit is in progress. It takes microseconds, unless its process is dead or
        # stopped.
        cdef Call call = Call(self.handle, DSM_LOCK_SLICE_MS)
        cdef dsm_status status
        with nogil:
            status = dsm_read_set_wait(&call.raw, stripe)
        call.leave()
        PyErr_CheckSignals()
        self.ready()
        if status == DSM_OK:
            return 0
        if status != DSM_LOCK_TIMEOUT or (dsm_os_monotonic_ns() - start) * 1e-9 >= self.limit:
            raise fault_error(status, &call.raw.fault, access.key, self.limit)
        return 0

    cdef int note_read(self, Access latest) except -1:
        # Checks that all earlier reads were still current at the time of the latest one.
        cdef StripeReads reads
        cdef Access access
        self.revalidate(self.seen)
        if len(self.seen) < FEW_READS:
            self.seen.append(latest)
            return 0
        for reads in self.stripes.values():
            if not (reads.covered and dsm_read_set_is_current(self.handle.space, &reads.first)):
                self.revalidate(reads)
                reads.first = (<Access>reads[0]).observation
                reads.covered = True
                for access in reads:
                    reads.covered &= access.observation.read.node == reads.first.read.node
        reads = self.stripes.setdefault(latest.observation.read.stripe, StripeReads())
        reads.covered = False
        reads.append(latest)
        return 0

    cdef int revalidate(self, object accesses) except -1:
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef Access access
        cdef uint64_t present = 0, start = 0
        cdef dsm_status status
        for item in accesses:
            access = <Access>item
            while True:
                status = dsm_read_set_revalidate(&call, &access.raw.key, &access.observation,
                                                 &present)
                if status != DSM_LOCK_TIMEOUT:
                    break
                start = start or dsm_os_monotonic_ns()
                self.await_commit(<uint32_t>call.fault.stripe, access, start)
            if status == DSM_ABORTED:
                self.abort(access, present)
            if status != DSM_OK:
                raise fault_error(status, &call.fault, access.key, 0)
        return 0

    cdef int repair(self, Access access) except -1:
        # The object is corrupt at this replica, so use one that passes verification.
        cdef Call call = Call(self.handle, DSM_LOCK_SLICE_MS)
        cdef dsm_status status
        with nogil:
            status = dsm_stripe_repair(&call.raw, access.observation.read.stripe)
        return call.check(status, access.key)

    cdef object copy_of(self, dsm_call *call, Access access):
        # Returns the value that was found, or AGAIN if the lookup must be repeated.
        cdef uint64_t length = access.observation.read.header.value_bytes
        cdef int codec = access.observation.read.header.codec
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef dsm_status status
        # Pin it if possible. Otherwise any change of the stripe would restart a long copy.
        if length > SMALL_BYTES and dsm_read_pin(call, &access.observation.read) == DSM_RETRY:
            return AGAIN
        try:
            copy = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>length)
        except MemoryError:
            dsm_read_unpin(&cluster.space, &access.observation.read)
            raise
        cdef char *target = PyBytes_AS_STRING(copy)
        if not is_long_work(length):
            status = dsm_read_copy(call, &access.observation.read, target)
            dsm_read_unpin(&cluster.space, &access.observation.read)
        else:
            dsm_cluster_enter(cluster)
            with nogil:
                status = dsm_read_copy(call, &access.observation.read, target)
                dsm_read_unpin(&cluster.space, &access.observation.read)
                dsm_cluster_exit(cluster)
        if status == DSM_CORRUPT:
            self.repair(access)
            return AGAIN
        if status == DSM_RETRY:
            return AGAIN
        if status != DSM_OK:
            raise fault_error(status, &call.fault, access.key, 0)
        if codec == CODEC_BYTES:
            return copy
        result = decode_plain(codec, <unsigned char *>target, length)
        return decode_object(codec, bytearray(copy)) if result is NotImplemented else result

    cdef object read_access(self, Access access, bint with_value):
        # Returns the value (None without `with_value`) or MISSING, and records the version.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status
        cdef uint64_t start = 0
        cdef object result = None
        cdef bint first = access.raw.expected == DSM_ANY_VERSION
        while True:
            status = dsm_read_set_lookup(&call, &access.raw.key, &access.observation)
            if status == DSM_LOCK_TIMEOUT:
                start = start or dsm_os_monotonic_ns()
                self.await_commit(<uint32_t>call.fault.stripe, access, start)
                continue
            if status == DSM_NOT_FOUND:
                result = MISSING
            elif status != DSM_OK:
                raise fault_error(status, &call.fault, access.key, 0)
            elif with_value:
                result = self.copy_of(&call, access)
                self.ready()
                if result is AGAIN:
                    continue
            break
        if not first:
            if access.observation.version != access.raw.expected:
                self.abort(access, access.observation.version)
            return result
        access.raw.expected = access.observation.version
        self.note_read(access)
        return result

    cdef int watch(self, Access access, object value) except -1:
        if not (is_plain(value) or self.trusts_caller):
            if self.read_values is None:
                self.read_values = ReadValues.__new__(ReadValues)
            self.read_values.watch(access, access.region.name, access.key, value)
        return 0

    cdef inline int note_write(self, Access access, object value) except -1:
        if self.read_values is not None:
            self.read_values.note_write(access, value)
        return 0

    # ---- commit and discard ---------------------------------------------------------------------

    def discard(self):
        """End the transaction without writing anything. Calling this again does nothing."""
        if self.state == "open":
            self.state = "discarded"
            if not HAS_GIL and PyThread_get_thread_ident() != self.thread:
                return  # its own thread may be using the accesses
            self.views = {}
            self.touched = []
            self.seen = []
            self.stripes = {}
            self.read_values = None

    cdef dsm_status commit_with_retries(self, dsm_call *call, dsm_access **raw, uint32_t count,
                                        dsm_access **culprit) except *:
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef dsm_status status
        cdef uint64_t start = dsm_os_monotonic_ns()
        call.wait_ms = DSM_LOCK_SLICE_MS
        while True:
            dsm_cluster_enter(cluster)
            with nogil:
                status = dsm_transaction_commit(call, raw, count, culprit)
                dsm_cluster_exit(cluster)
            if status != DSM_LOCK_TIMEOUT:
                return status
            PyErr_CheckSignals()
            if (dsm_os_monotonic_ns() - start) * 1e-9 >= self.limit:
                return status
            handle_ready(self.handle)

    cdef int finish(self, dsm_access **raw, uint32_t count, uint64_t bytes) except -1:
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_access *culprit = NULL
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        cdef Access access
        if not is_long_work(bytes):
            status = dsm_transaction_commit(&call, raw, count, &culprit)
        if status == DSM_LOCK_TIMEOUT:
            status = self.commit_with_retries(&call, raw, count, &culprit)
        if status == DSM_OK:
            return 0
        subject = "transaction"
        for access in self.touched:
            if &access.raw == culprit:
                subject = access.key
                if status == DSM_ABORTED:
                    self.abort(access, culprit.version)
        raise fault_error(status, &call.fault, subject, self.limit)

    def commit(self):
        """Validate the reads and apply all writes atomically. See `Transaction.commit`."""
        cdef Access access
        cdef uint32_t count = 0, total
        cdef uint64_t bytes = 0
        cdef dsm_access **raw
        if self.state == "aborted":
            raise self.error
        cdef bint is_read_only = self.ready()
        if self.read_values is not None:
            values, self.read_values = self.read_values, None
            if (change := values.find_change()) is not None:
                self.state, self.error = "discarded", change
                raise change
            is_read_only = self.ready()  # a comparison may have run the program's code
        total = <uint32_t>len(self.touched)
        raw = <dsm_access **>PyMem_Malloc((total + 1) * sizeof(void *))
        if raw == NULL:
            raise MemoryError()
        try:
            for access in self.touched:
                # Skip keys that were neither read nor written.
                if access.raw.kind == DSM_ACCESS_READ and access.raw.expected == DSM_ANY_VERSION:
                    continue
                check_write(is_read_only and access.raw.kind != DSM_ACCESS_READ)
                raw[count] = &access.raw
                count += 1
                if access.raw.kind == DSM_ACCESS_PUT:
                    bytes += access.raw.value.length
            if count:
                self.finish(raw, count, bytes)
            self.state = "committed"
        except BaseException as error:
            if self.state == "open":
                self.state = "discarded"
                self.error = error
            raise
        finally:
            PyMem_Free(raw)

    @property
    def reads(self):
        """A dict from (region name, key) to the version that was read. 0 means absent."""
        cdef Access access
        return {(access.region.name, access.key): access.raw.expected
                for reads in (self.seen, *self.stripes.values()) for access in reads}

    @property
    def versions(self):
        """A dict from (region name, key) to the version that the commit wrote.

        Raises:
            UsageError: If the transaction has not committed.
        """
        cdef Access access
        if self.state != "committed":
            raise UsageError(
                f"versions are available only after the commit; the transaction is {self.state}"
            )
        return {(access.region.name, access.key): access.raw.version
                for access in self.touched if access.raw.kind == DSM_ACCESS_PUT}


cdef class TransactionView:
    """A transaction's view of one region. See `dsm_native.TransactionRegion`."""

    cdef TransactionCore core
    cdef object region_handle
    cdef dict accesses
    cdef uint16_t index
    cdef uint32_t replicas
    cdef bint allow_pickle

    def __init__(self, region, timeout=None, TransactionCore core=None):
        if core is None:
            core = TransactionCore(region._handle, timeout)
        self.core = core
        self.region_handle = region
        self.index = region._index
        self.replicas = region.replication_factor
        self.allow_pickle = region.allow_pickle
        found = core.views.get(self.index)
        if found is None:
            core.views[self.index] = found = {}
        self.accesses = found

    cdef Access access_of(self, object key, bint stores=False):
        cdef Access access
        cdef unsigned char scratch[8]
        cdef dsm_key encoded
        cdef object name = key, kind = type(key)
        self.core.ready()
        if kind is not str and kind is not bytes and kind is not int:
            if stores:
                _keep = encode_key(key, scratch, self.core.handle, self.index, &encoded)
            else:
                _keep = encode_sought_key(key, scratch, self.core.handle, self.index, &encoded)
            name = plain_key(&encoded)
        found = self.accesses.get(name)
        if found is not None:
            return <Access>found
        access = Access.__new__(Access)
        if not encode_ascii_key(key, self.core.handle.space, self.index, &access.raw.key):
            access.stored_key = encode_sought_key(key, access.scratch, self.core.handle, self.index,
                                                  &access.raw.key)
        access.key = key
        access.region = self.region_handle
        access.raw.expected = DSM_ANY_VERSION
        access.raw.kind = DSM_ACCESS_READ
        access.raw.replicas = self.replicas
        self.accesses[name] = access
        self.core.touched.append(access)
        return access

    cdef object read(self, object key):
        # The value that the transaction sees, or MISSING.
        cdef Access access = self.access_of(key)
        if access.raw.kind == DSM_ACCESS_READ:
            value = self.core.read_access(access, True)
        elif access.raw.kind == DSM_ACCESS_PUT:
            value = access.written()
        else:
            return MISSING
        if value is not MISSING:
            self.core.watch(access, value)
        return value

    cdef int write(self, object key, object value) except -1:
        cdef Access access = self.access_of(key, True)
        access.encode(value, self.allow_pickle)
        return self.core.note_write(access, value)

    def _watch(self, key, value):
        self.core.watch(self.access_of(key), value)

    @property
    def _core(self):
        return self.core

    def get(self, key, default=None):
        """Read a key in the transaction.

        Args:
            key: The key to read.
            default: The result if the key is absent.

        Returns:
            The value, or `default`.

        Raises:
            TransactionAbortedError: If a key that was read earlier has changed.
        """
        value = self.read(key)
        return default if value is MISSING else value

    def __getitem__(self, key):
        value = self.read(key)
        if value is MISSING:
            raise KeyNotFoundError(key)
        return value

    def __contains__(self, key):
        cdef Access access = self.access_of(key)
        if access.raw.kind != DSM_ACCESS_READ:
            return access.raw.kind == DSM_ACCESS_PUT
        return self.core.read_access(access, False) is not MISSING

    def put(self, key, value):
        """Write a key when the transaction commits.

        Args:
            key: The key to write.
            value: The value, which is encoded now.
        """
        self.write(key, value)

    def __setitem__(self, key, value):
        self.write(key, value)

    def delete(self, key):
        """Remove a key when the transaction commits.

        Args:
            key: The key to remove.

        Raises:
            KeyNotFoundError: If the key is absent.
        """
        cdef Access access = self.access_of(key)
        if key not in self:
            raise KeyNotFoundError(key)
        access.buffer = access.value = None
        access.raw.kind = DSM_ACCESS_DELETE
        self.core.note_write(access, None)

    def __delitem__(self, key):
        self.delete(key)

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        if kind is not None:
            self.core.discard()
        elif self.core.state == "open" or self.core.state == "aborted":
            self.core.commit()
