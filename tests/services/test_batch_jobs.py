"""Jobs on one host share /dev/shm, and the end of a job kills all its processes."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from functools import partial

import pytest
from processes import ROOT, TIMEOUT_S, environment, eventually
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._base.lifetime.jobs import find_job
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._base.lifetime.unit import is_locked
from dsm_native._cluster import expiry
from dsm_native._native.lifetime import header

JOB = """
import sys, time, dsm_native as dsm
cluster = dsm.open(sys.argv[1], stripes=16, **eval(sys.argv[2]))
runs = cluster.default.add("runs")
exec(sys.argv[3])
"""
HANG = "print('running', flush=True); time.sleep(600)"


@pytest.fixture
def start(unit, name):
    def start_job(source, job="70", **settings):
        return unit.start("-c", JOB, name, repr(settings), source, SLURM_JOB_ID=job)

    return start_job


@pytest.mark.parametrize(
    ("variables", "job"),
    [
        ({"PBS_JOBID": "7[2].head"}, "7[2].head"),
        ({"LSB_JOBID": "7", "LSB_JOBINDEX": "2"}, "7.2"),
        ({"JOB_ID": "7", "SGE_TASK_ID": "undefined"}, "7"),
        ({"JOB_ID": "7"}, ""),
    ],
)
def test_job_id_follows_the_scheduler(variables, job):
    assert find_job(variables) == job


REFUSED = """
for target in cluster, cluster.executor(detach=True):
    try: target.submit(abs, 1)
    except dsm.UsageError as error: print(error)
print("run", runs)
"""


def test_only_tasks_of_another_job_are_refused(start, unit):
    tasks = "cluster.map(abs, range(9))\n"
    start(tasks + HANG, nodes=2)
    unit.expect("running")
    for source, job in (tasks, "70"), ("", "71"), (REFUSED, "72"):
        assert start(source, job).wait(TIMEOUT_S) == 0
    unit.expect("run 4")
    _, error, detached_error, _ = unit.log.splitlines()
    assert error == detached_error
    assert "job '72', but the nodes were started in batch job '70'" in error


@pytest.mark.parametrize(
    ("linger", "later_s", "runs"), [(0, 0, None), (600, 90, 1), (600, 700, None), (None, 9999, 1)]
)
def test_job_inherits_the_data_of_a_killed_one_only_within_linger(
    start, unit, name, monkeypatch, linger, later_s, runs
):
    start(HANG, linger=linger)
    unit.expect("running")
    unit.kill()
    with open(f"{FOLDER}/{control_of(name)}") as control:
        has_locks = partial(is_locked, control.fileno(), 0, header.GUARDED + 1)
        eventually(lambda: not has_locks(), "the kernel has released the job's locks")
    clock = type("Clock", (), {"monotonic": lambda: time.monotonic() + later_s})
    monkeypatch.setattr(expiry, "time", clock)
    with dsm.open(name) as cluster:
        assert cluster.default.get("runs") == runs


@pytest.mark.parametrize("join", [dsm.open, dsm.attach])
def test_client_without_a_guard_records_its_use(name, monkeypatch, join):
    monkeypatch.setattr("dsm_native._cluster.opening.ensure_guard", id)
    with dsm.open(name, stripes=16) as first, join(name) as cluster:
        first.close()
        read = partial(header.read, cluster._handle.descriptor, "used_at")
        opened = read()
        eventually(lambda: read() > opened, "the client has recorded a later time")


def run_isolated(name, settings, source, is_elsewhere):
    """Run a job in its own PID namespace. Another host also has its own /dev/shm."""
    shell = "mount -t tmpfs tmpfs /dev/shm && " * is_elsewhere + '"$@"; exit'
    command = ["unshare", "-mpf", "--mount-proc", "sh", "-c", shell, "sh"]
    if subprocess.run([*command, "true"], capture_output=True).returncode:
        pytest.skip("needs PID and mount namespaces")
    command += [sys.executable, "-c", JOB, name, repr(settings), source]
    subprocess.run(command, env=environment(), timeout=TIMEOUT_S)


KILL = "cluster['unsaved'] = 1; import os; os.kill(os.getpid(), 9)"


@pytest.mark.parametrize("has_saved", [False, True])
@pytest.mark.parametrize("is_related", [False, True])
def test_later_run_on_another_host_supersedes_unsaved_memory(
    unit, name, tmp_path, has_saved, is_related
):
    settings = {"data_dir": str(tmp_path), "checkpoint_interval": 3600}
    run_isolated(name, settings, "cluster._save_scheduled(); " * has_saved + KILL, False)
    if not is_related:
        shutil.rmtree(tmp_path / name)
    for _ in range(3):
        run_isolated(name, settings, "", True)
    if not is_related:
        with pytest.raises(dsm.UsageError, match="unsaved writes"):
            dsm.open(name, **settings)
        return
    with dsm.open(name, **settings) as cluster:
        assert dict(cluster.default) == {"runs": 3 + has_saved}
    (aside,) = tmp_path.glob("*/set-aside/*")
    with dsm.SavedCheckpoint(aside) as saved:
        assert saved.find("default", "unsaved").value == 1


STOPPING_WORK = """
def work(item, original=work):
    os.write(1, b"<%d>" % item)
    time.sleep(600 * (item >= int(os.environ["STOP"])))
    return original(item)

def run(item):"""


def test_killed_map_repeats_only_the_items_under_way(unit, tmp_path):
    pytest.importorskip("tqdm")
    source = (ROOT / "examples/resume_map.py").read_text().replace("def run(item):", STOPPING_WORK)
    (tmp_path / "job.py").write_text(f"import os\n{source}")
    done = dsm.stores.SQLite(tmp_path / "done.db")
    failed = dsm.stores.SQLite(done.path, "failed")
    unit.start("job.py", cwd=tmp_path, STOP="30")
    eventually(lambda: len(done) + len(failed) == 30, "all finished items are stored")
    unit.kill()
    assert unit.start("job.py", cwd=tmp_path, STOP="60").wait(TIMEOUT_S) == 0
    unit.await_end()
    assert {unit.log.count(f"<{item}>") for item in range(30)} == {1}
    assert (len(done), list(failed)) == (59, [13])
