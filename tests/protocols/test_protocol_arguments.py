"""Invalid arguments to the protocol cores raise typed errors and never crash."""

from __future__ import annotations

import pytest

import dsm_native as dsm
from dsm_native._native.testing.detector import Detector, LocalHealth, Observer

NAN = float("nan")
# For a number, each of these is wrong in every place below.
WRONG = (None, -1, 2**64, 2**70, 1.5, NAN, float("inf"), "x", b"x", [], {}, object())


CALLS = {
    "an interval": lambda it: Detector(0, interval_us=it),
    "missed beats": lambda it: Detector(0, missed_suspected=it),
    "a time of a beat": lambda it: Detector(0).beat(it),
    "a health": lambda it: Detector(0).check(0, it),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_wrong_argument_is_refused_by_a_typed_error(call):
    for wrong in WRONG:
        with pytest.raises((TypeError, ValueError, OverflowError)) as caught:
            call(wrong)
        assert str(caught.value), wrong


def test_zero_interval_is_a_usage_error():
    with pytest.raises(dsm.UsageError):
        Detector(0, interval_us=0)


def test_the_largest_numbers_overflow_nothing():
    largest = 2**64 - 1
    health = LocalHealth(2**32 - 1)
    health.note(2**31 - 1)
    assert health.stretch_us(largest) == largest
    watched = Detector(0, interval_us=2**63)
    assert not watched.check(largest, health)
    assert Observer(largest, 0).tick(largest) == 0
