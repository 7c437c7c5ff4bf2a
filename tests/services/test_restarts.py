"""How actors and detached tasks behave when their program stops and starts again."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import re
import signal
import time

import pytest
from processes import await_exit, eventually
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._tasks.nodes.status import identify_process
from dsm_native._tasks.residents.terminations import was_terminated

OPEN = """
import os, signal, sys, time, dsm_native as dsm
from dsm_native._tasks.nodes.stopping import may_start
cluster = dsm.open(sys.argv[1], nodes=1, stripes=16, linger=60)
"""
MODEL = """
import os, time
STARTED, NAMES, CONSTANT = (os.getpid(), time.time()), {{"a", "b", "c"}}, {constant}
class Model:
    calls = 0
    def ask(self):
        from package import part
        assert STARTED and NAMES and "a" in {{"a", "b", "c"}}
        self.calls += 1
        return {code} + CONSTANT + part.VALUE, self.calls
"""
REFUSED = """
for _ in range(2):
    try: cluster.actor(Model, name="model")
    except dsm.CodeMismatchError as error: print(error, flush=True)
"""
ASK = "os.write(1, b'answer %d %d\\n' % cluster.actor(Model, name='model').ask().result())\n"


def stop_unit(unit):
    """Send SIGTERM to all processes, once the guard can handle it."""
    [guard] = unit.find("guard.py")

    def has_handler():
        with open(f"/proc/{guard.pid}/status") as status:
            return (
                int(re.search(r"SigCgt:\s+(\w+)", status.read())[1], 16) >> signal.SIGTERM - 1 & 1
            )

    eventually(has_handler, "the guard has started")
    unit.terminate()
    unit.await_end()


def test_running_and_queued_calls_finish_in_a_stop(unit, name):
    source = """
import ctypes
signal.signal(signal.SIGTERM, lambda *_: None)
class Model:
    def score(self, seconds):
        print("call runs", flush=True)
        while may_start(dsm.current()._handle):
            time.sleep(0.01)
        ctypes.PyDLL(None).sleep(seconds)  # holds the GIL
        return os.getpid()
model = cluster.actor(Model, name="model")
calls = [model.score(seconds) for seconds in (2, 0, 0)]
print("sent", flush=True)
assert len({call.result() for call in calls}) == 1
"""
    child = unit.start("-c", OPEN + source, name)
    unit.expect("call runs")
    unit.expect("sent")
    stop_unit(unit)
    assert child.wait() == 0


def test_idle_actor_keeps_its_state_for_the_last_requests_of_a_stop(unit, name):
    source = """
signal.signal(signal.SIGTERM, lambda *_: None)
numbers = cluster.actor(list, ([1, 2],), name="numbers")
print("first", numbers.pop().result(), flush=True)
while may_start(cluster._handle):
    time.sleep(0.01)
time.sleep(1.2)  # longer than a signal without a stop is postponed
assert numbers.pop().result() == 1
"""
    child = unit.start("-c", OPEN + source, name)
    unit.expect("first 2")
    stop_unit(unit)
    assert child.wait() == 0


@pytest.mark.long
def test_endless_call_does_not_keep_a_unit_from_stopping(unit, name):
    source = (
        "cluster.actor(lambda: exec, name='a')('print(42, flush=True)\\nwhile 1: pass').result()"
    )
    unit.start("-c", OPEN + source, name)
    unit.expect("42")
    stop_unit(unit)


class Busy:
    def hang(self):
        dsm.current()["pid"] = os.getpid()
        while True:
            ctypes.PyDLL(None).pause()

    def terminate_child(self):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(3600,))
        child.start()
        child.terminate()
        child.join()
        return child.exitcode


def test_sigterm_without_a_stop_ends_a_busy_actor_and_its_forks(name):
    with dsm.Cluster(name=name, nodes=1, stripes=16) as cluster:
        actor = cluster.actor(Busy, restart=True)
        running, queued = actor.hang(), actor.terminate_child()
        os.kill(cluster.default.wait("pid", newer_than=0)[0], signal.SIGTERM)
        with pytest.raises(dsm.WorkerLostError, match="SIGTERM"):
            running.result(60)
        assert queued.result(60) == -signal.SIGTERM


@pytest.mark.sampled(1)
@pytest.mark.parametrize("handler", ["signal.SIG_DFL", "lambda *_: os._exit(0)"])
def test_only_a_kill_before_a_stop_uses_up_an_attempt(unit, name, handler):
    source = f"""
import ctypes
def job():
    number = dsm.current().counter("attempts").add()
    print(f"attempt {{number}} in {{os.getpid()}}", flush=True)
    while True:  # a Python handler waits for this call if the signal arrives just before it
        ctypes.PyDLL(None).sleep(1)
def prepare():
    signal.signal(signal.SIGTERM, {handler})
if "id" not in cluster:
    cluster["id"] = cluster.executor(detach=True, retries=1, initializer=prepare).submit(job).id
