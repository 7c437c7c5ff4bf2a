# Reading one replica of a replicated region: the home of a process or session.
#
# A read is a strong read of the hidden region that holds the replica. It first checks two things:
# whether the replica is closed for a repair, and whether this handle has seen or been handed writes
# that the replica may lack. Only then does it wait. Reads of consensus regions are linearizable
# unless the call asks for less, so they also wait for all earlier decisions. A call on many keys
# repeats the checks before each key, because a repair may start during the call.
cimport cython
from cpython.exc cimport PyErr_CheckSignals
from dsm_native._native.core cimport (
    DSM_CORRUPT, DSM_LOCK_SLICE_MS, DSM_LOCK_TIMEOUT, DSM_OK, dsm_space_slots, DSM_RETRY,
    dsm_call, dsm_call_make, dsm_cluster, dsm_cluster_enter, dsm_cluster_exit, dsm_os_monotonic_ns,
    dsm_os_pause, dsm_os_process, dsm_os_process_state, dsm_space, dsm_status, uint16_t, uint32_t,
    uint64_t,
)
from dsm_native._native.faults cimport fault_error, raise_for
from dsm_native._native.replication.group cimport (
    DSM_LEVEL_SEQUENTIAL, DSM_MEMBER_HALTED, DSM_OP_TRANSACTION, DSM_GROUP_SIZE_MAX,
    dsm_driver_node, dsm_ends, dsm_group, dsm_group_home, dsm_group_lag, dsm_group_node,
    dsm_group_open, dsm_lag, dsm_link_get, dsm_links_clean, dsm_op, dsm_oplog_read, dsm_oplog_tail,
    dsm_reach, dsm_read_round, dsm_requests_ordered, dsm_replica_applied, dsm_replica_started,
    dsm_replica_position, dsm_stamp_log,
)
from dsm_native._native.cluster.handle cimport handle_ready
from dsm_native._native.regions.reader cimport RegionReader, level_of
from dsm_native._native.waiting cimport TimedCall
from libc.string cimport memcmp, memcpy
from libcpp cimport bool as cbool

from contextvars import ContextVar

from dsm_native._native.regions import pending_writes
from dsm_native._native.regions.reader import LEVELS
from dsm_native._native.replication import locked_updates
from dsm_native._native.replication.vector_clock import from_stamps
from dsm_native.exceptions import ReplicaBehindError, UnreachableError, UsageError

include "../durations.pxi"


cdef extern from "replica/apply.h" nogil:
    void dsm_replica_clock(const dsm_group *group, unsigned replica, uint64_t *clock) noexcept
    cbool dsm_replica_covers(const dsm_group *group, unsigned replica,
                             const uint64_t *stamps) noexcept
    void dsm_vector_clock_merge(uint64_t *out, const uint64_t *clock, const uint64_t *other,
                                size_t count) noexcept

cdef extern from "replica/follow.h" nogil:
    enum: DSM_LEVEL_EVENTUAL

cdef extern from "replica/request.h" nogil:
    dsm_status dsm_requests_withdraw_abandoned(dsm_call *call, const dsm_group *group) noexcept

cdef extern from "mem/space.h" nogil:
    cbool dsm_space_living(const dsm_space *space, uint32_t index, dsm_os_process *out) noexcept


cdef enum:
    PAUSE_US = 200
    REPAIR_S = 2  # how long a read waits for a segment that is being replaced
    SHOWN_MAX = 16

# When writes are merged, an older write that arrives late changes the value but not the version. So
# that `wait` notices this, each thread or task records the values that it read last.
shown = ContextVar("shown", default={})
cdef dict pending = pending_writes.pending
cdef dict held_locks = locked_updates.held


cpdef note_shown(RegionReader copy, key, version, parts):
    """Record a read. `parts` distinguishes the value from others with the same version."""
    cdef dict known = shown.get()
    name = (copy.index, key)
    if known.get(name) != (version, parts):
        known = known.copy()  # an asyncio task inherits its creator's dict
        if known.pop(name, None) is None and len(known) == SHOWN_MAX:
            del known[next(iter(known))]
        known[name] = (version, parts)
        shown.set(known)


cdef int load_clock(uint64_t *clock, stamps) except -1:
    cdef unsigned log
    for log in range(DSM_GROUP_SIZE_MAX):
        clock[log] = stamps[log] if log < len(stamps) else 0
    return 0


