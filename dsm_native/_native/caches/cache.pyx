# The native base class of a cache: hits, puts, counters and uncontended loads (csrc/cache/).
#
# A case that needs waiting, a backing store or a decision about holders is passed to the Python
# subclass (_store/cache/), which builds it from the primitives whose names start with "_".
#
# Cython cannot split a class over files, so each included file adds one class to a chain of bases.
cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from dsm_native._native.caches.read_counts cimport HITS, MISSES, ReadCounts, count_read, sum_reads
from dsm_native._native.free_threading cimport (
    defer_counting, dict_item, increment, resume_threads, stop_threads,
)
from dsm_native._native.values.codec cimport (
    CODEC_BYTES, CODEC_NONE, CODEC_PICKLE, CODEC_PICKLE_BUFFERS, Encoded, PyUnicode_DATA,
    PyUnicode_GET_LENGTH, PyUnicode_IS_COMPACT_ASCII, decode_key, decode_object, decode_plain,
    encode_ascii_key, encode_key, encode_object, encode_plain, encode_sought_key, has_view,
)
from dsm_native._native.core cimport (
    DSM_ANY_VERSION, DSM_CORRUPT, DSM_LOCK_TIMEOUT, DSM_NO_REPLICAS, DSM_NOT_FOUND, DSM_OK,
    DSM_OVERFLOW, DSM_RETRY, DSM_STORE_FULL, DSM_VERSION_CONFLICT, DSM_WRONG_TYPE, dsm_call_make,
    dsm_cluster, dsm_cluster_enter, dsm_cluster_exit, dsm_cluster_running, dsm_copy_out,
    dsm_fast_read, dsm_fast_read_codec, dsm_fast_read_find, dsm_fast_read_valid,
    dsm_os_monotonic_ns, dsm_os_process_alive, dsm_os_recent_ns, dsm_read, dsm_read_again,
    dsm_read_begin, dsm_read_copy, dsm_read_pin, dsm_read_unpin, dsm_read_value,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.gil cimport is_long_work
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.values.pickles cimport pickle_is_intact
from dsm_native._native.regions.reader cimport SMALL_BYTES, level_of
from dsm_native._native.values.record_codec cimport (
    RECORD_BYTES_MAX, decode_record, encode_record, is_record,
)
from dsm_native._native.regions.region cimport fill_parts
from dsm_native._native.regions.transaction cimport (
    dsm_read_set_revalidate, dsm_read_set_lookup, dsm_observation,
)
from dsm_native._native.values.view cimport PinnedBuffer
from dsm_native._native.waiting cimport Call, TimedCall
from libc.math cimport INFINITY
from libc.string cimport memcpy, memset

import warnings
from collections import OrderedDict
from contextvars import ContextVar

from dsm_native._native.regions import mapping_arguments
from dsm_native._native.regions.reader import missing
from dsm_native._native.parsing import as_integer
from dsm_native.exceptions import KeyTypeError, UsageError

include "../durations.pxi"
include "../write_check.pxi"
include "../regions/repair_wait.pxi"


cdef extern from "Python.h":
    void Py_SET_SIZE(object sized, Py_ssize_t size) noexcept
    int64_t as_int64 "PyLong_AsLongLongAndOverflow"(object number, int *overflow) noexcept
    Py_ssize_t PyObject_Size(object sized) noexcept
    object PyUnicode_New(Py_ssize_t size, uint32_t largest)
    object PyContextVar_Set(object variable, object value)
    int PyContextVar_Reset(object variable, object token) except -1

cdef enum:
    CALL_COPIES_MAX = 4096  # of one memoized function
    RECENT_NS = 10_000_000  # how far dsm_os_recent_ns may lag
    COPY_BYTES = 256  # about what a process-local copy takes beside its value
    COPIES_BYTES_MAX = 64 << 20
    SWEEP_SLICE = 4096  # tickets
    CALL_KEY_MAX = 240  # characters

cdef object MISSING = missing()

UNKNOWN, PRESENT, ABSENT = DSM_ENTRY_UNKNOWN, DSM_ENTRY_PRESENT, DSM_ENTRY_ABSENT
cdef uint64_t last_serial = 0
# The loads that enclose the running code, as (serial, outer) or None. A loader that asks for its
# own key must not wait for itself.
enclosing_loads = ContextVar("enclosing_loads", default=None)
cdef object enclosing = enclosing_loads
cdef object get_enclosing = enclosing_loads.get

include "entries.pxi"
include "state.pxi"
include "reads.pxi"
include "writes.pxi"
include "maintenance.pxi"


cdef class CacheCore(CacheMaintainer):
    """The native methods of `dsm_native.Cache`. This class adds the reads that may load."""

    cdef inline object fetch(self, object key):
        cdef Verdict verdict
        value = self.look_up(key, &verdict)
        if verdict <= KNOWN_ABSENT:
            return value
        if self._loader is not None:
            return self.load(key, verdict, self._loader, (key,), None, None, None)
        if verdict == UNDECIDED:
            return self._read_held(key)
        count_read(&self.reads, MISSES)
        return MISSING

    def get(self, key, default=None, *, consistency=None):
        """Return the value of a key, and load it if the cache has a loader.

        Blocks while this process or another one loads the value. If the loader raises while an
        older value has not expired, that value is returned with a `RuntimeWarning`.

        Args:
            key: The key of the entry.
            default: The result if neither the cache nor its backing store has the key.
            consistency: Accepted as for `Region.get`. Every read of a cache is strong.

        Returns:
            A private copy of the value, or the shared object with `live=True`.

        Raises:
            Exception: Whatever the loader raises.
        """
        if consistency is not None:
            level_of(consistency)
        value = self.fetch(key)
        return default if value is MISSING else value

    def __getitem__(self, key):
        value = self.fetch(key)
        if value is MISSING:
            raise fault_error(DSM_NOT_FOUND, NULL, key, 0)
        return value

    def __setitem__(self, key, value):
        self.store(key, value, None, None, None)

    def __delitem__(self, key):
        self.delete(key)

    cdef inline dsm_holder_shm new_holder(self, uint32_t purpose) noexcept:
        cdef dsm_holder_shm holder
        cdef dsm_os_process process = dsm_participant_process(
            dsm_space_participant(self.handle.space, self.handle.space.participant))
        holder.purpose, holder.serial = purpose, increment(&last_serial)
        holder.pid, holder.start_ticks = process.pid, process.start_ticks
        return holder

    def _holder(self, uint32_t purpose):
        """Return a new holder of this process."""
        self.ready()
        cdef dsm_holder_shm holder = self.new_holder(purpose)
        return holder.purpose, holder.pid, holder.start_ticks, holder.serial

    def _release(self, key, holder):
        """Remove a holder from its entry. If that fails or is interrupted, maintenance retries."""
        self._abandoned.append((key, holder))
        self._release_abandoned()

    cdef object load(self, object key, Verdict verdict, object function, tuple arguments,
                     dict keywords, object ttl, object fresh):
        # Claims a vacant key with a placeholder, calls the function and stores its result.
        cdef dsm_cache_request request
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_part parts[DSM_CACHE_EXTRA_PARTS]
        cdef dsm_holder_shm holder
        cdef dsm_call call
        cdef int status = DSM_RETRY
        cdef int64_t ttl_ns = self.duration("ttl", ttl, self.ttl_ns)
        cdef int64_t fresh_ns = self.duration("fresh", fresh, self.fresh_ns)
        if verdict == VACANT:
            check_write(handle_ready(self.handle))
            _keep = self.encode(key, scratch, &encoded, False)
            holder = self.new_holder(DSM_HOLDER_LOAD)
            prepare(&request, DSM_CACHE_PUT_IF_VACANT, DSM_ANY_VERSION, parts)
            request.holders, request.trailer.holder_count, request.now = &holder, 1, self.now()
            call = dsm_call_make(self.handle.space, 0)
            status = dsm_cache_write(&call, &self.cache, &encoded, &request)
        if status != DSM_OK:
            return self._load_contended(key, function, arguments, keywords or {}, ttl, fresh)
        count_read(&self.reads, MISSES)
        status = DSM_RETRY
        try:
            token = PyContextVar_Set(enclosing, (holder.serial, get_enclosing()))
            try:
                value = function(*arguments, **keywords) if keywords else function(*arguments)
            finally:
                PyContextVar_Reset(enclosing, token)
            handle_ready(self.handle)
            prepare(&request, DSM_CACHE_PUT, request.version, NULL)
            request.fills = request.optional = True
            self.set_times(&request, ttl_ns, fresh_ns, ttl is not None)
            status = self.write_value(key, value, &request, None,
                                      1 << DSM_VERSION_CONFLICT | 1 << DSM_STORE_FULL)
        finally:
            if status != DSM_OK:
                self._release(key, (holder.purpose, holder.pid, holder.start_ticks, holder.serial))
        if status == DSM_STORE_FULL:
            self._warn_full()
        return value

    def _get_or_call(self, key, function, tuple arguments not None, dict keywords=None, ttl=None,
                     fresh=None):
        """Return the key's value, which one process computes for all with the function."""
        cdef Verdict verdict
        value = self.look_up(key, &verdict)
        if verdict <= KNOWN_ABSENT:
            return value
        return self.load(key, verdict, function, arguments, keywords, ttl, fresh)


include "memoize.pxi"
