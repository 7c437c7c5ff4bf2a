"""Unfinished detached tasks continue with the environment of the process that restarts them."""

from __future__ import annotations

import pickle
import sys

import pytest
from processes import TIMEOUT_S, eventually
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._tasks.nodes.launch import PACKAGE_PARENT
from dsm_native._tasks.nodes.preparation import current_environment
from dsm_native._tasks.residents import programs, registry
from dsm_native.cli import main

JOBS = """
import os, time

def read_url(waits=False):
    while waits and os.environ["DATABASE_URL"] != "new":
        time.sleep(0.01)
    return os.environ["DATABASE_URL"]

def locate():
    read_url(waits=True)
    return os.getcwd()

class Reader:
    def read(self):
        return read_url()
"""
SERVICE = """
import os, sys, dsm_native as dsm
cluster = dsm.open(sys.argv[1], stripes=16, linger=600, data_dir=sys.argv[2])
jobs = cluster.executor(detach=True)
"""
OLD = """
import billing
cluster.actor(billing.Reader, name="reader").read().result()
cluster["job"] = jobs.submit(billing.read_url, True).id
"""
NEW = """
class Reader:
    def read(self):
        return os.environ["DATABASE_URL"]
results = [cluster.task(cluster["job"]), cluster.actor(Reader).read()]
results += [one.submit(os.getenv, "DATABASE_URL") for one in (jobs, cluster)]
print(*(one.result() for one in results), cluster.submit(os.getcwd).result())
"""


@pytest.mark.parametrize("memory", ["is lost", "stays"])
def test_tasks_and_actors_get_only_the_new_variables(unit, name, tmp_path, memory):
    old, new, data = (tmp_path / one for one in ("old", "new", "data"))
    old.mkdir(), new.mkdir()
    (old / "billing.py").write_text(JOBS)
    service = unit.start("-c", SERVICE + OLD, name, data, cwd=old, DATABASE_URL="old-secret")
    assert service.wait(TIMEOUT_S) == 0
    unit.kill()
    assert not any(b"old-secret" in file.read_bytes() for file in (data / name).iterdir())
    if memory == "is lost":
        main(["stop", name, "--no-checkpoint"])
    service = unit.start("-c", SERVICE + NEW, name, data, cwd=new, DATABASE_URL="new")
    assert service.wait(TIMEOUT_S) == 0
    unit.expect(f"new new new new {new}")


@pytest.mark.parametrize("directory", ["stays", "is removed"])
def test_resumed_task_has_its_own_working_directory(unit, name, tmp_path, directory):
    old, new, data = (tmp_path / one for one in ("old", "new", "data"))
    old.mkdir(), new.mkdir()
    (tmp_path / "billing.py").write_text(JOBS)
    source = f"""
sys.path.insert(0, {str(tmp_path)!r})
import billing
cluster["job"] = jobs.submit(billing.locate).id
"""
    service = unit.start("-c", SERVICE + source, name, data, cwd=old, DATABASE_URL="old")
    assert service.wait(TIMEOUT_S) == 0
    unit.kill()
    main(["stop", name, "--no-checkpoint"])
    if directory == "is removed":
        old.rmdir()
    source = """
print(cluster.task(cluster["job"]).result(), end=" ")
print(*{cluster.submit(os.getcwd).result() for _ in range(20)})
"""
    service = unit.start("-c", SERVICE + source, name, data, cwd=new, DATABASE_URL="new")
    assert service.wait(TIMEOUT_S) == 0
    unit.expect(f"{old if directory == 'stays' else new} {new}\n")


APP = """
import os, sys, time, dsm_native as dsm
from dsm_native._store.checkpoints.scope import has_held_tasks
from dsm_native._tasks.residents import resumption
resumption.OWN_DELAY_S = resumption.OTHER_DELAY_S = 3600
exec(os.environ["BEFORE"])
cluster = dsm.open(sys.argv[1], stripes=16, linger=600, data_dir="data")
jobs = cluster.executor(detach=True)
os.environ.setdefault("DATABASE_URL", "set after open")
def job():
    while os.environ["DATABASE_URL"] == "old":
        time.sleep(0.01)
    with open("result", "w") as file:
        file.write(os.environ["DATABASE_URL"])
def await_job():
    while not os.path.exists("result"):
        time.sleep(0.01)
exec(os.environ["AFTER"])
"""


