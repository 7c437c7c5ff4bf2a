# cython: language_level=3, boundscheck=False, wraparound=False
"""Failure detection and membership for tests and user-defined protocols.

`LocalHealth`, `Observer`, `PhiWindow` and `Detector` each wrap one C struct. `MembershipNode` is
a complete SWIM node that implements the interface of `dsm_native.testing.protocol`. It reports
every change of its table in `apply`. The classes are not thread-safe. Times are in microseconds.
"""

from collections import namedtuple

from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from dsm_native.exceptions import UsageError

cdef extern from "Python.h":
    object PyNumber_Index(object number)  # rejects floats instead of truncating them

# The shape of testing.protocol.Outputs; this layer imports nothing from the one above.
Outputs = namedtuple("Outputs", "send_now persist send_after_persist apply")
MemberUpdate = namedtuple("MemberUpdate", "node state incarnation accuser")

PEER_STATES = ("alive", "suspected", "dead")
MEMBER_STATES = ("unknown", "alive", "suspect", "dead", "left")
KINDS = ("", "ping", "ping-req", "ack")


cdef _check(dsm_status status):
    if status != DSM_OK:
        raise UsageError(dsm_status_message(status).decode())


def phi(double elapsed, double mean, double deviation):
    """Return -log10 of the probability that a heartbeat still arrives after `elapsed`.

    All three arguments have the same unit of time.
    """
    if not deviation > 0 or elapsed != elapsed or mean != mean:
        raise UsageError(
            f"cannot compute phi: one of elapsed={elapsed}, mean={mean} and deviation={deviation} "
            "is out of range")
    return dsm_phi(elapsed, mean, deviation)


def suspicion_timeout_us(confirmations, expected, min_us, max_us):
    """Return how long a member stays suspect before it is declared dead.

    The timeout shrinks as independent confirmations arrive.
    """
    return dsm_suspicion_timeout_us(PyNumber_Index(confirmations), PyNumber_Index(expected),
                                    PyNumber_Index(min_us), PyNumber_Index(max_us))


cdef class LocalHealth:
    """A health score of this process. 0 is healthy, and timeouts are multiplied by score + 1."""

    cdef dsm_local_health core

    def __init__(self, score_max=8):
        dsm_local_health_init(&self.core, PyNumber_Index(score_max))

    @property
    def score(self):
        return self.core.score

    def note(self, delta):
        dsm_local_health_note(&self.core, PyNumber_Index(delta))

    def stretch_us(self, timeout_us):
        return dsm_local_health_stretch_us(&self.core, PyNumber_Index(timeout_us))


cdef class Observer:
    """Detects stalls of this process. `tick` returns how long the process did not run."""

    cdef dsm_observer core

    def __init__(self, period_us, now, *, score_max=8):
        dsm_observer_init(&self.core, PyNumber_Index(period_us), PyNumber_Index(score_max),
                          PyNumber_Index(now))

    @property
    def score(self):
        return self.core.health.score

    def tick(self, now):
        return dsm_observer_tick(&self.core, PyNumber_Index(now))


cdef class PhiWindow:
    """The last `capacity` intervals, with exact mean and variance."""

    cdef dsm_phi_window core

    def __init__(self, capacity):
        _check(dsm_phi_window_init(&self.core, PyNumber_Index(capacity)))

    def __len__(self):
        return self.core.count

    def add(self, interval_us):
        dsm_phi_window_add(&self.core, PyNumber_Index(interval_us))

    @property
    def mean(self):
        return dsm_phi_window_mean(&self.core)

    @property
    def variance(self):
        return dsm_phi_window_variance(&self.core)


cdef class Detector:
    """One observer's view of one peer. `check` and `beat` return whether the state changed."""

    cdef dsm_detector core

    def __init__(self, now, *, incarnation=1, interval_us=1_000_000, missed_suspected=3,
                 missed_dead=10, accrual=False, phi_suspected=8.0, phi_dead=16.0,
                 deviation_min_us=100_000, pause_us=0, samples=200):
        cdef dsm_detector_options options
        options.interval_us = PyNumber_Index(interval_us)
        options.missed_suspected = PyNumber_Index(missed_suspected)
        options.missed_dead = PyNumber_Index(missed_dead)
        options.accrual = accrual
        options.phi_suspected = phi_suspected
        options.phi_dead = phi_dead
        options.deviation_min_us = PyNumber_Index(deviation_min_us)
        options.pause_us = PyNumber_Index(pause_us)
        options.samples = PyNumber_Index(samples)
        _check(dsm_detector_init(&self.core, PyNumber_Index(incarnation), &options,
                                 PyNumber_Index(now)))

    @property
    def state(self):
        return PEER_STATES[self.core.state]

    @property
    def incarnation(self):
        return self.core.incarnation

    def beat(self, now, incarnation=None):
        cdef uint64_t life = self.core.incarnation
        if incarnation is not None:
            life = PyNumber_Index(incarnation)
        return bool(dsm_detector_heartbeat(&self.core, life, PyNumber_Index(now)))

    def check(self, now, LocalHealth health not None):
        return bool(dsm_detector_check(&self.core, &health.core, PyNumber_Index(now)))

    def check_as(self, now, Observer observer not None):
        """Run `check` with the health score of an observer."""
        return bool(dsm_detector_check(&self.core, &observer.core.health,
                                       PyNumber_Index(now)))

    def forgive(self, stall_us, now):
        """Subtract the observer's own stall from the time since the peer's last heartbeat."""
        dsm_detector_forgive(&self.core, PyNumber_Index(stall_us), PyNumber_Index(now))

    def phi(self, now, LocalHealth health not None):
        return dsm_detector_phi(&self.core, &health.core, PyNumber_Index(now))


