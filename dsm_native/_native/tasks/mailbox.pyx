# The records between a process that submits tasks and a node. See csrc/mem/mailbox.h.
#
# Appending, publishing and consuming hold the GIL and call no Python code, so they are atomic with
# respect to other threads and Ctrl-C. Waiting releases the GIL. Each end has a lock for
# free-threaded builds.
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.exc cimport PyErr_CheckSignals
from cpython.pythread cimport PyThread_get_thread_ident
from dsm_native._native.values.codec cimport Encoded, decode_plain, encode_plain
from dsm_native._native.core cimport (
    dsm_space_slots,
    DSM_LOCK_SLICE_MS, DSM_PARTICIPANT_DEAD, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit,
    dsm_cluster_running, dsm_os_monotonic_ns, dsm_participant_info, dsm_participant_read,
)
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.tasks.attempt cimport (
    DSM_ATTEMPT_QUEUED, dsm_attempt_phase_of, dsm_attempt_read, dsm_attempt_serial,
    dsm_attempt_time_of,
)
from libc.string cimport memcpy, memset

from time import thread_time_ns

from dsm_native.exceptions import UsageError


cdef bint is_plain(Handle handle, object value):
    if SEEN in handle.kept:  # the task carries the session (dsm_native._store.regions.sessions)
        return False
    # An immutable value that fits a record is sent without pickling.
    cdef int overflow = 0
    kind = type(value)
    if kind is int:
        PyLong_AsLongLongAndOverflow(value, &overflow)
        return overflow == 0
    if kind is float or value is None or kind is bool:
        return True
    if kind is str or kind is bytes:
        return len(value) <= PLAIN_BYTES_MAX // 4
    return False


cdef object decoded(uint8_t codec, const uint8_t *payload, uint32_t length):
    if codec <= PAYLOAD_PLAIN_MAX:
        return decode_plain(codec, payload, length)
    return PyBytes_FromStringAndSize(<const char *>payload, length)