@pytest.fixture
def run_app(unit, name, tmp_path):
    """Runs a script on the cluster of `app.py`, which was killed with an unfinished job."""

    def run(script, after, before="", **variables):
        (tmp_path / script).write_text(APP)
        child = unit.start(script, name, cwd=tmp_path, BEFORE=before, AFTER=after, **variables)
        assert child.wait(TIMEOUT_S) == 0

    run("app.py", "cluster['job'] = jobs.submit(job).id", DATABASE_URL="old")
    unit.kill()
    return run


def read_result(folder):
    file = folder / "result"
    eventually(lambda: file.exists() and file.read_text(), "the job has run")
    return file.read_text()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("memory", "use"),
    [
        ("is lost", "cluster.task(cluster['job'])"),
        ("is lost", "cluster.submit(abs, 1).result()"),
        ("stays", "jobs.submit(abs, 1)"),
    ],
)
def test_saved_job_waits_for_the_first_use_of_tasks(run_app, name, tmp_path, memory, use):
    if memory == "is lost":
        main(["stop", name, "--no-checkpoint"])
    run_app("migrate.py", "assert has_held_tasks(cluster._handle)", DATABASE_URL="wrong")
    run_app("app.py", f"{use}; await_job()")
    assert read_result(tmp_path) == "set after open"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("script", "after", "before"),
    [
        ("app.py", "await_job()", "resumption.OWN_DELAY_S = 0"),
        ("other.py", "await_job()", "resumption.OTHER_DELAY_S = 0"),
        ("app.py", "", ""),
    ],
)
def test_opener_without_tasks_strands_no_job(run_app, name, tmp_path, script, after, before):
    main(["stop", name, "--no-checkpoint"])
    run_app(script, after, before, DATABASE_URL="new")
    assert read_result(tmp_path) == "new"


def test_recycled_workers_share_one_delay(run_app, name, tmp_path):
    def work(script, start, end, **variables):
        clock = f"""
from dsm_native._tasks.residents import uptime
uptime.time = type("Clock", (), {{"time": lambda: 1e9 + now}})
now = {start}
"""
        live = f"""
assert has_held_tasks(cluster._handle)
while not (delay := resumption._delay.peek(cluster._handle)):
    time.sleep(0.01)
for now in range({start}, {end}, 100):
    assert not delay.has_passed()
"""
        run_app(script, live, clock, **variables)

    main(["stop", name, "--no-checkpoint"])
    work("worker.py", 0, 2000, DATABASE_URL="before a gap")
    work("worker.py", 5000, 7000, DATABASE_URL="too early")
    main(["stop", name])
    work("migrate.py", 7000, 9000, DATABASE_URL="another command")
    work("worker.py", 7000, 9000)
    assert read_result(tmp_path) == "set after open"


def test_adopted_program_keeps_its_own_paths_and_no_installation(name, tmp_path):
    (tmp_path / "dsm_native").mkdir()
    (tmp_path / "dsm_native" / "__init__.py").touch()
    installed = ["/old/lib/python39.zip", "/old/lib/python3.9", "/old/lib/python3.9/lib-dynload"]
    installed += ["/venv/lib64/python3.13t/site-packages", "/usr/lib/python3/dist-packages"]
    path = ["/app", str(tmp_path), *installed, "/editable"]
    earlier = current_environment()._replace(path=path)
    with dsm.open(name, stripes=16) as cluster:
        launches = cached_region(cluster._handle, registry.LAUNCHES)
        launches["program"] = pickle.dumps(registry.Launch(["/old/python"], "/", {}, earlier))
        programs.adopt_program(cluster._handle, "program")
        launch = pickle.loads(launches["program"])
    path = launch.environment.path
    assert launch.command[0] == sys.executable
    assert (path[0], path[-1]) == ("/app", "/editable")
    assert path.index(PACKAGE_PARENT) < path.index(str(tmp_path))
    assert not set(installed) & set(path) - set(sys.path)
