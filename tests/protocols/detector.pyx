# cython: language_level=3, boundscheck=False, wraparound=False
"""Failure detection for tests and for users' own protocols.

`LocalHealth`, `Observer` and `Detector` are handles of one C struct each.
Not thread-safe. Times are microseconds.
"""

from dsm_native.exceptions import UsageError

cdef extern from "Python.h":
    object PyNumber_Index(object number)  # a float is no integer, whatever it could be cut to

PEER_STATES = ("alive", "suspected", "dead")


cdef _check(dsm_status status):
    if status != DSM_OK:
        raise UsageError(dsm_status_message(status).decode())


cdef class LocalHealth:
    """0 is healthy; every time-out is stretched by score + 1."""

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
    """Watches its own clock: `tick` returns how long this process itself was away."""

    cdef dsm_observer core

    def __init__(self, period_us, now, *, score_max=8):
        dsm_observer_init(&self.core, PyNumber_Index(period_us), PyNumber_Index(score_max),
                          PyNumber_Index(now))

    @property
    def score(self):
        return self.core.health.score

    def tick(self, now):
        return dsm_observer_tick(&self.core, PyNumber_Index(now))


cdef class Detector:
    """One peer as one observer sees it. `check` and `beat` return whether the state changed."""

    cdef dsm_detector core

    def __init__(self, now, *, incarnation=1, interval_us=1_000_000, missed_suspected=3,
                 missed_dead=10):
        cdef dsm_detector_options options
        options.interval_us = PyNumber_Index(interval_us)
        options.missed_suspected = PyNumber_Index(missed_suspected)
        options.missed_dead = PyNumber_Index(missed_dead)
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
        return bool(dsm_detector_beat(&self.core, life, PyNumber_Index(now)))

    def check(self, now, LocalHealth health not None):
        return bool(dsm_detector_check(&self.core, &health.core, PyNumber_Index(now)))

    def check_as(self, now, Observer observer not None):
        """`check` with the health of an observer."""
        return bool(dsm_detector_check(&self.core, &observer.core.health,
                                       PyNumber_Index(now)))

    def forgive(self, stall_us, now):
        """Take the observer's own absence off the peer's silence."""
        dsm_detector_forgive(&self.core, PyNumber_Index(stall_us), PyNumber_Index(now))