cdef dsm_member_update _raw_update(update) except *:
    cdef dsm_member_update raw
    raw.node = PyNumber_Index(update.node)
    if update.state not in MEMBER_STATES:
        raise UsageError(
            f"a member's state must be one of {MEMBER_STATES[1:]}, not {update.state!r}")
    raw.state = MEMBER_STATES.index(update.state)
    raw.incarnation = PyNumber_Index(update.incarnation)
    raw.accuser = PyNumber_Index(update.accuser)
    return raw


cdef _update(const dsm_member_update *raw):
    return MemberUpdate(raw.node, MEMBER_STATES[raw.state], raw.incarnation, raw.accuser)


cdef class MembershipMessage:
    """An immutable message. Its membership updates are converted to tuples on demand."""

    cdef readonly int source
    cdef readonly int target
    cdef readonly str kind
    cdef readonly object sequence
    cdef readonly int about
    cdef dsm_member_update[DSM_MEMBERSHIP_UPDATES_MAX] raw
    cdef readonly uint32_t update_count
    cdef tuple cached_updates

    def __init__(self, source, target, kind, sequence, about, updates=()):
        self.source = source
        self.target = target
        self.kind = kind
        self.sequence = sequence
        self.about = about
        self.cached_updates = tuple(updates)
        if len(self.cached_updates) > DSM_MEMBERSHIP_UPDATES_MAX:
            raise UsageError(
                f"a message holds at most {DSM_MEMBERSHIP_UPDATES_MAX} updates, not "
                f"{len(self.cached_updates)}")
        self.update_count = len(self.cached_updates)
        for i, item in enumerate(self.cached_updates):
            self.raw[i] = _raw_update(item)

    @property
    def updates(self):
        if self.cached_updates is None:
            self.cached_updates = tuple([_update(&self.raw[i]) for i in range(self.update_count)])
        return self.cached_updates

    def _key(self):
        return (self.source, self.target, self.kind, self.sequence, self.about, self.updates)

    def __eq__(self, other):
        return isinstance(other, MembershipMessage) and self._key() == other._key()

    def __hash__(self):
        return hash(self._key())

    def __repr__(self):
        listed = " ".join([f"n{update.node}={update.state}.{update.incarnation}"
                           for update in self.updates])
        about = "" if self.kind == "ping" else f" n{self.about}"
        return f"{self.source}->{self.target} {self.kind}{about} #{self.sequence} [{listed}]"


cdef MembershipMessage _message(const dsm_membership_message *sent):
    cdef MembershipMessage wrapped = MembershipMessage.__new__(MembershipMessage)
    wrapped.source, wrapped.target = sent.source, sent.target
    wrapped.kind, wrapped.sequence, wrapped.about = KINDS[sent.kind], sent.sequence, sent.about
    wrapped.update_count = sent.update_count
    memcpy(wrapped.raw, sent.updates, sent.update_count * sizeof(dsm_member_update))
    return wrapped


