# The native base class of a cache: hits, puts, counters and uncontended loads (csrc/cache/).
#
# A case that needs waiting, a backing store or a decision about holders is passed to the Python
# subclass (dsm_native/cache/), which builds it from the primitives whose names start with "_".
#
# With `live=True` a process also keeps decoded objects in a process-local cache. Each one records
# where it was read, as a transaction does (csrc/transaction/read_set.h), and is checked against the
# key's version on every hit. No invalidation message is needed, so none can be missed.
cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_FromStringAndSize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.dict cimport PyDict_GetItemWithError
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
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
from dsm_native._native.values.pickles cimport pickle_holds
from dsm_native._native.regions.reader cimport level_of
from dsm_native._native.values.record_codec cimport (
    RECORD_BYTES_MAX, decode_record, encode_record, is_record,
)
from dsm_native._native.regions.region cimport lay_parts
from dsm_native._native.regions.transaction cimport (
    dsm_read_set_again, dsm_read_set_lookup, dsm_sight,
)
from dsm_native._native.values.view cimport PinnedBuffer
from dsm_native._native.waiting cimport Call, TimedCall
from libc.math cimport INFINITY
from libc.string cimport memcpy, memset

import warnings
from collections import OrderedDict
from contextvars import ContextVar

from dsm_native._native.regions import mapping_arguments
from dsm_native._native.regions.mapping_arguments import choose_amount
from dsm_native._native.regions.reader import missing
from dsm_native._native.parsing import as_integer
from dsm_native.exceptions import KeyTypeError, UsageError

include "../durations.pxi"
include "../regions/repair_wait.pxi"


cdef extern from "Python.h":
    void Py_SET_SIZE(object sized, Py_ssize_t size) noexcept
    int64_t as_int64 "PyLong_AsLongLongAndOverflow"(object number, int *overflow) noexcept
    Py_ssize_t PyObject_Size(object sized) noexcept
    object PyUnicode_New(Py_ssize_t size, uint32_t largest)
    object PyContextVar_Set(object variable, object value)
    int PyContextVar_Reset(object variable, object token) except -1

cdef enum:
    SMALL_BYTES = 4096  # larger values are pinned and copied without the GIL
    CALL_COPIES_MAX = 4096  # of one memoized function
    RECENT_NS = 10_000_000  # how far dsm_os_recent_ns may lag
    COPY_BYTES = 256  # about what a process-local copy takes beside its value
    COPIES_BYTES_MAX = 64 << 20
    SWEEP_SLICE = 4096  # tickets
    CALL_KEY_MAX = 240  # characters

cdef enum Verdict:  # of a lookup
    HIT
    KNOWN_ABSENT  # a hit on "the backing store has no such key"
    VACANT  # a miss, and no other call holds the key
    UNDECIDED  # stale, held, or expired and dirty: the subclass decides

cdef object MISSING = missing()
cdef object ONE = mapping_arguments.ONE
cdef uint64_t next_serial = 0

UNKNOWN, PRESENT, ABSENT = DSM_ENTRY_UNKNOWN, DSM_ENTRY_PRESENT, DSM_ENTRY_ABSENT
# The loads that enclose the running code, as (serial, outer) or None. A loader that asks for its
# own key must not wait for itself.
enclosing_loads = ContextVar("enclosing_loads", default=None)
cdef object enclosing = enclosing_loads
cdef object get_enclosing = enclosing_loads.get


cdef inline int64_t nanoseconds(double seconds) noexcept:
    # More than 140 years count as never, so that a sum of two times cannot overflow.
    return DSM_CACHE_NEVER if seconds > 4.5e9 else <int64_t>(max(seconds, -4.5e9) * 1e9)


cdef inline double seconds_of(int64_t time) noexcept:
    return INFINITY if time == DSM_CACHE_NEVER else time * 1e-9


cdef object check_timeout(object timeout):
    cdef double seconds = timeout_seconds(timeout)
    if not seconds >= 0:
        raise UsageError(f"timeout must be a number of seconds from 0 on, not {timeout!r}")
    return timeout if type(timeout) is float or type(timeout) is int else seconds


cdef uint64_t condition_of(object if_version) except? 1:
    if if_version is None:
        return DSM_ANY_VERSION
    version = if_version if type(if_version) is int else as_integer(if_version)
    if version is None or not 0 <= version < 1 << 44:
        raise UsageError(f"if_version must be a version that put() returned, or 0, "
                         f"not {if_version!r}")
    return version


cdef inline void prepare(dsm_cache_request *request, dsm_cache_operation operation,
                         uint64_t if_version, dsm_part *parts) noexcept:
    memset(request, 0, sizeof(dsm_cache_request))
    request.operation = operation
    request.if_version = if_version
    request.parts = parts
    request.trailer.codec = CODEC_NONE


cdef inline int lay_times(dsm_trailer_shm *trailer, tuple times) except -1:
    fresh, expires, own_ttl = times
    trailer.fresh, trailer.expires = nanoseconds(fresh), nanoseconds(expires)
    trailer.flags = trailer.flags & ~DSM_ENTRY_OWN_TTL | <bint>own_ttl * DSM_ENTRY_OWN_TTL
    return 0


cdef inline object decode_small(const dsm_entry *entry):
    # Decodes from memory that the caller will reuse.
    cdef uint8_t codec = entry.trailer.codec
    if codec == CODEC_PICKLE and is_record(entry.value, entry.value_bytes):
        value = decode_record(entry.value, entry.value_bytes)
    else:
        value = decode_plain(codec, entry.value, entry.value_bytes)
        if value is NotImplemented:
            value = decode_object(codec, PyByteArray_FromStringAndSize(
                <char *>entry.value, <Py_ssize_t>entry.value_bytes))
    return value[1] if entry.trailer.flags & DSM_ENTRY_WRAPPED else value


