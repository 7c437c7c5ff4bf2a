# cython: language_level=3
"""Two-phase commit for tests: the C cores of both sides behind `receive` and `tick`.

`Coordinator` and `Participant` are one side of one transaction each; a method that drives one
returns the messages to send, and leaves what else it asked for in the handle's attributes. A whole
node, with any number of transactions in either role, is in `two_phase_node`. Not thread-safe. Times
are microseconds. Errors: UsageError (a ValueError) for an argument out of its range, and for a call
that does not fit the state; TypeError for one of another type.
"""

include "../../dsm_native/_native/testing/arguments.pxi"

KINDS = ("", "prepare", "vote", "commit", "abort", "acknowledge")
VOTES = ("", "yes", "no")
OUTCOMES = ("none", "committed", "aborted")
COORDINATOR_STATES = ("idle", "preparing", "deciding", "done")
PARTICIPANT_STATES = ("working", "asked", "prepared", "committed", "aborted")


cdef _check(dsm_status status):
    if status != DSM_OK:
        raise UsageError(dsm_status_message(status).decode())


cdef uint32_t _node(node) except? U32_MAX:
    return <uint32_t>number(node, "a node", DSM_TWO_PHASE_NODES_MAX - 1)


cdef uint64_t _set_of(nodes) except? 0:
    cdef uint64_t members = 0
    for node in nodes:
        members |= <uint64_t>1 << _node(node)
    return members


cdef class TwoPhaseMessage:
    """One immutable message. `source` or `target` is -1 for a client."""

    cdef readonly int source
    cdef readonly int target
    cdef readonly str kind
    cdef readonly object transaction
    cdef readonly str vote

    def __init__(self, source, target, str kind, transaction, str vote=""):
        self.source = -1 if source == -1 else <int>_node(source)
        self.target = -1 if target == -1 else <int>_node(target)
        self.kind = kind
        self.transaction = transaction
        self.vote = vote

    def _key(self):
        return (self.source, self.target, self.kind, self.transaction, self.vote)

    def __eq__(self, other):
        return isinstance(other, TwoPhaseMessage) and self._key() == other._key()

    def __hash__(self):
        return hash(self._key())

    def __repr__(self):
        vote = f" {self.vote}" if self.vote else ""
        return f"{self.source}->{self.target} {self.kind} t{self.transaction}{vote}"


cdef TwoPhaseMessage _message(const dsm_two_phase_message *raw):
    return TwoPhaseMessage(raw.source, raw.target, KINDS[raw.kind], raw.transaction,
                           VOTES[raw.vote])


cdef dsm_two_phase_message _raw(message) except *:
    cdef dsm_two_phase_message raw
    of_type(message, TwoPhaseMessage, "a message")
    raw.transaction = number(message.transaction, "a transaction", U64_MAX)
    raw.kind = named(KINDS, message.kind, "a kind of message")
    raw.vote = named(VOTES, message.vote, "a vote")
    raw.source = _node(message.source)
    raw.target = _node(message.target)
    return raw


cdef class Options:
    """Time-outs, shared by all transactions of a node."""

    cdef dsm_two_phase_options raw

    def __init__(self, *, vote_timeout_us=1_000_000, resend_us=100_000):
        self.raw.vote_timeout_us = number(vote_timeout_us, "vote_timeout_us", TIMEOUT_MAX)
        self.raw.resend_us = number(resend_us, "resend_us", TIMEOUT_MAX)


cdef class _Side:
    """What both sides share: the outputs of the last call, turned into Python."""

    cdef dsm_two_phase_outputs outputs
    cdef readonly object transaction

    cdef _messages(self):
        cdef dsm_two_phase_outputs *raw = &self.outputs
        messages = tuple([_message(&raw.messages[i]) for i in range(raw.message_count)])
        self._taken(raw)
        dsm_two_phase_outputs_clear(raw)
        return messages

    cdef _taken(self, dsm_two_phase_outputs *raw):
        pass


cdef class Coordinator(_Side):
    """The coordinator of one transaction.

    After each call `outcome` tells what became of the transaction, if it has just ended, and
    `decide` whether its commit is to be written; `decided` takes what was.
    """

    cdef dsm_coordinator core
    cdef readonly str outcome
    cdef readonly bint decide

    def __init__(self, transaction, node, participants, Options options not None):
        self.transaction = transaction
        self.outcome = "none"
        dsm_two_phase_outputs_clear(&self.outputs)
        _check(dsm_coordinator_init(&self.core, number(transaction, "a transaction", U64_MAX),
                                    _node(node), _set_of(participants), &options.raw))

    cdef _taken(self, dsm_two_phase_outputs *raw):
        self.outcome = OUTCOMES[raw.outcome]
        self.decide = raw.decide

    @property
    def state(self):
        return COORDINATOR_STATES[self.core.state]

    @property
    def decision(self):
        return OUTCOMES[self.core.outcome]

    def begin(self, now):
        _check(dsm_coordinator_begin(&self.core, now_of(now), &self.outputs))
        return self._messages()

    def abort(self):
        _check(dsm_coordinator_abort(&self.core, &self.outputs))
        return self._messages()

    def receive(self, message):
        cdef dsm_two_phase_message raw = _raw(message)
        _check(dsm_coordinator_receive(&self.core, &raw, &self.outputs))
        return self._messages()

    def tick(self, now):
        dsm_coordinator_tick(&self.core, now_of(now), &self.outputs)
        return self._messages()

    def decided(self, str held):
        cdef int place = named(OUTCOMES, held, "an outcome")
        _check(dsm_coordinator_decided(
            &self.core, <dsm_two_phase_outcome>place, &self.outputs))
        return self._messages()


cdef class Participant(_Side):
    """A participant of one transaction. After each call `vote_wanted` says whether to `vote`."""

    cdef dsm_participant core
    cdef readonly bint vote_wanted

    def __init__(self, transaction, node, coordinator):
        self.transaction = transaction
        dsm_two_phase_outputs_clear(&self.outputs)
        _check(dsm_participant_init(&self.core, number(transaction, "a transaction", U64_MAX),
                                    _node(node), _node(coordinator)))

    cdef _taken(self, dsm_two_phase_outputs *raw):
        self.vote_wanted = raw.vote_wanted

    @property
    def state(self):
        return PARTICIPANT_STATES[self.core.state]

    @property
    def coordinator(self):
        return self.core.coordinator

    def recover(self):
        """It had prepared the transaction, and has forgotten that."""
        dsm_participant_recover(&self.core)

    def receive(self, message):
        cdef dsm_two_phase_message raw = _raw(message)
        _check(dsm_participant_receive(&self.core, &raw, &self.outputs))
        return self._messages()

    def vote(self, str vote):
        cdef int place = named(VOTES, vote, "a vote")
        _check(dsm_participant_vote(&self.core, <dsm_two_phase_vote>place, &self.outputs))
        return self._messages()
