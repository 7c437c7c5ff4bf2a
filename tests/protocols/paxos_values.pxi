# Part of paxos.pyx: ballots, values and messages between C and Python.

cdef _check(dsm_status status):
    if status != DSM_OK:
        raise UsageError(dsm_status_message(status).decode())


cdef uint32_t _node(node) except? U32_MAX:
    return <uint32_t>number(node, "a node", DSM_PAXOS_NODES_MAX - 1)


cdef uint64_t _set_of(nodes) except? 0:
    cdef uint64_t members = 0
    for node in nodes:
        members |= <uint64_t>1 << _node(node)
    return members


cdef uint64_t _key(key) except? U64_MAX:
    return number(key, "a key", U64_MAX)


cdef _ballot(const dsm_ballot *raw):
    return Ballot(raw.counter, raw.node, raw.incarnation)


cdef dsm_ballot _raw_ballot(ballot) except *:
    cdef dsm_ballot raw
    counter, node, incarnation = parts(ballot, 3, "a ballot")
    raw.counter = number(counter, "a ballot's counter", U64_MAX)
    raw.node = _node(node)
    raw.incarnation = <uint32_t>number(incarnation, "an incarnation", U32_MAX)
    return raw


cdef _value(const dsm_paxos_value *raw):
    return (<const char *>raw.bytes)[:raw.size] if raw.present else None


cdef int _set_value(dsm_paxos_value *raw, value) except -1:
    raw.present = False
    raw.size = 0
    if value is None:
        return 0
    cdef bytes data = value
    if len(data) > DSM_PAXOS_VALUE_BYTES_MAX:
        raise UsageError(f"{len(data)} bytes exceed the {DSM_PAXOS_VALUE_BYTES_MAX} of a value")
    _check(dsm_paxos_value_set(raw, <const char *>data, <uint32_t>len(data)))
    return 0


cdef class PaxosMessage:
    """One immutable message to one node."""

    cdef dsm_paxos_message raw
    cdef readonly int target
    cdef readonly object key

    def __init__(self, source, target, kind, key, ballot, *, value=None, accepted=NO_BALLOT,
                 following=NO_BALLOT):
        self.target = _node(target)
        self.key = _key(key)
        self.raw.source = _node(source)
        self.raw.targets = _set_of([target])
        self.raw.kind = named(KINDS, kind, "a kind of message")
        self.raw.ballot = _raw_ballot(ballot)
        self.raw.accepted = _raw_ballot(accepted)
        self.raw.next = _raw_ballot(following)
        _set_value(&self.raw.value, value)

    @property
    def source(self):
        return <int>self.raw.source

    @property
    def kind(self):
        return KINDS[self.raw.kind]

    @property
    def ballot(self):
        return _ballot(&self.raw.ballot)

    @property
    def accepted(self):
        return _ballot(&self.raw.accepted)

    @property
    def next(self):
        return _ballot(&self.raw.next)

    @property
    def value(self):
        return _value(&self.raw.value)

    def _key(self):
        return (self.source, self.target, self.kind, self.key, self.ballot, self.accepted,
                self.next, self.value)

    def __eq__(self, other):
        return isinstance(other, PaxosMessage) and self._key() == other._key()

    def __hash__(self):
        return hash(self._key())

    def __repr__(self):
        parts = [f"{self.source}->{self.target} {self.kind} k{self.key} {_dots(self.ballot)}"]
        if self.accepted.counter:
            parts.append(f"accepted {_dots(self.accepted)}")
        if self.next.counter:
            parts.append(f"next {_dots(self.next)}")
        if self.value is not None:
            parts.append(repr(self.value))
        return " ".join(parts)


def _dots(ballot):
    return ".".join(map(str, ballot))


cdef tuple _messages(const dsm_paxos_message *list, uint32_t count, key):
    cdef PaxosMessage message
    messages = []
    for i in range(count):
        for target in range(DSM_PAXOS_NODES_MAX):
            if list[i].targets >> target & 1:
                message = PaxosMessage.__new__(PaxosMessage)
                message.raw = list[i]
                message.raw.targets = <uint64_t>1 << <int>target
                message.target = target
                message.key = key
                messages.append(message)
    return tuple(messages)