@cython.final
cdef class Entry:
    """A private copy of a cache entry, without its dead holders. The value is decoded on demand."""

    cdef dsm_entry parsed
    cdef object data  # what `parsed` borrows from: bytes for a bytes value, else a bytearray
    cdef object decoded
    cdef readonly uint64_t version  # 0: the key has no entry
    cdef readonly tuple holders  # of (purpose, pid, start ticks, serial)

    def __cinit__(self):
        self.decoded = MISSING
        self.holders = ()

    @property
    def state(self):
        return dsm_entry_state(&self.parsed.trailer)

    @property
    def dirty(self):
        return self.parsed.trailer.flags & DSM_ENTRY_DIRTY != 0

    @property
    def fresh(self):
        return seconds_of(self.parsed.trailer.fresh)

    @property
    def expires(self):
        return seconds_of(self.parsed.trailer.expires)

    @property
    def own_ttl(self):
        return self.parsed.trailer.flags & DSM_ENTRY_OWN_TTL != 0

    @property
    def value(self):
        return self.decode()

    cdef object decode(self):
        cdef uint8_t codec = self.parsed.trailer.codec
        cdef Py_ssize_t length = <Py_ssize_t>self.parsed.value_bytes
        if (self.decoded is not MISSING
                or dsm_entry_state(&self.parsed.trailer) != DSM_ENTRY_PRESENT):
            return self.decoded
        if length <= SMALL_BYTES:
            value = decode_small(&self.parsed)
        elif codec == CODEC_BYTES and type(self.data) is bytes:  # cut in place: no second copy
            PyBytes_AS_STRING(self.data)[length] = 0
            Py_SET_SIZE(self.data, length)
            value = self.data
        else:
            value = decode_plain(codec, self.parsed.value, self.parsed.value_bytes)
            if value is NotImplemented:
                value = decode_object(codec, memoryview(self.data)[:length])
            if self.parsed.trailer.flags & DSM_ENTRY_WRAPPED:
                value = value[1]
        self.decoded = value
        return value

    cdef int find_living_holders(self) except -1:
        # If a dead holder was changing the backing store, the value is in doubt and counts as none.
        cdef dsm_holder_shm holder
        cdef dsm_os_process process
        living = []
        for index in range(self.parsed.trailer.holder_count):
            holder = dsm_entry_holder(&self.parsed, index)
            process.pid, process.start_ticks = holder.pid, holder.start_ticks
            if dsm_os_process_alive(&process):
                living.append((holder.purpose, holder.pid, holder.start_ticks, holder.serial))
            elif holder.purpose != DSM_HOLDER_LOAD:
                self.parsed.trailer.flags = DSM_ENTRY_UNKNOWN
        self.holders = tuple(living)
        return 0


@cython.final
@cython.internal
cdef class Copy:
    """A decoded value in the process-local cache."""

    cdef dsm_key key
    cdef unsigned char scratch[8]
    cdef object key_owner, value
    cdef dsm_sight sight
    cdef uint32_t participant  # a forked child has other mappings
    cdef uint64_t size
    cdef dsm_trailer_shm trailer