print("waiting " + sys.argv[2], flush=True)
print(repr(cluster.task(cluster["id"]).exception()), flush=True)
"""
    for attempt, is_killed in enumerate([True, False, True], 1):
        unit.start("-c", OPEN + source, name, str(attempt))
        unit.expect(f"waiting {attempt}")
        unit.expect(f"attempt {attempt} in")
        if is_killed:
            for process in unit.find():
                if "guard.py" not in str(process.cmdline()):
                    process.suspend()  # the stop comes before any response
            os.kill(pid := int(re.findall(r"attempt \d in (\d+)", unit.log)[-1]), signal.SIGKILL)
            await_exit(pid)
        stop_unit(unit)
    unit.start("-c", OPEN + source, name, "")
    unit.expect("was lost 2 times")
    assert "attempt 4" not in unit.log


@pytest.mark.parametrize("is_killed", [False, True])
def test_deputy_that_dies_with_its_node_counts_as_terminated(unit, name, is_killed):
    source = """
def job():
    os.write(1, b"job in %d of %d;\\n" % (os.getpid(), os.getppid()))
    time.sleep(3600)
def parent():
    dsm.current().executor(detach=True, retries=0, task_timeout=3600).submit(job).exception()
cluster.submit(parent, retries=0).exception()
print("job is lost", flush=True)
"""
    unit.start("-c", OPEN + source, name)
    unit.expect(";")
    deputy, node = map(int, re.search(r"job in (\d+) of (\d+)", unit.log).groups())
    process = identify_process(deputy)
    os.kill(*(deputy, signal.SIGKILL) if is_killed else (node, signal.SIGTERM))
    unit.expect("job is lost")
    with dsm.attach(name) as cluster:
        assert was_terminated(cluster._handle, process) is not is_killed


@pytest.fixture
def deploy(unit, name, tmp_path):
    """Return a function that starts a release in a new directory, and returns its answer."""

    def start(place, ending=ASK, *, waits=True, code=0, constant=0, imported=0):
        folder = tmp_path / str(count := unit.log.count("answer"))
        (folder / "package").mkdir(parents=True)
        (folder / "package/__init__.py").touch()
        (folder / "package/part.py").write_text(f"VALUE = {imported}")
        (folder / "model.py").write_text(model := MODEL.format(code=code, constant=constant))
        definition = model if place == "script" else "from model import Model\n"
        (folder / "app.py").write_text(OPEN + definition + ending)
        child = unit.start("app.py", name, cwd=folder)
        assert not waits or child.wait() == 0
        eventually(lambda: unit.log.count("answer") > count, "the actor answers")
        return re.findall(r"answer (.*)", unit.log)[-1]

    return start


@pytest.mark.parametrize("place", ["script", "module"])
def test_next_start_restarts_an_actor_only_if_its_code_has_changed(unit, deploy, place):
    assert [deploy(place), deploy(place)] == ["0 1", "0 2"]
    assert "actor 'model'" not in unit.log
    assert deploy(place, code=1) == "1 1"
    assert deploy(place, code=1, constant=1) == "2 1"
    assert deploy(place, code=1, constant=1, imported=1) == "3 1"
    assert unit.log.count("actor 'model' restarts") == 3


def test_workers_that_start_together_share_one_new_process(unit, deploy):
    deploy("module")
    deploy("module", "os.fork(), os.fork()\n" + ASK, code=1)
    for calls in range(1, 5):
        unit.expect(f"answer 1 {calls}")
    assert "still in use" not in unit.log


def test_outdated_actor_never_answers_if_its_replacer_dies_after_its_request(deploy):
    deploy("module")
    dies = """
from dsm_native._tasks.residents import actor_opening
actor_opening.warn = lambda *_: (os.write(1, b'answer none\\n'), os._exit(0))
"""
    assert deploy("module", dies + ASK, code=1) == "none"
    assert deploy("module", code=1) == "1 1"


def test_other_code_for_an_actor_is_refused_while_a_master_lives(unit, deploy):
    master = "if os.fork():\n    os.wait(), print('alone', flush=True), time.sleep(3600)\n"
    deploy("module", master + ASK, waits=False)
    unit.expect("alone")
    assert deploy("module", REFUSED + ASK.replace("Model, ", ""), code=1) == "0 2"
    assert len(re.findall(r"runs another version of \S+model.py", unit.log)) == 2


@pytest.mark.parametrize(("settings", "starts"), [("", 2), ("retries=0", 1)])
def test_task_resumes_once_after_a_kill_of_all_processes_unless_forbidden(
    unit, name, settings, starts
):
    source = f"""
def job():
    print("attempt", dsm.current().counter("attempts").add(), os.environ["RUN"], flush=True)
    time.sleep(3600)
if "id" not in cluster:
    cluster["id"] = cluster.executor(detach=True, {settings}).submit(job).id
print(repr(cluster.task(cluster["id"]).exception()), flush=True)
"""
    for attempt in range(1, starts + 1):
        unit.start("-c", OPEN + source, name, RUN=f"run{attempt}")
        unit.expect(f"attempt {attempt} run{attempt}")
        unit.kill()
    unit.start("-c", OPEN + source, name, RUN="final")
    unit.expect(f"was lost {starts} times")
    assert "final" not in unit.log