cdef class Mailbox:
    """The base class of a mailbox's two ends, `WorkerChannel` and `WorkerEndpoint`."""

    def __cinit__(self, Handle handle, int node, *_):
        if not 0 <= node < handle.worker_count:
            raise UsageError(
                f"cannot open the mailbox of node {node}: the node does not exist; the cluster "
                f"has {handle.worker_count}")
        self.handle = handle
        self.node = node

    cdef dsm_worker_shm *worker(self):
        return &dsm_space_mailboxes(self.handle.space).workers[self.node]

    cdef dsm_status put(self, dsm_mailbox_ring_shm *ring, uint64_t *at, dsm_record_shm *record,
                        object payload) except *:
        # Appends a record. The payload is bytes, or a plain value if the codec is 0.
        cdef Encoded plain
        if record.codec == 0:
            _keep = encode_plain(payload, &plain)
            record.codec = plain.codec
            record.bytes = <uint32_t>plain.length
            return dsm_mailbox_ring_append(ring, at, record, plain.parts[0].bytes)
        record.bytes = <uint32_t>PyBytes_GET_SIZE(payload)
        return dsm_mailbox_ring_append(ring, at, record, PyBytes_AS_STRING(payload))

    def wake(self):
        """Wake the node's threads that wait for a task or a subtask."""
        handle_ready(self.handle)
        dsm_wakeup_signal(&self.worker().wakeup)
        dsm_wakeup_signal_second(&self.worker().wakeup)

    # ---- timing of a node's tasks --------------------------------------------------------------

    @cython.critical_section
    cdef uint64_t processor_ns(self, uint64_t now) except? 0:
        # Returns this thread's CPU time. The kernel is queried at most once per millisecond,
        # because short tasks are not traced and must not pay for it.
        cdef long thread = PyThread_get_thread_ident()
        if thread != self.sampled_by or now - self.sampled_ns >= DSM_TRACE_NS_MIN:
            self.spent_ns = thread_time_ns()
            self.sampled_by, self.sampled_ns = thread, now
        return self.spent_ns

    @cython.critical_section
    cdef bint account(self, uint64_t started) noexcept:
        # Accounts for a finished task. Returns whether it was long enough to be traced.
        cdef dsm_worker_shm *worker = self.worker()
        cdef uint64_t lasted = dsm_os_monotonic_ns() - started
        dsm_store_relaxed_u64(&worker.done, dsm_load_relaxed_u64(&worker.done) + 1)
        dsm_store_relaxed_u64(&worker.busy_ns, dsm_load_relaxed_u64(&worker.busy_ns) + lasted)
        if lasted >= DSM_TRACE_NS_MIN:
            return True
        self.failed = False
        return False

    cdef int trace(self, object function, uint64_t started, uint64_t spent) except -1:
        cdef dsm_task_trace task
        cdef bytes name
        cdef uint64_t now = dsm_os_monotonic_ns()
        memset(&task, 0, sizeof(task))
        found = getattr(function, "__qualname__", None)
        if type(found) is not str:
            found = type(function).__name__
        name = found.rpartition("<locals>.")[2].encode(errors="replace")[:DSM_TRACE_NAME_BYTES]
        memcpy(task.name, PyBytes_AS_STRING(name), len(name))
        task.started_ns, task.lasted_ns, task.failed = started, now - started, self.failed
        task.processor_ns = min(<uint64_t>thread_time_ns() - spent, task.lasted_ns)
        self.failed = False
        with cython.critical_section(self):
            dsm_task_trace_add(dsm_space_mailboxes(self.handle.space), self.node, &task)
        return 0

    def traced(self, uint32_t since):
        """Return the node's traced tasks that have a sequence number above `since`.

        The latest 64 tasks that ran for at least a millisecond are traced.

        Returns:
            The latest sequence number, and a list of (function name, start, seconds, CPU seconds,
            whether it raised). Start times are those of time.monotonic().
        """
        cdef dsm_task_trace task
        cdef uint32_t number, latest
        handle_ready(self.handle)
        cdef dsm_mailboxes_shm *all = dsm_space_mailboxes(self.handle.space)
        latest = dsm_load_acquire_u32(&self.worker().traced)
        found = []
        for number in range(max(since, latest - min(latest, DSM_TRACE_TASKS)) + 1, latest + 1):
            if dsm_task_trace_read(all, self.node, number, &task):
                name = task.name[:DSM_TRACE_NAME_BYTES].rstrip(b"\0").decode(errors="replace")
                found.append((name, task.started_ns * 1e-9, task.lasted_ns * 1e-9,
                              task.processor_ns * 1e-9, task.failed))
        return latest, found

    def claimed(self):
        """Return (sender's pid, serial, start time) for each task that has started."""
        cdef dsm_participant_info info
        cdef dsm_mailbox_shm *box
        cdef uint64_t state, senders, serial
        cdef uint32_t sender
        handle_ready(self.handle)
        found = []
        for sender in range(self.handle.space.layout.sender_max):
            senders = dsm_load_relaxed_u64(&self.worker().senders[sender // 64])
            if not senders >> (sender % 64) & 1 or not dsm_participant_read(
                    self.handle.space, sender, &info):
                continue
            box = dsm_space_mailbox(self.handle.space, sender, self.node)
            for slot in range(DSM_MAILBOX_SLOTS):
                serial = dsm_attempt_serial(&box.attempts[slot])
                state = dsm_attempt_read(&box.attempts[slot], serial)
                if dsm_attempt_phase_of(state) > DSM_ATTEMPT_QUEUED:
                    found.append((info.process.pid, serial, dsm_attempt_time_of(state) * 1e-9))
        return found

    def is_busy(self):
        """Return a hint that the node runs a task."""
        handle_ready(self.handle)
        return dsm_load_relaxed_u32(&self.worker().running) != 0

    def counts(self):
        """Return the node's (tasks done, seconds spent in them, tasks queued, tasks started)."""
        cdef uint64_t word, senders
        cdef int queued = 0, started = 0, sender
        handle_ready(self.handle)
        cdef dsm_worker_shm *worker = self.worker()
        cdef dsm_mailbox_shm *box
        for sender in range(<int>self.handle.space.layout.sender_max):
            senders = dsm_load_relaxed_u64(&worker.senders[sender // 64])
            if not senders >> (sender % 64) & 1:
                continue
            box = dsm_space_mailbox(self.handle.space, sender, self.node)
            for slot in range(DSM_MAILBOX_SLOTS):
                word = dsm_attempt_read(&box.attempts[slot],
                                        dsm_attempt_serial(&box.attempts[slot]))
                started += dsm_attempt_phase_of(word) > DSM_ATTEMPT_QUEUED
                queued += dsm_attempt_phase_of(word) == DSM_ATTEMPT_QUEUED
                # A bundle's attempt counts as one of its items (bundle_format.pxi).
                word = dsm_load_relaxed_u64(&box.bundles[slot].progress)
                queued += max(<int>(word & 0xFFFFF) - max(<int>(word >> 20 & 0xFFFFF), 1), 0)
        return (dsm_load_relaxed_u64(&worker.done), dsm_load_relaxed_u64(&worker.busy_ns) * 1e-9,
                queued, started)


def progress(Handle handle):
    """Return {pid: (items done, total items)} as last reported for each process's maps."""
    cdef dsm_participant_info info
    cdef dsm_wakeup_shm *wakeup
    cdef uint32_t sender, items
    handle_ready(handle)
    found = {}
    for sender in range(dsm_space_slots(handle.space)):
        wakeup = &dsm_space_mailboxes(handle.space).wakeups[sender]
        items = dsm_load_relaxed_u32(&wakeup.map_items)
        if items and dsm_participant_read(handle.space, sender, &info):
            if info.kind != DSM_PARTICIPANT_DEAD:
                found[info.process.pid] = (dsm_load_relaxed_u32(&wakeup.map_done), items)
    return found


cdef bint listen(Handle handle, dsm_mailbox_end *end, dsm_listener listener, uint32_t *spin_ns,
                 uint32_t slices) except *:
    # Waits for at most `slices` times 50 ms. A node may sleep through all slices: a sender that is
    # killed before it rings leaves no work, and the node's service thread rings when the cluster
    # stops. A sender must check between slices whether a node was killed.
    cdef dsm_cluster *cluster
    cdef bint has_input = False
    cdef uint32_t each = DSM_LOCK_SLICE_MS * 1000
    if end.sender < 0:
        each, slices = each * slices, 1
    handle_ready(handle)
    cluster = handle.cluster
    dsm_cluster_enter(cluster)
    with nogil:
        while slices and not has_input and dsm_cluster_running(cluster):
            has_input = dsm_mailbox_wait(end, listener, spin_ns, each)
            slices -= 1
        dsm_cluster_exit(cluster)
    PyErr_CheckSignals()
    return has_input


def plain(Handle handle, value):
    """Return whether the value can be sent in a record without pickling."""
    return is_plain(handle, value)


SEEN = "seen"  # the key in `Handle.kept` that is set once a replicated region was used
RECORD_BYTES_MAX = DSM_MAILBOX_RECORD_BYTES_MAX - 64
HELLO, SETTING, DEFINE, FORGET = RECORD_HELLO, RECORD_SETTING, RECORD_DEFINE, RECORD_FORGET
RESULT, ERROR, REFUSED, ENDED = RECORD_RESULT, RECORD_ERROR, RECORD_REFUSED, RECORD_ENDED
LOST = RECORD_LOST
ITEM_PICKLE = PAYLOAD_ITEM_PICKLE
PLAIN, PICKLE, CALL, SPLIT_PICKLE, SPLIT_CALL, ARRAY, CALL_ARRAYS = (
    0, PAYLOAD_PICKLE, PAYLOAD_CALL, PAYLOAD_SPLIT_PICKLE, PAYLOAD_SPLIT_CALL, PAYLOAD_ARRAY,
    PAYLOAD_CALL_ARRAYS)
