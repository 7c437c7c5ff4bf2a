# The submitter's end of a node's mailbox: tasks in flight and their results.
#
# A Task is in exactly one place: a scheduler queue, a channel slot, or finished. Each move is one
# call without a thread switch, so it is atomic with respect to other threads and Ctrl-C. Tasks,
# channels and map results share this module so that the hot path can call between them in C.
# Without the GIL, the task lock makes each call atomic (task_lock.pyx).
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.list cimport PyList_SetItem
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.module cimport PyModule_Check, PyModule_GetDict
from cpython.ref cimport Py_INCREF
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_NOT_FOUND, DSM_OK, DSM_TOO_MANY, dsm_call, dsm_call_make, dsm_cluster,
    dsm_cluster_enter, dsm_cluster_exit, dsm_cluster_ref, dsm_cluster_running, dsm_cluster_unref,
    dsm_os_monotonic_ns, dsm_participant_info, dsm_participant_read, dsm_space_slots, dsm_status,
    uint32_t, uint64_t, uint8_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.free_threading cimport HAS_GIL, increment
from dsm_native._native.tasks.attempt cimport (
    DSM_ATTEMPT_QUEUED, DSM_ATTEMPT_RETURNED, dsm_attempt_doom, dsm_attempt_expire,
    dsm_attempt_has_started, dsm_attempt_interrupt, dsm_attempt_phase_of, dsm_attempt_queue,
    dsm_attempt_read, dsm_attempt_release, dsm_attempt_revoke, dsm_attempt_shm, dsm_attempt_time_of,
)
from dsm_native._native.tasks.mailbox cimport (
    dsm_wakeup_calls, dsm_wakeup_lead, dsm_wakeup_leave, dsm_wakeup_pass, dsm_wakeup_signal,
    dsm_wakeup_signal_second, DSM_LISTENER_FIRST, DSM_LISTENER_SECOND,
    dsm_load_acquire_u32, dsm_load_acquire_u64, dsm_load_relaxed_u64,
    dsm_mailbox_end, dsm_mailbox_shm, DSM_MAILBOX_SLOTS, dsm_mailbox_wait,
    dsm_mailboxes_shm, dsm_record_shm, dsm_mailbox_ring_consume, dsm_mailbox_ring_head,
    dsm_mailbox_ring_has_input, dsm_mailbox_ring_next, dsm_mailbox_ring_publish,
    dsm_mailbox_ring_tail, dsm_space_mailbox, dsm_sender_populate, dsm_sender_valid,
    dsm_sender_open, dsm_sender_serving, dsm_space_mailboxes, dsm_store_relaxed_u64,
    listen, Mailbox,
    PAYLOAD_PICKLE, RECORD_DEFINE, RECORD_ENDED, RECORD_FORGET, RECORD_HELLO,
    RECORD_REFUSED, RECORD_RESULT, RECORD_SETTING, RECORD_TASK, dsm_store_relaxed_u32,
    dsm_wakeup_shm, dsm_fetch_add_relaxed_u32,
)
from dsm_native._native.tasks.payload cimport Noted
from dsm_native._native.tasks.task_lock cimport Hold, lock_tasks, unlock_tasks
from dsm_native._native.waiting cimport Call, TimedCall

import sys
from collections import deque
from itertools import islice
from pickle import loads

from dsm_native._native.forks import call_in_child
from dsm_native._native.tasks.item_pickles import Unsent
from dsm_native._native.tasks.task_lock import guard_class, guarded
from dsm_native._native.weak_set import WeakSet
from dsm_native.exceptions import CorruptError

include "bundle_format.pxi"
include "process_state.pxi"


cdef extern from "mem/space.h" nogil:
    bint dsm_mailbox_has_input(const dsm_mailbox_end *end) noexcept
    ctypedef struct Listeners "dsm_wakeup_shm":
        dsm_atomic_u32 asleep
        dsm_atomic_u32 rung[2]

cdef extern from "Python.h":
    """
    /* Free-threaded builds collect only between bytecodes, and all threads share the switch. */
    #define dsm__pause_collector() (DSM_HAS_GIL && PyGC_Disable())
    """
    int pause_collector "dsm__pause_collector"() noexcept
    int PyGC_Enable() noexcept