cdef class CacheCore:
    """The native methods of `dsm_native.Cache`."""

    cdef Handle handle
    cdef readonly str name
    cdef uint16_t index
    cdef readonly uint32_t replication_factor
    cdef public long _hits, _misses
    cdef public bint _idle  # this process has not used the cache yet
    cdef public bint _live, _writes_through, _writes_back
    cdef public object _loader  # called with a key; returns MISSING if there is no value
    cdef public uint32_t _backlog_limit_ms
    cdef public list _abandoned  # (key, holder) that are still to be removed
    cdef dsm_cache cache
    cdef int64_t ttl_ns, fresh_ns
    cdef uint32_t user  # the participant that `_idle` is about
    cdef object copies
    cdef uint64_t copied_bytes

    def __init__(self, Handle handle, str name, uint16_t index, uint32_t replicas,
                 bint disposable, bint yields, bint restoring=False):
        cdef Call call = Call(handle)
        cdef uint32_t traits = disposable * DSM_CACHE_DISPOSABLE | yields * DSM_CACHE_YIELDS
        traits |= restoring * DSM_CACHE_RESTORING
        self.handle, self.name, self.index, self.replication_factor = handle, name, index, replicas
        self.ttl_ns = self.fresh_ns = DSM_CACHE_NEVER
        self.copies = OrderedDict()
        self._idle = True
        self._abandoned = []
        self._backlog_limit_ms = 0xFFFFFFFF
        call.check(dsm_cache_open(&call.raw, index, replicas, traits, &self.cache), name)
        dsm_cache_set_traits(handle.space, &self.cache, traits)

    @property
    def _handle(self):
        return self.handle

    @property
    def _index(self):
        return self.index

    @property
    def _number(self):
        """The number of the cache's region in its cluster."""
        return self.index

    @property
    def allow_pickle(self):
        """True: a cache accepts every value that can be pickled."""
        return True

    # ---- time ---------------------------------------------------------------------------------

    @property
    def _shift(self):
        """Seconds by which the monotonic clock is ahead of the cache clock."""
        return self.cache.shift * 1e-9

    @_shift.setter
    def _shift(self, double seconds):
        handle_ready(self.handle)
        dsm_cache_set_shift(self.handle.space, &self.cache, nanoseconds(seconds))

    def _set_lifetimes(self, double ttl, double fresh):
        self.ttl_ns, self.fresh_ns = nanoseconds(ttl), nanoseconds(fresh)

    cdef inline int64_t now(self) noexcept:
        return <int64_t>dsm_os_monotonic_ns() - self.cache.shift

    cdef inline bint is_fresh(self, const dsm_trailer_shm *trailer) noexcept:
        return (trailer.fresh == DSM_CACHE_NEVER
                or <int64_t>dsm_os_recent_ns() + RECENT_NS - self.cache.shift < trailer.fresh
                or self.now() < trailer.fresh
                or (trailer.flags & DSM_ENTRY_DIRTY and dsm_entry_usable(trailer, self.now())))

    cdef int64_t duration(self, str name, object seconds, int64_t default) except -1:
        if seconds is None:
            return default
        if (type(seconds) is float or type(seconds) is int) and <double>seconds > 0:
            return nanoseconds(seconds)
        return nanoseconds(self._check_seconds(name, seconds))

    cdef inline void set_times(self, dsm_cache_request *request, int64_t ttl, int64_t fresh,
                               bint own_ttl) noexcept:
        fresh = min(fresh, ttl)
        request.trailer.flags |= own_ttl * DSM_ENTRY_OWN_TTL
        if fresh != DSM_CACHE_NEVER or request.operation != DSM_CACHE_PUT or request.unexpired:
            request.now = self.now()
        request.trailer.fresh = fresh if fresh == DSM_CACHE_NEVER else request.now + fresh
        request.trailer.expires = ttl if ttl == DSM_CACHE_NEVER else request.now + ttl

    def _now(self):
        """Return the time of the cache clock in seconds."""
        return self.now() * 1e-9

    def _times(self, ttl=None, fresh=None):
        """Return the `Times` of a value that is stored now. None means the cache's setting."""
        cdef dsm_cache_request request
        self.ready()
        prepare(&request, DSM_CACHE_PUT, 0, NULL)
        self.set_times(&request, self.duration("ttl", ttl, self.ttl_ns),
                       self.duration("fresh", fresh, self.fresh_ns), False)
        return (seconds_of(request.trailer.fresh), seconds_of(request.trailer.expires),
                ttl is not None)

    def _usable(self, Entry entry not None):
        """Return whether the entry answers a read, with a value or with "absent"."""
        return bool(dsm_entry_usable(&entry.parsed.trailer, self.now()))

    # ---- reading ------------------------------------------------------------------------------

    cdef inline int ready(self) except -1:
        handle_ready(self.handle)
        if self._idle or self.user != self.handle.space.participant:
            self._start()
            handle_ready(self.handle)
            self._idle, self.user = False, self.handle.space.participant
        return 0

    cdef inline object encode(self, object key, unsigned char *scratch, dsm_key *out, bint sought):
        if encode_ascii_key(key, self.handle.space, self.index, out):
            return None
        if sought:
            return encode_sought_key(key, scratch, self.handle, self.index, out)
        return encode_key(key, scratch, self.handle, self.index, out)

    cdef inline void count_hit(self, uint32_t ticket) noexcept:
        self._hits += 1
        dsm_ticket_count_read(self.handle.space, &self.cache, ticket)

    cdef Entry read_entry(self, const dsm_key *encoded, object key):
        # None if the key has no entry, or if its entry is lost or corrupt.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_read found
        cdef dsm_trailer_shm hint
        cdef dsm_cluster *cluster
        cdef dsm_status status = DSM_RETRY
        cdef uint64_t length
        cdef char *target
        cdef Entry entry
        while True:
            handle_ready(self.handle)
            if status == DSM_CORRUPT:
                status = dsm_read_again(&call, encoded, &found)
            else:
                status = dsm_read_begin(&call, encoded, &found)
            if status == DSM_NOT_FOUND or status == DSM_NO_REPLICAS or status == DSM_CORRUPT:
                return None
            if status != DSM_OK:
                raise fault_error(status, &call.fault, key, 0)
            length = found.header.value_bytes
            cluster = self.handle.cluster
            hint.codec = CODEC_NONE
            if length > SMALL_BYTES:  # without a free pin, the copy is validated afterwards
                status = dsm_read_pin(&call, &found)
                if status == DSM_RETRY or status == DSM_CORRUPT:
                    continue
                dsm_copy_out(&hint, dsm_read_value(call.space, &found) + length - sizeof(hint),
                             sizeof(hint))
            try:
                if hint.codec == CODEC_BYTES:
                    data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>length)
                    target = PyBytes_AS_STRING(data)
                else:
                    data = PyByteArray_FromStringAndSize(NULL, <Py_ssize_t>length)
                    target = PyByteArray_AS_STRING(data)
            except MemoryError:
                dsm_read_unpin(&cluster.space, &found)
                raise
            if is_long_work(length):
                dsm_cluster_enter(cluster)
                with nogil:
                    status = dsm_read_copy(&call, &found, target)
                    dsm_read_unpin(&cluster.space, &found)
                    dsm_cluster_exit(cluster)
            else:
                status = dsm_read_copy(&call, &found, target)
                if length > SMALL_BYTES:
                    dsm_read_unpin(&cluster.space, &found)
            if status == DSM_OK:
                break
            if status != DSM_RETRY and status != DSM_CORRUPT:
                raise fault_error(status, &call.fault, key, 0)
        entry = Entry.__new__(Entry)
        if not dsm_entry_parse(found.header.codec, <uint8_t *>target, length, &entry.parsed):
            return None
        entry.data, entry.version = data, found.header.version
        if entry.parsed.trailer.holder_count:
            entry.find_living_holders()
        handle_ready(self.handle)
        return entry

    cdef inline Verdict classify(self, const dsm_trailer_shm *trailer) noexcept:
        if trailer.holder_count:
            return UNDECIDED
        if dsm_entry_state(trailer) != DSM_ENTRY_UNKNOWN and self.is_fresh(trailer):
            self.count_hit(trailer.ticket)
            return HIT if dsm_entry_state(trailer) == DSM_ENTRY_PRESENT else KNOWN_ABSENT
        if trailer.flags & DSM_ENTRY_DIRTY or dsm_entry_usable(trailer, self.now()):
            return UNDECIDED
        return VACANT

    cdef inline object look_up(self, object key, Verdict *verdict):
        # The value after a HIT, else MISSING.
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef unsigned char buffer[SMALL_BYTES]
        cdef dsm_fast_read found
        cdef dsm_entry parsed
        self.ready()
        if self._live:
            value = self.local_value(key)
            if value is not MISSING:
                verdict[0] = HIT
                return value
        if not encode_ascii_key(key, self.handle.space, self.index, &encoded):
            _keep = encode_sought_key(key, scratch, self.handle, self.index, &encoded)
        if (not self._live and dsm_fast_read_find(self.handle.space, &encoded, &found)
                and found.value_bytes <= SMALL_BYTES):
            dsm_copy_out(buffer, found.value, found.value_bytes)
            if (dsm_fast_read_valid(self.handle.space, &encoded, &found, buffer)
                    and dsm_entry_parse(dsm_fast_read_codec(&found), buffer, found.value_bytes,
                                        &parsed)):
                verdict[0] = self.classify(&parsed.trailer)
                if verdict[0] != HIT:
                    return MISSING
                if parsed.trailer.codec == CODEC_BYTES:
                    return PyBytes_FromStringAndSize(<char *>buffer, parsed.value_bytes)
                return decode_small(&parsed)
        return self.look_up_slowly(&encoded, key, verdict)

    cdef object look_up_slowly(self, const dsm_key *encoded, object key, Verdict *verdict):
        cdef Entry entry = self.read_entry(encoded, key)
        verdict[0] = VACANT if entry is None else self.classify(&entry.parsed.trailer)
        if verdict[0] != HIT:
            return MISSING
        value = entry.decode()
        if self._live:
            self.keep_copy(key, entry)
        return value

    cdef inline object fetch(self, object key):
        cdef Verdict verdict
        value = self.look_up(key, &verdict)
        if verdict <= KNOWN_ABSENT:
            return value
        if self._loader is not None:
            return self.load(key, verdict, self._loader, (key,), None, None, None)
        if verdict == UNDECIDED:
            return self._read_held(key)
        self._misses += 1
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

    def __contains__(self, key):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_trailer_shm trailer
        cdef Entry entry
        handle_ready(self.handle)
        try:
            _keep = self.encode(key, scratch, &encoded, True)
        except KeyTypeError:
            return False
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = dsm_cache_peek(&call, &encoded, &trailer)
        if status == DSM_NOT_FOUND:
            return False
        if status != DSM_OK:
            raise fault_error(status, &call.fault, key, 0)
        if trailer.holder_count:
            entry = self.read_entry(&encoded, key)
            if entry is None:
                return False
            trailer = entry.parsed.trailer
        return (dsm_entry_state(&trailer) == DSM_ENTRY_PRESENT
                and dsm_entry_usable(&trailer, self.now()))

    def _cached(self, key):
        """Return the value if it is fresh and no call holds it, else the missing marker."""
        cdef Verdict verdict
        return self.look_up(key, &verdict)

    def _entry(self, key):
        """Return the key's entry, or an empty one of version 0. Counts no hit."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, True)
        entry = self.read_entry(&encoded, key)
        return Entry.__new__(Entry) if entry is None else entry

    def _count_hit(self, Entry entry not None):
        handle_ready(self.handle)
        self.count_hit(entry.parsed.trailer.ticket)

    def _view(self, key):
        """Return a large fresh value in place, or the missing marker if it must be copied."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        cdef dsm_entry parsed
        cdef dsm_call call
        cdef dsm_status status = DSM_RETRY
        self.ready()
        _keep = self.encode(key, scratch, &encoded, True)
        call = dsm_call_make(self.handle.space, 0)
        while status == DSM_RETRY:
            if (dsm_read_begin(&call, &encoded, &found) != DSM_OK
                    or found.header.value_bytes <= SMALL_BYTES):
                return MISSING
            status = dsm_read_pin(&call, &found)
        if status != DSM_OK:
            return MISSING
        pinned = PinnedBuffer.of(self.handle.cluster, &found)
        handle_ready(self.handle)
        if (not dsm_entry_parse(found.header.codec, dsm_read_value(call.space, &found),
                                found.header.value_bytes, &parsed)
                or not has_view(parsed.trailer.codec)
                or (parsed.trailer.codec == CODEC_PICKLE_BUFFERS
                    and not pickle_holds(parsed.value, parsed.value_bytes))
                or self.classify(&parsed.trailer) != HIT):
            return MISSING
        window = memoryview(pinned)[:parsed.value_bytes]
        if parsed.trailer.codec == CODEC_BYTES:
            return window
        value = decode_object(parsed.trailer.codec, window)
        return value[1] if parsed.trailer.flags & DSM_ENTRY_WRAPPED else value

    # ---- the process-local cache --------------------------------------------------------------

    cdef inline bint is_current(self, Copy copy) noexcept:
        cdef dsm_call call
        cdef uint64_t present
        if copy.participant != self.handle.space.participant or not self.is_fresh(&copy.trailer):
            return False
        call = dsm_call_make(self.handle.space, 0)
        return dsm_read_set_again(&call, &copy.key, &copy.sight, &present) == DSM_OK

    cdef object local_value(self, object key):
        cdef PyObject *there
        cdef Copy copy
        try:
            there = PyDict_GetItemWithError(self.copies, key)
        except TypeError:  # not hashable: encoding the key reports it
            return MISSING
        handle_ready(self.handle)
        if there == NULL:
            return MISSING
        copy = <Copy>there
        if self.is_current(copy):
            self.count_hit(copy.trailer.ticket)
            return copy.value
        copy = None
        self.drop_copy(key)
        handle_ready(self.handle)
        return MISSING

    cdef int drop_copy(self, object key) except -1:
        cdef Copy copy = self.copies.pop(key, None)
        if copy is not None:
            self.copied_bytes -= copy.size
        return 0

    cdef Copy copy_of(self, object key, Entry entry):
        # None if the entry has changed since it was read.
        cdef Copy copy = Copy.__new__(Copy)
        cdef dsm_call call
        copy.value, copy.size = entry.decode(), entry.parsed.value_bytes + COPY_BYTES
        handle_ready(self.handle)
        copy.key_owner = key, self.encode(key, copy.scratch, &copy.key, False)
        handle_ready(self.handle)
        call = dsm_call_make(self.handle.space, 0)
        if (dsm_read_set_lookup(&call, &copy.key, &copy.sight) != DSM_OK
                or copy.sight.version != entry.version):
            return None
        copy.participant, copy.trailer = self.handle.space.participant, entry.parsed.trailer
        return copy

    cdef int keep_copy(self, object key, Entry entry) except -1:
        # The copies of a process stay within the cache's bound and within COPIES_BYTES_MAX.
        cdef Copy copy = self.copy_of(key, entry), oldest
        cdef uint64_t bytes_max = COPIES_BYTES_MAX
        if copy is None:
            return 0
        cdef dsm_bound bound = dsm_cache_bound(self.handle.space, &self.cache)
        if bound.kind == DSM_BOUND_BYTES:
            bytes_max = min(bytes_max, bound.limit)
        self.drop_copy(key)
        while self.copies and (self.copied_bytes + copy.size > bytes_max
                               or <uint64_t>len(self.copies) >= bound.limit):
            oldest = self.copies.popitem(False)[1]
            self.copied_bytes -= oldest.size
        self.copied_bytes += copy.size
        self.copies[key] = copy
        self._on_copy()
        return 0

    def _has_copy(self, key):
        """Return whether the process-local cache has the key, whether it is current or not."""
        return key in self.copies

    def _refresh_copy(self, key):
        """Decode the key's current value into the process-local cache. Counts no hit."""
        cdef Entry entry = self._entry(key)
        if entry.state == DSM_ENTRY_PRESENT and not entry.parsed.trailer.holder_count:
            self.keep_copy(key, entry)

    def _prune_copies(self):
        """Drop outdated process-local copies, if they outnumber the cache's entries."""
        if len(self.copies) > self._ticket_count():
            for key, copy in list(self.copies.items()):
                handle_ready(self.handle)
                if not self.is_current(<Copy>copy):
                    self.drop_copy(key)

    # ---- writing ------------------------------------------------------------------------------

    cdef dsm_status write_patiently(self, const dsm_key *encoded, dsm_cache_request *request,
                                    object key, object timeout, dsm_call *outcome) except *:
        cdef TimedCall timed_call = TimedCall(self.handle, timeout)
        cdef dsm_call *call = &timed_call.raw
        cdef dsm_status status
        while True:
            request.now = self.now()
            with nogil:
                status = dsm_cache_write(call, &self.cache, encoded, request)
            status = await_repair(timed_call, encoded, status)
            if status != DSM_LOCK_TIMEOUT:
                outcome[0] = call[0]
                return status
            timed_call.again(DSM_LOCK_TIMEOUT, &call.fault, key)

    cdef int write(self, const dsm_key *encoded, dsm_cache_request *request, object key,
                   object timeout, uint32_t expected) except -1:
        # Returns DSM_OK or one of the `expected` statuses (a bit for each), and raises the others.
        # The first attempt keeps the GIL, which suffices unless another process holds a lock.
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = DSM_LOCK_TIMEOUT
        if not is_long_work(request.length):
            status = dsm_cache_write(&call, &self.cache, encoded, request)
        if status == DSM_LOCK_TIMEOUT or status == DSM_CORRUPT:
            status = self.write_patiently(encoded, request, key, timeout, &call)
        if status == DSM_STORE_FULL and request.trailer.flags & DSM_ENTRY_DIRTY:
            self._save_backlog(timeout, True)  # saved entries can be evicted
            status = self.write_patiently(encoded, request, key, timeout, &call)
        if status != DSM_OK and not expected >> status & 1:
            raise fault_error(status, &call.fault, key, 0)
        return status

    cdef inline int after_write(self, object key, const dsm_cache_request *request,
                                object timeout) except -1:
        if self.handle.cluster != NULL and dsm_cache_listened(self.handle.space, &self.cache):
            self._notify("update" if dsm_entry_state(&request.trailer) == DSM_ENTRY_PRESENT
                         else "invalidate", key)
        if request.backlog_ms > self._backlog_limit_ms:
            self._save_backlog(timeout, False)
        return 0

    cdef int write_value(self, object key, object value, dsm_cache_request *request,
                         object timeout, uint32_t expected) except -1:
        # Sets the parts, codec and state of the request and carries it out.
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef unsigned char record[RECORD_BYTES_MAX]
        cdef dsm_part parts[1 + DSM_CACHE_EXTRA_PARTS]
        cdef Encoded plain
        cdef int status
        _keep = self.encode(key, scratch, &encoded, False)
        request.parts = parts
        if value is MISSING:
            request.trailer.flags |= DSM_ENTRY_ABSENT
        else:
            request.trailer.flags |= DSM_ENTRY_PRESENT
            request.part_count = 1
            keep_value = encode_plain(value, &plain)
            if keep_value is not NotImplemented:
                parts[0], request.trailer.codec = plain.parts[0], plain.codec
            else:
                parts[0].bytes, parts[0].length = record, <uint64_t>encode_record(value, record)
                request.trailer.codec = CODEC_PICKLE
                if not parts[0].length:
                    return self.write_object(&encoded, key, value, request, timeout, expected)
            request.length = parts[0].length
        status = self.write(&encoded, request, key, timeout, expected)
        if status == DSM_OK:
            self.after_write(key, request, timeout)
        return status

    cdef int write_object(self, const dsm_key *encoded, object key, object value,
                          dsm_cache_request *request, object timeout,
                          uint32_t expected) except -1:
        cdef list buffers
        cdef int status
        buffers, request.trailer.codec = encode_object(value, True)
        request.part_count = <uint32_t>len(buffers)
        request.parts = <dsm_part *>PyMem_Malloc(
            (request.part_count + DSM_CACHE_EXTRA_PARTS) * sizeof(dsm_part))
        if request.parts == NULL:
            raise MemoryError()
        try:
            _windows = lay_parts(buffers, request.parts, &request.length)
            handle_ready(self.handle)
            status = self.write(encoded, request, key, timeout, expected)
        finally:
            PyMem_Free(request.parts)
        if status == DSM_OK:
            self.after_write(key, request, timeout)
        return status

    cdef object store(self, object key, object value, object ttl, object if_version,
                      object timeout):
        cdef dsm_cache_request request
        cdef int64_t ttl_ns = self.duration("ttl", ttl, self.ttl_ns)
        cdef uint32_t expected = 1 << DSM_WRONG_TYPE
        cdef int status
        prepare(&request, DSM_CACHE_PUT, condition_of(if_version), NULL)
        self.ready()
        if self._writes_through or (request.if_version == 0 and self._loader is not None):
            return self._put_checked(key, value, ttl,
                                     None if if_version is None else request.if_version, timeout)
        if request.if_version == 0:  # an expired entry is absent, but still has a version
            request.operation, request.if_version = DSM_CACHE_PUT_IF_ABSENT, DSM_ANY_VERSION
        request.unexpired = request.if_version != DSM_ANY_VERSION
        if self._writes_back:
            request.trailer.flags = DSM_ENTRY_DIRTY
        elif if_version is None and dsm_cache_yields(self.handle.space, &self.cache):
            expected |= 1 << DSM_STORE_FULL
            request.optional = True
        self.set_times(&request, ttl_ns, self.fresh_ns, ttl is not None)
        status = self.write_value(key, value, &request, timeout, expected)
        if status == DSM_WRONG_TYPE:
            return self._put_checked(key, value, ttl, if_version, timeout)
        if status == DSM_STORE_FULL:
            self.invalidate(key)  # the old value must not outlive a put that has returned
            self._warn_full()
            return 0
        return request.version

    def _warn_full(self):
        warnings.warn(f"cache {self.name!r} did not store a value: shared memory is full and "
                      f"eviction cannot free enough; free other data or enlarge the store",
                      RuntimeWarning)

    def put(self, key, value, *, ttl=None, if_version=None, timeout=None, consistency=None):
        """Store a value, and evict other entries if the cache or the store is full.

        Args:
            key: The key of the entry.
            value: Any value that can be pickled.
            ttl: Seconds until the entry expires, or `math.inf`. Defaults to the cache's `ttl`.
            if_version: Store only if the entry has this version. 0 means only if it is absent.
                An expired entry is absent.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.put`. Every write to a cache is strong.

        Returns:
            The new version, or 0 if the value is too large to be cached. In that case the key's
            old value is removed.

        Raises:
            VersionConflictError: If `if_version` does not match.
            LockTimeoutError: If a lock was not available in time.
            StoreFullError: If a conditional or write-back put finds no space even after eviction.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        if consistency is not None:
            level_of(consistency)
        return self.store(key, value, ttl, if_version, timeout)

    def __setitem__(self, key, value):
        self.store(key, value, None, None, None)

    def __delitem__(self, key):
        self.delete(key)

    cdef object count(self, object key, object delta, bint create, object ttl, object timeout):
        cdef dsm_cache_request request
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef int overflow = 0, status
        cdef int64_t ttl_ns = self.duration("ttl", ttl, self.ttl_ns)
        self.ready()
        prepare(&request,
                DSM_CACHE_ADD if create and self._loader is None else DSM_CACHE_ADD_IF_PRESENT,
                DSM_ANY_VERSION, NULL)
        if type(delta) is not int:
            delta = mapping_arguments.plain_amount(delta)
        if type(delta) is int and not self._writes_through:
            request.delta = as_int64(delta, &overflow)
            if not overflow:
                _keep = self.encode(key, scratch, &encoded, False)
                request.trailer.flags = DSM_ENTRY_PRESENT | self._writes_back * DSM_ENTRY_DIRTY
                self.set_times(&request, ttl_ns, self.fresh_ns, ttl is not None)
                status = self.write(&encoded, &request, key, timeout,
                                    1 << DSM_WRONG_TYPE | 1 << DSM_OVERFLOW | 1 << DSM_NOT_FOUND)
                if status == DSM_OK:
                    self.after_write(key, &request, timeout)
                    return request.counter
        return self._add_checked(key, delta, create, ttl, timeout)

    def add(self, key, difference=ONE, *, delta=None, ttl=None, timeout=None, consistency=None):
        """Add to a counter atomically. A missing or expired counter starts at 0.

        Unlike the counter of a region, it may grow beyond 64 bits.

        Args:
            key: The key of the counter.
            difference: The int to add, by position. As a keyword, write `delta`.
            delta: The int to add.
            ttl: Seconds until a new counter expires. An existing counter keeps its expiration time.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.
            consistency: Accepted as for `Region.add`.

        Returns:
            The new value.

        Raises:
            ValueTypeError: If `delta` or the stored value is not an int.
            UsageError: If two different amounts are given.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        if consistency is not None:
            level_of(consistency)
        if delta is not None:
            difference = choose_amount(difference, delta)
        elif difference is ONE:
            difference = 1
        return self.count(key, difference, True, ttl, timeout)

    def increment(self, key, delta=1, *, timeout=None):
        """Add to an existing counter atomically. The counter keeps its expiration time.

        Args:
            key: The key of the counter.
            delta: The int to add.
            timeout: Seconds to wait for locks. Defaults to the cluster's `lock_timeout`.

        Returns:
            The new value.

        Raises:
            KeyNotFoundError: If the counter is missing or has expired. Nothing is stored.
            ValueTypeError: If `delta` or the stored value is not an int.
        """
        if timeout is not None:
            timeout = check_timeout(timeout)
        return self.count(key, delta, False, None, timeout)

    def _store(self, key, value, tuple times not None, if_version, timeout=None, bint dirty=False):
        """Store a value, or "absent" for the missing marker, and notify. Returns the version."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_PUT, condition_of(if_version), NULL)
        request.trailer.flags = dirty * DSM_ENTRY_DIRTY
        lay_times(&request.trailer, times)
        self.ready()
        self.write_value(key, value, &request, timeout, 0)
        return request.version

    cdef object operate(self, object key, dsm_cache_request *request, object timeout):
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_part parts[DSM_CACHE_EXTRA_PARTS]
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, request.operation == DSM_CACHE_DELETE)
        request.parts = parts
        self.write(&encoded, request, key, timeout, 0)
        return request.version

    def _amend(self, key, Entry entry not None, tuple holders not None, *, times=None,
               bint keep_value=True, timeout=None):
        """Replace the holders of an entry if it is unchanged. Returns the new version."""
        cdef dsm_cache_request request
        cdef dsm_holder_shm *laid
        if len(holders) > 0xFFFF:
            raise UsageError(f"cannot hold {key!r}: 65,535 calls are changing it already")
        prepare(&request, DSM_CACHE_AMEND, entry.version, NULL)
        if keep_value and entry.version:
            request.trailer = entry.parsed.trailer
            request.trailer.flags &= DSM_ENTRY_STATE | DSM_ENTRY_DIRTY | DSM_ENTRY_OWN_TTL
            request.length = entry.parsed.value_bytes
        if times is not None:
            lay_times(&request.trailer, times)
        request.trailer.holder_count = <uint16_t>len(holders)
        memory = bytearray(len(holders) * sizeof(dsm_holder_shm))
        request.holders = laid = <dsm_holder_shm *>PyByteArray_AS_STRING(memory)
        for holder in holders:
            laid.purpose, laid.pid, laid.start_ticks, laid.serial = holder
            laid += 1
        return self.operate(key, &request, timeout)

    def _drop(self, key, if_version, timeout=None):
        """Delete whatever the key has. Raises KeyNotFoundError or VersionConflictError."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_DELETE, condition_of(if_version), NULL)
        return self.operate(key, &request, timeout)

    def _adopt(self, key, int state, double fresh, double expires, bint dirty, bint wrapped):
        """Make a restored object an entry with a ticket. It keeps its value and version."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_ADOPT, DSM_ANY_VERSION, NULL)
        request.trailer.fresh, request.trailer.expires = nanoseconds(fresh), nanoseconds(expires)
        request.trailer.flags = state | dirty * DSM_ENTRY_DIRTY | wrapped * DSM_ENTRY_WRAPPED
        self.operate(key, &request, None)

    def _reindex(self, key):
        """Give the key's entry a ticket if it has none."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_REINDEX, DSM_ANY_VERSION, NULL)
        self.operate(key, &request, None)

    # ---- loading ------------------------------------------------------------------------------

    cdef inline dsm_holder_shm new_holder(self, uint32_t purpose) noexcept:
        global next_serial
        cdef dsm_holder_shm holder
        cdef dsm_os_process process = dsm_participant_process(
            dsm_space_participant(self.handle.space, self.handle.space.participant))
        next_serial += 1
        holder.purpose, holder.serial = purpose, next_serial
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
            handle_ready(self.handle)
            _keep = self.encode(key, scratch, &encoded, False)
            holder = self.new_holder(DSM_HOLDER_LOAD)
            prepare(&request, DSM_CACHE_PUT_IF_VACANT, DSM_ANY_VERSION, parts)
            request.holders, request.trailer.holder_count, request.now = &holder, 1, self.now()
            call = dsm_call_make(self.handle.space, 0)
            status = dsm_cache_write(&call, &self.cache, &encoded, &request)
        if status != DSM_OK:
            return self._load_contended(key, function, arguments, keywords or {}, ttl, fresh)
        self._misses += 1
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

    # ---- bound, expiry and dirty entries ------------------------------------------------------

    @property
    def _listened(self):
        """Whether any process has asked for the cache's messages."""
        handle_ready(self.handle)
        return bool(dsm_cache_listened(self.handle.space, &self.cache))

    def _listen(self):
        handle_ready(self.handle)
        dsm_cache_listen(self.handle.space, &self.cache)

    def _set_bound(self, bint counts_entries, uint64_t limit):
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_bound bound
        cdef dsm_status status
        bound.kind, bound.limit = DSM_BOUND_ENTRIES if counts_entries else DSM_BOUND_BYTES, limit
        while True:
            with nogil:
                status = dsm_cache_set_bound(&timed_call.raw, &self.cache, bound)
            if timed_call.done(status, self.name):
                return

    def _weight(self):
        """Return what the cache counts against its bound."""
        handle_ready(self.handle)
        return dsm_cache_weight(self.handle.space, &self.cache)

    def _ticket_count(self):
        """Return the number of tickets in use."""
        handle_ready(self.handle)
        return sum([dsm_cache_count(self.handle.space, &self.cache, <dsm_queue>queue)
                    for queue in range(<int>DSM_QUEUE_DIRTY, <int>DSM_QUEUE_COUNT)])

    def _trim(self, timeout=None):
        """Evict until the cache is within its bound. Dirty and held entries stay."""
        cdef TimedCall timed_call = TimedCall(self.handle, timeout)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_cache_trim(&timed_call.raw, &self.cache)
            if timed_call.done(status, self.name):
                return

    def _needs_maintenance(self):
        """Return whether `_sweep`, `_trim` or `_prune_copies` may have work to do."""
        handle_ready(self.handle)
        cdef dsm_space *space = self.handle.space
        return bool(self.copies or self._abandoned or dsm_cache_sweep_wanted(space, &self.cache)
                    or dsm_cache_weight(space, &self.cache)
                    > dsm_cache_bound(space, &self.cache).limit)

    def _sweep(self, bint everything=False):
        """Delete expired entries if a sweep is due, or in any case with `everything`."""
        cdef Call call = Call(self.handle)
        cdef bint more = everything or dsm_cache_sweep_wanted(call.raw.space, &self.cache)
        if everything:
            dsm_cache_sweep_restart(call.raw.space, &self.cache)
        # Writers restart the sweep, so its end may never come by itself.
        cdef uint64_t end = dsm_os_monotonic_ns() + 500_000_000
        with nogil:
            while more and (everything or dsm_os_monotonic_ns() < end):
                more = dsm_cache_sweep(call.raw.space, &self.cache, SWEEP_SLICE)

    def _check_tickets(self):
        """Verify the queues and rebuild them if needed. Returns (were valid, tickets in use)."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef uint32_t used = 0
        while True:
            with nogil:
                status = dsm_tickets_check(&timed_call.raw, &self.cache, &used)
            if status == DSM_CORRUPT or timed_call.done(status, self.name):
                return status == DSM_OK, used

    cdef inline uint32_t dirty_count(self) noexcept:
        return (dsm_cache_count(self.handle.space, &self.cache, DSM_QUEUE_DIRTY)
                + dsm_cache_count(self.handle.space, &self.cache, DSM_QUEUE_RETRY))

    def _dirty_count(self):
        """Return the number of entries that may be missing from the backing store."""
        handle_ready(self.handle)
        return self.dirty_count()

    def _dirty_tickets(self, delay=None, most=None):
        """List the tickets that have been dirty for `delay` seconds, or all dirty ones."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        cdef bint everything = delay is None
        cdef uint32_t delay_ms = 0 if everything else <uint32_t>min(delay * 1000, 2e9), count = 0
        cdef uint32_t capacity = self.dirty_count() + 1024 if most is None else most
        memory = bytearray(4 * <size_t>capacity)
        cdef uint32_t *numbers = <uint32_t *>PyByteArray_AS_STRING(memory)
        while True:
            with nogil:
                status = dsm_tickets_list_dirty(&timed_call.raw, &self.cache, delay_ms, everything,
                                                numbers, capacity, &count)
            if timed_call.done(status, self.name):
                return [numbers[i] for i in range(count)]

    def _dirty_key(self, uint32_t ticket):
        """Return the key of a dirty ticket, or the missing marker if its entry is clean or gone."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_key key
        cdef dsm_status status
        memory = PyByteArray_FromStringAndSize(NULL, DSM_KEY_BYTES_MAX)
        cdef uint8_t *buffer = <uint8_t *>PyByteArray_AS_STRING(memory)
        cdef dsm_call quick = dsm_call_make(timed_call.raw.space, 0)
        status = dsm_cache_dirty_key(&quick, &self.cache, ticket, buffer, &key)
        timed_call.raw.fault = quick.fault
        while status == DSM_LOCK_TIMEOUT:
            with nogil:
                status = dsm_cache_dirty_key(&timed_call.raw, &self.cache, ticket, buffer, &key)
            if status == DSM_LOCK_TIMEOUT:
                timed_call.again(status, &timed_call.raw.fault, self.name)
        if status == DSM_NOT_FOUND:
            return MISSING
        timed_call.check(status, self.name)
        return decode_key(key.kind, buffer, key.length)

    def _mark_saved(self, key, Entry entry not None):
        """Clear the dirty flag of an entry. Raises VersionConflictError if it has changed."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_MARK_SAVED, entry.version, NULL)
        request.length = entry.parsed.value_bytes
        self.operate(key, &request, None)

    def _postpone(self, key, if_version, double seconds):
        """Move a dirty entry out of the way of the others until its next attempt."""
        cdef dsm_cache_request request
        prepare(&request, DSM_CACHE_POSTPONE, condition_of(if_version), NULL)
        request.delta = <int64_t>min(seconds * 1000, 2e9)
        self.operate(key, &request, None)

    def _raw(self, key, uint64_t last=0):
        """Return the codec and the stored bytes of an object, or only its `last` bytes."""
        cdef dsm_key encoded
        cdef unsigned char scratch[8]
        cdef dsm_read found
        cdef dsm_status status = DSM_RETRY
        data = None
        handle_ready(self.handle)
        _keep = self.encode(key, scratch, &encoded, False)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        while status == DSM_RETRY:
            status = dsm_read_begin(&call, &encoded, &found)
            if status == DSM_OK and 0 < last <= found.header.value_bytes:
                data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>last)
                dsm_copy_out(PyBytes_AS_STRING(data), dsm_read_value(call.space, &found)
                             + found.header.value_bytes - last, last)
            elif status == DSM_OK:
                data = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>found.header.value_bytes)
                status = dsm_read_copy(&call, &found, PyBytes_AS_STRING(data))
        if status != DSM_OK:
            raise fault_error(status, &call.fault, key, 0)
        return found.header.codec, data


