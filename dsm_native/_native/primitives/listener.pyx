# The shared-memory side of an event loop's waits: a binding of csrc/mem/listeners.h.
#
# A Watch names something that can change. A Listener holds the watches of one loop for one cluster,
# and finds those that have fired. Only the loop's thread uses them. Nothing here blocks or calls
# back; event_loops.py connects a listener to its loop.
cimport cython
from dsm_native._native.values.codec cimport encode_key
from dsm_native._native.core cimport (
    DSM_NOT_FOUND, DSM_OK, cbool, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_enter,
    dsm_cluster_exit, dsm_cluster_forked, dsm_key, dsm_key_stripe, dsm_read_version, dsm_space,
    dsm_status, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.primitives.sync cimport (
    DSM_SYNC_BARRIER, DSM_SYNC_LOCK, DSM_SYNC_SEMAPHORE, SyncCore,
)

from dsm_native.exceptions import DSMError


cdef extern from "mem/listeners.h" nogil:
    enum:
        DSM_TOPIC_SLOTS
        DSM_WAKE_LISTENERS
        DSM_WAKE_THREADS
    ctypedef struct dsm_atomic_u32:
        pass
    ctypedef struct dsm_listener_shm:
        pass
    ctypedef struct dsm_sync_shm:
        dsm_atomic_u32 sleep[2]
    ctypedef struct dsm_topic:
        uint32_t slot
        uint64_t bits
    dsm_sync_shm *dsm_space_sync_records(const dsm_space *space) noexcept
    dsm_atomic_u32 *dsm_space_change_notify(const dsm_space *space, uint32_t stripe) noexcept
    uint64_t dsm_topic_key_bit(uint64_t hash) noexcept
    dsm_topic dsm_topic_of_stripe(uint32_t stripe, uint64_t key_bits) noexcept
    dsm_topic dsm_topic_of_object(uint32_t index, unsigned which) noexcept
    uint32_t dsm_wake_word_arm(dsm_atomic_u32 *word, uint32_t flag) noexcept
    cbool dsm_wake_word_fired(const dsm_atomic_u32 *word, uint32_t armed) noexcept
    dsm_listener_shm *dsm_listener_open(dsm_call *call, uint64_t socket) noexcept
    void dsm_listener_close(dsm_listener_shm *listener) noexcept
    void dsm_listener_subscribe(dsm_listener_shm *listener, dsm_topic topic,
                                cbool interested) noexcept
    uint32_t dsm_listener_take_ready(dsm_listener_shm *listener, uint16_t *slots) noexcept

cdef extern from "os/os.h" nogil:
    uint64_t dsm_os_random_u64() noexcept
    int dsm_os_wakeup_socket_open(uint64_t number) noexcept
    void dsm_os_wakeup_socket_clear(int wakeup) noexcept
    void dsm_os_close(int descriptor) noexcept

cdef extern from "stripe/change_notify.h" nogil:
    uint32_t dsm_change_notify_arm_as(dsm_space *space, uint32_t stripe, uint32_t flag) noexcept

cdef extern from "sync/sync.h" nogil:
    void *dsm_sync_report_wait(const dsm_space *space, uint32_t was, uint32_t now) noexcept

cdef extern from "node/sweep.h" nogil:
    void dsm_sweep_dead(dsm_call *call, uint32_t *cursor) noexcept

cdef enum:
    AUDITED_WATCHES = 256  # per call of `audit`, so that its cost does not grow with the waiters


cdef class Watch:
    """Something in shared memory that one waiter awaits."""

    cdef readonly Handle handle
    cdef dsm_atomic_u32 *word
    cdef uint32_t armed
    cdef dsm_topic topic
    cdef uint32_t awaited  # the entry for the participant's `awaits`, or 0
    cdef bint reported
    cdef bint awaits_holder  # whether the death of a process is a usual way for the wait to end

    cdef void arm(self, uint32_t flag) noexcept:
        self.armed = dsm_wake_word_arm(self.word, flag)

    cdef bint has_fired(self, bint signaled, uint32_t flag) noexcept:
        # `signaled` means that a writer has marked the slot, which other watches may share.
        return dsm_wake_word_fired(self.word, self.armed)


@cython.final
cdef class ObjectWatch(Watch):
    """Fires when a named object wakes the waiters of its word `which`, which is 0 or 1."""

    cdef object core  # keeps the record open

    def __init__(self, SyncCore core not None, unsigned which):
        self.core, self.handle = core, core.handle
        handle_ready(self.handle)
        cdef uint32_t index = core.sync.index
        self.awaited = index + 1
        self.awaits_holder = core.sync.kind in (DSM_SYNC_LOCK, DSM_SYNC_SEMAPHORE, DSM_SYNC_BARRIER)
        self.word = &dsm_space_sync_records(self.handle.space)[index].sleep[which & 1]
        self.topic = dsm_topic_of_object(index, which & 1)


@cython.final
cdef class KeyWatch(Watch):
    """Fires when a key has a version above `newer_than`, or is absent although that is not 0.

    Without `newer_than`, it fires whenever the key may have changed or a process has died.
    """

    cdef dsm_key key
    cdef unsigned char scratch[8]
    cdef object key_memory
    cdef uint32_t stripe
    cdef uint64_t newer_than
    cdef bint compares

    def __init__(self, region, key, newer_than=None):
        self.handle = region._handle
        handle_ready(self.handle)
        self.key_memory = key, encode_key(key, self.scratch, self.handle, region._index, &self.key)
        self.compares, self.newer_than = newer_than is not None, newer_than or 0
        self.awaits_holder = not self.compares
        self.stripe = dsm_key_stripe(self.handle.space, self.key.hash)
        self.word = dsm_space_change_notify(self.handle.space, self.stripe)
        self.topic = dsm_topic_of_stripe(self.stripe, dsm_topic_key_bit(self.key.hash))

    cdef void arm(self, uint32_t flag) noexcept:
        self.armed = dsm_change_notify_arm_as(self.handle.space, self.stripe, flag)

    cdef bint has_fired(self, bint signaled, uint32_t flag) noexcept:
        cdef uint64_t version = 0
        if dsm_wake_word_fired(self.word, self.armed):
            self.arm(flag)
            signaled = True
        if not self.compares:
            return signaled
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_status status = dsm_read_version(&call, &self.key, &version)
        if status == DSM_NOT_FOUND:
            return self.newer_than != 0
        return status != DSM_OK or version > self.newer_than  # the waiter raises any error


@cython.final
@cython.no_gc_clear  # `__dealloc__` needs the handle and the watches
cdef class Listener:
    """The watches of one event loop in one cluster, and the descriptor that writers signal.

    Attributes:
        descriptor: The socket to poll. It is -1 if descriptors, listeners or shared memory have run
            out. Only `audit` finds changes then.
    """

    cdef Handle handle
    cdef readonly int descriptor
    cdef dsm_listener_shm *shared
    cdef uint32_t participant, flag
    cdef list slots  # per slot: None, or {watch: its waiter}
    cdef dict topic_counts  # (slot, bit) -> number of watches
    cdef Py_ssize_t holder_watches  # the number of watches with `awaits_holder`
    cdef uint32_t next_slot, next_participant

    def __cinit__(self, Handle handle not None):
        self.descriptor, self.flag = -1, DSM_WAKE_THREADS
        self.handle, self.slots, self.topic_counts = handle, [None] * DSM_TOPIC_SLOTS, {}
        handle_ready(handle)
        self.participant = self.next_participant = handle.space.participant
        cdef dsm_call call = dsm_call_make(handle.space, 0)
        cdef uint64_t number = dsm_os_random_u64()
        self.descriptor = dsm_os_wakeup_socket_open(number)
        if self.descriptor >= 0:
            self.shared = dsm_listener_open(&call, number)
        if self.shared != NULL:
            self.flag = DSM_WAKE_LISTENERS
        else:
            dsm_os_close(self.descriptor)
            self.descriptor = -1

    def __dealloc__(self):
        self.release()

    cdef bint is_attached(self) noexcept:
        # Whether this process still has the identity under which the listener was opened.
        cdef dsm_cluster *cluster = self.handle.cluster
        return (cluster != NULL and not dsm_cluster_forked(cluster)
                and cluster.space.participant == self.participant)

    cdef void release(self) noexcept:
        cdef dsm_topic topic
        if self.shared != NULL and self.is_attached():
            topic.bits = <uint64_t>-1
            for slot, _bit in self.topic_counts:
                topic.slot = slot
                dsm_listener_subscribe(self.shared, topic, False)
            dsm_listener_close(self.shared)
        self.shared = NULL
        dsm_os_close(self.descriptor)
        self.descriptor = -1

    def close(self):
        """Close the descriptor and free the listener. A forked child leaves it to its parent."""
        self.release()

    def add(self, Watch watch not None, waiter):
        """Start to watch. `collect` and `audit` return `waiter` when the armed watch fires."""
        handle_ready(self.handle)
        watches = self.slots[watch.topic.slot]
        if watches is None:
            watches = self.slots[watch.topic.slot] = {}
        topic = watch.topic.slot, watch.topic.bits
        self.topic_counts[topic] = self.topic_counts.get(topic, 0) + 1
        watches[watch] = waiter
        self.holder_watches += watch.awaits_holder
        if self.shared != NULL:
            dsm_listener_subscribe(self.shared, watch.topic, True)
        watch.reported = (watch.awaited != 0
                          and dsm_sync_report_wait(self.handle.space, 0, watch.awaited) != NULL)

    def arm(self, Watch watch not None):
        """Make the next change fire the watch. Check the awaited state afterward."""
        handle_ready(self.handle)
        watch.arm(self.flag)

    def remove(self, Watch watch not None):
        """Stop watching, also if the cluster is closed."""
        watches = self.slots[watch.topic.slot]
        if watches is None or watches.pop(watch, None) is None:
            return
        self.holder_watches -= watch.awaits_holder
        if not watches:
            self.slots[watch.topic.slot] = None
        topic = watch.topic.slot, watch.topic.bits
        count = self.topic_counts.pop(topic) - 1
        if count:
            self.topic_counts[topic] = count
        if not self.is_attached():
            return
        if not count and self.shared != NULL:
            dsm_listener_subscribe(self.shared, watch.topic, False)
        if watch.reported:
            dsm_sync_report_wait(self.handle.space, watch.awaited, 0)

    cdef Py_ssize_t check_slot(self, uint32_t slot, bint signaled, list waiters) except -1:
        cdef Watch watch
        cdef dict watches = self.slots[slot]
        if watches is None:
            return 0
        for watch, waiter in watches.items():
            if watch.has_fired(signaled, self.flag):
                waiters.append(waiter)
        return len(watches)

    cdef list all_waiters(self):
        return [waiter for watches in self.slots if watches for waiter in watches.values()]

    cdef bint is_running(self) except -1:
        if not self.is_attached():
            return False
        try:
            handle_ready(self.handle)
        except DSMError:
            return False
        return True

    cpdef list collect(self):
        """Return the waiters whose watches writers have signaled, or all if the cluster is gone."""
        cdef uint16_t ready[DSM_TOPIC_SLOTS]
        cdef uint32_t i
        cdef list waiters = []
        dsm_os_wakeup_socket_clear(self.descriptor)
        if not self.is_running():
            return self.all_waiters()
        if self.shared != NULL:
            for i in range(dsm_listener_take_ready(self.shared, ready)):
                self.check_slot(ready[i], True, waiters)
        return waiters

    cdef void retire_dead(self) noexcept:
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef uint32_t cursor = 0, previous
        dsm_cluster_enter(cluster)
        if not self.holder_watches:
            dsm_sweep_dead(&call, &self.next_participant)
        while self.holder_watches:
            previous = cursor
            dsm_sweep_dead(&call, &cursor)
            if cursor <= previous:  # it has passed all processes
                break
        dsm_cluster_exit(cluster)

    def audit(self):
        """Like `collect`, and also find the changes whose writers were killed before signaling.

        Each call checks some of the watches and some of the processes. It checks all processes
        while a watch awaits a holder, so that idle ones do not delay a takeover.
        """
        cdef Py_ssize_t checked = 0
        cdef uint32_t _step
        if self.is_running():
            self.retire_dead()
        cdef list waiters = self.collect()
        if not self.is_running():
            return waiters
        for _step in range(DSM_TOPIC_SLOTS):
            self.next_slot = (self.next_slot + 1) % DSM_TOPIC_SLOTS
            checked += self.check_slot(self.next_slot, False, waiters)
            if checked >= AUDITED_WATCHES:
                break
        return waiters
