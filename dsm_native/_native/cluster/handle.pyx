# A process's handle on a cluster: create, attach, close, fork and status queries.
#
# The handle holds one reference to the C cluster. Views hold others, so mappings outlive close().
# Methods release the GIL only while they wait. Any number of threads may share a handle.
cimport cython
from cpython.pythread cimport PyThread_get_thread_ident
from dsm_native._native.core cimport (
    DSM_ARENA_PAGE_BYTES, DSM_CORRUPT, DSM_LINGER_FOREVER, DSM_NODES_MAX, DSM_OK,
    dsm_space_slots, DSM_PARTICIPANT_DEAD, DSM_PARTICIPANT_FORKING, DSM_PARTICIPANT_NODE,
    DSM_PARTICIPANT_OWNER, DSM_REGIONS_MAX, DSM_RETRY, DSM_VISITOR, dsm_arena_usage,
    dsm_arena_usage_read, dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_attach,
    dsm_cluster_create, dsm_cluster_detach, dsm_cluster_enter, dsm_cluster_exit,
    dsm_cluster_fork_end, dsm_cluster_fork_join, dsm_cluster_fork_prepare, dsm_cluster_forked,
    dsm_cluster_ready, dsm_cluster_reveal, dsm_cluster_running, dsm_cluster_stop,
    dsm_cluster_stopping, dsm_cluster_unlink_own, dsm_fault, dsm_node_objects, dsm_nodes_catch_up,
    dsm_nodes_epoch, dsm_options, dsm_os_monotonic_ns, dsm_os_process_alive, dsm_os_process_state,
    dsm_participant_info, dsm_participant_read, dsm_region_name, dsm_region_open,
    dsm_region_settings, dsm_service_start, dsm_space, dsm_space_present, dsm_status,
    dsm_cluster_owns_pins, dsm_os_pause, uint32_t, uint64_t,
)
from dsm_native._native.faults cimport fault_error, no_fault
from dsm_native._native.cluster.members cimport dsm_lifetime_hand_over
from dsm_native._native.free_threading cimport (
    HAS_GIL, first_lock_waiter, increment, resume_threads, stop_threads,
)
from dsm_native._native.values.view cimport detach_views, release_recent_views
from libc.stdlib cimport atexit
from libc.string cimport memset
import os
import threading

from dsm_native._native import steady_time as time
from dsm_native._native.cluster.fork_holds import ForkHolds
from dsm_native._native.upstream import call_before_forked_exit
from dsm_native._native.weak_set import WeakSet
from dsm_native.exceptions import ClosedError, CorruptError, LockTimeoutError, UsageError

include "inherited_locks.pxi"
include "inherited_views.pxi"

cdef extern from "mem/user.h" nogil:
    unsigned dsm_user_claim(const dsm_space *space) noexcept
    unsigned dsm_user_find(const char *cluster) noexcept

# The clusters that this process is a client of, for an exit that does not close them. The C library
# may call `announce_exit` without the GIL, so no cluster is freed once that has started.
cdef extern from * nogil:
    """
    #include "node/report.h"
    #include "node/service.h"
    #define DSM__JOINED_MAX 256
    #define DSM__STOP_MS 30000u
    #define DSM__RESTART_MS 5000u /* `KILL_S` of _native/lifetime/limits.py */
    static _Atomic(dsm_cluster *) dsm__joined[DSM__JOINED_MAX];
    static atomic_bool dsm__exiting;

    static void dsm__replace_joined(dsm_cluster *before, dsm_cluster *after) {
      for (int i = 0; i < DSM__JOINED_MAX; i++) {
        dsm_cluster *expected = before;
        if (atomic_compare_exchange_strong(&dsm__joined[i], &expected, after)) return;
      }
    }

    static void dsm__announce_exit(void) {
      atomic_store(&dsm__exiting, true);
      for (int i = 0; i < DSM__JOINED_MAX; i++) {
        dsm_cluster *cluster = atomic_load(&dsm__joined[i]);
        if (cluster && !dsm_cluster_forked(cluster)) dsm_report_closed(&cluster->space);
      }
    }

    /* An exiting node keeps its slot while it runs exit handlers and completes files.
     * It postdates its last heartbeat, or the failure detector would kill it meanwhile. */
    static void dsm__send_last_heartbeat(dsm_cluster *cluster) {
      dsm_space *space = &cluster->space;
      dsm_participant_shm *slot = dsm_space_participant(space, space->participant);
      uint64_t limit_ms = dsm_cluster_stopping(cluster) ? DSM__STOP_MS : DSM__RESTART_MS;
      uint64_t timeout_ms = space->config.detection.timeout_ms;
      uint64_t ahead_ns = limit_ms > timeout_ms ? (limit_ms - timeout_ms) * 1000000u : 0;
      dsm_service_stop(cluster);
      dsm_store_relaxed_u64(&slot->heartbeat_ns, dsm_os_monotonic_ns() + ahead_ns);
    }

    static void dsm__leave(dsm_cluster *cluster) {
      dsm__replace_joined(cluster, NULL);
      if (atomic_load(&dsm__exiting)) return;
      bool is_node = cluster->service && cluster->space.participant && !dsm_cluster_forked(cluster);
      if (is_node) dsm__send_last_heartbeat(cluster);
      dsm_cluster_leave(cluster);
    }
    """
    void replace_joined "dsm__replace_joined"(dsm_cluster *before, dsm_cluster *after) noexcept
    void announce_exit "dsm__announce_exit"() noexcept
    void send_last_heartbeat "dsm__send_last_heartbeat"(dsm_cluster *cluster) noexcept
    void leave_cluster "dsm__leave"(dsm_cluster *cluster) noexcept

