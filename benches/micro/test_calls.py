"""Every row of `calls/rows.py`, alone or under the condition that `--beside` names.

A sample is the time of one unit of work, which is the same in every run. Only the number of units
in a round is calibrated, and pytest-benchmark divides by it.
"""

import timeit
from functools import partial

import pytest

from benches.calls.conditions import CONDITIONS
from benches.calls.rows import ROWS
from benches.calls.subjects import Subjects
from benches.calls.timing import awaits, calibrate, compile_call, compile_loop
from benches.tools import cliffs

AWAITED_CALLS = 100  # so that entering the event loop adds little to each
ROUNDS, ROUNDS_OF_WAITS = 15, 100  # the time of a call that waits for a process drifts


@pytest.fixture(scope="module")
def condition(request):
    return CONDITIONS[request.config.getoption("--beside")]


@pytest.fixture(scope="module")
def subjects(condition):
    with Subjects() as subjects, condition.start(subjects, 1):
        yield subjects


@pytest.mark.parametrize(
    ("beside", "factor"),
    [((8, 1, 5), 4), ((8, 2, 5), 2), ((2, 0.5, 5), 1), ((12, 1, 15), 1)],
    ids=["only the call is slower", "Python is too", "Python is faster", "a round trip is too"],
)
def test_factor_omits_what_the_baselines_explain(beside, factor):
    assert cliffs.unexplained_factor(cliffs.Sample(2, 1, 5), cliffs.Sample(*beside)) == factor


def test_table_has_a_cell_for_each_condition(capsys):
    assert cliffs.main(["--quick", "region.get('a')"]) == 0
    header, line = capsys.readouterr().out.splitlines()[:2]
    assert header.split()[3:-1] == list(CONDITIONS)[1:]
    assert all(float(cell.rstrip("!")) >= 0 for cell in line.split()[:6])


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.statement)
def test_call(benchmark, subjects, condition, row):
    if awaits(row.statement):
        benchmark.group, calls = f"{AWAITED_CALLS} calls in a coroutine", AWAITED_CALLS
        unit = partial(compile_loop(row.statement, subjects), calls)
    else:
        benchmark.group, calls = "one call", 1
        unit = compile_call(row.statement, subjects)
    benchmark.extra_info["operations_per_round"] = calls
    iterations = 1
    if not benchmark.disabled:
        unit()  # the first call may import modules and fault pages in
        iterations, _ = calibrate(timeit.Timer(unit).timeit, condition.seconds)
    benchmark.pedantic(unit, iterations=iterations, rounds=ROUNDS_OF_WAITS if row.waits else ROUNDS)
