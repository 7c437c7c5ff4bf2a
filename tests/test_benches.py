"""A quick benchmark run produces the complete table, and its statistics are correct.

No test asserts a speed. A row that needs a missing package must name it.
"""

import importlib.util
import itertools
import statistics
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from campaigns import LONG
from hypothesis import given
from hypothesis import strategies as st

ROOT = Path(__file__).parent.parent
sys.path.append(str(ROOT))

from benches.harness import (  # noqa: E402
    comparisons,
    parts,
    programs,
    results,
    rounds,  # noqa: E402
    table,  # noqa: E402
    workload,  # noqa: E402
)

pytestmark = pytest.mark.timeout(420)  # a minute where nothing else runs
MAY_BE_ABSENT = {"agreed_pysyncobj", "agreed_etcd", "memoize_diskcache"}
MAY_BE_ABSENT |= {"hosts_model_dask", "hosts_model_ray", "hosts_items_dask", "hosts_items_ray"}
MAY_BE_ABSENT |= {"hosts_chunks_dask", "hosts_chunks_ray"}
MAY_BE_ABSENT |= {"ring_lookup", "near_get", "near_seen", "etcd_put", "etcd_get"}
MAY_BE_ABSENT |= {"memoize_dogpile", "memoize_django", "hit_ratio"}
MAY_BE_ABSENT |= {"cache_bounded", "cache_evict", "memoize_miss", "cache_write_back"}
MAY_BE_ABSENT |= {"task_pipeline", "task_grid_search", "task_state_dict", "task_state_dict_read"}
MAY_BE_ABSENT |= {"threads_read", "threads_write", "threads_cache"}
MAY_BE_ABSENT |= {"agreed_pysyncobj_batches", "agreed_etcd_batches"}
MAY_BE_ABSENT |= {"processes_reads", "processes_mix", "processes_writes"}
MAY_BE_ABSENT |= {"mp_grid_mpire", "mp_pipe_gymnasium", "mp_pipe_tensor"}
BRIEF_PARTS = [f"regions.{name}" for name in ("basic_calls", "scaling", "memory", "latency")]
BRIEF_PARTS += ["recovery.killed_holders", "cluster.rebalance", "cluster.ring"]
PARTS = {name: parts.load_part(name) for name in parts.find_parts()}
BY_NAME = {target.name: target for part in PARTS.values() for target in part.TARGETS}
MAY_BE_ABSENT |= {name for name in BY_NAME if name.startswith(("frozen_file_", "hosts_pool_"))}
MAY_BE_ABSENT |= {name for name in BY_NAME if name.startswith("streams_")}
MAY_BE_ABSENT |= {name for name in BY_NAME if name.startswith(("published_", "numeric_", "maps_"))}
LMDB_ROWS = {name for name in BY_NAME if "lmdb" in name or name.startswith("view")} - MAY_BE_ABSENT


def run_quickly(folder, names):
    """Return the text, the JSON and the folder of a quick run."""
    command = [sys.executable, "-m", "benches", "--quick", "--output", str(folder), *names]
    ran = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=400)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout, results.read_results(folder / "latest.json"), folder


@pytest.fixture(scope="module")
def quick(tmp_path_factory):
    return run_quickly(tmp_path_factory.mktemp("results"), BRIEF_PARTS)


@pytest.mark.long
@pytest.mark.parametrize("names", [[name] for name in PARTS] if LONG else [BRIEF_PARTS], ids=min)
def test_every_row_is_there_and_is_measured_or_says_why(names, request, tmp_path):
    text, result, _ = run_quickly(tmp_path, names) if LONG else request.getfixturevalue("quick")
    has_lmdb = importlib.util.find_spec("lmdb") is not None
    asked = [part for name, part in PARTS.items() if name in names]
    assert [row["name"] for row in result["rows"]] == [t.name for p in asked for t in p.TARGETS]
    for row in result["rows"]:
        assert row["what"] in text
        assert row["verdict"] in text
        if row["measured"] is not None:
            assert row["low"] <= row["measured"] <= row["high"], row
            assert row["verdict"].split(" ")[0] in {"met", "met,", "missed", "the", "for"}
        elif "ray" in row["name"].split("_") or row["name"] == "heat_joblib":
            assert "quick run" in row["verdict"] or "not installed" in row["verdict"], row
        elif not has_lmdb and row["name"] in LMDB_ROWS:
            assert "py-lmdb: not installed" in row["verdict"]
        else:
            assert row["name"] in MAY_BE_ABSENT, row
            assert "not installed" in row["verdict"]


