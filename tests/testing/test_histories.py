"""The benchmark histories have the consistency levels that they claim."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from naive_checkers import is_causal, is_linearizable

from dsm_native.testing import (
    check_causal,
    check_eventual,
    check_linearizable,
    check_sequential,
)

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT))

from benches.micro import histories  # noqa: E402


@pytest.mark.parametrize("seed", range(30))
def test_histories_are_of_their_level(seed):
    assert is_linearizable(histories.strong(9, seed, 3))
    assert check_linearizable(histories.strong(300, seed))
    assert check_sequential(histories.sequential(300, seed))
    causal, resting = histories.causal(300, seed)
    assert check_causal(causal, resting=resting)
    assert is_causal(histories.causal(8, seed, 3)[0], {})
    eventual, rest = histories.causal(300, seed, keeps_order=False)
    assert check_eventual(eventual, rest)


def test_weaker_histories_are_weaker_in_fact():
    seeds = range(30)
    assert not all(check_linearizable(histories.sequential(300, seed)) for seed in seeds)
    assert not all(check_sequential(histories.causal(300, seed)[0]) for seed in seeds)
    loose = [histories.causal(300, seed, keeps_order=False)[0] for seed in seeds]
    assert not all(map(check_causal, loose))


@pytest.mark.parametrize(
    ("make", "check"),
    [
        (histories.strong, check_linearizable),
        (histories.sequential, check_sequential),
        (lambda count, seed: histories.causal(count, seed)[0], check_causal),
    ],
    ids=["strong", "sequential", "causal"],
)
@pytest.mark.parametrize("seed", range(5))
def test_one_stale_read_is_refused(make, check, seed):
    bad = histories.with_one_stale_read(make(400, seed))
    assert not check(bad)
