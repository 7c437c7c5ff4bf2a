# cython: language_level=3
"""The engine's Paxos for tests: the C acceptors and registers, driven by `receive` and `tick`.

`Acceptor`, `Register` and `Identity` each wrap one C struct. A method that drives one returns
(messages to send now, messages to send once durable), and stores any other outputs in the
object's attributes. The C core has no keys, so each message here names its register. Complete
nodes are in `paxos_node`.

A value is a `bytes` object of at most 120 bytes, or None for the empty value. The classes are
not thread-safe. Times are in microseconds. An argument out of range, or a call that is invalid
in the current state, raises UsageError (a ValueError). An argument of the wrong type raises
TypeError.
"""

from collections import namedtuple

Ballot = namedtuple("Ballot", "counter node incarnation")

KINDS = ("", "prepare", "promise", "accept", "accepted", "refuse", "chosen")
OUTCOMES = ("none", "done", "refused", "unknown")
NO_BALLOT = Ballot(0, 0, 0)

include "../../dsm_native/_native/arguments.pxi"
include "paxos_values.pxi"


cdef class _Machine:
    """The outputs of a handle's last call."""

    cdef dsm_paxos_outputs outputs
    cdef readonly bint persist
    cdef readonly bint change_wanted
    cdef readonly str outcome

    def __cinit__(self):
        dsm_paxos_outputs_clear(&self.outputs)
        self.outcome = "none"

    cdef _taken(self, key):
        cdef dsm_paxos_outputs *raw = &self.outputs
        result = (_messages(raw.now, raw.now_count, key),
                  _messages(raw.once_durable, raw.once_durable_count, key))
        self.persist = raw.persist
        self.change_wanted = raw.change_wanted
        self.outcome = OUTCOMES[raw.outcome]
        dsm_paxos_outputs_clear(raw)
        return result


cdef class Identity:
    """What one proposing process is; shared by its registers."""

    cdef dsm_proposer_identity core

    def __init__(self, node, incarnation, counter=0):
        self.core.node = _node(node)
        self.core.incarnation = <uint32_t>number(incarnation, "an incarnation", U32_MAX)
        self.core.counter = number(counter, "a ballot's counter", U64_MAX)

    @property
    def durable(self):
        """(counter, incarnation)."""
        return (self.core.counter, self.core.incarnation)


cdef class Acceptor(_Machine):
    """The acceptor of one register on one node."""

    cdef dsm_acceptor core
    cdef uint32_t node

    def __init__(self, node, durable=None):
        self.node = _node(node)
        if durable is not None:
            promised, accepted, value = parts(durable, 3, "an acceptor's durable state")
            self.core.promised = _raw_ballot(promised)
            self.core.accepted = _raw_ballot(accepted)
            _set_value(&self.core.value, value)

    @property
    def durable(self):
        """(promised, accepted, value), or None when there is nothing to persist."""
        if self.core.promised.counter == 0:
            return None
        return (_ballot(&self.core.promised), _ballot(&self.core.accepted),
                _value(&self.core.value))

    def receive(self, PaxosMessage message not None):
        _check(dsm_acceptor_receive(&self.core, self.node, &message.raw, &self.outputs))
        return self._taken(message.key)


cdef class Options:
    """The resend interval, the first back-off and the random seed of a proposer."""

    cdef dsm_paxos_options raw

    def __init__(self, *, resend_us=50_000, backoff_us=20_000, seed=0):
        self.raw.resend_us = number(resend_us, "resend_us", TIMEOUT_MAX)
        self.raw.backoff_us = number(backoff_us, "backoff_us", TIMEOUT_MAX)
        self.raw.seed = PyNumber_Index(seed) & 0xFFFFFFFFFFFFFFFF


cdef class Register(_Machine):
    """The proposer's side of one CASPaxos register; `nodes` are its acceptors."""

    cdef dsm_register core
    cdef Identity identity
    cdef readonly object key

    def __cinit__(self, *_args, **_options):
        self.identity = Identity.__new__(Identity)

    def __init__(self, key, nodes, Identity identity not None, Options options not None):
        self.identity = identity
        self.key = _key(key)
        dsm_register_init(&self.core, _set_of(nodes), &options.raw)

    @property
    def value(self):
        """The state that a wanted change starts from, or that a done one left."""
        return _value(&self.core.round.value)

    @property
    def busy(self):
        return bool(self.core.busy)

    @property
    def stable(self):
        return bool(self.core.stable)

    def begin(self, now, deadline, repeatable=False):
        _check(dsm_register_begin(&self.core, &self.identity.core, bool(repeatable), now_of(now),
                                  now_of(deadline), &self.outputs))
        return self._taken(self.key)

    def change(self, value, now):
        cdef dsm_paxos_value raw
        _set_value(&raw, value)
        _check(dsm_register_change(&self.core, &self.identity.core, &raw, now_of(now),
                                   &self.outputs))
        return self._taken(self.key)

    def receive(self, PaxosMessage message not None, now):
        if message.key != self.key:
            raise UsageError(f"a message for register {message.key} came to {self.key}")
        dsm_register_receive(&self.core, &self.identity.core, &message.raw, now_of(now),
                             &self.outputs)
        return self._taken(self.key)

    def tick(self, now):
        dsm_register_tick(&self.core, &self.identity.core, now_of(now), &self.outputs)
        return self._taken(self.key)