# ---- memoize ----------------------------------------------------------------------------------

cdef inline Py_ssize_t append_text(char *text, Py_ssize_t at, const char *part,
                                   size_t length) noexcept:
    memcpy(text + at, part, length)
    return at + length


cdef inline Py_ssize_t append_repr(char *text, Py_ssize_t at, object argument) noexcept:
    # Appends repr(argument) for a 64-bit int, a bool, None or a simple ASCII str. Returns the end,
    # or -1.
    cdef char digits[20]
    cdef int overflow = 0, count = 0
    cdef int64_t number
    cdef uint64_t magnitude
    cdef Py_ssize_t length, i
    cdef const char *characters
    if type(argument) is int:
        number = as_int64(argument, &overflow)
        if overflow:
            return -1
        magnitude = -<uint64_t>number if number < 0 else <uint64_t>number
        if number < 0:
            text[at] = b"-"
            at += 1
        while magnitude or not count:
            digits[count] = <char>(48 + magnitude % 10)
            magnitude //= 10
            count += 1
        for i in range(count):
            text[at + i] = digits[count - 1 - i]
        return at + count
    if argument is None:
        return append_text(text, at, b"None", 4)
    if argument is True:
        return append_text(text, at, b"True", 4)
    if argument is False:
        return append_text(text, at, b"False", 5)
    if type(argument) is not str or not PyUnicode_IS_COMPACT_ASCII(argument):
        return -1
    length, characters = PyUnicode_GET_LENGTH(argument), <const char *>PyUnicode_DATA(argument)
    if at + length > CALL_KEY_MAX:
        return -1
    text[at] = text[at + 1 + length] = b"'"
    for i in range(length):
        if not 32 <= characters[i] < 127 or characters[i] == b"'" or characters[i] == b"\\":
            return -1
        text[at + 1 + i] = characters[i]
    return at + length + 2