handles = WeakSet()  # those of this process that are open
cdef object exiting_thread = None  # the one that closes the handles at exit
cdef uint64_t joins = 0
cdef object reopen_named = None
cdef object close_named = None
cdef double TIMEOUT_S = 30
cdef double POLL_S = 0.001

VISITOR = DSM_VISITOR
FOREVER_MS = DSM_LINGER_FOREVER
cdef str FORK_HOLDS = ForkHolds.KEY
ON_REJOIN = "on rejoin"  # in `Handle.kept`: a forked child calls it with the handle


def end_with_interpreter():
    """From now on, block daemon threads that use a closed handle instead of raising in them."""
    global exiting_thread
    exiting_thread = threading.current_thread()


def on_fork(reopen, close):
    """Register the functions that reopen a handle's named objects and close its dropped ones."""
    global reopen_named, close_named
    reopen_named, close_named = reopen, close


def _announce_exit():
    announce_exit()


cdef int announce_exits_of(Handle handle) except -1:
    # Arranges that `exit`, and `os._exit` in a fork, are not recorded as the death of this client.
    replace_joined(handle.cluster, NULL)
    replace_joined(NULL, handle.cluster)
    if increment(&joins) == 1:
        atexit(announce_exit)
        call_before_forked_exit(_announce_exit)
    return 0


cdef extern from "node/ending.h":
    """
    #define dsm__descriptor(space) ((space)->control.handle)
    """
    int dsm__descriptor(const dsm_space *space) noexcept
    bint dsm_ending_is_due(const dsm_cluster *cluster) noexcept
    bint dsm_ending_is_retained(const dsm_cluster *cluster) noexcept
    bint dsm_ending_retain(const dsm_cluster *cluster) noexcept


cdef str RETAINED = "retained"  # in `Handle.kept`
cdef str EXITING = "exiting"  # there too: the thread that has called `postpone_close`


def find_user(str name):
    """Return the user id in the file names of the cluster of that name.

    A process that has the cluster open and has dropped root first obtains its files (mem/user.h).
    """
    cdef Handle handle
    for handle in handles:
        if handle.name == name and handle.cluster != NULL:
            if dsm_cluster_running(handle.cluster):
                dsm_user_claim(handle.space)
    encoded = os.fsencode(name)
    return dsm_user_find(encoded)


cdef double wait_for_creator(str name, double started) except -1:
    # Another process is creating or stopping a cluster of that name. That takes milliseconds, but a
    # restore can take any time. Returns the time from which the timeout counts.
    if time.monotonic() - started > TIMEOUT_S:
        from dsm_native._native.cluster.file_holders import describe_holders, has_running_holder

        control = f"/dev/shm/dsm-{find_user(name)}-{name.replace('-', '+')}"
        if has_running_holder(control):
            return time.monotonic()
        raise LockTimeoutError(
            f"cannot open cluster {name!r}: it has been starting or stopping for {TIMEOUT_S:g} "
            "s; if the process that does this is stopped, continue or kill it"
            + describe_holders(control)
        )
    time.sleep(POLL_S)
    return started


