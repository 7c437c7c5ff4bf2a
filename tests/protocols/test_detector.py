"""Failure detection: published tables, and a naive twin."""

import pytest
from detector import (
    Detector,
    LocalHealth,
    Observer,
)
from hypothesis import given
from hypothesis import strategies as st

MS = 1_000
SECOND = 1_000_000


def test_health_table_of_memberlist():
    """memberlist's awareness_test.go: (change, score, what one second becomes), scores 0 to 7."""
    health = LocalHealth(7)
    table = [
        (0, 0, 1),
        (-1, 0, 1),
        (-10, 0, 1),
        (1, 1, 2),
        (-1, 0, 1),
        (10, 7, 8),
        (-1, 6, 7),
        (-1, 5, 6),
        (-1, 4, 5),
        (-1, 3, 4),
        (-1, 2, 3),
        (-1, 1, 2),
        (-1, 0, 1),
        (-1, 0, 1),
    ]
    for delta, score, seconds in table:
        health.note(delta)
        assert health.score == score
        assert health.stretch_us(SECOND) == seconds * SECOND


def test_missed_beats_go_through_suspicion_and_death_is_final():
    health = LocalHealth()
    detector = Detector(0, interval_us=SECOND, missed_suspected=3, missed_dead=5)
    assert not detector.check(3 * SECOND - 1, health)
    assert detector.check(3 * SECOND, health)
    assert detector.state == "suspected"
    assert detector.beat(3 * SECOND + 1)
    assert detector.state == "alive"
    # Never from alive to dead in one check, however long nobody looked.
    assert detector.check(100 * SECOND, health)
    assert detector.state == "suspected"
    assert detector.check(100 * SECOND, health)
    assert detector.state == "dead"
    assert not detector.beat(101 * SECOND)
    assert detector.state == "dead"
    assert detector.beat(102 * SECOND, incarnation=2)
    assert (detector.state, detector.incarnation) == ("alive", 2)
    assert not detector.beat(103 * SECOND, incarnation=1)


def test_an_overloaded_observer_doubts_itself():
    tired, well = LocalHealth(), LocalHealth()
    tired.note(2)
    calm, hasty = Detector(0, interval_us=SECOND), Detector(0, interval_us=SECOND)
    assert hasty.check(4 * SECOND, well)
    assert not calm.check(4 * SECOND, tired)
    assert calm.check(20 * SECOND, tired)


def test_a_stopped_observer_forgives_what_it_slept_through():
    observer = Observer(100 * MS, 0)
    detector = Detector(0, interval_us=SECOND)
    for moment in range(1, 11):
        assert observer.tick(moment * 100 * MS) == 0
        detector.beat(moment * 100 * MS)
    slept = observer.tick(31 * SECOND)
    assert slept == 30 * SECOND - 100 * MS
    assert observer.score == 1
    detector.forgive(slept, 31 * SECOND)
    assert not detector.check_as(31 * SECOND, observer)
    assert observer.tick(31 * SECOND + 100 * MS) == 0
    assert observer.score == 0


class TwinDetector:
    """Missed beats, as plainly as they can be written."""

    def __init__(self):
        self.state, self.incarnation, self.last = "alive", 1, 0

    def beat(self, now, incarnation):
        if incarnation > self.incarnation:
            self.state, self.incarnation, self.last = "alive", incarnation, now
        elif incarnation == self.incarnation and self.state != "dead":
            self.state, self.last = "alive", now

    def check(self, now, score):
        missed = (now - self.last) // (SECOND * (score + 1))
        if self.state == "suspected":
            self.state = "dead" if missed >= 6 else "suspected" if missed >= 3 else "alive"
        elif self.state == "alive" and missed >= 3:
            self.state = "suspected"


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["beat", "check", "note"]),
            st.integers(0, 4 * SECOND),
            st.integers(0, 3),
        )
    )
)
def test_missed_beats_like_the_naive_twin(events):
    detector = Detector(0, incarnation=1, interval_us=SECOND, missed_suspected=3, missed_dead=6)
    twin, health, now = TwinDetector(), LocalHealth(), 0
    for event, passed, number in events:
        now += passed
        before = twin.state
        if event == "beat":
            changed = detector.beat(now, number)
            twin.beat(now, number)
        elif event == "check":
            changed = detector.check(now, health)
            twin.check(now, health.score)
        else:
            health.note(number - 2)
            continue
        assert detector.state == twin.state
        assert detector.incarnation == twin.incarnation
        assert changed == (before != twin.state)


@pytest.mark.parametrize(
    "options",
    [
        {"interval_us": 0},
        {"missed_suspected": 0},
        {"missed_dead": 3},
    ],
)
def test_options_that_make_no_sense_are_refused(options):
    with pytest.raises(ValueError, match="outside its documented range"):
        Detector(0, **options)
