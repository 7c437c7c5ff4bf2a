# Updates one series of a metric. dsm_native.prometheus defines the metrics and reads them.
#
# A series is one object of a hidden region, whose value is an array of doubles:
#
#   shared by all processes   creation time, value (or sum), one count per bucket
#   per process               one row for each process: pid, start time, value, time of the update
#
# Every update is one put that is computed under the stripe's lock. A kill thus leaves the series
# as it was before or after the update, and a histogram's sum always matches its buckets.
cimport cython
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from dsm_native._native.free_threading cimport resume_threads, stop_threads
from dsm_native._native.values.codec cimport CODEC_BYTES, encode_key
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_TIMEOUT, DSM_OK, dsm_call, dsm_call_make, dsm_cluster_running, dsm_key,
    dsm_os_monotonic_ns, dsm_part, dsm_status, dsm_value, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.regions.region cimport RegionCore
from dsm_native._native.waiting cimport TimedCall
from libc.string cimport memcpy, memset

from dsm_native._native.forks import call_in_child
from dsm_native._native.waiting import process_self

include "repair_wait.pxi"


cdef extern from "object/decide.h" nogil:
    ctypedef struct dsm_present:
        const uint8_t *bytes
        uint64_t length
    ctypedef const dsm_value *dsm_decide(void *context, const dsm_present *present) noexcept
    dsm_status dsm_put_decided(dsm_call *call, const dsm_key *key, uint32_t replicas,
                               dsm_decide *decide, void *context) noexcept

cdef extern from "<time.h>" nogil:
    cdef struct timespec:
        long tv_sec
        long tv_nsec
    enum:
        TIME_UTC
    int timespec_get(timespec *now, int base) noexcept


cdef enum:
    CREATED = 0  # fields of a shared series
    VALUE = 1
    BUCKETS = 2

cdef enum:
    ROW_PID = 0
    ROW_START = 1
    ROW_VALUE = 2
    ROW_UPDATED = 3
    ROW = 4

cdef enum:
    CREATE = 0  # operations
    ADD = 1
    SET = 2
    OBSERVE = 3
    RESET = 4

cdef enum:
    STACK_FIELDS = 512


cdef struct Update:
    int operation
    double amount
    Py_ssize_t bucket
    Py_ssize_t width     # fields of a shared series; 0 if the series has rows
    double *fields       # space for the new value
    Py_ssize_t capacity
    Py_ssize_t needed    # result: the capacity that the new value needs
    bint added_row       # result
    dsm_part part
    dsm_value value


cdef double own_pid = 0, own_start = 0  # 0 until first needed, and again after a fork


def _forget_identity():
    global own_pid
    own_pid = 0


call_in_child(_forget_identity)


cdef Py_ssize_t update_shared(Update *update, Py_ssize_t count) noexcept nogil:
    cdef double *fields = update.fields
    cdef timespec now
    if count != update.width or update.operation == RESET:
        memset(fields, 0, update.width * sizeof(double))
        timespec_get(&now, TIME_UTC)
        fields[CREATED] = now.tv_sec + now.tv_nsec * 1e-9
    if update.operation == SET:
        fields[VALUE] = update.amount
    else:
        fields[VALUE] += update.amount
    if update.operation == OBSERVE:
        fields[BUCKETS + update.bucket] += 1
    return update.width


cdef Py_ssize_t update_row(Update *update, Py_ssize_t count) noexcept nogil:
    cdef double *row = update.fields
    cdef double *end = row + count
    if update.operation == CREATE:
        return 0
    while row < end and (row[ROW_PID] != own_pid or row[ROW_START] != own_start):
        row += ROW
    update.added_row = row == end
    if update.added_row:
        row[ROW_PID], row[ROW_START], row[ROW_VALUE] = own_pid, own_start, 0
        count += ROW
    row[ROW_VALUE] = update.amount if update.operation == SET else row[ROW_VALUE] + update.amount
    row[ROW_UPDATED] = dsm_os_monotonic_ns() * 1e-9
    return count


cdef const dsm_value *decide(void *context, const dsm_present *present) noexcept nogil:
    cdef Update *update = <Update *>context
    cdef Py_ssize_t count = 0
    if present != NULL:
        if update.operation == CREATE:
            return NULL
        count = present.length // sizeof(double)
        if not update.width:
            count -= count % ROW
    update.needed = max(count + ROW, update.width)
    if update.needed > update.capacity:
        return NULL
    if count:
        memcpy(update.fields, present.bytes, count * sizeof(double))
    count = update_shared(update, count) if update.width else update_row(update, count)
    update.part = dsm_part(update.fields, count * sizeof(double))
    update.value = dsm_value(&update.part, 1, CODEC_BYTES, update.part.length)
    return &update.value


