# The node's end of all mailboxes: it claims, runs and answers tasks from any process.
#
# This module handles plain and pickled arguments and results. It passes large values, errors and
# functions to worker/runner.py. Each result is published before the next task starts, so a kill
# loses at most the running task. Replies to a submitter that is stopped or busy are deferred, so
# that it delays no other process.
#
# Between tasks (`inside` is 0), only the main thread reads. During a task, another thread may read,
# so that subtasks can start (scheduling/nesting.py). Checking `inside`, reading and deferring
# form one step without a thread switch. In a free-threaded build, that step takes the task lock
# (task_lock.pyx), and a reply takes the endpoint's critical section.
#
# Each task has the surroundings that its sender has sent last. The main thread adopts them only
# while no other task runs. Otherwise a task with different ones is declined or goes to a deputy.
#
# The endpoint of a deputy (scheduling/deputies.py) shares the attempts of its node, but uses
# none of its rings or counters.
cimport cython
from dsm_native._native.core cimport (
    DSM_LOCK_SLICE_MS, DSM_NOT_FOUND, DSM_OK, DSM_TOO_MANY, dsm_cluster, dsm_cluster_enter,
    dsm_cluster_exit, dsm_os_monotonic_ns, dsm_status, uint32_t, uint64_t,
    uint8_t,
)
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.free_threading cimport HAS_GIL
from dsm_native._native.tasks.attempt cimport (
    DSM_VERDICT_DOOMED, DSM_VERDICT_WANTED, dsm_attempt_claim, dsm_attempt_finish, dsm_attempt_read,
    dsm_attempt_resume, dsm_attempt_shm, dsm_attempt_start, dsm_attempt_verdict_of,
    dsm_attempt_verdict, DSM_ATTEMPT_QUEUED, dsm_attempt_phase_of,
)
from dsm_native._native.tasks.mailbox cimport (
    decoded, dsm_wakeup_await_call, dsm_wakeup_signal, dsm_wakeup_signal_second, dsm_wakeup_shm,
    dsm_fetch_add_relaxed_u32, DSM_LISTENER_FIRST, dsm_load_acquire_u64, TASK_FLAGS,
    dsm_mailbox_end, dsm_mailbox_sender_listens, dsm_mailbox_sender, dsm_mailbox_shm,
    dsm_record_shm, dsm_mailbox_ring_consume, dsm_mailbox_ring_head,
    dsm_mailbox_ring_next, dsm_mailbox_ring_publish, dsm_mailbox_ring_tail, dsm_space_mailbox,
    dsm_space_mailboxes, dsm_store_relaxed_u32, dsm_store_relaxed_u64, dsm_worker_shm, is_plain,
    listen, Mailbox, PAYLOAD_ARRAY, PAYLOAD_PICKLE, RECORD_DEFINE, RECORD_ERROR, RECORD_FORGET,
    RECORD_HELLO, RECORD_RESULT, RECORD_SETTING, RECORD_TASK, dsm_load_relaxed_u32,
    DSM_LISTENER_SECOND, DSM_TRACE_NS_MIN, dsm_load_relaxed_u64, RECORD_REFUSED, dsm_mailboxes_shm,
)
from dsm_native._native.tasks.task_lock cimport Hold, lock_tasks, unlock_tasks

import os
import pickle
from collections import deque
from functools import partial
from signal import SIGKILL
from types import FunctionType

from dsm_native._native import steady_time as time
from dsm_native._native import open_items
from dsm_native._native.tasks.item_pickles import Unsent
from dsm_native._native.tasks.payload import load_array
from dsm_native._native.tasks.task_lock import guard_members
from dsm_native.exceptions import CorruptError

include "bundle_format.pxi"
include "output_pipes.pxi"
include "process_state.pxi"


cdef extern from "mem/space.h" nogil:
    ctypedef struct Listeners "dsm_wakeup_shm":
        dsm_atomic_u32 asleep
        dsm_atomic_u32 leading
        dsm_atomic_u32 rung_on
    void dsm_cpu_relax() noexcept
    uint32_t dsm_os_processor() noexcept

