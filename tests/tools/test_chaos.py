"""`dsm chaos` injects every kind of fault under load, and detects violations.

DSM_CHAOS_SECONDS lengthens the runs (default 14 s in total), DSM_CHAOS_ROUNDS limits the number of
faults, and DSM_CHAOS_SEED repeats a run.
"""

from __future__ import annotations

import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from campaigns import choose_seed, length
from processes import environment, eventually, run, segments_of

import dsm_native as dsm
from dsm_native._tools import chaos
from dsm_native._tools.chaos import injectors, keys, levels, load, trial
from dsm_native.cli import main
from dsm_native.testing import Recorder

SECONDS = length(14.0, 210.0, "DSM_CHAOS_SECONDS")
ROUNDS = os.environ.get("DSM_CHAOS_ROUNDS")
SEED = choose_seed("DSM_CHAOS_SEED")
RUNS = [
    (("kill",), 1),
    (("kill", "stop"), 2),
    (("corrupt", "kill"), 2),
    (("add", "remove", "kill"), 2),
    (("unlink", "kill"), 2),
    (("links", "kill", "stop"), 2),
    (tuple(chaos.INJURIES), 3),
]


def test_a_node_without_data_is_not_corrupted(name):
    with dsm.Cluster(nodes=1, name=name, stripes=64, faults=True) as cluster:
        victim = injectors.Victim(cluster, random.Random(1), None, 1)
        assert injectors.corrupt(victim) is None
        assert not victim.is_damaged


@pytest.mark.timeout(int(SECONDS / len(RUNS)) + 240)
@pytest.mark.parametrize(("kinds", "copies"), RUNS, ids=lambda value: str(value))
@pytest.mark.long
@pytest.mark.sampled(2)
def test_every_promise_is_kept(kinds, copies):
    plan = chaos.Plan(
        kinds=kinds,
        seconds=SECONDS / len(RUNS),
        replication_factor=copies,
        rounds=int(ROUNDS) if ROUNDS else None,
        seed=SEED,
    )
    report = chaos.run(plan)
    text = "\n".join(report.lines())
    print(text)
    assert report.good, f"DSM_CHAOS_SEED={SEED}\n{text}"
    assert report.injuries, text
    assert report.operations > 300, text


