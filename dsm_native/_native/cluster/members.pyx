# Reads and records the events of a cluster's processes, and starts and signals nodes. The rules are
# in csrc/node/event.h, report.h and spawner.h. health/failures.py decodes the events.
#
# Reading takes no lock. A Reader holds the mapping but not the handle, so a subscription ends when
# its cluster is garbage collected. In a forked child, a Reader returns no more events.
cimport cython
from dsm_native._native.values.codec cimport encode_key
from dsm_native._native.core cimport (
    DSM_CLEAR_ANY, DSM_CLEAR_EXPIRED, DSM_CLEAR_UNUSED, DSM_EXISTS, DSM_LOCK_SLICE_MS,
    DSM_NOT_FOUND, DSM_OK, DSM_OS, DSM_PARTICIPANT_DEAD, DSM_PARTICIPANT_NODE,
    dsm_call, dsm_call_make, dsm_clearing, dsm_cluster, dsm_cluster_clear, dsm_cluster_enter,
    dsm_cluster_exit, dsm_cluster_ref, dsm_cluster_running, dsm_cluster_unref, dsm_config_shm,
    dsm_detection_shm, dsm_fast_read, dsm_fast_read_find, dsm_fault, dsm_key, dsm_layout,
    dsm_os_segment_alone, dsm_os_segment_sweep, dsm_os_user, dsm_participant_info,
    dsm_participant_read, dsm_space, dsm_space_slots, dsm_status, uint16_t, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, no_fault
from dsm_native._native.cluster.handle cimport Handle, handle_ready
from dsm_native._native.waiting cimport Call
from libc.stdlib cimport calloc, free
from libcpp cimport bool as cbool

import os

from dsm_native._native.forks import call_in_child
from dsm_native._native.parsing import as_integer
from dsm_native._native.weak_set import WeakSet
from dsm_native.exceptions import NodeLostError, SystemCallError, UsageError


cdef extern from "os/os.h" nogil:
    void dsm_os_thread_prompt()
    uint64_t dsm_os_available_bytes() noexcept


cdef extern from * nogil:
    """
    #include "mem/store_file.h"
    #include "os/os_held_file.h"

    static const dsm_os_segment *dsm__store_file(const dsm_space *space) {
      return dsm_store_file_used(&space->config) ? &space->nodes[0] : NULL;
    }

    static int dsm__store_descriptor(const dsm_space *space) {
      return dsm__store_file(space) ? dsm__store_file(space)->handle : -1;
    }

    static dsm_status dsm__start_guard(const dsm_space *space, uint32_t lock,
                                       const char *const *command,
                                       const char *const *environment) {
      return dsm_os_process_release_holding(
          &space->control, lock, &dsm_space_control(space)->state, DSM_STATE_RUNNING,
          dsm__store_file(space), (char *const *)command, (char *const *)environment);
    }
    """
    int dsm__store_descriptor(const dsm_space *space) noexcept
    dsm_status dsm__start_guard(const dsm_space *space, uint32_t lock, const char *const *command,
                                const char *const *environment) noexcept


cdef extern from "node/lifetime.h" nogil:
    void dsm_lifetime_init(const dsm_space *space, uint64_t linger_ms) noexcept


cdef extern from "object/decay.h" nogil:
    cbool dsm_decay_step(dsm_space *space) noexcept


cdef extern from "object/fast_read.h" nogil:
    ctypedef struct dsm_object_shm:
        pass


cdef extern from "node/registry.h" nogil:
    dsm_status dsm_registry_retire(dsm_call *call, uint32_t participant, cbool *retired) noexcept

cdef extern from "node/report.h" nogil:
    dsm_status record_death "dsm_report_death"(
        dsm_call *call, uint32_t participant, uint32_t incarnation, uint64_t noticed_ns) noexcept

cdef extern from "mem/dead_holders.h" nogil:
    void dsm_dead_holders_set_limit(const dsm_space *space, uint64_t limit) noexcept

cdef extern from "mem/user.h" nogil:
    void dsm_user_serve_request(const dsm_space *space) noexcept

cdef object readers = WeakSet()


cdef uint32_t watch_client(dsm_space *space, uint32_t before) noexcept nogil:
    # An opened cluster has no node until its first task, so no service thread detects deaths.
    # Readers do it instead: this checks the client after `before`, retires it if it is dead, and
    # returns it. Checking one at a time keeps the cost independent of the number of processes.
    cdef dsm_call call = dsm_call_make(space, DSM_LOCK_SLICE_MS)
    cdef dsm_participant_info info
    cdef uint32_t i, slot, first = space.layout.clients_first
    cdef uint32_t clients = dsm_space_slots(space) - first
    cdef cbool retired
    for i in range(first):
        if dsm_participant_read(space, i, &info) and info.kind != DSM_PARTICIPANT_DEAD:
            return before
    for i in range(before + 1, before + 1 + clients):
        slot = first + i % clients
        if slot != space.participant and dsm_participant_read(space, slot, &info):
            dsm_registry_retire(&call, slot, &retired)
            return i % clients
    return before


cdef extern from "mem/space.h" nogil:
    ctypedef struct dsm_events_shm:
        uint32_t wakeup
    dsm_events_shm *dsm_space_events(const dsm_space *space) noexcept

cdef extern from "os/os.h" nogil:
    void wake_sleepers "dsm_os_word_wake"(uint32_t *word, int count) noexcept

cdef extern from * nogil:
    """
    #define control_is_unlinked(space, name) \\
      (dsm_os_segment_named(name, &(space)->control) == DSM_NO_CLUSTER)
    """
    bint control_is_unlinked(const dsm_space *space, const char *name) noexcept

cdef uint32_t SLICES_PER_NAME_CHECK = 10


cdef class Reader:
    """Reads a cluster's events from some sequence number on, in order and exactly once."""

    cdef dsm_cluster *cluster
    cdef readonly uint64_t next  # sequence of the next event
    cdef public bint over        # ends the current wait, and all later ones at once
    cdef uint32_t watched        # see watch_client
    cdef readonly bint unlinked  # the name that was given to `wait` is gone
    cdef object __weakref__

    def __cinit__(self, Handle handle, since=None):
        """Start at sequence number `since`, or by default at the next event."""
        handle_ready(handle)
        self.cluster = handle.cluster
        dsm_cluster_ref(self.cluster)
        self.next = dsm_event_latest(&self.cluster.space) + 1 if since is None else since
        readers.add(self)

    def __dealloc__(self):
        if self.cluster != NULL:
            dsm_cluster_unref(self.cluster)

    @cython.critical_section
    def release(self):
        """Release the mapping. No more events can be read."""
        cdef dsm_cluster *cluster = self.cluster
        self.cluster = NULL
        if cluster != NULL:
            dsm_cluster_unref(cluster)

    @cython.critical_section
    def take(self):
        """Return the next event as a dict, the number of missed events, or None if there is none.
        """
        cdef dsm_event event
        cdef dsm_event_outcome outcome
        cdef uint64_t oldest
        if self.cluster == NULL:
            return None
        outcome = dsm_event_read(&self.cluster.space, self.next, &event)
        if outcome == DSM_EVENT_NONE_YET:
            return None
        if outcome == DSM_EVENT_OVERWRITTEN:
            oldest = dsm_event_oldest(&self.cluster.space)
            missed = oldest - self.next
            self.next = oldest
            return int(missed)
        self.next += 1
        if outcome == DSM_EVENT_DAMAGED:
            return 1
        return dict(event, node=None if event.node < 0 else event.node,
                    status=None if event.status == DSM_STATUS_UNKNOWN else event.status)

    def begin(self):
        """Ask the kernel to schedule the calling thread promptly when it is woken."""
        dsm_os_thread_prompt()

    @cython.critical_section
    def wake(self):
        """Wake the threads that sleep in `wait`, so that they check `over`."""
        if self.cluster != NULL:
            wake_sleepers(&dsm_space_events(&self.cluster.space).wakeup, 0x7FFFFFFF)

    @cython.critical_section
    def wait(self, bytes control=None, bint is_brief=False):
        """Sleep until the next event. Return False once the cluster has stopped or `over` is set.

        If `control` is the name of the control segment, also return when that has been unlinked.
        With `is_brief`, return after one slice of the wait at the latest.
        """
        cdef const char *name = NULL
        cdef uint32_t slices = 0
        cdef dsm_cluster *cluster = self.cluster
        cdef bint running, releasing = False
        if cluster == NULL:
            return False
        if control is not None:
            name = control
        dsm_cluster_enter(cluster)  # release() may be called meanwhile
        with nogil:
            while (not self.over and dsm_cluster_running(cluster)
                    and dsm_event_latest(&cluster.space) < self.next):
                # Wait in slices, because a writer may be killed between recording and waking.
                if not releasing:
                    dsm_event_wait(&cluster.space, self.next - 1, DSM_LOCK_SLICE_MS * 1000)
                if not self.over and dsm_cluster_running(cluster):
                    self.watched = watch_client(&cluster.space, self.watched)
                    dsm_user_serve_request(&cluster.space)
                    dsm_lifetime_record_use(cluster)
                    releasing = dsm_decay_step(&cluster.space)
                slices += 1
                if (name != NULL and (is_brief or slices % SLICES_PER_NAME_CHECK == 0)
                        and control_is_unlinked(&cluster.space, name)):
                    self.unlinked = True
                    break
                if is_brief and not releasing:
                    break
            running = dsm_cluster_running(cluster)
            dsm_cluster_exit(cluster)
        return not self.over and bool(running)


def release_idle_memory(Handle handle):
    """Return the memory that has decayed to the system (csrc/object/decay.h)."""
    cdef Call call = Call(handle)
    with nogil:
        while dsm_decay_step(call.raw.space) and dsm_cluster_running(call.entered):
            pass


def _release_all():
    for reader in list(readers):
        reader.release()


call_in_child(_release_all)


def oldest(Handle handle):
    """Return the sequence number of the oldest event that can still be read."""
    handle_ready(handle)
    return dsm_event_oldest(handle.space)


def suspected(Handle handle, uint32_t node, uint32_t incarnation):
    """Return whether the heartbeat of this incarnation of a node is overdue."""
    handle_ready(handle)
    return bool(dsm_report_suspected(handle.space, 1 + node, incarnation))


def watching(Handle handle):
    """Return the failure detection settings, as `packed` in health/detection.py orders them."""
    handle_ready(handle)
    cdef const dsm_detection_shm *chosen = &handle.space.config.detection
    return (chosen.heartbeat_ms, chosen.suspect_ms, chosen.timeout_ms, chosen.accrual,
            chosen.phi_suspect_milli, chosen.phi_dead_milli, chosen.pause_ms, chosen.recovery,
            chosen.faults)


def sizes(Handle handle):
    """Return the cluster's other settings. The linger time is in ms, and the scrub rate in KiB."""
    handle_ready(handle)
    cdef const dsm_config_shm *config = &handle.space.config
    return {"nodes": config.node_count, "replication_factor": config.replicas,
            "stripes": config.stripe_count, "segment_bytes": config.node_segment_bytes,
            "scrub_bytes_per_s": config.scrub_kib_per_s, "identity": config.cluster_id,
            "linger": dsm_lifetime_linger_ms(handle.space)}


def set_linger(Handle handle not None, uint64_t milliseconds):
    """Store the linger time of an ownerless cluster. The caller must be keeping it alive."""
    handle_ready(handle)
    dsm_lifetime_init(handle.space, milliseconds)


def available_bytes():
    """Return the bytes by which segments can still grow, within /dev/shm and the memory limit."""
    return dsm_os_available_bytes()


def measure_store_file(Handle handle):
    """Return the bytes in the cluster's store file (csrc/mem/store_file.h), or 0 without one."""
    handle_ready(handle)
    cdef int descriptor = dsm__store_descriptor(handle.space)
    return 0 if descriptor < 0 else os.fstat(descriptor).st_blocks * 512


def areas(Handle handle):
    """Return the byte offset of each area of a node's segment, in order and with "end" last."""
    handle_ready(handle)
    cdef const dsm_layout *layout = &handle.space.layout
    return {"header": 0, "checksums_owed": layout.node_checksums_owed,
            "routes": layout.node_routes, "stripe_copies": layout.stripe_copies,
            "pages": layout.pages, "data": layout.data, "end": layout.node_bytes}


def place_of(Handle handle, uint16_t region, key):
    """Return the current (node, offset, bytes) of a key's value in its primary's segment.

    The node is -1 if the key is absent. An empty value has the offset of its object.
    """
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    cdef dsm_fast_read place
    handle_ready(handle)
    _keep = encode_key(key, scratch, handle, region, &encoded)
    dsm_fast_read_find(handle.space, &encoded, &place)  # this also locates a large value
    if place.node < 0:
        return -1, 0, 0
    cdef uint64_t length = place.shape & ((<uint64_t>1 << 40) - 1)
    if not length:
        return place.node, place.offset, sizeof(dsm_object_shm)
    return place.node, place.offset + sizeof(dsm_object_shm) + encoded.length, length


def report_exit(Handle handle, uint32_t node, uint32_t pid, int status):
    """Record a node's exit status, or its negated signal. The node's parent calls this."""
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    with nogil:
        dsm_report_exit(&call.raw, node, pid, status)


def report_filled(Handle handle, int node, uint32_t stripes, uint64_t value_bytes,
                  uint64_t checkpoint, uint64_t checkpoint_ns):
    """Record what was restored from a checkpoint since the last report."""
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    with nogil:
        dsm_report_filled(&call.raw, node, stripes, value_bytes, checkpoint, checkpoint_ns)


def report_unfilled(Handle handle, int node, uint32_t stripes):
    """Record the number of stripes that have lost objects which no checkpoint holds."""
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    with nogil:
        dsm_report_unfilled(&call.raw, node, stripes)


def limit_dead_holders(Handle handle, uint64_t limit):
    """Let locks forget a holder's death after so many later deaths. 0 means never."""
    handle_ready(handle)
    dsm_dead_holders_set_limit(handle.space, limit)


def report_death(Handle handle, uint32_t node, uint32_t incarnation):
    """Record the death of a node's process unless it is known. Return False to ask for a retry."""
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    cdef dsm_status status
    with nogil:
        status = record_death(&call.raw, 1 + node, incarnation, 0)
    return status == DSM_OK


def report_kill(Handle handle, uint32_t node):
    """Record that the parent is about to kill a node's process."""
    handle_ready(handle)
    dsm_report_kill(handle.space, 1 + node, DSM_FINDING_PARENT)


def report_restart(Handle handle, uint32_t node):
    """Record that this node's process is exiting to be replaced, and has not failed."""
    handle_ready(handle)
    dsm_report_kill(handle.space, 1 + node, DSM_FINDING_RESTART)


def signal_node(Handle handle, node, str what, bint injected=False):
    """Send "kill", "stop", "continue" or "interrupt" to a node's process, and return its pid.

    `injected` marks the signal as a simulated fault, unlike a kill announced by `report_kill`.
    Raises NodeLostError if the process has exited.
    """
    handle_ready(handle)
    cdef dsm_participant_info info
    cdef dsm_os_signal number = {"kill": DSM_OS_SIGNAL_KILL, "stop": DSM_OS_SIGNAL_STOP,
                                 "continue": DSM_OS_SIGNAL_CONTINUE,
                                 "interrupt": DSM_OS_SIGNAL_INTERRUPT}[what]
    cdef uint32_t ids = handle.space.layout.clients_first - 1
    if as_integer(node) not in range(ids):
        raise UsageError(f"node must be an int from 0 to {ids - 1}, not {node!r}")
    node = as_integer(node)
    if (not dsm_participant_read(handle.space, 1 + node, &info)
            or info.kind != DSM_PARTICIPANT_NODE):
        raise NodeLostError(f"cannot {what} node {node}: it has no live process")
    cdef int descriptor = dsm_os_process_watch(&info.process)
    if injected and number == DSM_OS_SIGNAL_KILL:
        dsm_report_kill(handle.space, 1 + node, DSM_FINDING_INJECTED)
    cdef bint sent = dsm_os_process_signal(&info.process, descriptor, number)
    dsm_os_close(descriptor)
    if not sent:
        raise NodeLostError(f"cannot signal node {node}: pid {info.process.pid} has already exited")
    return info.process.pid


cdef const char **list_of(entries) except NULL:
    cdef const char **found = <const char **>calloc(len(entries) + 1, sizeof(char *))
    cdef Py_ssize_t i
    if found == NULL:
        raise MemoryError
    for i in range(len(entries)):
        found[i] = entries[i]
    return found


LOCK_DESCRIPTOR = DSM_OS_LOCK_DESCRIPTOR


cdef extern from *:
    """
    #define dsm__guarded(space, lock) dsm_os_file_locked(&(space)->control, lock)
    """
    bint dsm__guarded(const dsm_space *space, uint32_t lock) noexcept


def has_guard(Handle handle, uint32_t lock):
    """Return whether a guard holds this file lock."""
    cdef Call call = Call(handle)
    return dsm__guarded(call.raw.space, lock)


def start_guard(Handle handle, uint32_t lock, command, environment):
    """Start a guard (nodes/guard.py) as a detached process, if the lock is free."""
    cdef Call call = Call(handle)
    cdef const char **words = list_of(command)
    cdef const char **settings = NULL
    try:
        settings = list_of(environment)
        with nogil:
            dsm__start_guard(call.raw.space, lock, words, settings)
    finally:
        free(words)
        free(settings)


def set_spawner(Handle handle, command, environment):
    """Store the command and environment for starting nodes. See csrc/node/spawner.h."""
    handle_ready(handle)
    cdef const char **words = list_of(command)
    cdef const char **settings = NULL
    cdef dsm_status status
    try:
        settings = list_of(environment)
        status = dsm_spawner_set(handle.cluster, words, settings)
    finally:
        free(words)
        free(settings)
    if status != DSM_OK:
        raise MemoryError


cdef extern from "node/restart.h" nogil:
    ctypedef struct dsm_restart:
        uint32_t failed_starts
        cbool gives_up
        uint64_t pause_ns
    dsm_restart dsm_restart_decide(uint32_t failed_starts, cbool was_ready) noexcept


def decide_restart(uint32_t failed_starts, bint was_ready):
    """After an exit, return the failed starts, whether to give up, and the pause in seconds."""
    cdef dsm_restart restart = dsm_restart_decide(failed_starts, was_ready)
    return restart.failed_starts, restart.gives_up, restart.pause_ns / 1e9


def nodes_due(Handle handle):
    """Return whether neither an owner nor a node is alive to start the missing nodes."""
    handle_ready(handle)
    return bool(dsm_spawner_due(handle.space))


def begin_nodes(Handle handle):
    """Start the first node if nodes are due. Return False if another process is doing so.

    Raises:
        SystemCallError: If the process cannot be started.
        NodeLostError: If the cluster does not replace its nodes.
    """
    cdef Call call = Call(handle, DSM_LOCK_SLICE_MS)
    cdef dsm_status status
    with nogil:
        status = dsm_spawner_begin(&call.raw, call.entered)
    if status == DSM_NOT_FOUND:
        raise NodeLostError(
            f"cannot start a node of cluster {handle.name!r}: all nodes have died, and "
            "recovery='none' does not replace them; recreate the cluster"
        )
    if status != DSM_OK and status != DSM_EXISTS:
        error = fault_error(DSM_OS, &call.raw.fault, handle.name, 0)
        raise SystemCallError(
            error.errno,
            f"cluster {handle.name!r}: no node process could be started: {error.strerror}",
        )
    return status == DSM_OK


# ---- segments in /dev/shm, by name ---------------------------------------------------------------
# The rules are in csrc/node/lifetime.h. _base/lifetime/stale_segments.py maps segments to clusters.

cdef extern from "mem/layout.h":
    const unsigned DSM_LAYOUT_VERSION

LAYOUT_VERSION = DSM_LAYOUT_VERSION


def clear(str name, bint used=False, bint expired=False):
    """Stop and remove the named cluster if no process uses it. Return whether it was removed.

    With `used`, remove it even if it is in use. With `expired`, remove it only after its linger
    time.
    """
    cdef dsm_fault fault = no_fault()
    cdef dsm_status status
    cdef dsm_clearing which = DSM_CLEAR_UNUSED
    if used or expired:
        which = DSM_CLEAR_ANY if used else DSM_CLEAR_EXPIRED
    encoded = name.encode()
    cdef const char *text = encoded
    with nogil:
        status = dsm_cluster_clear(text, which)
    if status == DSM_OS:
        raise fault_error(status, &fault, name, 0)
    return status == DSM_OK


def segment_alone(str segment):
    """Return whether no process holds a segment's presence lock, or None if the segment is gone.

    Raises SystemCallError if that cannot be determined.
    """
    cdef cbool alone = False
    encoded = os.fsencode(segment)
    cdef dsm_fault fault = no_fault()
    cdef dsm_status status = dsm_os_segment_alone(encoded, &alone)
    if status == DSM_OS:
        raise fault_error(status, &fault, segment, 0)
    return bool(alone) if status == DSM_OK else None


def segment_sweep(str segment):
    """Remove a segment that no process holds. Return whether it was removed."""
    cdef cbool removed = False
    encoded = os.fsencode(segment)
    dsm_os_segment_sweep(encoded, &removed)
    return bool(removed)


def user_number():
    return dsm_os_user()


include "sigterm.pxi"