cdef enum:
    GRACE_NS = 20000      # for a caller to get from `submit` to its wait for the result
    GRACE_MISSES_MAX = 4  # after this many grace periods in a row without a caller,
    GRACE_RETRY = 64      # only one of this many replies gets one
    BRIEF_NS = 10000      # a shorter task may leave the check for output to the next one
    KILL_WAIT_NS = 1000000000

cdef object loads = pickle.loads
cdef dict held_items = open_items.held
cdef double SPACE_WAIT_S = 0.0005
cdef int SPACE_POLLS = 20
cdef object NOTHING = object()
cdef object TAKEN = object()
cdef bytes INTERRUPTED = pickle.dumps((pickle.dumps(KeyboardInterrupt()), ""))  # see outcomes.py

cdef bint forked = False
cdef dsm_worker_shm private_worker  # of a deputy


def _in_child():
    global forked
    forked = True


os.register_at_fork(after_in_child=_in_child)


cdef struct TaskMessage:  # a record and its origin
    dsm_record_shm record
    uint64_t session
    int sender
    uint8_t flags  # of a task
    bint is_guest  # whether it runs in a thread other than the main one


cdef inline uint64_t key_of(int sender, uint32_t function) noexcept:
    # Each sender numbers its own functions.
    return (<uint64_t>sender << 32) | function


cdef inline bint wakes_collector(Listeners *listeners) noexcept:
    return dsm_load_relaxed_u32(&listeners.asleep) == 1 + <uint32_t>DSM_LISTENER_SECOND