cdef Py_ssize_t append_keywords(char *text, Py_ssize_t at, dict named) except -2:
    # Appends str(sorted(named.items())). Returns the end, or -1.
    cdef list names = list(named)
    for name in names:
        if type(name) is not str:
            return -1
    names.sort()
    for name in names:
        if name is names[0]:
            at = append_text(text, at, b"[(", 2)
        else:
            at = append_text(text, at, b"), (", 4)
        at = append_repr(text, at, name)
        if not 0 <= at < CALL_KEY_MAX:
            return -1
        at = append_repr(text, append_text(text, at, b", ", 2), named[name])
        if not 0 <= at < CALL_KEY_MAX:
            return -1
    return append_text(text, at, b")]", 2)


cpdef object call_key(str prefix, tuple arguments, dict named=None):
    """Return the text of a call as memoize.py defines it, or None for an unusual argument."""
    cdef char text[CALL_KEY_MAX + 32]
    cdef Py_ssize_t at = PyUnicode_GET_LENGTH(prefix), count = len(arguments), i
    if not PyUnicode_IS_COMPACT_ASCII(prefix) or at > CALL_KEY_MAX:
        return None
    memcpy(text, PyUnicode_DATA(prefix), at)
    text[at] = b"("
    at += 1
    for i in range(count):
        if i:
            memcpy(text + at, b", ", 2)
            at += 2
        at = append_repr(text, at, arguments[i])
        if not 0 <= at < CALL_KEY_MAX:
            return None
    if count == 1:
        text[at] = b","
        at += 1
    at = append_text(text, at, b")", 1)
    if named:
        at = append_keywords(text, at, named)
    if not 0 <= at <= CALL_KEY_MAX:
        return None
    key = PyUnicode_New(at, 127)
    memcpy(PyUnicode_DATA(key), text, at)
    return key