# Each process, also a forked one, starts its serials at the current time. The tasks and replies
# that a killed process has left in its mailboxes then match no task of its slot's next participant.
cdef uint64_t first_serial = dsm_os_monotonic_ns()
cdef uint64_t serials = first_serial
cdef uint64_t NEVER = <uint64_t>-1
cdef Py_ssize_t ALL_ITEMS = <Py_ssize_t>1 << 60
cdef double FOREVER_S = 1e9
DISOWNED = -1  # the `retries` of an abandoned task
cdef enum:
    WINDOW_MAX = 192  # the other slots are reserved for subtasks, which the window never blocks


cdef class Function(Noted):
    """A serialized function and its number. The bytes are sent to each node once.

    `setup` is the initializer that must run in the node's process first, or None.
    """

    cdef readonly uint32_t number
    cdef readonly object payload
    cdef readonly uint8_t codec
    cdef readonly Function setup
    cdef readonly str name
    cdef readonly object payloads  # objects that must outlive this function

    def __cinit__(self, uint32_t number, tuple encoded, Function setup, str name, list gone,
                  dict known):
        self.note, self.gone = number, gone
        self.place = (encoded[0], None if setup is None else setup.number)
        self.number = number
        self.payload, self.codec, self.payloads = encoded
        self.setup = setup
        self.name = name
        self.list_in(known)  # last, because other threads then find it


cdef dict modules = sys.modules
count_writes(modules)


cpdef object find_last_import():
    """Return an object that each import and each reload replaces, without running any code.

    Both give their module a new `__spec__`, and move it to the end of `sys.modules`.
    """
    try:
        module = next(reversed(modules.values()))
    except RuntimeError:  # another thread is importing, and there is no GIL
        return object()
    return (<dict>PyModule_GetDict(module)).get("__spec__") if PyModule_Check(module) else module


@cython.final
cdef class SubmitterState(ProcessState):
    """The state of a process that also covers its module path and its imports."""

    cdef list path
    cdef object last_import
    cdef uint64_t modules_version  # when `last_import` was last the latest

    def __cinit__(self):
        self.path, self.last_import = list(sys.path), find_last_import()

    cpdef bint is_current(self) except -1:
        """Return whether this process still has this state."""
        cdef uint64_t version = read_version(modules)
        if not version or version != self.modules_version:
            if self.last_import is not find_last_import():
                return False
            self.modules_version = version
        return ProcessState.is_current(self) and self.path == sys.path


cdef class Outcome:
    """The undecoded result of a task, until `Payloads.read` decodes it."""

    cdef public uint8_t kind      # of the reply record; 0 before the reply
    cdef public uint8_t outcome_codec
    cdef public int channel          # of the node that last received the task
    cdef public object outcome    # as received; no user code has run on it
    cdef readonly ItemUnpickler unpickler_of_item  # for PAYLOAD_ITEM_PICKLE
    cdef readonly object position  # in its map, of the item that has failed; otherwise None


cdef class Task(Outcome):
    """One call, with its function, argument, receiver and retry count.

    Once it is answered, the task also serves as its outcome.
    """

    cdef public Function function
    cdef public tuple surroundings  # encoded, as they were at submission (nodes/surroundings.py)
    cdef public object receiver  # gets ._complete(task) when answered; None if abandoned
    cdef public Py_ssize_t index  # the receiver's; how many there were here, if it has none
    cdef public object body       # bytes, or with codec 0 the plain argument itself
    cdef public uint8_t codec
    cdef readonly uint64_t serial
    cdef public int tries
    cdef public int retries
    cdef public int node          # the required node, or -1 for any
    cdef public uint8_t depth     # 0, or one more than the depth of the submitting task
    cdef public double timeout    # seconds from the function's start; 0 for none
    cdef uint64_t ends_ns         # the deadline of an abandoned task, otherwise 0
    cdef public object payloads    # objects that must live as long as the task may run
    cdef readonly bint is_late    # whether the latest attempt has exceeded the timeout
    cdef bint has_permit          # of a lane (lanes.pxi)
    cdef uint32_t answered_by     # the incarnation of the process that replied, or 0
    cdef int slot
    cdef Py_ssize_t weight        # bytes stored for the task, if it belongs to a map
    cdef readonly Py_ssize_t count  # of items; more than 1 only in a bundle
    cdef Py_ssize_t answered      # items of a bundle in flight that have a reply
    cdef bint is_settled          # whether its map has the outcomes of all its items
    cdef public object siblings   # a deque to which the parts of a bundle are appended, or None

    def __cinit__(self, Function function, object receiver, Py_ssize_t index, object body,
                  uint8_t codec, int retries, int node, double timeout):
        self.serial = increment(&serials)
        self.function = function
        self.receiver = receiver
        self.index = index if index >= 0 else <Py_ssize_t>(self.serial - first_serial)
        self.body = body
        self.codec = codec
        self.retries = retries
        self.node = node
        self.timeout = timeout
        self.slot = -1
        self.count = 1

    cdef bint is_deferred(self) noexcept:
        # Whether its buffers are not stored yet. The body then starts with an empty list of keys.
        if self.codec <= PAYLOAD_PICKLE or type(self.body) is not bytes:
            return False
        cdef const char *body = PyBytes_AS_STRING(self.body)
        return body[0] == 0 and body[1] == 0

    def replace_body(self, old, new):
        """Replace the body, unless another thread has done so or has finished the task."""
        if self.body is old:
            self.body = new

    def completed(self):
        """Mark the task as no longer wanted and release its inputs, wherever it is."""
        self.receiver = self.function = self.body = self.payloads = self.siblings = None
        self.surroundings = None

    def end(self, error):
        """Complete the task with an error that the pool itself raises."""
        self.outcome = error
        self.outcome_codec = 0
        self.kind = RECORD_ENDED
        return self


