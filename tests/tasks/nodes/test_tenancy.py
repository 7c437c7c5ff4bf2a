"""A module on a node has the variables, directory and arguments that it has in the submitter."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from processes import TIMEOUT_S, environment

import dsm_native as dsm
from dsm_native._tasks.nodes.tenancy import TOGETHER_S

SETTINGS = """
import functools, os, sys
os.environ.setdefault("FILLED", "eu")
@functools.cache
def read():
    return {**os.environ}.get("STAGE", "") + os.path.basename(os.getcwd()) + "".join(sys.argv[2:])
"""
# It runs each line of its input. `report` returns the node's pid and the settings.
JOB = """
import logging, multiprocessing, os, sys, threading, types, dsm_native as dsm
logging.basicConfig(level="INFO", format="%(message)s")
def report(_=None):
    import settings
    return os.getpid(), settings.read()
def ask(target=None, **options):
    return (target or cluster).submit(report, **options).result()
def work(number):
    os.environ["WORKER"] = str(number)
    return ask()
def fork_worker(detach, **variables):  # as gunicorn does
    reader, writer = multiprocessing.Pipe(False)
    if (pid := os.fork()) == 0:
        try:
            os.environ.update(variables)
            writer.send(ask(cluster.executor(detach=detach)))
        finally:
            os._exit(0)
    writer.close()
    return (reader.recv(), os.waitpid(pid, 0))[0]
def wait_for_subtask():
    report(), cluster.event("waits").set()
    cluster.submit(report, __import__("concurrent").futures.Future()).result()
def start_cuda():  # it stands for PyTorch, which reads the variable once
    cuda = types.SimpleNamespace(is_initialized=lambda: True, on=os.environ["CUDA_VISIBLE_DEVICES"])
    return sys.modules.setdefault("torch.cuda", cuda).on
def submit_constantly():
    def submit():
        while True:
            cluster.map(report, range(1000))
    threading.Thread(target=submit, daemon=True).start()
cluster = dsm.attach(sys.argv[1])
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
os._exit(0)
"""


@pytest.fixture
def cluster(request):
    with dsm.Cluster(nodes=getattr(request, "param", 1), stripes=64) as cluster:
        yield cluster


@pytest.fixture
def start(cluster, tmp_path):
    """Return a function that starts a program. Its result evaluates a line in that program."""
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "job.py").write_text(JOB)

    def start(*arguments, folder="x", **variables):
        (tmp_path / folder).mkdir(exist_ok=True)
        process = subprocess.Popen(
            [sys.executable, tmp_path / "job.py", cluster.name, *arguments],
            env=environment(**variables), cwd=tmp_path / folder, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
        )  # fmt: skip
        stack.callback(process.communicate, timeout=TIMEOUT_S)

        def evaluate(line="ask()"):
            print(line, file=process.stdin, flush=True)
            return eval(process.stdout.readline())

        return evaluate

    with (tmp_path / "log").open("w") as log, ExitStack() as stack:
        yield start


def test_node_restarts_only_for_a_program_with_other_inputs(start, tmp_path):
    first = start(STAGE="a")()
    assert start(STAGE="a", SHLVL="9", INVOCATION_ID="9")() == first == (first[0], "ax")
    assert start(STAGE="b")()[1] == "bx"
    assert start(STAGE="b", folder="y")()[1] == "by"
    assert start("2", STAGE="b", folder="y")()[1] == "by2"
    causes = [line.split(" with ")[1] for line in (tmp_path / "log").read_text().splitlines()]
    assert causes == ["another value of STAGE", "another directory", "other arguments"]


def test_node_without_own_modules_serves_every_program(start, tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "library.py").write_text("")
    line = "cluster.submit(lambda: __import__('library') and os.getpid()).result()"
    assert len({start(one, STAGE=one, PYTHONPATH=str(packages))(line) for one in "ab"}) == 1


def test_own_changes_and_workers_restart_nothing_but_reach_no_other_program(start):
    server, other = start(), start()
    pid, _ = server()
    assert (
        server("multiprocessing.get_context('fork').Pool(2).map(work, range(4))")
        == [(pid, "x")] * 4
    )
    server("os.environ.update(STAGE='changed'), os.chdir('..'), sys.argv.append('more')")
    assert server() == (pid, "x")
    assert other()[0] != pid


@pytest.mark.parametrize("detach", [False, True])
def test_later_worker_restarts_a_node_only_if_its_variables_differ(start, detach):
    server = start(STAGE="a")
    first = server(f"fork_worker({detach})")
    time.sleep(TOGETHER_S + 0.02)  # the rule is about this time
    assert server(f"fork_worker({detach})") == first
    assert server(f"fork_worker({detach}, STAGE='b')")[1] == "bx"


def test_detached_task_has_the_inputs_of_its_own_submitter(start):
    first, second = start("1", STAGE="a"), start("2", STAGE="b")
    for program in (first, second):
        program("globals().update(jobs=cluster.executor(detach=True))")
    answers = [program("ask(jobs)") for program in (first, second, first)]
    assert [value for _, value in answers] == ["ax1", "bx2", "ax1"]
    first("os.environ.update(STAGE='changed')")
    assert first("ask(jobs)") == answers[-1]


def test_node_restarts_for_other_devices_once_cuda_has_started(start):
    line = "cluster.submit(start_cuda).result()"
    assert [start(CUDA_VISIBLE_DEVICES=one)(line) for one in "01"] == ["0", "1"]


@pytest.mark.parametrize("cluster", [2], indirect=True)
def test_programs_prefer_their_own_nodes_and_take_others_when_tasks_wait(start):
    first, second = start("1"), start("2")
    both = "[ask(node=node) for node in range(2)]"
    before = first(both)
    own = second()
    (remaining,) = {*before} & {first()}
    for line in ("ask()", "ask(cluster.executor(max_workers=1))"):
        assert [first(line), second(line), first(line)] == [remaining, own, remaining]
    assert start("2")() == own
    meeting = "cluster.map(lambda _: (cluster.barrier('b', 2).wait(), report())[1], range(2))"
    assert [value for _, value in second(meeting)] == ["x2"] * 2


def test_neither_of_two_busy_programs_starves(start):
    first, second = start("1"), start("2")
    first("ask(), submit_constantly()")
    second("submit_constantly()")
    assert [second()[1], first()[1]] == ["x2", "x1"]


@pytest.mark.parametrize("cluster", [2], indirect=True)
def test_subtask_shares_no_process_with_the_task_of_another_program(start):
    first, second = start("1"), start("2")
    first("cluster.submit(wait_for_subtask, node=0) and cluster.event('waits').wait()")
    parent = "lambda: [one.result()[1] for one in [cluster.submit(report) for _ in range(4)]]"
    assert second(f"cluster.submit({parent}, node=1).result()") == ["x2"] * 4


def test_only_the_variables_of_an_import_outlast_its_task(cluster, tmp_path, monkeypatch):
    def report(_):
        import filling  # noqa: F401

        seen = [os.environ.get(name) for name in ("FILLED", "REMOVED", "OF_TASK")]
        os.environ["OF_TASK"] = "set"
        return seen

    (tmp_path / "filling.py").write_text(
        "import os\nos.environ['FILLED'] = 'eu'\ndel os.environ['REMOVED']"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("REMOVED", "set")
    assert cluster.map(report, range(20)) == [["eu", None, None]] * 20
    pid = cluster.submit(os.getpid).result()
    monkeypatch.setenv("FILLED", "later")
    assert cluster.submit(report, 0).result() == ["later", None, None]
    assert cluster.submit(os.getpid).result() == pid