# Parts of a call's id that equal no argument.
cdef object TRUE_ID = object(), FALSE_ID = object(), KEYWORDS_ID = object()


cdef inline object argument_id(object argument):
    # Among other types, 1 == True == 1.0.
    if type(argument) is int or type(argument) is str or argument is None:
        return argument
    return TRUE_ID if argument is True else FALSE_ID if argument is False else MISSING


cdef inline bint set_id(tuple call, Py_ssize_t at, object part) noexcept:
    Py_INCREF(part)
    PyTuple_SET_ITEM(call, at, part)
    return part is not MISSING


cdef object general_call_id(tuple arguments, dict named):
    cdef tuple call = PyTuple_New(len(arguments) + 1 + 2 * len(named))
    cdef Py_ssize_t at = 0
    for argument in arguments:
        if not set_id(call, at, argument_id(argument)):
            return MISSING
        at += 1
    set_id(call, at, KEYWORDS_ID)
    for name, argument in named.items():
        if not (set_id(call, at + 1, argument_id(name))
                and set_id(call, at + 2, argument_id(argument))):
            return MISSING
        at += 2
    return call


cdef inline object call_id(tuple arguments, dict named):
    # A dictionary key for the call, or MISSING.
    if named:
        return general_call_id(arguments, named)
    for argument in arguments:
        if type(argument) is not int and type(argument) is not str and argument is not None:
            return general_call_id(arguments, named)
    return arguments[0] if len(arguments) == 1 else arguments


