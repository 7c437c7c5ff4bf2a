"""Every row of `calls/rows.py`, alone or under the condition that `--beside` names."""

import pytest

from benches.calls.conditions import CONDITIONS
from benches.calls.rows import ROWS
from benches.calls.subjects import Subjects
from benches.calls.timing import calibrate, compile_loop
from benches.tools import cliffs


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
    loop = compile_loop(row.statement, subjects)
    count = 1
    if not benchmark.disabled:
        loop(1)
        count, _ = calibrate(loop, condition.seconds)
    benchmark.group = "public calls: divide by the calls per round in the name"
    benchmark.name = f"{row.statement} × {count}"
    benchmark.extra_info["operations_per_round"] = count
    benchmark.pedantic(loop, (count,), rounds=5)
