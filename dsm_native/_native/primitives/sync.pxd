# Declarations from the headers in csrc/sync/, and the base class of synchronization primitives.
from cpython.ref cimport PyObject
from dsm_native._native.core cimport (
    dsm_call, dsm_space, dsm_status, cbool, int64_t, uint8_t, uint32_t, uint64_t, dsm_os_process,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready


cdef extern from "mem/layout.h" nogil:
    ctypedef enum dsm_sync_kind:
        DSM_SYNC_LOCK
        DSM_SYNC_SEMAPHORE
        DSM_SYNC_BARRIER
        DSM_SYNC_EVENT
        DSM_SYNC_CONDITION
        DSM_SYNC_QUEUE
        DSM_SYNC_COUNTER
        DSM_SYNC_ATOMIC


cdef extern from "sync/sync.h" nogil:
    ctypedef struct dsm_sync_shm:
        uint32_t name_bytes
        char *name
    ctypedef struct dsm_sync:
        dsm_sync_shm *record
        uint8_t *heap
        uint32_t index
        uint32_t kind
        uint64_t settings[6]
    ctypedef struct dsm_sync_request:
        dsm_sync_kind kind
        const char *name
        uint32_t name_bytes
        uint64_t settings[6]
        uint64_t heap_bytes
    uint32_t DSM_SYNC_EVERYONE
    dsm_status dsm_sync_open(dsm_call *call, const dsm_sync_request *request,
                             dsm_sync *out) noexcept
    dsm_status dsm_sync_count(dsm_call *call, uint32_t *count) noexcept
    dsm_status dsm_sync_at(dsm_call *call, uint32_t index, dsm_sync *out) noexcept
    uint32_t dsm_sync_prepare(const dsm_sync *sync, unsigned which) noexcept
    void dsm_sync_sleep(const dsm_space *space, const dsm_sync *sync, unsigned which,
                        uint32_t prepared, uint32_t wait_us) noexcept
    void dsm_sync_wake(const dsm_sync *sync, unsigned which, uint32_t waiters) noexcept
    dsm_status dsm_sync_watch(dsm_call *call, const dsm_sync *sync) noexcept
    uint32_t dsm_sync_party_self(const dsm_space *space) noexcept


cdef extern from "sync/sync_lock.h" nogil:
    ctypedef struct dsm_sync_holder:
        uint32_t party
        uint32_t thread
        dsm_os_process process
    dsm_status dsm_sync_lock_try(dsm_call *call, const dsm_sync *sync, uint32_t thread,
                                 cbool *died, uint32_t *died_pid) noexcept
    cbool dsm_sync_lock_spin(const dsm_space *space, const dsm_sync *sync) noexcept
    dsm_status dsm_sync_lock_release(dsm_call *call, const dsm_sync *sync,
                                     uint32_t thread) noexcept
    cbool dsm_sync_lock_is_owned(const dsm_space *space, const dsm_sync *sync,
                                 uint32_t thread) noexcept
    void dsm_sync_lock_holder(const dsm_space *space, const dsm_sync *sync,
                              dsm_sync_holder *out) noexcept
    uint32_t dsm_sync_lock_depth(const dsm_sync *sync) noexcept
    void dsm_sync_lock_depth_set(const dsm_sync *sync, uint32_t depth) noexcept


cdef extern from "sync/sync_semaphore.h" nogil:
    enum:
        DSM_SYNC_SEMAPHORE_HEAP_BYTES
        DSM_SYNC_PERMITS_MAX
    dsm_status dsm_sync_semaphore_try(dsm_call *call, const dsm_sync *sync,
                                      uint32_t *left) noexcept
    dsm_status dsm_sync_semaphore_release(dsm_call *call, const dsm_sync *sync,
                                          uint32_t permits) noexcept
    dsm_status dsm_sync_semaphore_value(dsm_call *call, const dsm_sync *sync,
                                        uint32_t *value) noexcept


cdef extern from "sync/sync_barrier.h" nogil:
    ctypedef struct dsm_sync_barrier_state:
        uint32_t waiting
        cbool broken
    enum:
        DSM_SYNC_BARRIER_HEAP_BYTES
        DSM_SYNC_PARTIES_MAX
    dsm_status dsm_sync_barrier_arrive(dsm_call *call, const dsm_sync *sync, cbool acts,
                                       uint32_t *index, uint32_t *generation) noexcept
    dsm_status dsm_sync_barrier_pass(dsm_call *call, const dsm_sync *sync,
                                     uint32_t generation) noexcept
    dsm_status dsm_sync_barrier_poll(dsm_call *call, const dsm_sync *sync,
                                     uint32_t generation) noexcept
    dsm_status dsm_sync_barrier_break(dsm_call *call, const dsm_sync *sync,
                                      uint32_t generation) noexcept
    dsm_status dsm_sync_barrier_reset(dsm_call *call, const dsm_sync *sync) noexcept
    dsm_status dsm_sync_barrier_read(dsm_call *call, const dsm_sync *sync,
                                     dsm_sync_barrier_state *out) noexcept


cdef extern from "sync/sync_event.h" nogil:
    dsm_status dsm_sync_event_read(dsm_call *call, const dsm_sync *sync, uint64_t *word) noexcept
    dsm_status dsm_sync_event_change(dsm_call *call, const dsm_sync *sync, cbool flag) noexcept
    dsm_status dsm_sync_counter_add(dsm_call *call, const dsm_sync *sync, int64_t difference,
                                    int64_t *result) noexcept
    int64_t dsm_sync_counter_exchange(const dsm_sync *sync, int64_t value) noexcept
    int64_t dsm_sync_counter_read(const dsm_sync *sync) noexcept


cdef extern from "sync/sync_condition.h" nogil:
    enum:
        DSM_SYNC_CONDITION_HEAP_BYTES
    dsm_status dsm_sync_condition_enlist(dsm_call *call, const dsm_sync *sync,
                                         uint32_t *entry) noexcept
    dsm_status dsm_sync_condition_poll(dsm_call *call, const dsm_sync *sync,
                                       uint32_t entry) noexcept
    dsm_status dsm_sync_condition_leave(dsm_call *call, const dsm_sync *sync,
                                        uint32_t entry) noexcept
    dsm_status dsm_sync_condition_notify(dsm_call *call, const dsm_sync *sync,
                                         uint32_t waiters) noexcept


cdef extern from "sync/sync_queue.h" nogil:
    const int64_t DSM_SYNC_NEVER
    ctypedef struct dsm_sync_priority:
        double high
        double low
    ctypedef struct dsm_sync_rank:
        dsm_sync_priority priority
        int64_t delay_ns
    ctypedef struct dsm_sync_item:
        uint8_t codec
        uint32_t length
        uint32_t claim
        uint64_t receipt
        uint32_t times
        cbool more
        cbool is_dropped
        uint64_t position
        int64_t due_ns
        uint8_t bytes[7680]
    ctypedef struct dsm_sync_queue_counts:
        uint64_t waiting
        uint64_t unfinished
        uint64_t reserved
        uint64_t claimed
        int64_t due_ns
    enum:
        DSM_SYNC_ITEM_BYTES
        DSM_SYNC_REFERENCE
    dsm_status dsm_sync_queue_put_ranked(dsm_call *call, const dsm_sync *sync, uint8_t codec,
                                         const void *bytes, uint32_t length,
                                         const dsm_sync_rank *rank, cbool *more) noexcept
    dsm_status dsm_sync_queue_get(dsm_call *call, const dsm_sync *sync,
                                  dsm_sync_item *out) noexcept
    dsm_status dsm_sync_queue_acknowledge(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                          uint64_t receipt) noexcept
    dsm_status dsm_sync_queue_requeue(dsm_call *call, const dsm_sync *sync, uint32_t claim,
                                      uint64_t receipt) noexcept
    dsm_status dsm_sync_queue_done(dsm_call *call, const dsm_sync *sync) noexcept
    dsm_status dsm_sync_queue_count(dsm_call *call, const dsm_sync *sync,
                                    dsm_sync_queue_counts *out) noexcept


# The arguments and results of one attempt at an operation that may have to wait.
cdef struct Attempt:
    int action
    uint32_t number
    uint64_t word
    int64_t amount
    const void *bytes
    uint32_t length
    uint8_t codec
    dsm_sync_item *item
    const dsm_sync_rank *rank
    int64_t due_ns  # a failed attempt may set the time at which the next can succeed unannounced


cdef inline Attempt attempt_at(int action, uint32_t number) noexcept:
    return Attempt(action=action, number=number, word=0, amount=0, bytes=NULL, length=0, codec=0,
                   item=NULL, rank=NULL, due_ns=0)


# A process's handle on a synchronization record of any kind.
cdef class SyncCore:
    cdef Handle handle
    cdef readonly str name
    cdef dsm_sync sync
    cdef object __weakref__

    cdef int publish_session(self) except -1
    cdef int merge_session(self, bint died) except -1
    cdef bint finish_wait(self) except -1
    cdef object attach_session(self, object value)
    cdef int open(self, Handle handle, dsm_sync_kind kind, str name, settings,
                  uint64_t heap_bytes) except -1
    # DSM_RETRY means that the caller should sleep and try again.
    cdef dsm_status attempt(self, dsm_call *call, Attempt *what) noexcept nogil
    cdef dsm_status attempt_without_gil(self, dsm_call *call, Attempt *what) except *
    cdef bint try_once(self, Attempt *what) except -1
    cdef int perform(self, Attempt *what) except -1
    cdef bint try_after_reaping(self, Attempt *what) except -1
    cdef bint retry_until(self, Attempt *what, unsigned which, double seconds) except -1
    cdef int sleep_slice(self, unsigned which, uint32_t prepared, double seconds) except -1


cdef double seconds_of(object timeout) except? -1
cdef double seconds_until(int64_t due_ns) noexcept


cdef inline int core_ready(SyncCore core) except -1:
    # The pointer spares threads the reference count of their common handle.
    cdef PyObject *handle = <PyObject *>core.handle
    return handle_ready(<Handle>handle)