cdef inline bint is_small_and_immutable(object value) noexcept:
    kind = type(value)
    if kind is str or kind is bytes:
        return PyObject_Size(value) <= COPY_BYTES
    return kind is int or kind is float or kind is bool or value is None


cdef class Calls:
    """The fast path of one memoized function, for ints, strings, bools and None as arguments.

    It keeps process-local copies of a few small immutable results, as `live=True` does for all.
    """

    cdef CacheCore cache
    cdef str prefix
    cdef object function, ttl, fresh
    cdef dict copies  # by call_id
    cdef uint64_t refused  # results that found `copies` full

    def __reduce__(self):
        return Calls, ()  # with its function, to another process

    def bind(self, CacheCore cache not None, str prefix not None, function, ttl, fresh):
        """Use this cache from now on, as long as its cluster runs."""
        if cache is not self.cache:
            self.prefix, self.function, self.ttl, self.fresh = prefix, function, ttl, fresh
            self.copies, self.cache = {}, cache

    def call(self, tuple arguments not None, dict named not None, /):
        """Return the result, or the missing marker if the call needs the general path."""
        cdef CacheCore cache = self.cache
        cdef dict copies = self.copies  # both stay valid while another thread binds again
        cdef PyObject *there
        cdef Verdict verdict
        call = call_id(arguments, named)
        if (call is MISSING or cache is None or cache.handle.cluster == NULL
                or not dsm_cluster_running(cache.handle.cluster)):
            return MISSING
        cache.ready()
        there = PyDict_GetItemWithError(copies, call)
        if there != NULL:
            if cache.is_current(<Copy>there):
                cache.count_hit((<Copy>there).trailer.ticket)
                return (<Copy>there).value
            del copies[call]
        key = call_key(self.prefix, arguments, named)
        if key is None:
            return MISSING
        value = cache.look_up(key, &verdict)
        if verdict > KNOWN_ABSENT:
            return cache.load(key, verdict, self.function, arguments, named, self.ttl, self.fresh)
        if is_small_and_immutable(value):
            self.keep(cache, copies, call, key)
        return value

    cdef int keep(self, CacheCore cache, dict copies, object call, str key) except -1:
        cdef Entry entry
        handle_ready(cache.handle)
        cdef dsm_bound bound = dsm_cache_bound(cache.handle.space, &cache.cache)
        cdef uint64_t most = bound.limit
        if bound.kind == DSM_BOUND_BYTES:
            most //= 4 * COPY_BYTES
        if <uint64_t>len(copies) >= min(most, <uint64_t>CALL_COPIES_MAX):
            self.refused += 1
            if self.refused % (16 * CALL_COPIES_MAX) == 0:  # other calls have become popular
                copies.clear()
            return 0
        entry = cache._entry(key)
        if (entry.state == DSM_ENTRY_PRESENT and not entry.parsed.trailer.holder_count
                and entry.parsed.value_bytes <= COPY_BYTES
                and is_small_and_immutable(entry.decode())):
            copy = cache.copy_of(key, entry)
            if copy is not None:
                copies[call] = copy
        return 0
