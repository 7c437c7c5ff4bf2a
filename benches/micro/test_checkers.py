"""The checkers of histories, on histories of every level."""

import pytest

from benches.micro import histories
from dsm_native.testing import (
    check_causal,
    check_eventual,
    check_linearizable,
    check_sequential,
)

OPERATIONS = 2_000


@pytest.mark.benchmark(group="checkers, 2,000 operations of 5 sessions")
@pytest.mark.parametrize("level", ["strong", "sequential", "causal", "eventual"])
def test_checker(benchmark, level):
    causal, resting = histories.causal(OPERATIONS)
    eventual, rest = histories.causal(OPERATIONS, keeps_order=False)
    strong, sequential = histories.strong(OPERATIONS), histories.sequential(OPERATIONS)
    case = {
        "strong": lambda: check_linearizable(strong),
        "sequential": lambda: check_sequential(sequential),
        "causal": lambda: check_causal(causal, resting=resting),
        "eventual": lambda: check_eventual(eventual, rest),
    }[level]
    assert benchmark.pedantic(case, rounds=5, warmup_rounds=1)