@pytest.fixture
def _own_journals(monkeypatch, tmp_path):
    """Put the folders of runs where `journals` finds no other test's."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def journals(pattern: str) -> list[Path]:
    return list(Path(tempfile.gettempdir()).glob(f"dsm-chaos-*/{pattern}"))


def await_fault() -> None:
    """Keep the run going until a client has met the fault, however little time clients get."""
    eventually(lambda: journals("faults-*"), "a client reports a fault", 60)


def lose_a_write(victim: injectors.Victim) -> str:
    """Undo the writes of other clients, which the engine itself must never do."""
    region = victim.cluster.region(load.REGION)
    for number in range(8):
        region.put(f"key {number}", keys.written(1, victim.draw))
    return "took back writes"


def steal(victim: injectors.Victim) -> str:
    """Money from nowhere."""
    victim.cluster.region(load.ACCOUNTS).add(3, 100)
    await_fault()
    return "stole money"


def answer_out_of_thin_air(victim: injectors.Victim) -> str:
    """Store a value that no client has written in a region of a weaker level."""
    level = victim.draw.choice(levels.LEVELS)
    region = victim.cluster.region(levels.region_name(level))

    def is_read() -> bool:
        for key in levels.KEYS:
            region.put(f"{int(time.monotonic() / levels.ROUND_S)} {key}", "thin air")
        return any(b"thin air" in path.read_bytes() for path in journals(f"{level}/*/*.jsonl"))

    eventually(is_read, "a client reads the value", 60)
    return "made up an answer"


@pytest.mark.parametrize(
    ("kind", "broken"),
    [("kill", lose_a_write), ("kill", steal), ("links", answer_out_of_thin_air)],
)
@pytest.mark.usefixtures("_own_journals")
@pytest.mark.sampled(1)
def test_a_broken_promise_is_noticed(monkeypatch, kind, broken):
    monkeypatch.setitem(injectors.INJURIES, kind, broken)
    monkeypatch.setattr(trial, "QUIET_S", 0.3)
    report = chaos.run(chaos.Plan(kinds=(kind,), seconds=1.0, seed=SEED, keys=8))
    assert not report.good
    assert any("VIOLATION" in line for line in report.lines())


@pytest.mark.usefixtures("_own_journals")
def test_a_client_that_fails_is_noticed(monkeypatch):
    def fail(victim: injectors.Victim) -> str:
        victim.cluster.region(load.ACCOUNTS).delete(5)
        await_fault()
        return "closed an account"

    monkeypatch.setitem(injectors.INJURIES, "kill", fail)
    report = chaos.run(chaos.Plan(kinds=("kill",), seconds=60, rounds=1, seed=SEED))
    assert not report.good


def test_a_torn_value_that_is_left_at_the_end_is_in_the_report(cluster, tmp_path):
    with Recorder(tmp_path, "client") as recorder, recorder.recording("put", "key 0", 1):
        levels.own_region(cluster, load.REGION).put("key 0", bytes(8) + b"another.")
    judged = trial._Trial(chaos.Plan(), cluster, tmp_path, print)
    judged._check_results(first_fault_at=0)
    assert "mixes two writes" in judged.report.violations[0]


def test_a_client_that_has_ended_by_itself_is_noticed_though_it_is_killed(cluster, tmp_path):
    load.set_up(cluster)
    clients = trial.Load(cluster.name, tmp_path, chaos.Plan(clients=1))
    (client,) = clients._running
    client.terminate()
    client.wait()
    clients.kill(random.Random(0))
    assert f"client {client.pid} ended: " in clients.end()


@pytest.mark.usefixtures("_own_journals")
def test_exit_status_reports_the_verdict(capsys, monkeypatch):
    arguments = ["chaos", "--kill", "--seconds", "1", "--seed", "7"]
    assert main(arguments) == 0
    told = capsys.readouterr().out
    assert "seed 7" in told
    assert "all promises kept" in told
    monkeypatch.setitem(injectors.INJURIES, "kill", steal)
    assert main(arguments) == 1
    assert "VIOLATION" in capsys.readouterr().out


def test_a_named_cluster_is_left_as_it_was(name):
    with dsm.Cluster(nodes=3, name=name, faults=True) as cluster:
        cluster["mine"] = "untouched"
        program = "from dsm_native.cli import main; import sys; sys.exit(main())"
        told = run(program, "chaos", name, "--kill", "--seconds", "1")
        assert told.returncode == 0, told.stdout + told.stderr
        assert cluster["mine"] == "untouched"
        assert (cluster.regions, cluster.arrays, len(cluster.default)) == (["default"], [], 1)
        assert len(cluster.nodes) == 3
    assert not segments_of(name)


def test_faults_must_be_allowed(name):
    with dsm.Cluster(nodes=2, name=name) as cluster:
        assert main(["chaos", name, "--seconds", "1"]) == 2
        with pytest.raises(dsm.UsageError, match="faults=True"):
            chaos.run(chaos.Plan(name=name, seconds=1))
        assert cluster.regions == ["default"]


def test_faults_beyond_the_guarantees_are_not_injected(name, capsys):
    assert main(["chaos", "--corrupt", "--nodes", "1", "--seconds", "1"]) == 2
    assert "replication_factor=2" in capsys.readouterr().err
    with dsm.Cluster(nodes=2, name=name, faults=True, recovery="none") as cluster:
        assert main(["chaos", name, "--add", "--stop", "--seconds", "1"]) == 2
        assert "recovery='none'" in capsys.readouterr().err
        assert cluster.regions == ["default"]


def test_nodes_are_removed_though_none_was_added(capsys):
    assert main(["chaos", "--remove", "--rounds", "2", "--seconds", "20"]) == 0
    told = capsys.readouterr().out
    assert "faults: 2 remove" in told
    assert "NOTHING" not in told


def test_a_run_without_a_victim_says_so():
    report = chaos.Report(seed=1)
    assert any("NOTHING WAS INJECTED" in line for line in report.lines())


def test_ctrl_c_stops_the_faults_and_checks_the_history():
    with subprocess.Popen(
        [sys.executable, "-m", "dsm_native", "chaos", "--kill", "--seconds", "60"],
        env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        process_group=0,
    ) as command:  # fmt: skip
        assert "killed" in command.stdout.readline()
        os.killpg(command.pid, signal.SIGINT)
        told, _ = command.communicate(timeout=100)
    assert command.returncode == 130, told
    assert "all promises kept" in told
    assert "Traceback" not in told


@pytest.mark.parametrize(
    "settings",
    [
        {"kinds": ()},
        {"kinds": ("flood",)},
        {"seconds": 0},
        {"clients": 0},
        {"seed": -1},
        {"gap": 0},
        {"gap": math.inf},
        {"seconds": math.nan},
        {"rounds": 0},
        {"nodes": 1, "replication_factor": 2},
    ],
)
def test_plans_are_checked(settings):
    with pytest.raises(dsm.UsageError):
        chaos.Plan(**settings)