cdef class WorkerChannel(Mailbox):
    """The tasks that this process has sent to one node and that are still unanswered."""

    cdef list tasks
    cdef set known                # numbers of functions that the node has
    cdef tuple surroundings       # those that the node has for the next task
    cdef list surplus             # numbers of functions that the node must still drop
    cdef readonly int in_flight
    cdef readonly list bundles    # the tasks in flight that are bundles
    cdef readonly uint32_t incarnation  # of the node's process, or 0 if there is none
    cdef readonly uint32_t pid          # of the node's process
    cdef int sender
    cdef int free_count
    cdef uint8_t free[256]
    cdef public int window        # the maximum number of tasks in flight
    cdef int timed                # the number of tasks in flight that have a timeout
    cdef uint64_t done_seen, busy_seen
    cdef uint64_t done_then       # the node's task count at the last reclaim, or NEVER
    cdef uint64_t declining_task  # the node's main task when it last declined a subtask
    cdef readonly bint is_polled  # whether the collector will soon call `doom_overdue`
    cdef uint64_t polled_done     # the node's task count at the last such call
    cdef int permits              # of all lanes
    cdef public bint has_own_node  # whether another node runs this process's subtasks at any time
    cdef public bint is_killable  # whether all tasks are, because this process is a deputy
    cdef public uint32_t program, invocation  # this process's label, or 0 if any node suits it
    cdef readonly object notices  # (task, how its deputy exited or None if it was declined)

    def __init__(self, Handle handle, node):
        handle_ready(handle)
        self.sender = handle.space.participant
        cdef TimedCall call = TimedCall(handle)
        while not call.done(dsm_sender_populate(&call.raw, self.node), handle.name):
            pass
        self.forget_all()

    cdef dsm_mailbox_shm *box(self):
        return dsm_space_mailbox(self.handle.space, self.sender, self.node)

    cdef void wake_collector(self) noexcept:
        dsm_wakeup_signal_second(&dsm_space_mailboxes(self.handle.space).wakeups[self.sender])

    def serving(self):
        """The incarnation of the node's process if it accepts tasks, otherwise 0."""
        cdef Call call = Call(self.handle, DSM_LOCK_SLICE_MS)
        cdef uint32_t incarnation
        with nogil:
            incarnation = dsm_sender_serving(&call.raw, self.node)
        return incarnation

    def open(self, uint32_t incarnation):
        """Start a session with the node's process. Tasks of an earlier one were already abandoned.

        The first record voids the slot's previous sender. It must precede all tasks, because other
        threads send as soon as this returns. Return False if it does not fit.
        """
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
        dsm_sender_open(&call, self.node, incarnation)
        if not self.send_record(RECORD_HELLO, PAYLOAD_PICKLE, 0, 0, b""):
            # The previous sender's records are void, but the node has yet to consume them.
            dsm_wakeup_signal(&self.worker().wakeup)
            dsm_wakeup_signal_second(&self.worker().wakeup)
            return False
        cdef dsm_participant_info info
        dsm_participant_read(self.handle.space, 1 + self.node, &info)
        self.pid = info.process.pid
        self.incarnation = incarnation
        return True

    def intact(self):
        """Whether the node's process still reads this channel. False after corruption."""
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        for bundle in self.bundles:
            if not belongs_to(dsm_load_acquire_u64(self.progress_of(bundle)),
                              (<Bundle>bundle).serial):
                return False
        return bool(dsm_sender_valid(&call, self.node, self.incarnation))

    cpdef bint idle(self) except -1:
        """A hint that the node runs no task, or only tasks that wait for other tasks."""
        handle_ready(self.handle)
        return dsm_load_acquire_u32(&self.worker().running) == 0

    cpdef bint is_foreign(self) except -1:
        """A hint that the node serves another program, and would restart for this one."""
        handle_ready(self.handle)
        cdef uint32_t program = dsm_load_acquire_u32(&self.worker().wakeup.program)
        if not program or not self.program or program == self.program:
            return False
        return dsm_load_acquire_u32(&self.worker().wakeup.invocation) != self.invocation

    cpdef bint is_on_same_task(self) except -1:
        """Whether the node still runs the task that it ran when tasks were last reclaimed."""
        if self.done_then == NEVER:
            return False
        handle_ready(self.handle)
        if self.done_then != dsm_load_relaxed_u64(&self.worker().done):
            self.done_then = NEVER
            return False
        return dsm_load_acquire_u32(&self.worker().running) != 0

    cdef void forget_all(self):
        self.tasks = [None] * DSM_MAILBOX_SLOTS
        self.known, self.surroundings = set(), None
        self.surplus = []
        self.notices = deque()
        self.bundles = []
        self.in_flight = self.timed = 0
        self.done_then = NEVER
        self.window = 2
        self.free_count = DSM_MAILBOX_SLOTS
        for slot in range(DSM_MAILBOX_SLOTS):
            self.free[slot] = <uint8_t>(DSM_MAILBOX_SLOTS - 1 - slot)

    cdef void release(self, Task task):
        if type(task) is Bundle:
            dsm_store_relaxed_u64(self.progress_of(<Bundle>task), 0)
            self.bundles.remove(task)
        dsm_attempt_release(self.attempt_of(task))
        self.tasks[task.slot] = None
        self.free[self.free_count] = <uint8_t>task.slot
        self.free_count += 1
        self.in_flight -= 1
        self.timed -= task.timeout > 0 or task.ends_ns > 0
        task.slot = -1

    cdef dsm_status define(self, dsm_mailbox_shm *box, uint64_t *at, Function function) except *:
        cdef dsm_record_shm record
        cdef dsm_status status
        if function.setup is not None and function.setup.number not in self.known:
            status = self.define(box, at, function.setup)
            if status != DSM_OK:
                return status
        record.kind = RECORD_DEFINE
        record.codec = function.codec
        record.slot = record.depth = 0
        record.function = function.number
        record.serial = 0 if function.setup is None else function.setup.number
        status = self.put(&box.to_node, at, &record, function.payload)
        if status == DSM_OK:
            self.known.add(function.number)
        return status

    cdef dsm_status send_task(self, dsm_mailbox_shm *box, uint64_t *at, Task task) except *:
        cdef dsm_record_shm record
        cdef dsm_status status
        cdef Function function = task.function
        cdef int slot
        cdef Bundle bundle = task if type(task) is Bundle else None
        if task.surroundings is not self.surroundings:
            record.kind, record.codec = RECORD_SETTING, task.surroundings[1]
            record.slot = record.depth = record.function = record.serial = 0
            status = self.put(&box.to_node, at, &record, task.surroundings[0])
            if status != DSM_OK:
                return status
            self.surroundings = task.surroundings
        if function.number not in self.known:
            status = self.define(box, at, function)
            if status != DSM_OK:
                return status
        slot = self.free[self.free_count - 1]
        record.kind = (RECORD_TASK | TASK_KILLABLE * (task.timeout > 0 or self.is_killable)
                       | TASK_MOVABLE * (self.has_own_node and task.node < 0)
                       | TASK_ONCE * (task.retries == 0))
        record.codec = task.codec
        record.slot = <uint8_t>slot
        record.depth = task.depth
        record.function = function.number
        body = task.body
        if bundle is not None:
            bundle.serial = increment(&serials)  # an earlier attempt may have had other items
            record.codec, body = PAYLOAD_BUNDLE, bundle.record()
        record.serial = task.serial
        status = self.put(&box.to_node, at, &record, body)
        if status == DSM_OK:
            if bundle is not None:
                dsm_store_relaxed_u64(&box.bundles[slot].item_ns, 0)
                dsm_store_relaxed_u64(&box.bundles[slot].progress,
                                      progress_word(bundle.serial, 0, bundle.count))
                bundle.is_open = False
                self.bundles.append(bundle)
            dsm_attempt_queue(&box.attempts[slot], task.serial)
            task.is_late = False
            self.free_count -= 1
            self.tasks[slot] = task
            self.in_flight += 1
            self.timed += task.timeout > 0
            if task.timeout > 0 and not self.is_polled:
                self.is_polled = True
                self.wake_collector()
            task.slot = slot
            task.channel = self.node
        return status

    def offer_nested(self, queue):
        """Send the first task regardless of the window, if it is a subtask. Return as `offer` does.

        No subtask is sent while another waits to start here. The node runs each on top of its
        current task, so its stacks stay only as deep as the tasks are nested.
        """
        cdef Task task
        if not queue or not (<Task?>queue[0]).depth:
            return
        for task in self.tasks:
            if task is not None and task.depth and not self.has_started(task):
                return
        deferred = self.send_from(queue, self.in_flight + 1)
        dsm_wakeup_signal_second(&self.worker().wakeup)  # its first listener may be inside a task
        return deferred

    def offer(self, queue, int limit):
        """Send tasks from the front of a deque while the window and the ring have space.

        Returns:
            The next task, if only its unstored buffers kept it from being sent. Otherwise None.
        """
        return self.send_from(queue, min(self.window, limit))

    cdef Task send_from(self, object queue, int limit):
        cdef dsm_status status = DSM_OK
        cdef Task task, front, deferred = None
        cdef list skipped = []
        cdef uint64_t at, first
        handle_ready(self.handle)
        if not self.incarnation:  # its process has exited since the caller checked
            return None
        cdef dsm_mailbox_shm *box = self.box()
        first = at = dsm_mailbox_ring_tail(&box.to_node)
        while queue and self.in_flight < limit and self.free_count:
            front = task = queue[0]
            if type(task) is Bundle and task.receiver is not None:
                if (<Bundle>task).skip_unwanted():
                    skipped.append(task)
                elif not task.depth and len(self.bundles) >= BUNDLES_MAX:
                    break
            if task.receiver is not None:
                if task.is_deferred():
                    deferred = task
                    break
                if type(task) is Bundle:
                    front = cut_front(<Bundle>task)
                status = self.send_task(box, &at, front)
                if status != DSM_OK:
                    if front is not task:
                        front.completed()
                    break
                if front is not task:
                    commit_front(<Bundle>task, <Bundle>front)
                    continue
            queue.popleft()
        if at != first:
            dsm_mailbox_ring_publish(&box.to_node, at)
            dsm_wakeup_signal(&self.worker().wakeup)
        for task in skipped:
            task.completed()
        if status != DSM_OK and status != DSM_TOO_MANY:
            raise CorruptError(f"cannot send a task to node {self.node}: its mailbox is corrupt")
        return deferred

    def send_record(self, uint8_t kind, uint8_t codec, uint32_t function, uint64_t serial, payload):
        """Send a record other than a task. Return False if there is no space now."""
        cdef dsm_record_shm record
        cdef dsm_status status
        handle_ready(self.handle)
        cdef dsm_mailbox_shm *box = self.box()
        cdef uint64_t at = dsm_mailbox_ring_tail(&box.to_node)
        record.kind = kind
        record.codec = codec
        record.slot = record.depth = 0
        record.function = function
        record.serial = serial
        status = self.put(&box.to_node, &at, &record, payload)
        if status == DSM_TOO_MANY:
            return False
        if status != DSM_OK:
            raise CorruptError(f"cannot send a record to node {self.node}: its mailbox is corrupt")
        dsm_mailbox_ring_publish(&box.to_node, at)
        dsm_wakeup_signal(&self.worker().wakeup)
        return True

    def take(self, arrived):
        """Append answered tasks to the deque, and (codec, payload) for unwanted replies.

        The small results of a bundle go to its map at once. Return the number of replies.
        """
        handle_ready(self.handle)
        cdef dsm_mailbox_shm *box = self.box()
        if not dsm_mailbox_ring_has_input(&box.to_sender):
            return 0
        cdef uint64_t first = dsm_mailbox_ring_head(&box.to_sender)
        # A finalizer must not run here, because it may wait for a task and read the next record.
        cdef int collects = pause_collector()
        try:
            return self.read_replies(box, arrived)
        finally:
            if self.bundles:
                if dsm_mailbox_ring_head(&box.to_sender) - first >= DSM_MAILBOX_RING_BYTES // 4:
                    dsm_os_word_wake(<dsm_atomic_u32 *>&box.to_sender, 1)  # it may wait for space
                for bundle in self.bundles[:]:
                    # Finishing a bundle can run a finalizer, during which replies are taken.
                    if bundle in self.bundles:
                        self.settle(bundle)
            if collects:
                PyGC_Enable()

    cdef int read_replies(self, dsm_mailbox_shm *box, object arrived) except -1:
        cdef dsm_record_shm record
        cdef const uint8_t *payload = NULL
        cdef dsm_status status = DSM_OK
        cdef Task task
        cdef int count = 0
        cdef uint64_t first = dsm_mailbox_ring_head(&box.to_sender)
        cdef uint64_t at = first, read = first
        try:
            while read - first < DSM_MAILBOX_RING_BYTES:
                status = dsm_mailbox_ring_next(&box.to_sender, &at, &record, &payload)
                if status != DSM_OK:
                    break
                value = decode_item(record.codec, payload, record.bytes)
                read = at
                count += 1
                task = <Task>self.tasks[record.slot % DSM_MAILBOX_SLOTS]
                if task is None or task.serial != record.serial:
                    # A reply to the slot's previous sender, or to an abandoned task.
                    arrived.append((record.codec, value))
                elif record.kind == RECORD_DECLINED or record.kind == RECORD_LOST:
                    self.notices.append((task, value))
                    self.wake_collector()
                elif type(task) is Bundle:
                    (<Bundle>task).receive(&record, value, arrived)
                    if record.codec == CODEC_INT64 and record.bytes == sizeof(int64_t):
                        count += (<Bundle>task).receive_integers(box, &record, &read)
                        at = read
                elif RECORD_RESULT <= record.kind <= RECORD_REFUSED:
                    task.answered_by = self.incarnation
                    self.release(task)
                    task.kind = record.kind
                    task.outcome_codec = record.codec
                    task.outcome = value
                    arrived.append(task)
        finally:
            dsm_mailbox_ring_consume(&box.to_sender, read)
        if status != DSM_OK and status != DSM_NOT_FOUND:
            raise CorruptError(
                f"cannot receive results from node {self.node}: its mailbox is corrupt")
        return count

    cdef inline dsm_atomic_u64 *progress_of(self, Bundle bundle) noexcept:
        return &self.box().bundles[bundle.slot].progress

    cdef inline dsm_attempt_shm *attempt_of(self, Task task) noexcept:
        return &self.box().attempts[task.slot]

    cdef int settle(self, Bundle bundle) except -1:
        # Requeues the items that were cut off, and finishes the bundle if all others have a reply.
        cdef dsm_mailbox_shm *box = self.box()
        cdef uint64_t word = dsm_load_acquire_u64(self.progress_of(bundle))
        if belongs_to(word, bundle.serial):
            bundle.requeue_from(max(end_of(word), bundle.answered, 1))
        if bundle.answered and bundle.receiver is not None:
            bundle.map.each_ns = dsm_load_relaxed_u64(&box.bundles[bundle.slot].item_ns)
        if bundle.answered >= bundle.count:
            bundle.answered_by = self.incarnation
            self.release(bundle)
            if bundle.receiver is not None and not bundle.is_settled:
                bundle.map.ahead_bytes -= bundle.weight
            bundle.is_settled = True
            bundle.completed()
        return 0

    def cut_short(self, Task task):
        """Take back the unstarted items of a task, if it is a bundle that this node has started."""
        if type(task) is Bundle and task in self.bundles and self.has_started(task):
            lower_end(self.progress_of(<Bundle>task), task.serial, 0)
            self.settle(<Bundle>task)

    def share(self, list idle):
        """Requeue half of a running bundle's unstarted items, if that saves time.

        Args:
            idle: The channels of the idle nodes.

        Returns:
            Whether items were requeued.
        """
        cdef Bundle bundle
        cdef uint64_t word, state, work_ns, now = dsm_os_monotonic_ns()
        cdef uint32_t unstarted
        handle_ready(self.handle)
        cdef dsm_mailbox_shm *box = self.box()
        for bundle in self.bundles:
            if bundle.receiver is None or bundle.is_whole:
                continue
            if bundle.map.lane is not None and not (<Lane?>bundle.map.lane).can_use(idle):
                continue
            word = dsm_load_acquire_u64(self.progress_of(bundle))
            state = dsm_attempt_read(self.attempt_of(bundle), bundle.serial)
            unstarted = end_of(word) - min(end_of(word), max(started_of(word), <uint32_t>1))
            if not unstarted or not (
                    DSM_ATTEMPT_QUEUED < dsm_attempt_phase_of(state) < DSM_ATTEMPT_RETURNED):
                continue
            work_ns = now - min(now, dsm_attempt_time_of(state)) + unstarted * (
                dsm_load_relaxed_u64(&box.bundles[bundle.slot].item_ns))
            if work_ns > 2 * (BUNDLE_NS_MIN + bundle.cost_ns):
                lower_end(self.progress_of(bundle), bundle.serial,
                          end_of(word) - (unstarted + 1) // 2)
                self.done_then = dsm_load_relaxed_u64(&self.worker().done)
                self.settle(bundle)
                return True
        return False

    def adapt(self, double target_s):
        """Size the window to keep the node busy for `target_s` seconds at its recent rate."""
        handle_ready(self.handle)
        cdef uint64_t done = dsm_load_relaxed_u64(&self.worker().done)
        cdef uint64_t busy = dsm_load_relaxed_u64(&self.worker().busy_ns)
        cdef double each
        if done == self.done_seen:
            return
        each = <double>(busy - self.busy_seen) / <double>(done - self.done_seen) * 1e-9 + 1e-6
        self.done_seen, self.busy_seen = done, busy
        self.window = max(2, min(<int>(target_s / each), <int>WINDOW_MAX))

    def revoke(self, Task task):
        """Revoke a task. Return False if its node has already started it."""
        handle_ready(self.handle)
        if task.slot < 0 or self.tasks[task.slot] is not task:
            return False
        if not dsm_attempt_revoke(self.attempt_of(task), task.serial):
            return False
        self.release(task)
        return True

    def take_declined(self, Task task):
        """Revoke a task that the node has declined. Return whether it was still queued here."""
        handle_ready(self.handle)
        self.declining_task = dsm_load_acquire_u64(&self.worker().main_task)
        return self.revoke(task)

    def declines(self):
        """Whether the node still runs the task because of which it has declined a subtask."""
        handle_ready(self.handle)
        return 0 != self.declining_task == dsm_load_acquire_u64(&self.worker().main_task)

    def withdraw(self, Task task):
        """Prevent a sent or queued task from starting. Return whether that succeeded."""
        if task.kind or task.receiver is None or (task.slot >= 0 and not self.revoke(task)):
            return False
        task.completed()
        return True

    def has_started(self, Task task):
        """Return whether the node has started the task."""
        return (task.slot >= 0 and not self.handle.closed and bool(
            dsm_attempt_has_started(self.attempt_of(task), task.serial)))

    def count_waiting(self):
        """Return the number of calls that were sent to the node and have not started."""
        cdef Task task
        cdef uint64_t word
        cdef Py_ssize_t count = 0
        handle_ready(self.handle)
        for task in self.tasks:
            if task is None or task.receiver is None:
                continue
            if not dsm_attempt_has_started(self.attempt_of(task), task.serial):
                count += task.count
            elif type(task) is Bundle and not (<Bundle>task).is_whole:
                word = dsm_load_acquire_u64(self.progress_of(<Bundle>task))
                count += end_of(word) - min(end_of(word), max(started_of(word), <uint32_t>1))
        return count

    def disown(self, Task task, double grace_s):
        """Abandon a task that has started, so that it is never retried.

        Return True if signaling the node's process stops it now. If it still runs after `grace_s`
        seconds, it is overdue. A task outside the main thread cannot be stopped by itself.
        """
        cdef uint64_t ends_ns = dsm_os_monotonic_ns() + <uint64_t>(min(grace_s, FOREVER_S) * 1e9)
        if not self.has_started(task):
            return False
        task.retries = DISOWNED
        if not dsm_attempt_interrupt(self.attempt_of(task), task.serial) or not self.is_main(task):
            return False
        self.timed += task.timeout <= 0 and not task.ends_ns
        task.ends_ns = min(task.ends_ns or NEVER, ends_ns)
        return True

    cdef inline bint is_main(self, Task task) noexcept:
        return dsm_load_acquire_u64(&self.worker().main_task) == task.serial

    cdef int forget(self, number) except -1:
        # Asks the node to drop a function, now or as soon as the ring has space.
        if number in self.known:
            self.known.discard(number)
            self.surplus.append(number)
        while self.surplus and self.send_record(
                RECORD_FORGET, PAYLOAD_PICKLE, self.surplus[len(self.surplus) - 1], 0, b""):
            self.surplus.pop()
        return 0

    def reclaim(self, int at_most, queue):
        """Move the newest unstarted tasks that may run elsewhere back to the queue."""
        cdef Task task
        taken = []
        waiting = [entry for entry in self.tasks if entry is not None and entry.node < 0]
        waiting.sort(key=serial_of, reverse=True)
        for task in waiting:
            if len(taken) >= at_most:
                break
            if self.revoke(task):
                taken.append(task)
        queue.extend(taken[::-1])
        if taken:
            self.done_then = dsm_load_relaxed_u64(&self.worker().done)

    def is_doomed(self):
        """Whether any process has decided to kill the node's process, to end its main task."""
        handle_ready(self.handle)
        return dsm_load_acquire_u32(&self.worker().doomed) == self.incarnation

    def abandon(self):
        """Empty the channel after the node's exit, and return (task, whether it had started) pairs.

        The caller must have received the node's remaining replies first.
        """
        tasks = sorted(self.tasks_in_flight(), key=serial_of)
        self.incarnation = 0
        lost = [(task, self.take_lost(task)) for task in tasks]
        self.forget_all()
        return lost

    def take_lost(self, Task task):
        """Remove a task whose process has exited. Return if it had started; None if absent."""
        handle_ready(self.handle)
        if task.slot < 0 or self.tasks[task.slot] is not task:
            return None
        # Only an intact record proves that the task has not started.
        cdef bint started = not dsm_attempt_revoke(self.attempt_of(task), task.serial)
        if started and type(task) is Bundle:
            started = self.reduce_to_running(<Bundle>task)
        self.release(task)
        return started

    cdef bint reduce_to_running(self, Bundle bundle) except -1:
        # Removes the answered items of a dead node's bundle. If an item is to blame for the exit,
        # the bundle is reduced to that item and the result is True. The first item answers for the
        # time before it, as a single task does for its imports.
        cdef uint64_t word = dsm_load_acquire_u64(self.progress_of(bundle))
        cdef bint is_running = not bundle.answered or not belongs_to(word, bundle.serial) or (
            started_of(word) > bundle.answered)
        if bundle.receiver is None:
            return False
        cdef Py_ssize_t unanswered = started_of(word) - bundle.answered
        bundle.drop_front(bundle.answered)
        bundle.answered = 0
        if is_running:
            bundle.requeue_from(max(unanswered, 1) if belongs_to(word, bundle.serial) else 1)
        return is_running

    def doom_overdue(self):
        """Doom the attempts that have exceeded their timeout or their grace period.

        Return whether the caller must kill the node's process. The node kills its deputies itself.
        """
        cdef Task task
        cdef uint64_t now = dsm_os_monotonic_ns()
        handle_ready(self.handle)
        cdef uint64_t done = dsm_load_relaxed_u64(&self.worker().done)
        self.is_polled = self.timed > 0 or (self.is_polled and done != self.polled_done)
        self.polled_done = done
        if not self.timed:
            return False
        for task in self.tasks:
            if task is None:
                continue
            if task.timeout > 0 and not dsm_attempt_expire(
                    self.attempt_of(task), task.serial,
                    <uint64_t>(min(task.timeout, FOREVER_S) * 1e9) + 1, now):
                task.is_late = True
            elif not 0 < task.ends_ns < now or not dsm_attempt_doom(self.attempt_of(task),
                                                                    task.serial):
                continue
            if self.is_main(task):
                dsm_store_relaxed_u32(&self.worker().doomed, self.incarnation)
                return True
        return False

    def tasks_in_flight(self):
        """Return the tasks that were sent and are not answered."""
        return [task for task in self.tasks if task is not None]


@guarded
def forget(list gone, list channels):
    """Ask the nodes to drop the functions with these numbers, and empty the list."""
    cdef WorkerChannel channel
    while gone:
        number = gone.pop()
        for channel in channels:
            channel.forget(number)


include "wakeup.pxi"


def _renew_serials():
    global first_serial, serials
    cdef uint64_t used = serials - first_serial
    serials = dsm_os_monotonic_ns()
    first_serial = serials - used


call_in_child(_renew_serials)


cdef object serial_of(Task task):
    return task.serial


include "bundles.pxi"
include "lanes.pxi"
include "map_results.pxi"
include "rounds.pxi"

guard_class(Outcome)
guard_class(Task)
guard_class(Bundle)
guard_class(Lane)
guard_class(WorkerChannel, "serving")
guard_class(Wakeup, "listen_first", "wait")
guard_class(MapResults, "decode_arrived")
