# cython: language_level=3, binding=False, autotestdict=False
"""The binding of one Raft node (csrc/proto/raft.h). It is not thread-safe.

Durable state is a mapping from "vote" to (term, node), "snapshot" to a RaftSnapshot, each entry's
index to a RaftEntry, and "commit" to an index. A crash may preserve any prefix of the writes.
"""

from typing import NamedTuple

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM

include "raft_values.pxi"

cdef object NOTHING = RaftOutputs()
# The scenario files of users contain these texts, so they must not change.
cdef dict REFUSALS = {
    DSM_RETRY: "it does not lead, is handing over, or has a change or promise to wait for",
    DSM_USAGE: "an argument is outside its documented range",
    DSM_STORE_FULL: "the kernel or the segment has no room for the value",
    DSM_TOO_MANY: "a fixed table of the control segment is full",
}


@cython.final
cdef class Raft:
    """A Raft node. Each input returns RaftOutputs. Times are in µs on the node's own clock.

    `round_trip_us` adapts elections to slow links, as consensus regions do. It extends the timeout
    and staggers the nodes' campaigns, so that votes are not split.
    """

    cdef dsm_raft *raft
    cdef void *memory
    cdef dsm_raft_entry *incoming
    cdef uint32_t incoming_capacity
    cdef list known  # entries by index modulo the log's capacity: shared by all messages
    cdef uint64_t known_mask
    cdef uint64_t durable_first, durable_last
    cdef object app_state
    cdef readonly object started
    """The outputs of startup, which apply the entries that are known to be committed."""

    def __init__(self, node, voters, *, learners=(), seed=0, durable=None, now=0,
                 election_timeout_us=150_000, heartbeat_us=30_000, clock_drift_ppm=0,
                 log_capacity=1024, payload_capacity_bytes=1 << 16, entries_per_message_max=64,
                 payload_bytes_per_message_max=1 << 14, inflight_max=16, message_capacity=512,
                 read_capacity=64, session_capacity=64, bint pre_vote=True, bint check_quorum=True,
                 bint lease_reads=False, round_trip_us=0):
        cdef dsm_raft_config config
        if self.raft is not NULL:
            raise TypeError("cannot initialize a Raft node twice; create a new one")
        config.node = node_of(node)
        config.seed = number(seed, "seed", U64_MAX)
        config.election_timeout_us = number(election_timeout_us, "election_timeout_us", SPAN_MAX)
        config.heartbeat_us = number(heartbeat_us, "heartbeat_us", SPAN_MAX)
        cdef uint64_t round_trip = number(round_trip_us, "round_trip_us", SPAN_MAX)
        config.clock_drift_ppm = number(clock_drift_ppm, "clock_drift_ppm", 1_000_000)
        config.log_capacity = capacity(log_capacity, "log_capacity")
        config.payload_capacity_bytes = capacity(payload_capacity_bytes, "payload_capacity_bytes")
        config.entries_per_message_max = capacity(
            entries_per_message_max, "entries_per_message_max")
        config.payload_bytes_per_message_max = capacity(
            payload_bytes_per_message_max, "payload_bytes_per_message_max")
        config.inflight_max = capacity(inflight_max, "inflight_max")
        config.message_capacity = capacity(message_capacity, "message_capacity")
        config.read_capacity = capacity(read_capacity, "read_capacity")
        config.session_capacity = capacity(session_capacity, "session_capacity")
        config.pre_vote, config.check_quorum = pre_vote, check_quorum
        config.lease_reads = lease_reads
        membership_to_c(RaftMembership(voters, learners=learners), &config.membership)
        cdef size_t size = dsm_raft_bytes(&config)
        self.memory = PyMem_Malloc(size)
        if self.memory is NULL:
            raise MemoryError(f"no memory for a Raft node of {size} bytes")
        self.reserve(config.entries_per_message_max)
        if dsm_raft_init(self.memory, size, &config, &self.raft) != DSM_OK:
            raise UsageError(
                f"cannot create Raft node {node}: a setting is outside its documented range")
        self.known = [None] * config.log_capacity
        self.known_mask = config.log_capacity - 1
        if durable is not None:
            self.load(durable)
        self.check(dsm_raft_start(self.raft, now_of(now)))
        dsm_raft_set_round_trip(self.raft, round_trip)
        self.started = self.collect()

    def __dealloc__(self):
        PyMem_Free(self.memory)
        PyMem_Free(self.incoming)

    cdef dsm_raft *core(self) except NULL:
        if self.raft is NULL:
            raise TypeError("cannot use the Raft node: it was never initialized")
        return self.raft

    cdef int reserve(self, uint32_t count) except -1:
        if count <= self.incoming_capacity:
            return 0
        PyMem_Free(self.incoming)
        self.incoming = <dsm_raft_entry *>PyMem_Malloc(count * sizeof(dsm_raft_entry))
        if self.incoming is NULL:
            self.incoming_capacity = 0
            raise MemoryError(f"no memory for {count} entries")
        self.incoming_capacity = count
        return 0

    cdef int check(self, dsm_status status) except -1:
        cdef dsm_raft_state state
        if status == DSM_OK:
            return 0
        if status == DSM_CORRUPT:
            raise UsageError(
                "cannot apply the message or durable state: it is malformed or contradicts the "
                "log")
        dsm_raft_state_get(self.raft, &state)
        raise RaftRefusedError(REFUSALS[status], node_or_none(state.leader),
                               status in (DSM_RETRY, DSM_TOO_MANY))

    cdef int load(self, durable) except -1:
        cdef dsm_raft_entry entry
        cdef uint8_t node
        of_type(durable, Mapping, "the durable state")
        term, vote = parts(durable.get("vote", (0, None)), 2, "a durable vote")
        node = DSM_RAFT_NONE if vote is None else node_of(vote)
        self.check(dsm_raft_load_vote(self.raft, number(term, "a term", U64_MAX), node))
        snapshot = durable.get("snapshot")
        if snapshot is not None:
            self.load_snapshot(snapshot)
        indexes = sorted([key for key in durable if type(key) is int])
        for index in indexes:
            of_type(durable[index], RaftEntry, "a durable entry")
            (<RaftEntry>durable[index]).to_c(&entry)
            if entry.index != index:
                raise UsageError(f"cannot load the log: key {index} holds {durable[index]!r}")
            self.check(dsm_raft_load_entry(self.raft, &entry))
        commit = number(durable.get("commit", 0), "an index", U64_MAX)
        self.check(dsm_raft_load_commit(self.raft, commit))
        self.durable_first = indexes[0] if indexes else self.last_index + 1
        self.durable_last = self.last_index
        return 0

    cdef int load_snapshot(self, snapshot) except -1:
        cdef dsm_raft_snapshot value
        cdef bytes _sessions = snapshot_to_c(snapshot, &value)
        self.check(dsm_raft_load_snapshot(self.raft, &value))
        self.app_state = snapshot.state
        return 0

    cdef object snapshot(self):
        return snapshot_from_c(dsm_raft_last_snapshot(self.raft), self.app_state)

    cdef RaftEntry entry_object(self, uint64_t index):
        cdef RaftEntry known
        cdef dsm_raft_entry entry
        cdef uint64_t term
        if not dsm_raft_term_at(self.raft, index, &term):
            raise IndexError(f"the log has no entry {index}")
        item = self.known[index & self.known_mask]
        if item is not None:
            known = <RaftEntry>item
            if known.index == index and known.term == term:
                return known
        if not dsm_raft_entry_at(self.raft, index, &entry):
            raise IndexError(f"the log has no entry {index}")
        known = entry_from_c(&entry)
        self.known[index & self.known_mask] = known
        return known

    cdef RaftMessage message_object(self, const dsm_raft_message *m):
        cdef RaftMessage result = RaftMessage.__new__(RaftMessage)
        cdef RaftEntry entry
        cdef uint32_t i
        result.kind_code = m.kind
        result.source, result.target = m.source, m.target
        result.term, result.index, result.log_term = m.term, m.index, m.log_term
        result.commit, result.hint, result.context = m.commit, m.hint, m.context
        result.reject, result.force = m.reject, m.force
        result.entries = PyTuple_New(m.entry_count)
        for i in range(m.entry_count):
            entry = self.entry_object(m.index + 1 + i)
            Py_INCREF(entry)
            PyTuple_SET_ITEM(result.entries, i, entry)
        if m.snapshot is not NULL:
            result.snapshot = snapshot_from_c(m.snapshot, self.app_state)
        return result

    cdef tuple message_objects(self, const dsm_raft_message *messages, uint32_t count):
        if count == 0:
            return ()
        return tuple([self.message_object(&messages[i]) for i in range(count)])

    cdef tuple writes(self, const dsm_raft_outputs *out):
        cdef list writes = []
        cdef dsm_raft_state state
        cdef uint64_t index
        dsm_raft_state_get(self.raft, &state)
        if out.persist_vote:
            writes.append(("vote", (state.term, node_or_none(state.vote))))
        if out.persist_entries:
            # Delete from the end, so that a crash leaves no gap in the log.
            while self.durable_last >= out.persist_first and \
                    self.durable_last >= self.durable_first:
                writes.append((self.durable_last, None))
                self.durable_last -= 1
        if out.persist_snapshot:
            writes.append(("snapshot", self.snapshot()))
        if out.apply_snapshot:
            self.forget_up_to(out.persist_first - 1, writes)
        if out.persist_entries:
            for index in range(out.persist_first, out.persist_last + 1):
                writes.append((index, self.entry_object(index)))
            self.durable_last = out.persist_last
        if out.persist_commit:
            writes.append(("commit", state.commit))
        return tuple(writes)

    cdef int forget_up_to(self, uint64_t index, list writes) except -1:
        while self.durable_first <= index and self.durable_first <= self.durable_last:
            writes.append((self.durable_first, None))
            self.durable_first += 1
        if self.durable_first <= index:
            self.durable_first = index + 1
            self.durable_last = index
        return 0

    cdef tuple applied_objects(self, const dsm_raft_outputs *out):
        cdef list items = []
        cdef dsm_raft_entry entry
        cdef uint64_t index
        if out.apply_snapshot:
            items.append(self.snapshot())
        for index in range(out.apply_first, out.apply_last + 1):
            dsm_raft_entry_at(self.raft, index, &entry)
            items.append(applied_from_c(self.entry_object(index), entry.verdict))
        for i in range(out.read_count):
            items.append(RaftRead(out.reads[i].context, out.reads[i].index,
                                  out.reads[i].valid_until))
        return tuple(items)

    cdef object collect(self):
        cdef const dsm_raft_outputs *out = dsm_raft_outputs_get(self.raft)
        cdef tuple persist = (), applied = ()
        if out.persist_vote or out.persist_entries or out.persist_commit or out.persist_snapshot:
            persist = self.writes(out)
        if out.apply_snapshot or out.apply_first <= out.apply_last or out.read_count:
            applied = self.applied_objects(out)
        if not persist and not applied and out.send_now_count == 0 and \
                out.send_after_persist_count == 0:
            return NOTHING
        return tuple_new(RaftOutputs, (
            self.message_objects(out.send_now, out.send_now_count), persist,
            self.message_objects(out.send_after_persist, out.send_after_persist_count), applied))

    def step(self, RaftMessage message not None, now):
        """Handle a message from a peer or from the node itself.

        Raises:
            UsageError: If the message is malformed or contradicts the committed log.
        """
        cdef dsm_raft_message m
        cdef dsm_raft_snapshot snapshot
        cdef bytes _sessions
        cdef uint32_t i
        m.term, m.index, m.log_term = message.term, message.index, message.log_term
        m.commit, m.hint, m.context = message.commit, message.hint, message.context
        m.kind, m.reject, m.force = message.kind_code, message.reject, message.force
        m.source, m.target = <uint8_t>message.source, <uint8_t>message.target
        m.snapshot = NULL
        m.entry_count = <uint32_t>len(message.entries)
        self.reserve(m.entry_count)
        m.entries = self.incoming
        self.core()
        for i, item in enumerate(message.entries):
            (<RaftEntry>item).to_c(&self.incoming[i])
            self.known[(<RaftEntry>item).index & self.known_mask] = item
        if message.snapshot is None:
            self.check(dsm_raft_step(self.core(), &m, now_of(now)))
            return self.collect()
        _sessions = snapshot_to_c(message.snapshot, &snapshot)
        m.snapshot = &snapshot
        self.check(dsm_raft_step(self.core(), &m, now_of(now)))
        if dsm_raft_last_snapshot(self.raft).index == snapshot.index:
            self.app_state = message.snapshot.state
        return self.collect()

    def tick(self, now):
        """Handle the timers that have expired."""
        self.check(dsm_raft_tick(self.core(), now_of(now)))
        return self.collect()

    def campaign(self, now):
        """Start an election without waiting for the timeout."""
        self.check(dsm_raft_campaign(self.core(), now_of(now)))
        return self.collect()

    def propose(self, entries, now):
        """Append entries to the leader's log, which assigns their index and term."""
        cdef uint32_t i, count = <uint32_t>len(entries)
        self.reserve(count)
        for i in range(count):
            (<RaftEntry?>entries[i]).to_c(&self.incoming[i])
        self.check(dsm_raft_propose(self.core(), self.incoming, count, now_of(now)))
        return self.collect()

    def propose_change(self, str transition, steps, now):
        """Propose a change as in `changed_membership`. Only one change can be pending."""
        cdef dsm_raft_change change
        change_to_c(transition, steps, &change)
        self.check(dsm_raft_propose_change(self.core(), &change, now_of(now)))
        return self.collect()

    def transfer(self, target, now):
        """Transfer leadership to another voter once that voter has every entry."""
        self.check(dsm_raft_transfer(self.core(), node_of(target), now_of(now)))
        return self.collect()

    def read(self, context, now):
        """Request a linearizable read. A later output has a RaftRead with this context.

        A node must never reuse a context, even after a restart.
        """
        self.check(dsm_raft_read_index(self.core(), number(context, "a context", U64_MAX),
                                       now_of(now)))
        return self.collect()

    def report_unreachable(self, node, now):
        """Report a failed delivery. Pipelining to the node stops until it replies."""
        self.check(dsm_raft_report_unreachable(self.core(), node_of(node), now_of(now)))
        return self.collect()

    def report_snapshot(self, node, bint arrived, now):
        """Report whether a snapshot reached the node."""
        self.check(dsm_raft_report_snapshot(self.core(), node_of(node), arrived, now_of(now)))
        return self.collect()

    def take_snapshot(self, state, now, *, keep_entries=0):
        """Take a snapshot, and compact the log.

        Args:
            state: The application's immutable state after all entries applied so far.
            now: The current time.
            keep_entries: The number of applied entries to retain for lagging followers.
        """
        cdef list writes = []
        cdef uint64_t index, keep = number(keep_entries, "keep_entries", U64_MAX)
        self.check(dsm_raft_take_snapshot(self.core(), now_of(now)))
        if not dsm_raft_outputs_get(self.raft).persist_snapshot:
            return NOTHING
        self.app_state = state
        outputs = self.collect()
        index = dsm_raft_last_snapshot(self.raft).index
        if index > keep:
            index -= keep
            dsm_raft_compact(self.raft, index)
            self.forget_up_to(index, writes)
        return outputs._replace(persist=outputs.persist + tuple(writes))

    def entry(self, index):
        """Return a log entry, or raise IndexError if it is compacted or absent."""
        self.core()
        return self.entry_object(number(index, "an index", U64_MAX))

    def peer(self, node):
        """Return a member's progress, or None if this node is not that member's leader."""
        cdef dsm_raft_peer p
        if not dsm_raft_peer_get(self.core(), node_of(node), &p):
            return None
        return RaftPeer(p.match, p.next, MODES[p.mode], p.inflight_count, bool(p.recently_active),
                        bool(p.paused))

    def valid(self):
        """Return whether the node's invariants hold."""
        return bool(dsm_raft_valid(self.core()))

    cdef dsm_raft_state state(self) except *:
        cdef dsm_raft_state state
        dsm_raft_state_get(self.core(), &state)
        return state

    @property
    def term(self):
        return self.state().term

    @property
    def vote(self):
        return node_or_none(self.state().vote)

    @property
    def leader(self):
        return node_or_none(self.state().leader)

    @property
    def role(self):
        return ROLES[self.state().role]

    @property
    def commit(self):
        return self.state().commit

    @property
    def first_index(self):
        return self.state().first_index

    @property
    def last_index(self):
        return self.state().last_index

    @property
    def last_term(self):
        return self.state().last_term

    @property
    def election_at(self):
        return self.state().election_at

    @property
    def membership(self):
        cdef dsm_raft_state state = self.state()
        return membership_from_c(&state.membership)