cdef int hold_daemon() except -1:
    # Python freezes daemon threads at exit, but handles are closed slightly earlier. A daemon
    # thread that used one would print a traceback during an orderly exit. The package's own threads
    # exit by themselves and are joined. The exiting thread is a daemon if one forked this process.
    cdef object thread = threading.current_thread()
    if exiting_thread is None or thread is exiting_thread:
        return 0
    while thread.daemon and not getattr(thread, "ends_with_cluster", False):
        time.sleep(1)
    return 0


cdef void wait_past_waiters(uint64_t waiter) noexcept:
    # Returns when that thread and each later one has been seen outside a wait for an object's lock.
    while waiter:
        with nogil:
            dsm_os_pause(100)
        stop_threads()
        waiter = first_lock_waiter(waiter)
        resume_threads()


cdef int hold_for_child(Handle handle) except -1:
    handle.kept.setdefault(FORK_HOLDS, ForkHolds()).add(list(handle.named))
    return 0


cdef int release_fork_holds(Handle handle) except -1:
    holds = handle.kept.pop(FORK_HOLDS, None)
    if holds is not None:
        holds.close()
    return 0


cdef class Handle:
    """A process's attachment to one cluster. Use `dsm_native.Cluster` and `attach` instead."""

    def __cinit__(self):
        self.regions = {}
        self.lock_timeout, self.named, self.dropped, self.kept = 10.0, {}, [], {}

    def __dealloc__(self):
        if self.cluster == NULL:
            return
        # Stops the cluster of an owner that forgot to close it, or was interrupted first.
        if self.owner and not dsm_cluster_forked(self.cluster) and not self.detached:
            dsm_cluster_stop(self.cluster)
            dsm_cluster_unlink_own(self.cluster)
        release_recent_views()
        leave_cluster(self.cluster)

    @staticmethod
    def create(str name, uint32_t nodes, uint32_t replicas, uint32_t stripes,
               uint64_t segment_bytes, watching, uint64_t hash_seed=0, uint32_t scrub_kib_per_s=0,
               linger_ms=None, uint32_t virtual_nodes=0, uint32_t workers=0):
        """Create all segments, with the caller as the owner. This takes a few milliseconds.

        With `linger_ms`, the cluster has no owner, and stops that long after its last process has
        left. `watching` holds the numbers of `packed` in health/detection.py. With the seed of an
        earlier cluster, no process can attach until `reveal` is called. If `workers` exceeds the
        limit of nodes, the further ids belong to workers that store nothing.
        """
        cdef Handle self = Handle()
        cdef dsm_options options
        cdef dsm_fault fault = no_fault()
        cdef dsm_status status
        encoded = name.encode()
        options.name = encoded
        options.node_count = nodes
        options.worker_count = workers
        options.replicas = replicas
        options.stripe_count = stripes
        options.node_segment_bytes = segment_bytes
        options.hash_seed = hash_seed
        options.virtual_nodes = virtual_nodes
        options.scrub_kib_per_s = scrub_kib_per_s
        (options.detection.heartbeat_ms, options.detection.suspect_ms,
         options.detection.timeout_ms, options.detection.accrual,
         options.detection.phi_suspect_milli, options.detection.phi_dead_milli,
         options.detection.pause_ms, options.detection.recovery,
         options.detection.faults) = watching
        options.ownerless = linger_ms is not None
        options.linger_ms = linger_ms or 0
        started = time.monotonic()
        while True:
            with nogil:
                status = dsm_cluster_create(&options, &self.cluster, &fault)
            if status != DSM_RETRY:
                break
            started = wait_for_creator(name, started)
        if status != DSM_OK:
            self.cluster = NULL
            raise fault_error(status, &fault, name, 0)
        self.owner = linger_ms is None
        self.detached = not self.owner
        self.set_up(name)
        if not self.owner:
            announce_exits_of(self)
        return self

    @staticmethod
    def attach(str name, int node=-1):
        """Map the segments of a running cluster. Waits while the cluster is being created.

        A node's own process passes its id as `node`. A VISITOR does not keep the cluster alive.
        """
        cdef Handle self = Handle()
        cdef dsm_fault fault = no_fault()
        cdef dsm_status status
        encoded = name.encode()
        cdef const char *text = encoded
        find_user(name)
        started = time.monotonic()
        while True:
            with nogil:
                status = dsm_cluster_attach(text, node, &self.cluster, &fault)
            if status != DSM_RETRY:
                break
            started = wait_for_creator(name, started)
        if status != DSM_OK:
            self.cluster = NULL
            raise fault_error(status, &fault, name, 2.0)
        self.set_up(name)
        if node < 0:
            announce_exits_of(self)
        return self

    def set_up(self, str name):
        self.name = name
        self.space = &self.cluster.space
        protect_views_in_children(self.cluster)
        handles.add(self)

    cdef int refuse(self) except -1:
        # Raises unless the caller may continue. Returns 1 if it may only read (write_check.pxi).
        if self.cluster != NULL and dsm_cluster_stopping(self.cluster):
            if RETAINED in self.kept or self.kept.get(EXITING) == PyThread_get_thread_ident():
                return RETAINED not in self.kept
        if self.cluster == NULL or not dsm_cluster_running(self.cluster):
            hold_daemon()
        if self.cluster != NULL and (dsm_cluster_forked(self.cluster) or self.rejoining):
            self.rejoin()
        if self.cluster == NULL:
            raise ClosedError(f"cluster {self.name!r} is closed in this process")
        if dsm_cluster_stopping(self.cluster):
            raise ClosedError(f"cluster {self.name!r} has stopped")
        if not dsm_cluster_running(self.cluster):
            raise CorruptError(
                f"cannot use cluster {self.name!r}: its control segment is corrupt; close it in "
                "the process that created it, and create it again"
            )
        return 0

    @cython.critical_section
    def rejoin(self):
        """In a forked child, join under a new identity and reuse the inherited mappings."""
        cdef dsm_fault fault = no_fault()
        cdef dsm_status status = DSM_OK
        if self.cluster == NULL or not dsm_cluster_forked(self.cluster):
            return
        stop_threads()  # they read the fork flag, which the join replaces
        cdef bint joins_now = self.cluster != NULL and dsm_cluster_forked(self.cluster)
        if joins_now:
            status = dsm_cluster_fork_join(self.cluster, &fault)
            self.owner, self.rejoining = False, status == DSM_OK
        resume_threads()
        if not joins_now:
            return
        if status != DSM_OK:
            raise fault_error(status, &fault, self.name, 2.0)
        self.opening = 0  # the threads that were opening an object are the parent's
        try:
            if self.named:
                reopen_named(self)
        finally:
            self.rejoining = False
        self.dropped = []
        release_fork_holds(self)
        announce_exits_of(self)
        if ON_REJOIN in self.kept:
            self.kept[ON_REJOIN](self)

    @cython.critical_section
    def prepare_fork(self):
        if self.cluster == NULL:
            return
        if self.named and not dsm_cluster_forked(self.cluster):
            close_named(self)
            hold_for_child(self)
        dsm_cluster_fork_prepare(self.cluster)

    def inherit_pins(self):
        if self.cluster != NULL:
            dsm_cluster_fork_end(self.cluster)
            if dsm_cluster_owns_pins(self.cluster):
                self.rejoin()

    def forget_fork(self):
        if self.cluster != NULL:
            dsm_cluster_fork_end(self.cluster)
        if FORK_HOLDS in self.kept:
            self.kept[FORK_HOLDS].finish_fork()

    def postpone_close(self, bint postpones):
        """While this is on, ignore `close`, and let this thread read the data even after a stop."""
        self.kept[EXITING] = PyThread_get_thread_ident() if postpones else None

    def check_wait(self):
        """End a wait that `postpone_close` lets outlast the stop. No process may ever serve it."""
        if self.closed and RETAINED not in self.kept:
            if self.kept.get(EXITING) == PyThread_get_thread_ident():
                raise ClosedError(f"cluster {self.name!r} has stopped")

    def stop_heartbeats(self):
        """In an exiting node, leave it to the failure detector to limit the rest of the exit."""
        cdef dsm_cluster *cluster = self.cluster
        if cluster != NULL and not dsm_cluster_forked(cluster):
            with nogil:
                send_last_heartbeat(cluster)

    def close(self):
        """Leave the cluster. Existing views stay valid. Calling this again does nothing."""
        if self.cluster == NULL or (self.kept.get(EXITING) and not self.forked):
            return
        stop_threads()  # so that none is between `handle_ready` and its use of the mappings
        cdef dsm_cluster *cluster = self.cluster
        self.cluster = NULL
        cdef uint64_t waiter = first_lock_waiter(0)
        resume_threads()
        if cluster == NULL:
            return
        wait_past_waiters(waiter)
        handles.discard(self)
        release_recent_views()
        with nogil:
            leave_cluster(cluster)
        release_fork_holds(self)

    @property
    def closed(self):
        return self.cluster == NULL or dsm_cluster_stopping(self.cluster)

    @property
    def node_count(self):
        self.refuse()
        return self.space.node_count

    @property
    def worker_count(self):
        """The number of node ids, including those of workers that store nothing."""
        self.refuse()
        cdef uint32_t most = self.space.layout.worker_max
        return most if most > DSM_NODES_MAX else self.space.node_count

    @property
    def epoch(self):
        """The version of the node table, which grows by one with each change."""
        self.refuse()
        return dsm_nodes_epoch(self.space)

    @property
    def replicas(self):
        self.refuse()
        return self.space.replicas

    @property
    def stripes(self):
        self.refuse()
        return self.space.stripe_count

    @property
    def participant(self):
        """This process's slot in the participant table. A forked child gets its own."""
        self.refuse()
        return self.space.participant

    def incarnation(self):
        """The number of processes that have used this participant slot, including this one."""
        self.refuse()
        cdef dsm_participant_info info
        dsm_participant_read(self.space, self.space.participant, &info)
        return info.incarnation

    @property
    def forked(self):
        """Whether this handle was inherited through a fork and has not been used since."""
        return self.cluster != NULL and dsm_cluster_forked(self.cluster)

    def start_service(self, int node=-1):
        """Start the native service thread. Return a descriptor that signals when to stop."""
        cdef int stopping = -1
        cdef dsm_fault fault = no_fault()
        cdef dsm_status status = dsm_service_start(self.cluster, node, &stopping)
        if status != DSM_OK:
            raise fault_error(status, &fault, self.name, 0)
        return stopping

    def ready(self):
        dsm_cluster_ready(self.cluster)

    def reveal(self):
        """Allow other processes to attach."""
        self.refuse()
        dsm_cluster_reveal(self.cluster)

    @property
    def descriptor(self):
        """The descriptor of the control segment."""
        self.refuse()
        return dsm__descriptor(self.space)

    def begin_leaving(self):
        """Return whether the cluster ends with this handle. The caller must close it next."""
        self.refuse()
        return dsm_ending_is_due(self.cluster)

    def retain(self):
        """Keep the data readable through this handle after a stop. See csrc/node/ending.h."""
        self.refuse()
        if dsm_ending_retain(self.cluster):
            self.kept[RETAINED] = True

    def stop(self):
        if self.cluster != NULL:
            dsm_cluster_stop(self.cluster)

    def hand_over(self):
        """Hand the cluster over to its other processes, if any, when the owner exits unclosed."""
        self.detached |= self.cluster != NULL and dsm_lifetime_hand_over(self.cluster)
        return bool(self.detached)

    def detach(self):
        self.refuse()
        dsm_cluster_detach(self.cluster)
        self.detached = True

    def unlink(self):
        cdef dsm_cluster *cluster = self.cluster
        if cluster != NULL and not dsm_ending_is_retained(cluster):
            dsm_cluster_enter(cluster)
            with nogil:  # all workers wait for one lock, and threads that want the GIL poll for it
                dsm_cluster_unlink_own(cluster)
                dsm_cluster_exit(cluster)

    def open_region(self, str name, uint32_t replicas, bint allow_pickle, bint match):
        """Open or create a region, and return (index, replicas, allow_pickle)."""
        self.refuse()
        cdef dsm_call call = dsm_call_make(self.space, <uint32_t>(self.lock_timeout * 1000))
        cdef dsm_region_settings settings, actual
        cdef dsm_status status
        encoded = name.encode()
        cdef const char *text = encoded
        cdef uint32_t length = <uint32_t>len(encoded), region = 0
        memset(&settings, 0, sizeof(settings))
        settings.first = self.region_numbers().get(name, len(self.regions))
        settings.replicas = replicas
        settings.allow_pickle = allow_pickle
        cdef dsm_cluster *cluster = self.cluster
        dsm_cluster_enter(cluster)
        with nogil:
            status = dsm_region_open(&call, text, length, &settings, match, &region, &actual)
            dsm_cluster_exit(cluster)
        if status != DSM_OK:
            raise fault_error(status, &call.fault, name, self.lock_timeout)
        return region, actual.replicas, bool(actual.allow_pickle)

    def region_numbers(self):
        """Return the shared dict from region names to numbers, which any thread may extend."""
        self.refuse()
        cdef char text[64]
        cdef uint32_t length = 0, i
        for i in range(len(self.regions), DSM_REGIONS_MAX):
            if not dsm_region_name(self.space, i, text, &length):
                break
            self.regions[text[:length].decode()] = i
        return self.regions

    def region_names(self):
        """Return the names of all regions, in order of creation."""
        return list(self.region_numbers())

    def participants(self, bint clients=True):
        """Return one dict per attached process, with its index, kind, node, pid and state.

        Each process costs about 50 µs of system calls, so callers that poll should omit clients.
        """
        self.refuse()
        cdef dsm_participant_info info
        cdef uint32_t i
        cdef uint64_t now = dsm_os_monotonic_ns()
        kinds = {DSM_PARTICIPANT_OWNER: "owner", DSM_PARTICIPANT_NODE: "node",
                 DSM_PARTICIPANT_FORKING: "client", DSM_PARTICIPANT_DEAD: "dead"}
        found = []
        for i in range(dsm_space_slots(self.space) if clients else self.space.layout.clients_first):
            if not dsm_participant_read(self.space, i, &info):
                continue
            kind = kinds.get(info.kind, "client")
            if kind == "dead":
                kind = "owner" if i == 0 else "node"
            alive = info.kind != DSM_PARTICIPANT_DEAD and dsm_os_process_alive(&info.process)
            found.append({
                "index": i, "kind": kind, "pid": info.process.pid, "incarnation": info.incarnation,
                "node": info.node if kind == "node" else None, "alive": bool(alive),
                "process_state": chr(dsm_os_process_state(&info.process)), "pins": info.pins,
                "ready": bool(info.ready), "unserved": not info.ready and info.died_ns == 0,
                "awaits": [word - 1 for word in info.awaits if word],
                "beat_age_s": max(0, <double>now - <double>info.heartbeat_ns) / 1e9,
            })
        return found

    def usage(self, uint32_t node):
        """Return the approximate numbers of objects and bytes in a node's segment."""
        self.refuse()
        cdef dsm_call call = dsm_call_make(self.space, 0)
        cdef dsm_arena_usage pages
        dsm_nodes_catch_up(&call)
        if node >= DSM_NODES_MAX or not dsm_space_present(self.space, node):
            raise UsageError(f"cluster {self.name!r} has no node {node}")
        cdef dsm_status status = dsm_arena_usage_read(&call, node, &pages)
        if status == DSM_CORRUPT:  # until it is repaired or replaced
            memset(&pages, 0, sizeof(pages))
        elif status != DSM_OK:
            raise fault_error(status, &call.fault, self.name, 0)
        used = pages.total_pages - pages.free_pages - pages.unbacked_pages
        return {"objects": dsm_node_objects(self.space, node),
                "used_bytes": used * DSM_ARENA_PAGE_BYTES,
                "free_bytes": pages.free_pages * DSM_ARENA_PAGE_BYTES,
                "limbo_bytes": pages.limbo_pages * DSM_ARENA_PAGE_BYTES,
                "reserved_bytes": pages.total_pages * DSM_ARENA_PAGE_BYTES}


def close_all():
    """At exit, leave each cluster that this process keeps alive, so that the last one is known.

    A cluster that its owner did not close stops when its handle is freed.
    """
    for handle in list(handles):
        if handle.detached or not handle.owner:
            handle.close()


def _for_each(method):
    return lambda: [method(handle) for handle in list(handles)]


os.register_at_fork(before=_for_each(Handle.prepare_fork),
                    after_in_child=_for_each(Handle.inherit_pins),
                    after_in_parent=_for_each(Handle.forget_fork))
