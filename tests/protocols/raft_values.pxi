# The immutable values that go in and out of a Raft node. Included by raft.pyx.

from collections.abc import Mapping

from dsm_native.exceptions import DSMError

include "../../dsm_native/_native/arguments.pxi"

# A named tuple's own constructor is a Python function; this is what it calls.
cdef object tuple_new = tuple.__new__
cdef tuple ENTRY_KINDS = ("empty", "command")
cdef tuple ROLES = ("follower", "pre_candidate", "candidate", "leader")
cdef tuple MODES = ("probe", "replicate", "snapshot")
cdef tuple MESSAGE_KINDS = tuple(
    [dsm_raft_message_name(<uint8_t>i).decode() for i in range(DSM_RAFT_MESSAGE_KINDS)])


@cython.final
cdef class RaftEntry:
    """A log entry."""

    cdef readonly uint64_t index, term
    cdef readonly bytes payload
    cdef uint8_t kind_code

    def __init__(self, index=0, term=0, kind="command", bytes payload not None=b""):
        self.index = number(index, "an index", U64_MAX)
        self.term = number(term, "a term", U64_MAX)
        self.kind_code = named(ENTRY_KINDS, kind, "a kind of entry")
        self.payload = payload

    @property
    def kind(self):
        return ENTRY_KINDS[self.kind_code]

    cdef tuple fields(self):
        return (self.index, self.term, self.kind_code, self.payload)

    def __eq__(self, other):
        return isinstance(other, RaftEntry) and self.fields() == (<RaftEntry>other).fields()

    def __hash__(self):
        return hash(self.fields())

    def __repr__(self):
        payload = f" {self.payload!r}" if self.payload else ""
        return f"{self.index}/{self.term} {self.kind}{payload}"

    cdef void to_c(self, dsm_raft_entry *out) noexcept:
        out.index = self.index
        out.term = self.term
        out.payload = <const uint8_t *>PyBytes_AS_STRING(self.payload)
        out.payload_bytes = <uint32_t>PyBytes_GET_SIZE(self.payload)
        out.kind = self.kind_code


cdef RaftEntry entry_from_c(const dsm_raft_entry *entry):
    cdef RaftEntry wrapped = RaftEntry.__new__(RaftEntry)
    wrapped.index = entry.index
    wrapped.term = entry.term
    wrapped.payload = PyBytes_FromStringAndSize(<const char *>entry.payload, entry.payload_bytes)
    wrapped.kind_code = entry.kind
    return wrapped


cdef enum:
    SPAN_MAX = 0x40000000000  # 50 days of microseconds


cdef uint32_t checked_capacity(object value, str what) except? U32_MAX:
    return <uint32_t>number(value, what, U32_MAX)


cdef object node_or_none(uint8_t node):
    return None if node == DSM_RAFT_NONE else node


cdef uint8_t node_of(object node) except? 255:
    return <uint8_t>number(node, "a Raft node's number", DSM_RAFT_NODES_MAX - 1)


cdef uint64_t mask(object nodes) except? 0xFFFFFFFFFFFFFFFF:
    cdef uint64_t bits = 0
    for node in nodes:
        bits |= (<uint64_t>1) << node_of(node)
    return bits


class RaftSnapshot(NamedTuple):
    """What replaces the log up to `index`; `state` is the application's own, never looked into."""

    index: int
    term: int
    state: object

    def __repr__(self):
        return f"snapshot {self.index}/{self.term}"


cdef int snapshot_to_c(snapshot, dsm_raft_snapshot *out) except -1:
    of_type(snapshot, RaftSnapshot, "a snapshot")
    out.index = number(snapshot.index, "a snapshot's index", U64_MAX)
    out.term = number(snapshot.term, "a snapshot's term", U64_MAX)
    return 0


class RaftApplied(NamedTuple):
    """A committed entry. The verdict is always "apply": the application detects duplicates."""

    entry: RaftEntry
    verdict: str

    def __repr__(self):
        return repr(self.entry)


class RaftRead(NamedTuple):
    """A confirmed read: serve it from a state with `index` in it."""

    context: int
    index: int


class RaftPeer(NamedTuple):
    """What a leader knows of a node."""

    match: int
    next: int
    mode: str
    inflight: int
    recently_active: bool
    paused: bool


class RaftOutputs(NamedTuple):
    """What is to be done after one input, in this order (see dsm_native.testing.protocol)."""

    send_now: tuple = ()
    persist: tuple = ()
    send_after_persist: tuple = ()
    apply: tuple = ()


@cython.final
cdef class RaftMessage:
    """One message between nodes; csrc/proto/raft.h says what each field means for which kind."""

    cdef readonly int source, target
    cdef readonly uint64_t term, index, log_term, commit, hint, context
    cdef readonly tuple entries
    cdef readonly object snapshot
    cdef readonly bint reject, force
    cdef uint8_t kind_code

    def __init__(self, kind, source, target, term, *, index=0, log_term=0, commit=0, hint=0,
                 context=0, entries=(), snapshot=None, bint reject=False, bint force=False):
        self.kind_code = named(MESSAGE_KINDS, kind, "a kind of message")
        self.source, self.target = node_of(source), node_of(target)
        self.term = number(term, "a term", U64_MAX)
        self.index = number(index, "an index", U64_MAX)
        self.log_term = number(log_term, "a term", U64_MAX)
        self.commit = number(commit, "an index", U64_MAX)
        self.hint = number(hint, "an index", U64_MAX)
        self.context = number(context, "a context", U64_MAX)
        self.entries = tuple(entries)
        for entry in self.entries:
            of_type(entry, RaftEntry, "an entry")
        if snapshot is not None:
            of_type(snapshot, RaftSnapshot, "a snapshot")
        self.snapshot = snapshot
        self.reject, self.force = reject, force

    @property
    def kind(self):
        return MESSAGE_KINDS[self.kind_code]

    cdef tuple fields(self):
        return (self.kind_code, self.source, self.target, self.term, self.index, self.log_term,
                self.commit, self.hint, self.context, self.entries, self.snapshot, self.reject,
                self.force)

    def __eq__(self, other):
        return isinstance(other, RaftMessage) and self.fields() == (<RaftMessage>other).fields()

    def __hash__(self):
        return hash(self.fields())

    def __repr__(self):
        parts = [f"{self.source}->{self.target} {self.kind} term={self.term}"]
        if self.index or self.log_term:
            parts.append(f"at={self.index}/{self.log_term}")
        for name in ("commit", "hint", "context"):
            if getattr(self, name):
                parts.append(f"{name}={getattr(self, name)}")
        parts += ["reject"] * self.reject + ["force"] * self.force
        if self.entries:
            parts.append("[" + ", ".join(map(repr, self.entries)) + "]")
        if self.snapshot is not None:
            parts.append(f"({self.snapshot!r})")
        return " ".join(parts)


class RaftRefusedError(DSMError, RuntimeError):
    """The node cannot take the request now: it does not lead, is handing over, or has no room.

    `leader` is the node to ask instead, or None when none is known; `retry` is false when the
    request itself is at fault or the log is full.
    """

    def __init__(self, reason, leader, retry):
        where = "no leader is known" if leader is None else f"node {leader} leads"
        super().__init__(f"{reason}; {where}")
        self.reason = reason
        self.leader = leader
        self.retry = retry

    def __reduce__(self):
        return type(self), (self.reason, self.leader, self.retry)