cdef inline int ready_to_read(ReplicaReader self, object consistency, object key) except -1:
    # A level stronger than the region's needs all records. None means the region's level.
    # `key` is Ellipsis for a read of several keys.
    if pending and self.group.protocol:
        pending_writes.complete_pending((self.handle, self._number))
    home_ready(self)
    if consistency is None:
        if self.group.protocol:
            self.catch_up()
    elif level_of(consistency) < self.group.level:
        self.catch_up()
    if held_locks and self.group.level == DSM_LEVEL_EVENTUAL:
        locked_updates.note_read(self, key)
    return 0


cdef class ReplicaReader(RegionReader):
    """Reads of a replicated region at one replica. See `ReplicatedRegion`."""

    @property
    def _replica(self):
        return self.replica

    def _join_group(self, uint32_t region, unsigned replica):
        """Bind this handle to a region's replica group, with `replica` as its home."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_group_open(&timed_call.raw, <uint16_t>region, &self.group)
            if timed_call.done(status, self.name):
                break
        self.select_replica(replica)

    def _share_group(self, ReplicaReader other, unsigned replica):
        """Bind this handle to the group of another handle, with `replica` as its home."""
        self.group = other.group
        self.select_replica(replica)

    cdef int select_replica(self, unsigned replica) except -1:
        if replica >= self.group.replica_count:
            raise UsageError(
                f"cannot use replica {replica} of region {self.name!r}: it has "
                f"{self.group.replica_count} replicas")
        self.replica = replica
        self.index = self.group.replicas[replica].copy
        self.stamp_bytes = 8
        return 0

    @property
    def consistency(self):
        """The default level: "sequential", "causal", "eventual", or "strong" with a protocol."""
        return LEVELS[0 if self.group.protocol else self.group.level]

    @property
    def _is_ordered(self):
        """Whether all changes have a total order."""
        return self.group.level == DSM_LEVEL_SEQUENTIAL

    @property
    def _number(self):
        """The index of the region itself, not that of a replica."""
        return self.group.region

    def _member_nodes(self):
        """Return the node of each replica."""
        handle_ready(self.handle)
        return [dsm_group_node(self.handle.space, &self.group, replica)
                for replica in range(self.group.replica_count)]

    def _home_of(self, unsigned node):
        """Return the index of the replica that a node's processes use."""
        handle_ready(self.handle)
        return dsm_group_home(self.handle.space, &self.group, node)

    def _lags(self):
        """Return (pending records, age of the oldest, needs resynchronizing) for each replica."""
        cdef dsm_lag lag
        cdef dsm_call call
        handle_ready(self.handle)
        found = []
        for replica in range(self.group.replica_count):
            call = dsm_call_make(self.handle.space, 0)
            dsm_group_lag(&call, &self.group, replica, &lag)
            found.append((lag.records, lag.age_ns * 1e-9, lag.lost))
        return found

    def _member_views(self):
        """Return the state of each member of a consensus region.

        Each item is (term, index of that term's leader or None, whether the member's node runs it,
        requests that await a decision).
        """
        cdef uint64_t view, ordered, tail = 0
        cdef unsigned replica
        cdef dsm_call call
        handle_ready(self.handle)
        found = []
        for replica in range(self.group.replica_count):
            view = DSM_MEMBER_HALTED
            if self.group.replicas[replica].state.joined == self.group.replicas[0].state.epoch:
                view = self.group.replicas[replica].state.member.view
            driver = self.group.replicas[replica].state.member.driver
            driven = view != DSM_MEMBER_HALTED and dsm_driver_node(driver) == dsm_group_node(
                self.handle.space, &self.group, replica)
            if view == DSM_MEMBER_HALTED:
                view = 0
            call = dsm_call_make(self.handle.space, 0)
            ordered = dsm_requests_ordered(self.handle.space, &self.group, replica)
            dsm_oplog_tail(&call, &self.group.logs[1 + replica], &tail)
            found.append((view >> 8, (view & 255) - 1 if view & 255 else None, driven,
                          tail - min(ordered, tail)))
        return found

    def _log_progress(self):
        """Return the number of records in an ordered region's log, and how many the home has."""
        cdef uint64_t tail = 0, position = 0
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        dsm_oplog_tail(&call, &self.group.logs[0], &tail)
        dsm_replica_position(&call, &self.group, self.replica, 0, &position)
        return tail, min(tail, position)

    def _awaited_transaction(self):
        """Return the number of the transaction that the home replica waits at, or None."""
        cdef dsm_op record
        cdef uint64_t position = 0
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        if (dsm_replica_position(&call, &self.group, self.replica, 0, &position) == DSM_OK
                and dsm_oplog_read(&self.group, 0, position, &record) == DSM_OK
                and record.operation == DSM_OP_TRANSACTION):
            return record.argument
        return None

    def _request_leader(self, unsigned replica):
        """Ask the leader to transfer leadership to this member, if the protocol has leaders."""
        handle_ready(self.handle)
        self.group.replicas[0].state.led_by = 1 + replica

    def _start_epoch(self):
        """Ask the members to restart in a new epoch. Concurrent requests may count as one."""
        handle_ready(self.handle)
        self.group.replicas[0].state.epoch += 1

    def _renew_trace(self, uint64_t nanoseconds):
        """Enable the tracing of the members' messages for this long."""
        handle_ready(self.handle)
        self.group.replicas[0].state.traced = dsm_os_monotonic_ns() + nanoseconds

    def _await_required(self, timeout=None):
        """Wait until the home replica is synchronized and has all required timestamps."""
        cdef uint64_t wanted[5]
        handle_ready(self.handle)
        memcpy(wanted, self.required_clock, sizeof(wanted))
        self.reach(self.replica, wanted, timeout, self.name, "Nothing was changed")
        # Otherwise another thread has required more meanwhile.
        with cython.critical_section(self):
            if memcmp(wanted, self.required_clock, sizeof(wanted)) == 0:
                self.must_catch_up = False

    cdef int await_next_read(self) except -1:
        # An earlier key of the call may have shown a part of a repair or of a transaction.
        cdef uint64_t started
        home_ready(self)
        if self.group.level != DSM_LEVEL_SEQUENTIAL:
            return 0
        started = dsm_replica_started(&self.group.replicas[self.replica], 0)
        if (started > dsm_replica_applied(&self.group.replicas[self.replica], 0)
                and self._awaited_transaction() is not None):
            self.reach(self.replica, &started, None, self.name, "Nothing was read")
        return 0

    def _withdraw_abandoned(self):
        """Ensure that no request of a dead process enters the ordered log after this call."""
        cdef TimedCall timed_call = TimedCall(self.handle)
        cdef dsm_status status
        while True:
            with nogil:
                status = dsm_requests_withdraw_abandoned(&timed_call.raw, &self.group)
            if timed_call.done(status, self.name):
                return

    def _await_everywhere(self, stamps, subject, str what, timeout=None):
        """Wait until every replica has reached the timestamps."""
        cdef uint64_t wanted[5]
        handle_ready(self.handle)
        for log in range(self.group.log_count):
            wanted[log] = stamps[log]
        for replica in range(self.group.replica_count):
            self.reach(replica, wanted, timeout, subject, what)

    cdef int reach(self, unsigned replica, const uint64_t *stamps, object timeout, object subject,
                   str what) except -1:
        # Blocks until the replica has applied each log up to its timestamp.
        cdef uint64_t due_ns = 0, start = dsm_os_monotonic_ns()
        cdef double waited, limit = (
            self.handle.lock_timeout if timeout is None else timeout_seconds(timeout))
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        cdef dsm_cluster *cluster
        cdef dsm_status status = dsm_reach(&call, &self.group, replica, stamps, &due_ns)
        while status != DSM_OK:
            waited = (dsm_os_monotonic_ns() - start) * 1e-9
            if status != DSM_RETRY and status != DSM_LOCK_TIMEOUT and (
                    status != DSM_CORRUPT or waited > REPAIR_S):
                raise fault_error(status, &call.fault, subject, limit)
            if waited >= limit:
                raise self._behind_error(subject, replica, limit, what, call.fault.process.pid)
            PyErr_CheckSignals()
            handle_ready(self.handle)
            cluster = self.handle.cluster
            call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
            dsm_cluster_enter(cluster)
            with nogil:
                dsm_os_pause(PAUSE_US)
                status = dsm_reach(&call, &self.group, replica, stamps, &due_ns)
                dsm_cluster_exit(cluster)
        return handle_ready(self.handle)

    def _behind_error(self, subject, unsigned replica, limit, what, holder=0):
        """Return the error for a lagging replica. `holder` is the pid that has locked it."""
        node = self._member_nodes()[replica]
        records, seconds, lost = self._lags()[replica]
        state = ("it awaits a repair from a replica that is cut off or still sending" if lost else
                 f"{records:,} records are missing, the oldest for {seconds:.3g} s")
        if holder:
            state = f"pid {holder} holds a lock that it needs"
        return ReplicaBehindError(
            f"cannot access {subject!r}: the replica of region {self.name!r} at node {node} "
            f"did not catch up within {limit:.3g} s: {state}. {what}; see cluster.links and "
            f"region.lag(){self._describe_stopped()}",
            replica=replica, node=node, records=records)

    def _describe_stopped(self):
        """Return a sentence for each stopped process of the cluster, to end an error message.

        The lock that a call waits for does not always identify the cause. Its holder may be waiting
        for a stopped process too, and a stopped member or coordinator holds no lock.
        """
        cdef dsm_os_process process
        cdef uint32_t index
        handle_ready(self.handle)
        pids = set()
        for index in range(dsm_space_slots(self.handle.space)):
            if (dsm_space_living(self.handle.space, index, &process)
                    and chr(dsm_os_process_state(&process)) in "Tt"):
                pids.add(process.pid)
        return "".join([f". The process with pid {pid} is stopped; continue it with "
                        f"`kill -CONT {pid}`" for pid in sorted(pids)])

    def catch_up(self, timeout=None):
        """Wait until the home replica has all earlier writes, so that the next read is strong.

        Args:
            timeout: Seconds to wait. Defaults to `lock_timeout`.

        Raises:
            ReplicaBehindError: If the timeout expires.
        """
        cdef uint64_t stamps[5]
        cdef cbool behind = False
        if timeout is not None:
            timeout = timeout_seconds(timeout)
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        if self.group.protocol and not dsm_links_clean(self.handle.space):
            stamps[0] = self.ask(self.handle.lock_timeout if timeout is None else timeout)
            self.reach(self.replica, stamps, timeout, self.name, "Nothing was read")
            return
        raise_for(dsm_ends(&call, &self.group, self.replica, stamps, &behind), &call, self.name)
        if behind:
            self.reach(self.replica, stamps, timeout, self.name, "Nothing was read or changed")
        if held_locks and self.group.level == DSM_LEVEL_EVENTUAL:
            locked_updates.note_catch_up(self)

    cdef uint64_t ask(self, double limit) except? 0:
        # Finds the timestamp that a linearizable read must see, as confirmed by a majority. Without
        # emulated links this is the end of the ordered log, and no member is asked.
        cdef uint64_t ticket = 0, stamp = 0, start = dsm_os_monotonic_ns()
        cdef dsm_cluster *cluster
        cdef dsm_call call
        cdef dsm_status status = DSM_RETRY
        while status != DSM_OK:
            if (dsm_os_monotonic_ns() - start) * 1e-9 >= limit:
                raise UnreachableError(
                    f"cannot read region {self.name!r}: no majority of its members answered node "
                    f"{self._member_nodes()[self.replica]} within {limit:.3g} s; use "
                    "consistency=\"sequential\" to read that node's replica"
                    + self._describe_stopped()
                )
            PyErr_CheckSignals()
            handle_ready(self.handle)
            cluster = self.handle.cluster
            call = dsm_call_make(self.handle.space, DSM_LOCK_SLICE_MS)
            dsm_cluster_enter(cluster)
            with nogil:
                status = dsm_read_round(&call, &self.group, self.replica, &ticket, &stamp)
                dsm_cluster_exit(cluster)
        handle_ready(self.handle)
        return stamp

    @property
    def vector_clock(self):
        """The `VectorClock` of the writes that this handle's replica has applied.

        A node of the clock is an origin replica, as an index into `members`. Its counter is the
        timestamp of the latest write applied from there. A sequential or consensus region has one
        log, and so one origin, 0.
        """
        cdef uint64_t clock[5]
        home_ready(self)
        dsm_replica_clock(&self.group, self.replica, clock)
        return from_stamps([clock[log] for log in range(self.group.log_count)])

    def _observed(self):
        """Return one timestamp per log that covers all that this handle may have seen."""
        cdef uint64_t clock[5]
        cdef unsigned log
        handle_ready(self.handle)
        for log in range(self.group.log_count):
            clock[log] = dsm_replica_started(&self.group.replicas[self.replica], log)
        dsm_vector_clock_merge(clock, clock, self.required_clock, self.group.log_count)
        return tuple([clock[log] for log in range(self.group.log_count)])

    def _log_ends(self):
        """Return the timestamps that the home lacks of each log, except behind a cut link."""
        cdef uint64_t stamps[5]
        cdef cbool behind = False
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        raise_for(dsm_ends(&call, &self.group, self.replica, stamps, &behind), &call, self.name)
        nodes = self._member_nodes()
        found = []
        for log in range(self.group.log_count):
            origin = nodes[0 if self.group.level == DSM_LEVEL_SEQUENTIAL else log]
            cut = dsm_link_get(self.handle.space, origin, nodes[self.replica]).cut
            found.append(0 if cut else stamps[log])
        return tuple(found)

    def _has_applied(self, uint64_t stamp):
        """Return whether the home replica has applied the write with this timestamp."""
        cdef unsigned log = dsm_stamp_log(stamp)
        handle_ready(self.handle)
        return (log < self.group.log_count
                and dsm_replica_applied(&self.group.replicas[self.replica], log) >= stamp)

    def _all_have(self, stamps):
        """Return True if every replica has applied the writes up to these timestamps."""
        cdef uint64_t clock[5]
        handle_ready(self.handle)
        load_clock(clock, stamps)
        return all([dsm_replica_covers(&self.group, replica, clock)
                    for replica in range(self.group.replica_count)])

    def _require(self, stamps):
        """Make the next call wait until the home has applied the writes up to these timestamps."""
        cdef uint64_t clock[5]
        load_clock(clock, stamps)
        with cython.critical_section(self):
            dsm_vector_clock_merge(self.required_clock, self.required_clock, clock,
                                   DSM_GROUP_SIZE_MAX)
            self.must_catch_up = True

    def _try_prepare_read(self, key, consistency):
        """Return True if the home replica can serve a read at that level now. This never waits."""
        cdef uint64_t stamps[5]
        cdef uint64_t due_ns = 0
        cdef cbool behind = False
        cdef bint is_strong = (self.group.protocol != 0 if consistency is None
                               else level_of(consistency) < self.group.level)
        handle_ready(self.handle)
        cdef dsm_call call = dsm_call_make(self.handle.space, 0)
        if is_strong and (
                self.group.protocol and not dsm_links_clean(self.handle.space)
                or dsm_ends(&call, &self.group, self.replica, stamps, &behind) != DSM_OK
                or behind and dsm_reach(&call, &self.group, self.replica, stamps,
                                        &due_ns) != DSM_OK):
            return False
        memcpy(stamps, self.required_clock, sizeof(stamps))
        if dsm_reach(&call, &self.group, self.replica, stamps, &due_ns) != DSM_OK:
            return False
        if held_locks and self.group.level == DSM_LEVEL_EVENTUAL:
            if is_strong:
                locked_updates.note_catch_up(self)
            locked_updates.note_read(self, key)
        return True

    def get(self, key, default=None, *, consistency=None):
        """Return a private copy of a key's value from the home replica.

        Args:
            key: The key to read.
            default: The result if the key is absent.
            consistency: A level stronger than the region's first applies all earlier writes.
                Otherwise, the read does not wait for writers or links.

        Returns:
            The value, or `default`.

        Raises:
            ReplicaBehindError: If the replica does not catch up within `lock_timeout`.
        """
        ready_to_read(self, consistency, key)
        return self.look_up(key, default)

    def get_versioned(self, key, *, consistency=None):
        """Return a key's value and version from the home replica. See `Region.get_versioned`.

        The version is the write's timestamp, which is equal on all replicas.
        """
        ready_to_read(self, consistency, key)
        found = RegionReader.get_versioned(self, key)
        if self.group.level != DSM_LEVEL_SEQUENTIAL and type(found[0]) is int:
            note_shown(self, key, found[1], found[0])
        return found

    def __getitem__(self, key):
        ready_to_read(self, None, key)
        return self.item(key)

    def __contains__(self, key):
        ready_to_read(self, None, key)
        return RegionReader.__contains__(self, key)

    def __len__(self):
        ready_to_read(self, None, Ellipsis)
        return RegionReader.__len__(self)

    def get_many(self, keys, default=None, *, consistency=None):
        """Read several keys from the home replica. See `Region.get_many`."""
        ready_to_read(self, consistency, Ellipsis)
        return RegionReader.get_many(self, keys, default)

    def view(self, key, *, consistency=None):
        """Return a read-only view of a value in the home replica. See `Region.view`."""
        ready_to_read(self, consistency, key)
        return RegionReader.view(self, key)

    def _prepare_listing(self):
        ready_to_read(self, None, Ellipsis)