def test_results_follow_from_the_raw_rounds(quick):
    _, result, _ = quick
    measured = {row["name"]: row["measured"] for row in result["rows"]}
    gets = result["raw"]["ns_per_get"]
    assert measured["get_dict"] == pytest.approx(
        statistics.median(a / b for a, b in zip(gets["get dsm"], gets["get dict"], strict=True))
    )
    same = result["raw"]["scaling_operations_per_second"]["same"]
    assert measured["same_share"] == pytest.approx(
        statistics.median(
            100 * min(turn["dsm together"]) / sum(turn["dsm together"]) for turn in same
        )
    )
    memory = result["raw"]["memory"]
    assert memory["stored"] == memory["objects"]
    assert measured["memory"] == pytest.approx(
        (memory["used_bytes_grown"] - memory["payload_bytes"]) / memory["objects"]
    )
    moves = result["raw"]["rebalance_moves"]
    assert measured["rebalance_share"] == pytest.approx(
        max(change["moved"] / change["ideal"] for change in moves)
    )
    puts = result["raw"]["rebalance_put_us"]
    assert measured["rebalance_put_p99"] == pytest.approx(
        statistics.median(
            moving["p99"] / quiet["p99"]
            for moving, quiet in zip(puts["beside"], puts["quiet"], strict=True)
        )
    )
    for kill in result["raw"]["kills_ns"]["after death"]:
        assert 0 < kill["died_ns"] < kill["put_done_ns"]


def test_latencies_are_ordered_and_absent_stores_have_a_reason(quick):
    text, result, _ = quick
    for store, actions in result["raw"]["latency_us"].items():
        for action in ("get", "put"):
            if action in actions:
                found = actions[action]
                assert 0 < found["p50"] <= found["p99"] <= found["p99.9"] <= found["max"], store
                counts = result["raw"]["latency_histograms"][store][action]["count"]
                assert sum(counts) == found["operations"]
    for name, reason in result["raw"]["absent_stores"].items():
        assert f"absent: {name}: {reason}" in text
    assert result["quick"]
    assert "THE FIGURES MEAN NOTHING" in text


def test_the_machine_is_named_and_the_table_is_saved(quick):
    text, result, folder = quick
    for part in ("cpu", "kernel", "python", "date"):
        assert result["machine"][part] in text
    assert (folder / "targets.md").read_text() in text


@pytest.mark.parametrize(
    ("target", "value", "verdict"),
    [
        ("get_dict", 1.1, "met, the aim too"),
        ("get_dict", 1.32, "met, the aim missed by 10.0%"),
        ("get_dict", 1.6, "met, the aim missed by 33.3%"),
        ("get_dict", 1.92, "missed by 20.0%"),
        ("scale_read", 0.99, "met, the aim too"),
        ("scale_read", 0.93, "met, the aim missed by 5.1%"),
        ("scale_read", 0.465, "missed by 50.0%"),
        ("get_lmdb", 0.28, "met"),
        ("get_lmdb_long", 0.5, "the aim met"),
        ("get_lmdb_long", 1.0, "the aim missed by 100.0%"),
        ("same_share", 20.0, "missed by 20.0%"),
        ("kill_p50", 1.0, "for information"),
    ],
)
def test_verdicts(target, value, verdict):
    assert BY_NAME[target].verdict(value) == verdict


def test_a_row_that_was_not_measured_stays_in_the_report():
    found = rounds.Findings(unmeasured={"get_lmdb": "py-lmdb: gone"})
    text = table.report(
        [table.row(BY_NAME["get_lmdb"], found)], {}, {"py-lmdb": "gone"}, "a machine"
    )
    assert "not measured: py-lmdb: gone" in text
    assert "absent: py-lmdb: gone" in text


def test_every_part_can_be_measured_and_no_two_rows_share_a_name():
    assert all(callable(part.measure) for part in PARTS.values())
    assert len(BY_NAME) == sum(len(part.TARGETS) for part in PARTS.values())


FAULTY_PART = """
import signal
from benches.harness.rounds import Findings, spread
from benches.harness.targets import Target

TARGETS = (Target("row", "a row", None, None),)
TIME_LIMIT_S = {limit_s}

def measure(quick):
    return {findings}
"""


@pytest.mark.parametrize(
    ("findings", "limit_s", "error"),
    [
        ("1 / 0", 100, "exited with status 1"),
        ("signal.pause()", 0.3, "exceeded its limit of 0.3 s"),
        ("signal.pause()", 0, "had no time left"),
        ("Findings(errors=['a job failed'])", 100, "reported that a job failed"),
        ("Findings()", 100, "reported other rows than its TARGETS: row"),
        ("Findings({'new': spread([1, 2])})", 100, "reported other rows than its TARGETS: new"),
        ("Findings({'row': spread([1, 2])}, {'raw': {1}})", 100, "returned invalid findings"),
    ],
)
def test_failed_part_is_reported_in_its_rows(findings, limit_s, error, tmp_path, monkeypatch):
    subject = tmp_path / tmp_path.name
    subject.mkdir()
    (subject / "__init__.py").write_text("'A subject.'")
    (subject / "part.py").write_text(FAULTY_PART.format(findings=findings, limit_s=limit_s))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    entry = parts.run_part(importlib.import_module(f"{subject.name}.part"), quick=True)
    assert entry["error"].startswith(error)
    assert [row["verdict"] for row in entry["rows"]] == [f"not measured: the part {entry['error']}"]


