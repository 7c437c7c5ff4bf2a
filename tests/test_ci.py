"""`.ci/run` runs the chosen jobs and reports every failure. Stubs replace all of its commands."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest
from processes import ROOT

JOBS = ["static", "python", "compatibility", "packages", "core"]
NATIVE_STEPS = ["test-wheel", "memcheck", "brief-programs", "tsan"]
# A stub logs its call, and fails if the call matches $FAIL. `find` and `pgrep` report $LEFT, and
# the last release is $RELEASE.
STUB = """#!/bin/bash
call="${0##*/} $*"
echo "${DSM_SHARD:--} $call" >>"$LOG"
[[ -z $DSM_QUICK ]] || echo "$call" >>"$LOG.quick"
[[ $call != *history.py ]] || echo "$RELEASE"
[[ $call != clang* ]] || read -r _ # its source, or the writer would get SIGPIPE
[[ ${0##*/} != "$LEFT" ]] || { echo "a leftover"; exit 0; }
[[ $call != pgrep* && ! $call =~ $FAIL ]]
"""
PROGRAMS = (
    "aarch64-linux-gnu-gcc apt-get chromium clang container etcd find gcc git make pgrep promtool "
    "ccache python python-config redis-server rsync sleep systemd-analyze valgrind"
)


@pytest.fixture
def run_ci(tmp_path):
    """Return a function that gives the exit status, each job's result and the logged calls."""
    folder, log = tmp_path / ".ci", tmp_path / "log"
    folder.mkdir()
    shutil.copy(ROOT / ".ci/run", folder)
    (folder / "stub").write_text(STUB)
    (folder / "stub").chmod(0o755)
    for program in PROGRAMS.split():
        (folder / program).symlink_to("stub")

    def run(*jobs, **variables):
        log.write_text("")
        settings = {"PATH": f"{folder}:/usr/bin:/bin", "PYTHON": folder / "python", "LOG": log}
        ran = subprocess.run(
            ["bash", folder / "run", *jobs], capture_output=True, text=True,
            env=settings | {"FAIL": "^$", "LEFT": ""} | variables,
        )  # fmt: skip
        results = dict(re.findall(r"^(\w+) +\d+ min \d\d s  (.*)$", ran.stdout, re.M))
        return ran.returncode, results, log.read_text().splitlines()

    return run


def list_failed(results):
    return [job for job, result in results.items() if result != "passed"]


def test_all_jobs_run_by_default_and_name_existing_targets(run_ci):
    status, results, calls = run_ci()
    assert (status, list(results), list_failed(results)) == (0, ["setup", *JOBS, "leftovers"], [])
    arguments = " ".join(call.partition(" make ")[2].partition("=")[0] for call in calls)
    used = {word for word in arguments.split() if re.fullmatch(r"[a-z][a-z-]*", word)}
    rules = re.findall(r"^([a-z][a-z -]*):", (ROOT / "Makefile").read_text(), re.M)
    listed = " ".join(rules).split()
    assert {"tools", "test", "test-rest", "tsan"} <= used <= set(listed)


@pytest.mark.parametrize(
    ("command", "job"),
    [
        ("make .* lint", "static"),
        ("^container", "python"),
        ("test-rest", "python"),
        ("make others", "compatibility"),
        ("test-wheel", "packages"),
        ("tsan", "core"),
        ("brief-programs", "core"),
    ],
)
def test_a_failed_step_fails_its_job_and_all_other_steps_run(command, job, run_ci):
    status, results, calls = run_ci(FAIL=command)
    assert (status, list_failed(results)) == (1, [job])
    assert sorted(calls) == sorted(run_ci()[2])


@pytest.mark.parametrize("command", ["make build", "ensurepip|apt-get install"])
def test_a_failed_setup_stops_the_run(command, run_ci):
    status, results, _ = run_ci(FAIL=command)
    assert (status, list(results), list_failed(results)) == (1, ["setup"], ["setup"])


def test_a_missing_history_fails_only_a_run_of_all_jobs(run_ci):
    assert run_ci("compatibility", FAIL="history.py")[0] == 0
    status, results, _ = run_ci("--all", FAIL="history.py")
    assert (status, list_failed(results)) == (1, ["compatibility"])


def test_slow_tests_rotate_except_in_a_run_of_everything(run_ci, tmp_path):
    run_ci("--all", DSM_QUICK="1")
    assert not (tmp_path / "log.quick").exists()
    run_ci()
    assert "make test-rest" in (tmp_path / "log.quick").read_text().splitlines()


def test_missing_packages_are_installed(run_ci):
    status, _, calls = run_ci("python", FAIL="ensurepip|test_queue")
    installed = {word for call in calls if "apt-get install" in call for word in call.split()}
    assert status == 0
    assert {"gcc", "python3.11-dev", "redis-server"} <= installed


@pytest.mark.parametrize("finder", ["find", "pgrep"])
def test_a_leftover_segment_or_process_fails_the_run(finder, run_ci):
    status, results, _ = run_ci("static", LEFT=finder)
    assert (status, list(results)) == (1, ["setup", "static", "leftovers"])
    assert list_failed(results) == ["leftovers"]


def test_only_the_python_tests_are_sharded(run_ci):
    _, _, calls = run_ci(DSM_SHARD="2/4")
    sharded = {call.split()[-1] for call in calls if call.startswith("2/4 ")}
    assert sharded == {"test", "test-rest"}
    assert not any("test-unconfined" in call or "microbench" in call for call in calls)


@pytest.mark.parametrize(("job", "shard"), [("pyton", "1/1"), ("python", "3/2"), ("python", "0/2")])
def test_an_unknown_job_or_shard_is_refused_before_any_work(job, shard, run_ci):
    assert run_ci(job, DSM_SHARD=shard) == (2, {}, [])


@pytest.fixture
def git(run_ci, tmp_path):
    """Return a function that runs git in a repository whose main has one commit, `release`."""

    def run(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True)

    (tmp_path / ".ci/git").unlink()
    run("init", "-qb", "main")
    run("add", ".ci")
    run("commit", "-qm", "Start")
    run("tag", "release")
    return run


@pytest.fixture
def commit(git, tmp_path):
    """Return a function that commits a new file."""

    def add(path):
        create_file(tmp_path / path)
        git("add", path)
        git("commit", "-qm", f"Add {path}")

    return add


def create_file(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


def list_native_steps(outcome):
    """Return which of the wheels, Valgrind and the C tests a successful run has included."""
    status, results, calls = outcome
    assert (status, list(results)[:4]) == (0, ["setup", *JOBS[:3]])
    return [step for step in NATIVE_STEPS if any(step in call for call in calls)]


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize(
    ("path", "count"),
    [
        ("dsm_native/a.py", 0),
        ("csrc/a/b.h", 4),
        ("a/b.pxd", 2),
        ("setup.py", 4),
        ("examples/project/a.py", 2),
    ],
)
def test_since_skips_the_native_jobs_unless_their_files_changed(
    path, count, is_tracked, run_ci, git, tmp_path
):
    create_file(tmp_path / path)
    if is_tracked:
        git("add", path)
    assert list_native_steps(run_ci("--since", "HEAD")) == NATIVE_STEPS[:count]
    assert run_ci("--since", "missing") == run_ci("--since") == (2, {}, [])


@pytest.mark.parametrize("has_remote", [False, True])
def test_a_branch_is_compared_with_the_main_that_it_started_from(has_remote, run_ci, git, commit):
    commit("csrc/earlier.c")
    if has_remote:
        git("update-ref", "refs/remotes/origin/main", "HEAD")
    else:
        git("switch", "-qc", "work")
    commit("a.py")
    assert list_native_steps(run_ci(RELEASE="release")) == []
    assert list_native_steps(run_ci("--all", RELEASE="release")) == NATIVE_STEPS
    commit("csrc/new.c")
    commit("b.py")
    assert list_native_steps(run_ci(RELEASE="release")) == NATIVE_STEPS


@pytest.mark.parametrize("has_remote", [False, True])
def test_a_clone_of_main_is_compared_with_the_last_release(has_remote, run_ci, git, commit):
    def list_steps(**variables):
        if has_remote:
            git("update-ref", "refs/remotes/origin/main", "HEAD")
        return list_native_steps(run_ci(**variables))

    commit("a.py")
    assert list_steps(RELEASE="release") == []
    commit("csrc/new.c")
    commit("b.py")
    assert list_steps(RELEASE="release") == NATIVE_STEPS


def test_everything_runs_without_an_earlier_commit_as_the_base(run_ci, git, commit):
    git("switch", "-qc", "other")
    commit("a.py")
    git("switch", "-q", "main")
    commit("b.py")
    for release in ("", "missing", "HEAD", "other"):
        assert list_native_steps(run_ci(RELEASE=release)) == NATIVE_STEPS
    _, _, calls = run_ci(RELEASE="release", FAIL="history.py")
    assert any("tsan" in call for call in calls)


def test_the_workflow_runs_every_job_and_shard():
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    entries = re.findall(r"\{job: (\w+)(?:, shard: (\d+)/(\d+))?\}", workflow)
    assert {job for job, _, _ in entries} == set(JOBS)
    shards = [(int(number), int(count)) for job, number, count in entries if job == "python"]
    assert shards == [(number + 1, len(shards)) for number in range(len(shards))]