cdef class WorkerEndpoint(Mailbox):
    """Receives tasks and sends replies. `functions` maps keys to loaded callables."""

    cdef readonly dict functions
    cdef readonly dict defined   # key → (codec, payload, key of the initializer or 0)
    cdef readonly dict set_up    # key of an initializer that has run → its error, or ""
    cdef readonly dict surroundings  # sender → (codec, payload), for its next tasks
    cdef readonly object slow    # the `TaskRunner` that handles uncommon cases
    cdef readonly object deferred_tasks   # tasks that arrived while a task was running
    cdef readonly list nested    # subtasks that have not started
    cdef readonly list deferred  # tasks that `slow.admit` has not let start, unclaimed
    cdef readonly set parents    # the running tasks that have submitted any (nesting.py)
    cdef readonly int inside     # whether the main thread is inside a task
    cdef readonly uint64_t task  # the serial of its innermost task
    cdef readonly int depth      # the depth of that task
    cdef int slot, sender        # the location of that task's claim
    cdef uint64_t session
    cdef uint32_t incarnation, spin_ns
    cdef uint32_t answered       # wake-up calls that the subtask thread has handled
    cdef int last                # the sender that was read last, for round-robin
    cdef int stuck               # the sender whose ring was full, or -1
    cdef object served           # the surroundings that `slow.serve` has adopted, or None
    cdef uint64_t served_variant  # see `variant_of`
    cdef ProcessState state      # after that call
    cdef bint is_adopting        # whether the main thread may be changing the surroundings
    cdef bint is_disturbed       # whether a task with those surroundings has changed them
    cdef object last_bundle       # the last task, if it was a bundle with pickled items or results
    cdef uint32_t misses         # consecutive replies for which no caller came to wait
    cdef uint64_t started_ns     # of the latest task
    cdef int guests              # tasks in other threads
    cdef bint is_killable        # of the main thread's task
    cdef readonly object relay   # in a deputy, sends (kind, codec, payload) through the node
    cdef public object flush_output  # if not None, it is called before a reply

    def __init__(self, handle, node, slow, relay=None):
        global forked
        forked = False  # the node itself may be a fork
        handle_ready(self.handle)
        self.functions = {}
        self.defined = {}
        self.set_up = {}
        self.surroundings = {}
        self.deferred_tasks = deque()
        self.nested = []
        self.deferred = []
        self.parents = set()
        self.slow, self.relay = slow, relay
        self.incarnation = self.handle.incarnation()
        self.last = self.stuck = -1
        dsm_store_relaxed_u32(&self.worker().running, 0)
        dsm_store_relaxed_u64(&self.worker().main_task, 0)

    cdef dsm_worker_shm *worker(self):
        if self.relay is not None:
            return &private_worker
        return &dsm_space_mailboxes(self.handle.space).workers[self.node]

    cdef int trace(self, object function, uint64_t started, uint64_t spent) except -1:
        return Mailbox.trace(self, function, started, spent) if self.relay is None else 0

    cdef dsm_mailbox_end end(self):
        cdef dsm_mailbox_end end
        end.all = dsm_space_mailboxes(self.handle.space)
        end.rows = self.handle.space.layout.sender_max
        end.columns = self.handle.space.layout.worker_max
        end.nodes = end.changes = 0
        end.sender = -1
        end.node = self.node
        end.incarnation = self.incarnation
        return end

    cdef dsm_mailbox_shm *box(self, int sender):
        return dsm_space_mailbox(self.handle.space, sender, self.node)

    cdef inline bint sender_listens(self, int sender, uint64_t session) noexcept:
        return dsm_mailbox_sender_listens(dsm_space_mailboxes(self.handle.space),
                                          dsm_space_mailbox(self.handle.space, sender, self.node),
                                          sender, self.node, session)

    # ---- attempts ------------------------------------------------------------------------------

    cdef inline dsm_attempt_shm *attempt_of(self, TaskMessage *message) except NULL:
        handle_ready(self.handle)
        return &self.box(message.sender).attempts[message.record.slot]

    cdef inline bint obey(self, dsm_attempt_verdict verdict) except -1:
        # Returns whether the attempt is wanted. Does not return if it is doomed.
        if verdict == DSM_VERDICT_DOOMED:
            await_kill()
        return verdict == DSM_VERDICT_WANTED

    cdef inline bint start_timeout(self, TaskMessage *message) except -1:
        return self.obey(dsm_attempt_start(self.attempt_of(message), message.record.serial,
                                           dsm_os_monotonic_ns()))

    cdef inline bint finish(self, TaskMessage *message) except -1:
        return self.obey(dsm_attempt_finish(self.attempt_of(message), message.record.serial))

    cdef bint is_in_burst(self, int sender) except -1:
        handle_ready(self.handle)
        cdef dsm_mailbox_shm *box = self.box(sender)
        return (dsm_mailbox_ring_head(&box.to_node) != dsm_mailbox_ring_tail(&box.to_node)
                and not self.guests and dsm_os_monotonic_ns() - self.started_ns < BRIEF_NS)

    cdef int wrap_up(self, TaskMessage *message, bint failed) except -1:
        # Delivers a task's output and settles its queue items, so that both precede its reply.
        if self.flush_output is not None and not self.is_in_burst(message.sender):
            self.flush_output()
        if held_items:
            self.slow.settle_items(self.check_attempt(origin_of(message))[0], failed)
        return handle_ready(self.handle)

    def function_begins(self, origin):
        """Start a task's timeout. The node calls this once the task's inputs are ready."""
        cdef TaskMessage task
        task.sender, task.session, task.record.slot, task.record.serial = origin
        self.start_timeout(&task)

    def commit(self, entry):
        """Stop the timeout of a task, or of the main one for None. Return whether it is wanted."""
        cdef TaskMessage task
        if entry is None:
            task.sender, task.session = self.sender, self.session
            task.record.slot, task.record.serial = self.slot, self.task
        else:
            unpacked(&task, entry)
        self.wrap_up(&task, False)
        return self.finish(&task) and self.sender_listens(task.sender, task.session)

    def check_attempt(self, origin):
        """Return whether a task is unwanted, and whether it is doomed."""
        cdef TaskMessage task
        task.sender, task.session, task.record.slot, task.record.serial = origin
        cdef uint64_t state = dsm_attempt_read(self.attempt_of(&task), task.record.serial)
        cdef dsm_attempt_verdict verdict = dsm_attempt_verdict_of(state)
        # Otherwise a late signal for the previous task would drop this one before its claim.
        if dsm_attempt_phase_of(state) == DSM_ATTEMPT_QUEUED:
            verdict = DSM_VERDICT_WANTED
        return (verdict != DSM_VERDICT_WANTED or not self.sender_listens(task.sender, task.session),
                verdict == DSM_VERDICT_DOOMED)

    def has_sender(self, origin):
        """Return whether the sender of a task still receives its replies."""
        handle_ready(self.handle)
        return self.sender_listens(origin[0], origin[1])

    # ---- answers -------------------------------------------------------------------------------

    @cython.critical_section
    cdef dsm_status publish(self, TaskMessage *to, uint8_t kind, uint8_t codec, payload) except *:
        # Appends one record and wakes its receiver. Returns DSM_NOT_FOUND if the receiver has left,
        # and DSM_TOO_MANY if the ring is full.
        cdef dsm_record_shm record
        cdef dsm_status status
        cdef dsm_mailbox_shm *box
        cdef uint64_t at
        handle_ready(self.handle)
        if not self.sender_listens(to.sender, to.session):
            return DSM_NOT_FOUND
        if self.relay is not None:
            self.relay((kind, codec, payload))
            return DSM_OK
        box = self.box(to.sender)
        record.kind = kind
        record.codec = codec
        record.slot = to.record.slot
        record.depth = 0
        record.function = 0
        record.serial = to.record.serial
        at = dsm_mailbox_ring_tail(&box.to_sender)
        status = self.put(&box.to_sender, &at, &record, payload)
        if status == DSM_OK:
            dsm_mailbox_ring_publish(&box.to_sender, at)
            self.await_caller(to.sender)
            dsm_wakeup_signal(&dsm_space_mailboxes(self.handle.space).wakeups[to.sender])
            if self.stuck == to.sender:
                self.stuck = -1
        elif status != DSM_TOO_MANY:
            raise CorruptError(f"node {self.node} cannot send a reply: its mailbox is corrupt")
        return status

    cdef int await_caller(self, int sender) except -1:
        # A short task can finish before its caller has started to wait. The signal would then wake
        # the collector thread, which competes with the caller for a CPU and the GIL. An idle node
        # therefore delays the signal briefly. This affects only the speed.
        cdef dsm_mailbox_end end = self.end()
        cdef Listeners *listeners = <Listeners *>&end.all.wakeups[sender]
        cdef Listeners *own = <Listeners *>&self.worker().wakeup
        if not wakes_collector(listeners):
            if dsm_load_relaxed_u32(&listeners.leading):
                self.misses = 0
            return 0
        if dsm_load_relaxed_u32(&own.rung_on) == dsm_os_processor() + 1:
            return 0  # the caller needs this CPU
        self.misses += 1
        if self.misses > GRACE_MISSES_MAX and self.misses % GRACE_RETRY:
            return 0
        cdef uint64_t until = dsm_os_monotonic_ns() + GRACE_NS
        while dsm_mailbox_sender(&end, -1) < 0 and dsm_os_monotonic_ns() < until:
            if not wakes_collector(listeners):
                self.misses = 0
                break
            dsm_cpu_relax()
        return 0

    cdef bint send_outcome(self, TaskMessage *to, uint8_t kind, uint8_t codec, payload) except *:
        # Ends an attempt. Returns False if the payload is not sent.
        self.wrap_up(to, kind != RECORD_RESULT)
        if self.finish(to) or kind != RECORD_RESULT:
            return self.send(to, kind, codec, payload)
        self.send(to, RECORD_ERROR, PAYLOAD_PICKLE, INTERRUPTED)
        return False

    cdef bint send(self, TaskMessage *to, uint8_t kind, uint8_t codec, payload) except *:
        # Sends a reply, or returns False if the receiver has left. A receiver with a full ring may
        # be stopped or in a long call. Another thread then sends the reply, so that no other task
        # waits.
        cdef int attempts = SPACE_POLLS
        cdef dsm_status status = self.publish(to, kind, codec, payload)
        while status == DSM_TOO_MANY:
            if not attempts or self.stuck == to.sender:
                self.stuck = to.sender
                self.slow.answer_later(origin_of(to), kind, codec, payload)
                return True
            attempts -= 1
            time.sleep(SPACE_WAIT_S)
            status = self.publish(to, kind, codec, payload)
        return status == DSM_OK

    def try_answer(self, origin, uint8_t kind, uint8_t codec, payload):
        """Send a reply like `answer`, but return None at once if the ring is full."""
        cdef TaskMessage to
        to.sender, to.session, to.record.slot, to.record.serial = origin
        cdef dsm_status status = self.publish(&to, kind, codec, payload)
        return None if status == DSM_TOO_MANY else status == DSM_OK

    def answer_plain(self, origin, result):
        """Send a result that needs no pickle. Return False, and send nothing, for any other."""
        if not is_plain(self.handle, result):
            return False
        self.answer(origin, RECORD_RESULT, 0, result)
        return True

    def answer(self, origin, uint8_t kind, uint8_t codec, payload):
        """Reply to the task with this origin, for `slow`. Return False if it is not wanted."""
        cdef TaskMessage to
        to.sender, to.session, to.record.slot, to.record.serial = origin
        self.failed = kind == RECORD_ERROR
        return self.send_outcome(&to, kind, codec, payload)

    # ---- tasks ---------------------------------------------------------------------------------

    def step(self, bint only_nested=False):
        """Handle the next record, and run it if it is a task. Return False if there is none.

        Only the main thread calls this, between tasks. `only_nested` defers all but subtasks.
        """
        cdef TaskMessage message
        handle_ready(self.handle)
        entry = self.deepest()
        if entry is None and self.deferred_tasks and not only_nested:
            entry = self.deferred_tasks.popleft()
        if entry is not None:
            value, surroundings = unpacked(&message, entry)
            self.begin_inside(&message, value, surroundings)
            return True
        value = self.read(&message)
        if value is NOTHING:
            return False
        if message.record.kind != RECORD_TASK:
            return True
        surroundings = self.surroundings.get(message.sender)
        if only_nested and not message.record.depth:
            self.deferred_tasks.append(packed(&message, value, surroundings))
        else:
            self.begin_inside(&message, value, surroundings)
        return True

    def deepest(self):
        """Remove and return the deepest pending subtask, which others wait for, or None."""
        cdef Py_ssize_t best = 0, index
        cdef int depth = 0
        if not self.nested:
            return None
        for index, entry in enumerate(self.nested):
            if <int>entry[0] >= depth:
                best, depth = index, entry[0]
        return self.nested.pop(best)

    def receive(self):
        """Handle the next record in another thread, while the main thread runs a task.

        Return False if there is none, or if the main thread is reading. Tasks are deferred without
        being claimed, so that their senders can still move them to another node.
        """
        cdef TaskMessage message
        handle_ready(self.handle)
        if not self.inside or self.relay is not None:
            return False
        value = self.read(&message)
        if value is NOTHING:
            return False
        if message.record.kind == RECORD_TASK:
            entry = packed(&message, value, self.surroundings.get(message.sender))
            if message.record.depth:
                self.nested.append(entry)
            else:
                self.deferred_tasks.append(entry)
        return True

    cdef object read(self, TaskMessage *message):
        # Consumes the next record. Returns a task's payload, NOTHING, or TAKEN for any other
        # record. Other records are handled at once, because another thread may read the next one.
        cdef const uint8_t *payload = NULL
        cdef dsm_mailbox_end end = self.end()
        cdef dsm_mailbox_shm *box
        cdef dsm_record_shm *record = &message.record
        cdef uint64_t key
        message.sender = dsm_mailbox_sender(&end, self.last)
        if message.sender < 0:
            return NOTHING
        self.last = message.sender
        box = self.box(message.sender)
        message.session = dsm_load_acquire_u64(&box.session)
        cdef uint64_t at = dsm_mailbox_ring_head(&box.to_node)
        cdef dsm_status status = dsm_mailbox_ring_next(&box.to_node, &at, record, &payload)
        if status == DSM_NOT_FOUND:
            return NOTHING
        if status != DSM_OK:
            raise CorruptError(f"node {self.node} cannot receive a task: its mailbox is corrupt")
        value = decoded(record.codec, payload, record.bytes)
        dsm_mailbox_ring_consume(&box.to_node, at)
        message.flags = record.kind & TASK_FLAGS
        record.kind &= ~TASK_FLAGS
        key = key_of(message.sender, record.function)
        if record.kind == RECORD_DEFINE:
            setup = key_of(message.sender, <uint32_t>record.serial) if record.serial else 0
            self.defined[key] = (record.codec, value, setup)
            return TAKEN
        if record.kind == RECORD_FORGET:
            self.defined.pop(key, None)
            self.functions.pop(key, None)
            if self.set_up.pop(key, None) is not None:
                self.served = None  # its variables no longer apply
            self.replace_last_bundle(None)
            return TAKEN
        if record.kind == RECORD_HELLO:
            self.forget_all(message.sender)
            return TAKEN
        if record.kind == RECORD_SETTING:
            self.surroundings[message.sender] = (record.codec, value)
            return TAKEN
        return value

    cdef int forget_all(self, int sender) except -1:
        # A new process uses this slot, so its predecessor's functions are void.
        for known in (self.functions, self.defined, self.set_up):
            for key in [key for key in list(known) if key >> 32 == sender]:
                del known[key]
        return 0

    @cython.critical_section
    cdef object replace_last_bundle(self, object bundle):
        previous, self.last_bundle = self.last_bundle, bundle
        return previous

    def run_now(self, entry):
        """Run a subtask in the calling thread, which is not the main thread."""
        cdef TaskMessage message
        cdef bint may_start, differs
        value, surroundings = unpacked(&message, entry)
        message.is_guest = True
        try:
            may_start = self.count_guests(1, message.flags)
            differs = may_start and (self.is_adopting or self.differs(&message, surroundings))
            if may_start and not (differs and message.flags & TASK_MOVABLE):
                self.begin(&message, value, surroundings, differs or message.flags & TASK_KILLABLE)
            else:
                self.send(&message, RECORD_DECLINED, 0, None)
        finally:
            self.count_guests(-1, 0)

    cdef bint count_guests(self, int change, uint8_t flags) except -1:
        # Returns whether a guest with these flags may start. A kill of the main task would end it.
        cdef Hold hold
        lock_tasks(&hold)
        self.guests += change
        cdef bint is_endangered = self.is_killable or flags & TASK_ONCE
        unlock_tasks(&hold)
        return not (is_endangered and flags & TASK_MOVABLE)

    # ---- surroundings --------------------------------------------------------------------------

    cdef inline uint64_t variant_of(self, TaskMessage *message) except? 1:
        # The variables of initializers depend on a task's executor, and on whether it is nested.
        if not self.set_up:
            return 0
        definition = self.defined.get(key_of(message.sender, message.record.function))
        return (<uint64_t>definition[2] if definition else 0) << 1 | (message.record.depth > 0)

    cdef inline bint is_served(self, TaskMessage *message, object surroundings) except -1:
        return (surroundings is self.served and self.variant_of(message) == self.served_variant
                and self.state.is_current())

    cdef bint differs(self, TaskMessage *message, object surroundings) except -1:
        # Returns whether the task needs another directory or other variables than the process has.
        return not (self.is_served(message, surroundings) or self.slow.can_share(
            surroundings, key_of(message.sender, message.record.function), message.record.depth))

    cdef int serve(self, TaskMessage *message, object surroundings) except -1:
        # Adopts the surroundings of a task, or restores them after an earlier task's changes.
        cdef bint is_again = surroundings is self.served, is_changed
        try:
            if not self.is_served(message, surroundings):
                self.served = None
                is_changed = self.slow.serve(
                    surroundings, key_of(message.sender, message.record.function),
                    message.record.depth, self.is_adopting and not message.is_guest)
                self.is_disturbed = is_again and (self.is_disturbed or is_changed)
                self.state, self.served_variant = ProcessState(), self.variant_of(message)
                self.served = surroundings
        finally:
            if not message.is_guest:
                self.is_adopting = False
        return 0

    cdef int restore(self, TaskMessage *message, object surroundings) except -1:
        # Undoes the changes of a bundle's earlier items, unless other tasks run meanwhile.
        cdef Hold hold
        if message.is_guest:
            return 0
        lock_tasks(&hold)
        self.is_adopting = not self.guests
        unlock_tasks(&hold)
        return self.serve(message, surroundings) if self.is_adopting else 0

    # ---- running -------------------------------------------------------------------------------

    def run_claimed(self, entry):
        """In a deputy, run a task that its node has claimed."""
        cdef TaskMessage message
        value, surroundings = unpacked(&message, entry)
        self.begin_inside(&message, value, surroundings)

    cdef int begin_inside(self, TaskMessage *message, object value, object surroundings) except -1:
        cdef Hold hold
        cdef bint delegates
        message.is_guest = False
        # A guest that starts between this line and the lock counts as different.
        cdef bint differs = not self.guests or self.differs(message, surroundings)
        lock_tasks(&hold)
        try:
            self.inside += 1
            self.task, self.depth = message.record.serial, message.record.depth
            self.slot, self.sender = message.record.slot, message.sender
            self.session = message.session
            delegates = (differs or message.flags & TASK_KILLABLE) and self.guests
            self.is_killable = message.flags & TASK_KILLABLE and not delegates
            self.is_adopting = not self.guests
        finally:
            unlock_tasks(&hold)
        dsm_store_relaxed_u64(&self.worker().main_task, 0 if delegates else self.task)
        try:
            self.begin(message, value, surroundings, delegates)
        finally:
            lock_tasks(&hold)
            try:
                self.inside -= 1
                self.is_killable = self.is_adopting = False
            finally:
                unlock_tasks(&hold)
        handle_ready(self.handle)
        dsm_store_relaxed_u64(&self.worker().main_task, 0)
        return 0

    cdef bint is_in_task(self) except -1:
        return (self.inside > 0 and not self.handle.closed
                and dsm_load_relaxed_u64(&self.worker().main_task) != 0)

    def unwanted(self):
        """Whether the main thread is running a task that was abandoned."""
        origin = self.sender, self.session, self.slot, self.task
        return self.is_in_task() and self.check_attempt(origin)[0]

    def orphaned(self):
        """Whether the main thread is running a task whose sender has left or died."""
        return self.is_in_task() and not self.sender_listens(self.sender, self.session)

    def doom_orphan(self, uint64_t serial):
        """Return whether that orphaned task still runs. The caller must then kill this process."""
        if self.task != serial or not self.orphaned():
            return False
        dsm_store_relaxed_u32(&self.worker().doomed, self.incarnation)
        return True

    cdef int begin(self, TaskMessage *message, object value, object surroundings,
                   bint delegates) except -1:
        cdef uint64_t started = dsm_os_monotonic_ns(), spent = self.processor_ns(started)
        cdef dsm_worker_shm *worker = self.worker()
        if not self.sender_listens(message.sender, message.session):
            return 0  # the sender left while the task was deferred
        if dsm_load_relaxed_u32(&worker.doomed) == self.incarnation:
            await_kill()
        if surroundings is not self.served and self.relay is None:
            if dsm_attempt_phase_of(dsm_attempt_read(
                    self.attempt_of(message), message.record.serial)) != DSM_ATTEMPT_QUEUED:
                return 0  # the node must not restart for a revoked task
            self.served = None  # if the claim fails, the previous sender must be admitted again
            if not self.slow.admit(surroundings):
                self.deferred.append(packed(message, value, surroundings))
                return 0
        if self.relay is None and not dsm_attempt_claim(self.attempt_of(message),
                                                        message.record.serial, started):
            return 0  # revoked: it runs on another node, or not at all
        dsm_fetch_add_relaxed_u32(&worker.running, 1)
        self.started_ns = started
        try:
            if delegates:
                self.slow.delegate(origin_of(message), packed(message, value, surroundings),
                                   key_of(message.sender, message.record.function))
                handle_ready(self.handle)
                return self.account(started)
            if message.record.codec == PAYLOAD_BUNDLE:
                return run_bundle(self, message, value, surroundings)
            if self.last_bundle is not None:
                self.replace_last_bundle(None)
            try:
                self.run(message, value, surroundings)
            except KeyboardInterrupt:  # it may have prevented the reply; a second one is ignored
                self.send_outcome(message, RECORD_ERROR, PAYLOAD_PICKLE, INTERRUPTED)
        finally:
            handle_ready(self.handle)
            worker = self.worker()
            dsm_fetch_add_relaxed_u32(&worker.running, <uint32_t>-1)
        if self.account(started):
            self.trace(self.functions.get(key_of(message.sender, message.record.function)), started,
                       spent)
        return 0

    def call(self):
        """Wake the thread that starts subtasks."""
        if not self.handle.closed:
            dsm_wakeup_signal_second(&self.worker().wakeup)

    def await_call(self, uint32_t slices):
        """Wait for subtasks, at most `slices` times 50 ms. Raises ClosedError after a stop."""
        handle_ready(self.handle)
        cdef dsm_cluster *cluster = self.handle.cluster
        cdef dsm_wakeup_shm *wakeup = &self.worker().wakeup
        cdef uint32_t calls = self.answered
        dsm_cluster_enter(cluster)
        with nogil:
            calls = dsm_wakeup_await_call(wakeup, calls, slices * DSM_LOCK_SLICE_MS * 1000)
            dsm_cluster_exit(cluster)
        self.answered = calls

    def show_label(self, uint32_t program, uint32_t invocation):
        """Publish to the senders which program this node serves. Zeros stand for any."""
        if not self.handle.closed:
            dsm_store_relaxed_u32(&self.worker().wakeup.invocation, invocation)
            dsm_store_relaxed_u32(&self.worker().wakeup.program, program)

    def pause(self, bint paused):
        """Publish to the senders whether a task of this node is waiting for other tasks."""
        if not self.handle.closed:
            dsm_fetch_add_relaxed_u32(&self.worker().running, <uint32_t>-1 if paused else 1)

    cdef int run(self, TaskMessage *message, object value, object surroundings) except -1:
        cdef dsm_record_shm *record = &message.record
        cdef uint64_t key = key_of(message.sender, record.function)
        try:
            self.serve(message, surroundings)
        except BaseException as error:  # the next task tries again
            self.slow.fail(origin_of(message), error)
            return 0
        function = self.functions.get(key)  # after an initializer, namespaces.py loads all pickles
        array = None
        if record.codec == PAYLOAD_ARRAY and function is not None:
            try:
                array = load_array(value, self.slow.payloads.region, self.slow.map_argument)
            except BaseException as error:
                self.slow.fail(origin_of(message), error)
                return 0
        if array is not None:
            value, array = array, None
        elif function is None or record.codec >= PAYLOAD_PICKLE + (0 if self.set_up else 1):
            self.slow.run(origin_of(message), record.codec, key, value)
            return 0
        try:
            if record.codec == PAYLOAD_PICKLE:
                value = loads(value)
            self.start_timeout(message)
            result = function(value)
        except BaseException as error:  # includes SystemExit, which belongs to the task
            self.returned()
            self.slow.fail(origin_of(message), error)
            return 0
        del value
        self.returned()
        if is_plain(self.handle, result):
            self.send_outcome(message, RECORD_RESULT, 0, result)
        else:
            self.slow.answer(origin_of(message), result)
        return 0

    cpdef int returned(self) except -1:
        """Follow the return of a task. A child that the task has forked exits here."""
        if forked:
            self.slow.end_fork()
        if self.parents:
            self.slow.subtasks.record_orphans()
        return 0

    def wait(self, uint32_t slices):
        """Wait for a record, at most `slices` times 50 ms. Raises ClosedError after a stop."""
        handle_ready(self.handle)
        cdef dsm_mailbox_end end = self.end()
        return listen(self.handle, &end, DSM_LISTENER_FIRST, &self.spin_ns, slices)


include "bundle_run.pxi"

guard_members(WorkerEndpoint, "deepest", "receive", "unwanted", "orphaned", "doom_orphan")


cdef void await_kill() noexcept:
    # The process that has doomed this one kills it, unless it is stopped or killed first. No signal
    # handler runs here, so no interrupt lets the thread continue.
    cdef uint64_t until = dsm_os_monotonic_ns() + KILL_WAIT_NS
    with nogil:
        while dsm_os_monotonic_ns() < until:
            dsm_os_word_wait(&private_worker.traced, 0, KILL_WAIT_NS // 1000)
    os.kill(os.getpid(), SIGKILL)


cdef object origin_of(TaskMessage *message):
    return message.sender, message.session, message.record.slot, message.record.serial


cdef tuple packed(TaskMessage *message, value, surroundings):
    return (message.record.depth, message.sender, message.session, message.record.codec,
            message.record.slot, message.record.function, message.record.serial, message.flags,
            value, surroundings)


cdef tuple unpacked(TaskMessage *message, entry):
    (message.record.depth, message.sender, message.session, message.record.codec,
     message.record.slot, message.record.function, message.record.serial, message.flags,
     value, surroundings) = entry
    return value, surroundings
