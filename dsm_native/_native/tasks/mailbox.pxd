# Declarations from csrc/mem/mailbox.h, the kinds of records, and the base class of both ends.
from dsm_native._native.core cimport (
    dsm_call, dsm_space, dsm_status, uint8_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle
from dsm_native._native.tasks.attempt cimport dsm_attempt_shm
from libcpp cimport bool as cbool


cdef extern from "mem/space.h" nogil:
    enum:
        DSM_MAILBOX_SLOTS
        DSM_MAILBOX_RECORD_BYTES_MAX
    ctypedef enum dsm_listener:
        DSM_LISTENER_FIRST
        DSM_LISTENER_SECOND
    ctypedef struct dsm_atomic_u32:
        pass
    ctypedef struct dsm_atomic_u64:
        pass
    ctypedef struct dsm_mailbox_ring_shm:
        pass
    ctypedef struct dsm_wakeup_shm:
        dsm_atomic_u32 changes
        dsm_atomic_u32 map_items
        dsm_atomic_u32 map_done
        # A node runs no map, so its wakeup has its label in these words (nodes/tenancy.py).
        dsm_atomic_u32 program "map_items"
        dsm_atomic_u32 invocation "map_done"
    ctypedef struct dsm_bundle_shm:
        dsm_atomic_u64 progress
        dsm_atomic_u64 item_ns
    ctypedef struct dsm_mailbox_shm:
        dsm_atomic_u64 session
        dsm_attempt_shm attempts[256]
        dsm_bundle_shm bundles[256]
        dsm_mailbox_ring_shm to_node
        dsm_mailbox_ring_shm to_sender
    ctypedef struct dsm_worker_shm:
        dsm_wakeup_shm wakeup
        dsm_atomic_u64 done
        dsm_atomic_u64 busy_ns
        dsm_atomic_u32 running
        dsm_atomic_u32 traced
        dsm_atomic_u64 main_task
        dsm_atomic_u32 doomed
        dsm_atomic_u64 senders[21]
    enum:
        DSM_TRACE_TASKS
        DSM_TRACE_NS_MIN
        DSM_TRACE_NAME_BYTES
    ctypedef struct dsm_task_trace:
        uint64_t started_ns
        uint64_t lasted_ns
        uint64_t processor_ns
        cbool failed
        char name[32]
    ctypedef struct dsm_mailboxes_shm:
        dsm_atomic_u64 senders[21]
        dsm_wakeup_shm wakeups[1289]
        dsm_worker_shm workers[256]
    ctypedef struct dsm_mailbox_end:
        dsm_mailboxes_shm *all
        uint32_t rows
        uint32_t columns
        uint32_t nodes
        int sender
        int node
        uint32_t changes
        uint32_t incarnation
    ctypedef struct dsm_record_shm:
        uint32_t bytes
        uint8_t kind
        uint8_t codec
        uint8_t slot
        uint8_t depth
        uint32_t function
        uint64_t serial
    void dsm_task_trace_add(dsm_mailboxes_shm *all, uint32_t node,
                            const dsm_task_trace *task) noexcept
    cbool dsm_task_trace_read(const dsm_mailboxes_shm *all, uint32_t node, uint32_t number,
                              dsm_task_trace *out) noexcept
    dsm_mailboxes_shm *dsm_space_mailboxes(const dsm_space *space) noexcept
    dsm_mailbox_shm *dsm_space_mailbox(const dsm_space *space, uint32_t sender,
                                       uint32_t node) noexcept
    uint32_t dsm_load_acquire_u32(const dsm_atomic_u32 *word) noexcept
    uint32_t dsm_load_relaxed_u32(const dsm_atomic_u32 *word) noexcept
    uint64_t dsm_load_acquire_u64(const dsm_atomic_u64 *word) noexcept
    uint64_t dsm_load_relaxed_u64(const dsm_atomic_u64 *word) noexcept
    void dsm_store_relaxed_u32(dsm_atomic_u32 *word, uint32_t value) noexcept
    uint32_t dsm_fetch_add_relaxed_u32(dsm_atomic_u32 *word, uint32_t value) noexcept
    void dsm_store_relaxed_u64(dsm_atomic_u64 *word, uint64_t value) noexcept
    void dsm_store_release_u64(dsm_atomic_u64 *word, uint64_t value) noexcept
    dsm_status dsm_mailbox_ring_append(dsm_mailbox_ring_shm *ring, uint64_t *at,
                                       const dsm_record_shm *record, const void *payload) noexcept
    dsm_status dsm_mailbox_ring_next(const dsm_mailbox_ring_shm *ring, uint64_t *at,
                                     dsm_record_shm *record, const uint8_t **payload) noexcept
    uint64_t dsm_mailbox_ring_tail(const dsm_mailbox_ring_shm *ring) noexcept
    uint64_t dsm_mailbox_ring_head(const dsm_mailbox_ring_shm *ring) noexcept
    void dsm_mailbox_ring_publish(dsm_mailbox_ring_shm *ring, uint64_t at) noexcept
    void dsm_mailbox_ring_consume(dsm_mailbox_ring_shm *ring, uint64_t at) noexcept
    cbool dsm_mailbox_ring_has_input(const dsm_mailbox_ring_shm *ring) noexcept
    void dsm_wakeup_signal(dsm_wakeup_shm *wakeup) noexcept
    void dsm_wakeup_pass(dsm_wakeup_shm *wakeup) noexcept
    uint32_t dsm_wakeup_calls(const dsm_wakeup_shm *wakeup) noexcept
    uint32_t dsm_wakeup_await_call(dsm_wakeup_shm *wakeup, uint32_t answered,
                                   uint32_t wait_us) noexcept
    void dsm_wakeup_signal_second(dsm_wakeup_shm *wakeup) noexcept
    void dsm_wakeup_lead(dsm_wakeup_shm *wakeup) noexcept
    void dsm_wakeup_leave(const dsm_mailbox_end *end) noexcept
    cbool dsm_mailbox_sender_listens(const dsm_mailboxes_shm *all, const dsm_mailbox_shm *box,
                                     uint32_t sender, uint32_t node, uint64_t session) noexcept
    void dsm_mailboxes_call(dsm_mailboxes_shm *all) noexcept
    int dsm_mailbox_sender(const dsm_mailbox_end *end, int last) noexcept
    cbool dsm_mailbox_wait(const dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                           uint32_t wait_us) noexcept

cdef extern from "node/sender.h" nogil:
    uint32_t dsm_sender_serving(dsm_call *call, uint32_t node) noexcept
    dsm_status dsm_sender_populate(dsm_call *call, uint32_t node) noexcept
    cbool dsm_sender_valid(dsm_call *call, uint32_t node, uint32_t incarnation) noexcept
    void dsm_sender_open(dsm_call *call, uint32_t node, uint32_t incarnation) noexcept

# Kinds of records. Only the processes of one cluster exchange them, so a release may change them.
cdef enum:
    RECORD_TASK = 1      # sender to node: run the task, unless its slot was reclaimed
    RECORD_RESULT = 2    # node to sender: the result of a slot's task
    RECORD_ERROR = 3     # node to sender: the exception of a slot's task
    RECORD_REFUSED = 4   # node to sender: not run, because the initializer failed
    RECORD_DEFINE = 5    # sender to node: defines the function with this number
    RECORD_FORGET = 6    # sender to node: the function is no longer used
    RECORD_SETTING = 7   # sender to node: module path
    RECORD_HELLO = 8     # as RECORD_SETTING, but starts a session and voids earlier functions
    RECORD_DEFINITIONS = 9  # node to sender: the classes of a bundle's next pickled results
    RECORD_DECLINED = 10  # node to sender: not claimed, because another task endangers it here
    RECORD_LOST = 11     # node to sender: the deputy that ran the task has exited
    RECORD_ENDED = 255   # never sent: marks a task that failed with an engine error

# Flags in the kind of a RECORD_TASK. They decide where a task runs if its node has other tasks.
cdef enum:
    TASK_KILLABLE = 32   # it may be ended by a kill
    TASK_MOVABLE = 64    # its sender's own node can run it instead
    TASK_ONCE = 128      # it must not start twice
    TASK_FLAGS = TASK_KILLABLE | TASK_MOVABLE | TASK_ONCE

# How the payload of a record is encoded; 1 to 7 are the plain codecs of codec.pxd.
cdef enum:
    PAYLOAD_PLAIN_MAX = 7
    PAYLOAD_PICKLE = 9
    PAYLOAD_CALL = 32    # pickled (args, kwargs)
    PAYLOAD_SPLIT_PICKLE = 33  # a pickle whose buffers are stored in a region
    PAYLOAD_SPLIT_CALL = 34
    PAYLOAD_ARRAY = 35   # an array that is stored in a region, without a pickle
    PAYLOAD_CALL_ARRAYS = 36  # arrays in a region, and a pickle of the rest of the call
    PAYLOAD_RECORD = 37  # an item of built-in types (record_codec.pyx)
    PAYLOAD_ITEM_PICKLE = 38  # an item whose classes are sent separately (item_pickles.pyx)
    PAYLOAD_BUNDLE = 39   # several items of a map (bundle_format.pxi)
    PLAIN_BYTES_MAX = 16384

cdef bint is_plain(Handle handle, object value)
cdef object decoded(uint8_t codec, const uint8_t *payload, uint32_t length)


cdef class Mailbox:
    cdef readonly Handle handle
    cdef readonly int node
    cdef bint failed          # whether the task that is finishing has raised
    cdef uint64_t sampled_ns   # when `spent_ns` was sampled
    cdef uint64_t spent_ns    # the CPU time of the sampled thread
    cdef long sampled_by       # the sampled thread

    cdef dsm_worker_shm *worker(self)
    cdef dsm_status put(self, dsm_mailbox_ring_shm *ring, uint64_t *at, dsm_record_shm *record,
                        object payload) except *
    cdef uint64_t processor_ns(self, uint64_t now) except? 0
    cdef bint account(self, uint64_t started) noexcept
    cdef int trace(self, object function, uint64_t started, uint64_t spent) except -1

cdef bint listen(Handle handle, dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                 uint32_t slices) except *