cdef class MembershipNode:
    """A SWIM node. `durable` stores its incarnation, and `seeds` are the initially known members.

    A client's message has the kind "leave". `apply` holds a `MemberUpdate` for each change of the
    table.
    """

    cdef dsm_membership core
    cdef dsm_member_record *members
    cdef dsm_membership_outputs outputs
    cdef readonly int node
    cdef readonly int capacity
    cdef object pending_writes

    def __cinit__(self):
        self.members = NULL

    def __dealloc__(self):
        free(self.members)

    def __init__(self, node, durable, seed, now, *, capacity, seeds,
                 probe_interval_us=1_000_000, probe_timeout_us=300_000,
                 suspicion_min_us=3_000_000, suspicion_max_us=18_000_000, confirmations=3,
                 indirect=3, retell=4, dead_every=8, health_max=8):
        node = PyNumber_Index(node)
        capacity = PyNumber_Index(capacity)
        cdef dsm_membership_options options
        cdef dsm_member_update raw
        if self.members != NULL:
            raise UsageError("cannot initialize a MembershipNode twice; create a new one")
        if not 0 <= node < capacity:
            raise UsageError(f"node must be below the capacity {capacity}, not {node}")
        if not 0 < capacity <= 1 << 20:
            raise UsageError(f"capacity must be from 1 to {1 << 20}, not {capacity}")
        options.probe_interval_us = PyNumber_Index(probe_interval_us)
        options.probe_timeout_us = PyNumber_Index(probe_timeout_us)
        options.suspicion_min_us = PyNumber_Index(suspicion_min_us)
        options.suspicion_max_us = PyNumber_Index(suspicion_max_us)
        options.confirmations = PyNumber_Index(confirmations)
        options.indirect = PyNumber_Index(indirect)
        options.retell = PyNumber_Index(retell)
        options.dead_every = PyNumber_Index(dead_every)
        options.health_max = PyNumber_Index(health_max)
        options.seed = seed & 0xFFFFFFFFFFFFFFFF
        self.node = node
        self.capacity = capacity
        self.members = <dsm_member_record *>calloc(capacity, sizeof(dsm_member_record))
        if self.members == NULL:
            raise MemoryError()
        incarnation = durable.get("incarnation", 0) + 1
        self.pending_writes = (("incarnation", incarnation),)
        _check(dsm_membership_init(&self.core, self.members, capacity, node, incarnation,
                                   &options, now))
        dsm_membership_outputs_clear(&self.outputs)
        for member in seeds:
            if member != node:
                raw = _raw_update(MemberUpdate(member, "alive", 0, member))
                _check(dsm_membership_apply(&self.core, &raw, now, &self.outputs))
                dsm_membership_outputs_clear(&self.outputs)

    def view(self):
        """Return {node: (state, incarnation)} for every known member, including this node."""
        return {node: (MEMBER_STATES[self.members[node].state], self.members[node].incarnation)
                for node in range(self.capacity) if self.members[node].state != 0}

    def confirmations(self, node):
        """Return how many members besides the first have independently accused a suspect."""
        node = PyNumber_Index(node)
        if not 0 <= node < self.capacity:
            raise UsageError(f"node must be below the capacity {self.capacity}, not {node}")
        return max(0, <int>self.members[node].confirmer_count - 1)

    @property
    def counts(self):
        """Return the numbers of other members that are alive and that are suspect."""
        return (self.core.alive_count, self.core.suspect_count)

    @property
    def score(self):
        return self.core.health.score

    def know(self, members):
        """Add the members of {node: incarnation} as alive, without gossiping about them.

        Use this to start many nodes from a common list. Other members are discovered by gossip.
        """
        for node, incarnation in dict(members).items():
            if node != self.node:
                _check(dsm_membership_know(&self.core, PyNumber_Index(node),
                                           PyNumber_Index(incarnation)))

    def hear(self, update, now):
        """Apply one membership update that did not arrive by gossip."""
        now = PyNumber_Index(now)
        cdef dsm_member_update raw = _raw_update(update)
        _check(dsm_membership_apply(&self.core, &raw, now, &self.outputs))
        return self._taken()

    def step(self, message, now):
        now = PyNumber_Index(now)
        cdef dsm_membership_message raw
        cdef MembershipMessage received
        if message.kind == "leave":
            dsm_membership_leave(&self.core, &self.outputs)
            return self._taken()
        received = message
        if received.kind not in KINDS[1:]:
            raise UsageError(f"a message's kind must be one of {KINDS[1:]}, not {received.kind!r}")
        raw.sequence = received.sequence
        raw.kind = KINDS.index(received.kind)
        raw.source = received.source
        raw.target = received.target
        raw.about = received.about
        raw.update_count = received.update_count
        memcpy(raw.updates, received.raw, received.update_count * sizeof(dsm_member_update))
        _check(dsm_membership_receive(&self.core, &raw, now, &self.outputs))
        return self._taken()

    def tick(self, now):
        now = PyNumber_Index(now)
        dsm_membership_tick(&self.core, now, &self.outputs)
        return self._taken()

    cdef _taken(self):
        cdef dsm_membership_outputs *raw = &self.outputs
        messages = [_message(&raw.messages[i]) for i in range(raw.message_count)]
        changes = tuple([_update(&raw.changes[i]) for i in range(raw.change_count)])
        dsm_membership_outputs_clear(raw)
        pending_writes, self.pending_writes = self.pending_writes, ()
        return Outputs(tuple(messages), pending_writes, (), changes)