cdef class SeriesCore:
    """The native part of a metric, and of each of its labeled children.

    Subclasses provide `_connect`, which calls `_bind`, and `_new_child` and `_on_new_row`.
    """

    cdef public tuple _labelnames
    cdef public dict _children  # by label values; None unless this is a parent
    cdef RegionCore region      # None until the first update
    cdef object key
    cdef object key_memory
    cdef dsm_key encoded
    cdef bytes bounds           # the finite upper bounds of the buckets, as doubles
    cdef Py_ssize_t width

    def _bind(self, RegionCore region, tuple key, Py_ssize_t width, bytes bounds):
        """Attach the series to its object. `width` is 0 for a series with a row per process."""
        cdef unsigned char scratch[8]  # tuple keys do not use it
        cdef dsm_key encoded
        handle_ready(region.handle)
        memory = encode_key(key, scratch, region.handle, region.index, &encoded)
        with cython.critical_section(self):
            _previous = self.key_memory, self.key, self.bounds, self.region
            is_in_use = self.region is not None
            if is_in_use:
                stop_threads()
            self.encoded, self.key_memory, self.key = encoded, memory, key
            self.width, self.bounds = width, bounds
            self.region = region  # last, because other threads then use the fields
            if is_in_use:
                resume_threads()

    def labels(self, /, *labelvalues, **labelkwargs):
        """Return the child metric that has these label values.

        Pass every label, either all by position or all by name. Values are converted with `str`.

        Raises:
            UsageError: If the arguments do not match the metric's label names.
        """
        cdef tuple values = labelvalues
        if labelkwargs:
            if values or len(labelkwargs) != len(self._labelnames):
                return self._new_child(None)
            try:
                values = tuple([labelkwargs[name] for name in self._labelnames])
            except KeyError:
                return self._new_child(None)
        for value in values:
            if type(value) is not str:
                values = tuple([str(each) for each in values])
                break
        child = self._children.get(values) if self._children is not None else None
        return self._new_child(values) if child is None else child

    cdef int connect(self) except -1:
        # A metric outlives its cluster, and then continues in the next one.
        if (self.region is None or self.region.handle.cluster == NULL
                or not dsm_cluster_running(self.region.handle.cluster)):
            self._connect()
        return 0

    cdef int commit(self, Update *update) except -1:
        cdef RegionCore region = self.region
        cdef dsm_key key = self.encoded  # a copy, in case another thread rebinds the series
        cdef TimedCall timed_call
        _memory = self.key_memory
        handle_ready(region.handle)
        cdef dsm_call call = dsm_call_make(region.handle.space, 0)
        cdef dsm_status status = dsm_put_decided(&call, &key, region.replication_factor, decide,
                                                 update)
        if status == DSM_OK:
            return 0
        if status != DSM_LOCK_TIMEOUT and status != DSM_CORRUPT:
            raise fault_error(status, &call.fault, self.key, 0)
        timed_call = TimedCall(region.handle)
        while True:
            with nogil:
                status = dsm_put_decided(&timed_call.raw, &key, region.replication_factor, decide,
                                         update)
            status = await_repair(timed_call, &key, status)
            if timed_call.done(status, self.key):
                return 0

    cdef int apply(self, int operation, double amount, Py_ssize_t bucket) except -1:
        global own_pid, own_start
        cdef double stack[STACK_FIELDS]
        cdef Update update
        if self.width == 0 and own_pid == 0:
            pid, own_start = process_self()
            own_pid = pid
        update.operation, update.amount, update.bucket = operation, amount, bucket
        update.width, update.needed, update.added_row = self.width, 0, False
        update.fields, update.capacity = stack, STACK_FIELDS
        self.commit(&update)
        while update.needed > update.capacity:
            update.capacity = 2 * update.needed
            update.fields = <double *>PyMem_Malloc(update.capacity * sizeof(double))
            if update.fields == NULL:
                raise MemoryError()
            try:
                self.commit(&update)
            finally:
                PyMem_Free(update.fields)
        if update.added_row:
            self._on_new_row(self.region, self.key)
        return 0

    def _create(self):
        self.connect()
        self.apply(CREATE, 0, 0)

    def _reset(self):
        self.connect()
        self.apply(RESET, 0, 0)

    def _add(self, double amount, /):
        self.connect()
        self.apply(ADD, amount, 0)

    def _set(self, double value, /):
        self.connect()
        self.apply(SET, value, 0)

    def _observe(self, double amount, /):
        """Add to the sum and to one bucket. A summary has a single bucket."""
        self.connect()
        cdef const double *bounds = <const double *><const char *>self.bounds
        cdef Py_ssize_t low = 0, high = len(self.bounds) // sizeof(double), middle
        while low < high:  # NaN ends up in the last bucket
            middle = (low + high) >> 1
            if amount <= bounds[middle]:
                high = middle
            else:
                low = middle + 1
        self.apply(OBSERVE, amount, low)