def test_stuck_peer_is_stopped_and_a_failed_program_spares_the_others():
    def create_program(name, peer, **stuck):
        sources = {"ours": "print(1)", "peer": peer, **stuck}
        commands = {side: [sys.executable, "-c", source] for side, source in sources.items()}
        rows = [programs.Row("time", "ours", "peer")]
        return programs.Program(name, name, commands, rows, stoppable=stuck)

    good = create_program("good", "print(1)", stuck="import signal; signal.pause()")
    listed = [create_program("exits", "exit(3)"), create_program("differs", "print(2)"), good]
    found = programs.measure_programs(listed, 2)
    assert found.errors == [
        "exits failed with CalledProcessError",
        "differs failed with ValueError",
    ]
    assert [*found.figures] == ["good_time_ours_peer"]
    costs = found.raw["programs"]["good"]
    assert {side: len(seconds) for side, seconds in costs["time"].items()} == {"ours": 2, "peer": 2}
    assert [*costs["stopped"]] == ["stuck"]


def test_comparison_shows_the_median_ratio_to_the_fastest_peer_or_why_there_is_none():
    row = comparisons.Comparison("a call", "times", "ours", {"slow": "Slow", "fast": "Fast"}, 1)
    shown = row.evaluate({"times": {"ours": [1, 2, 9], "slow": [9, 9, 9], "fast": [1, 4, 3]}})
    assert (shown.pop("low"), shown.pop("high")) == (0.75, 2)
    assert shown == {"what": "a call", "ours_s": 2, "peer": "Fast", "ratio": 1}
    assert row.evaluate({"times": {"ours": [1, 2]}})["missing"] == "Slow, Fast did not run"
    assert "no rounds" in row.evaluate({})["missing"]


@given(st.lists(st.integers(1, 10**9), min_size=1), st.sampled_from([0.5, 0.99, 0.999]))
def test_quantile_is_the_smallest_value_that_enough_do_not_exceed(values, q):
    ordered = sorted(values)
    naive = next(f for f in ordered if sum(g <= f for g in values) >= q * len(values))
    assert rounds.quantile(ordered, q) == naive


def test_interleaved_rounds_alternate_and_leave_the_warm_up_out():
    order: list[str] = []

    def contender(name: str):
        return lambda: order.append(name) or (len(order), -len(order))

    taken = rounds.interleave({"a": contender("a"), "b": contender("b")}, 4)
    assert "".join(order[-8:]) == "abbaabba"
    assert [len(values) for values in taken.values()] == [4, 4, 4, 4]
    assert all(figure < 0 for figure in taken["a"] + taken["b"])
    assert all(figure > 0 for figure in taken[rounds.first_pass("a")])
    assert len(order) == 2 * (4 + rounds.WARM_UP_ROUNDS)


def test_interrupted_round_is_measured_again(monkeypatch):
    switches = iter([0, 1, 1, 1])
    monkeypatch.setattr(rounds, "preemptions", lambda: next(switches))
    runs: list[int] = []
    assert min(rounds.one_round(lambda: (7,), runs.append, 1)()) > 0
    assert runs == [7, 7, 7, 7]
    monkeypatch.setattr(rounds, "preemptions", itertools.count().__next__)
    assert min(rounds.one_round(lambda: (7,), runs.append, 1)()) > 0
    assert len(runs) == 4 + 2 * rounds.ATTEMPTS


@pytest.mark.parametrize("kind", [str, bytes])
def test_keys_are_equal_but_not_identical_and_of_the_promised_size(kind):
    population = workload.Population(500)
    order = list(range(500))
    first, second = population.fresh(order, kind), population.fresh(order, kind)
    assert first == second
    assert len(set(first)) == 500
    assert all(a is not b for a, b in zip(first, second, strict=True))
    assert {len(key) for key in first} <= set(range(8, 17))
    assert sorted(population.shuffled()) == order


def test_zipf_draws_the_first_rank_most_often():
    population = workload.Population(1000)
    drawn = population.zipf_order(20_000)
    shares = sorted((drawn.count(i) for i in set(drawn)), reverse=True)
    harmonic = sum(rank**-workload.ZIPF_EXPONENT for rank in range(1, 1001))
    assert shares[0] / len(drawn) == pytest.approx(1 / harmonic, rel=0.15)


def test_every_published_program_is_pinned():
    pins = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]["published"]
    assert {pin.partition("==")[0] for pin in pins} == {*PARTS["programs.published"].PROGRAMS}
