"""A supervised actor serves the current model through the starts and deploys of its server."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shlex
import signal
import threading
from collections import namedtuple
from concurrent import futures
from http.client import HTTPException
from importlib.util import find_spec
from urllib import request
from urllib.error import HTTPError

import numpy as np
import pytest
from processes import ROOT, TIMEOUT_S, await_exit, eventually, free_port
from units import unit_fixture  # noqa: F401

import dsm_native as dsm

MODEL = """
import ctypes, os, pathlib, dsm_native as dsm
class Model:
    def __init__(self, suffix=""):
        self.weights = pathlib.Path(os.environ["WEIGHTS"]).read_text() + suffix
        self.calls = 0
    def ask(self):
        self.calls += 1
        return f"{self.weights} {self.calls}"
    @dsm.batched(4)
    def label(self, texts):
        while "hang" in texts:
            ctypes.PyDLL(None).pause()
        return [[text, self.weights] for text in texts]
"""
PROGRAM = """
import os, sys, time, dsm_native as dsm
from model import Model
def ask(*args, **options):
    cluster = dsm.open(sys.argv[1], stripes=16, linger=LINGER)
    try:
        answer = cluster.actor(Model, args, name="model", restart=True, **options).ask().result()
    except (dsm.CodeMismatchError, FileNotFoundError) as error:
        answer = f"{type(error).__name__}: {error}"
    os.write(1, f"answer {answer}\\n".encode())
def work(*args, **options):
    if not (child := os.fork()):
        ask(*args, **options)
        sys.exit()
    return child
"""


@pytest.fixture
def start(unit, name, tmp_path):
    """Return a function that starts a program, and returns its answers."""
    (tmp_path / "model.py").write_text(MODEL)
    for weights in "ab":
        (tmp_path / weights).write_text(weights)

    def run_program(source, count=1, linger=60, cwd=tmp_path, argv=(), **variables):
        before = unit.log.count("answer ")
        source = (
            f"import sys; sys.path.append({str(tmp_path)!r}); LINGER = {linger}\n{PROGRAM}{source}"
        )
        variables = {"WEIGHTS": "a"} | variables
        child = unit.start("-c", source, name, *argv, cwd=cwd, **variables)
        eventually(lambda: unit.log.count("answer ") == before + count, "the actor answers")
        assert "time.sleep" in source or child.wait() == 0
        return re.findall(r"answer (.*)", unit.log)[before:]

    return run_program


def test_each_start_of_a_server_loads_the_weights_once(start, tmp_path):
    assert start("ask(); ask()", 2) == ["a 1", "a 2"]
    (tmp_path / "a").write_text("new")
    server = "for child in [work({0}) for _ in range(3)]: os.waitpid(child, 0)"
    assert sorted(start(server.format(""), 3)) == ["new 1", "new 2", "new 3"]
    assert sorted(start(server.format("'!', overlap=True"), 3)) == ["new! 1", "new! 2", "new! 3"]


def test_cluster_that_stays_restarts_the_actor_only_for_a_difference(start, tmp_path):
    assert start("ask()", linger=None) == ["a 1"]
    assert start("ask()", linger=None, SHLVL="7") == ["a 2"]
    assert start("ask()", linger=None, WEIGHTS="b") == ["b 1"]
    (release := tmp_path / "release").mkdir()
    (release / "b").write_text("c")
    assert start("ask()", linger=None, WEIGHTS="b", cwd=release) == ["c 1"]
    assert start("ask()", linger=None, WEIGHTS="b", cwd=release, argv=["--half"]) == ["c 1"]


def test_reload_follows_new_variables_and_arguments_unless_they_fail(start):
    master = """
def reload(weights, *args):
    os.environ["WEIGHTS"] = weights
    os.waitpid(work(*args, overlap=True), 0)
reload("a"), reload("a"), reload("b"), reload("b", "!"), reload("missing"), reload("b", "!")
"""
    answers = start(master, 6)
    assert answers.pop(4).startswith("FileNotFoundError")
    assert answers == ["a 1", "a 2", "b 1", "b! 1", "b! 2"]


def test_other_program_neither_restarts_the_actor_nor_gets_another_model(start, unit):
    assert start("ask(); time.sleep(3600)") == ["a 1"]
    assert re.match("CodeMismatchError.*value of WEIGHTS,", *start("ask()", WEIGHTS="b"))
    assert re.match("CodeMismatchError.*other arguments", *start("ask('!')"))
    assert start("ask()", argv=["job"], HOME="/", VERBOSE="1") == ["a 2"]
    unit.expect("differs in VERBOSE\n")


def test_second_start_of_a_server_is_refused_the_model_of_an_earlier_deploy(start, unit, tmp_path):
    (release := tmp_path / "release").mkdir()
    (release / "a").write_text("new")
    assert start("ask(); time.sleep(3600)") == ["a 1"]
    assert re.match("CodeMismatchError.*value of REVISION,", *start("ask()", REVISION="2"))
    [answer] = start("ask()", cwd=release, argv=["--port", "2"])
    assert re.match("CodeMismatchError.*another directory", answer)
    assert start("sys.argv[0] = 'job.py'; ask()", cwd=release) == ["a 2"]
    unit.expect("differs in its directory\n")


def test_child_of_a_reloader_shares_the_actor_of_its_parent(start, unit):
    reloader = """
ask()
if "RUN_MAIN" not in os.environ:
    import subprocess
    subprocess.run(sys.orig_argv, env=os.environ | {"RUN_MAIN": "true"}, check=True)
"""
    assert start(reloader, 2) == ["a 1", "a 2"]
    unit.expect("differs in RUN_MAIN\n")


def test_module_from_a_folder_of_the_constructor_is_compared_with_its_own_file(start, tmp_path):
    loader = "import sys; sys.path.insert(0, 'repository'); import utils; self.calls = 0"
    (tmp_path / "model.py").write_text(MODEL.replace("self.calls = 0", loader))
    (tmp_path / "repository").mkdir()
    (tmp_path / "repository/utils.py").write_text("ANCHORS = 3")
    (tmp_path / "utils.py").write_text("PAGE_SIZE = 20")
    assert start("ask()", linger=None) + start("ask()", linger=None) == ["a 1", "a 2"]
    (tmp_path / "repository/utils.py").write_text("ANCHORS = 30")
    assert start("ask()", linger=None) == ["a 1"]


# ---- a real server -------------------------------------------------------------------------------

APP = """
import json, os, dsm_native as dsm
from model import Model
cluster = dsm.open(os.environ["CLUSTER"], stripes=16, linger=600)
try:
    model = cluster.actor(Model, name="model", restart=True, overlap=True, task_timeout=2)
except FileNotFoundError:
    os.write(1, b"deploy failed\\n")
    model = cluster.actor(name="model")
os.write(1, b"booted\\n")

def app(environ, start_response):
    start_response("200 OK", [])
    call = model.label(environ["PATH_INFO"][1:])
    error = call.exception()
    return [json.dumps([None, type(error).__name__] if error else call.result()).encode()]
"""
CLIENTS = 3
Request = namedtuple("Request", "phase text echo weights")


def get(address, path):
    opener = request.build_opener(request.ProxyHandler({}))
    with opener.open(f"http://{address}/{path}", timeout=TIMEOUT_S) as response:
        return json.load(response)


class Load:
    """Clients that send requests all the time, and record the phase in which each has begun."""

    def __init__(self, address):
        self.address, self.phase, self.requests = address, "", []
        self._numbers, self._stop = itertools.count(), threading.Event()
        self._threads = [threading.Thread(target=self._send) for _ in range(CLIENTS)]

    def _send(self):
        while not self._stop.wait(0.005):
            phase, text = self.phase, str(next(self._numbers))
            try:
                answer = get(self.address, text)
            except (OSError, HTTPException):
                answer = None, "no server"
            self.requests.append(Request(phase, text, *answer))

    def list_outcomes(self, phase):
        return [one.weights for one in self.requests if one.phase == phase]

    def expect(self, weights, next_phase):
        """Check that all requests from now on get these weights, and then begin another phase."""
        self.phase = steady = f"before {next_phase}"
        eventually(lambda: len(self.list_outcomes(steady)) >= 30, "the server answers")
        self.phase = next_phase
        eventually(lambda: len(self.list_outcomes(next_phase)) >= 30, "it has answered them all")
        assert set(self.list_outcomes(steady)) == {weights}

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()


def test_gunicorn_serves_the_current_weights_through_deploys_and_faults(unit, name, tmp_path):
    pytest.importorskip("gunicorn")
    address, boots = f"127.0.0.1:{free_port()}", itertools.count(2, 2)
    (tmp_path / "model.py").write_text(MODEL)
    (tmp_path / "app.py").write_text(APP)
    for weights in ("v1", "v2"):
        (tmp_path / weights).write_text(weights)

    def deploy(weights, master=None):
        old = [one.pid for one in unit.find("'gunicorn'") if master and one.pid != master.pid]
        (tmp_path / "gunicorn.conf.py").write_text(f"raw_env = ['WEIGHTS={weights}']")
        if master:
            master.send_signal(signal.SIGHUP)
        else:
            words = "-m", "gunicorn", "-w", "2", "-b", address, "app:app"
            master = unit.start(*words, cwd=tmp_path, CLUSTER=name, PYTHONDONTWRITEBYTECODE="1")
        count = next(boots)
        eventually(lambda: unit.log.count("booted\n") == count, "both workers run")
        await_exit(*old)
        return master

    master = deploy("v1")
    with Load(address) as load, dsm.attach(name) as operator:
        load.expect("v1", "reload")
        deploy("v2", master)
        load.expect("v2", "restart_actor")
        (tmp_path / "v2").write_text("v3")
        operator.restart_actor("model")
        load.expect("v3", "failed deploy")
        deploy("missing", master)
        assert unit.log.count("deploy failed") == 2
        load.expect("v3", "hang")
        assert get(address, "hang") == [None, "TaskTimeoutError"]
        load.expect("v3", "kill")
        os.kill(pid := operator.stats()["actors"][0]["pid"], signal.SIGKILL)
        eventually(lambda: operator.stats()["actors"][0]["pid"] not in (pid, None), "it restarts")
        load.expect("v3", "stop")
        master.terminate()
        master.wait()
        load.phase = "start"
        (tmp_path / "v2").write_text("v4")
        deploy("v2")
        load.expect("v4", "end")
    assert [one for one in load.requests if one.echo not in (one.text, None)] == []
    assert set(load.list_outcomes("reload")) <= {"v1", "v2"}
    assert set(load.list_outcomes("restart_actor")) <= {"v2", "v3"}
    assert set(load.list_outcomes("failed deploy")) == {"v3"}
    for phase, error in ("hang", "TaskTimeoutError"), ("kill", "WorkerLostError"):
        failures = [one for one in load.list_outcomes(phase) if one != "v3"]
        assert failures in [[error] * count for count in range(CLIENTS + 1)]
    assert set(load.list_outcomes("start")) <= {"no server", "v4"}


def test_example_of_the_manual_embeds_texts_and_reloads_its_weights(unit, name, tmp_path):
    pytest.importorskip("gunicorn.workers.gasgi")
    if not find_spec("sentence_transformers"):  # its import takes seconds
        pytest.skip("sentence-transformers is not installed")
    page, address = (ROOT / "docs/models.md").read_text(), f"127.0.0.1:{free_port()}"
    sources = re.findall(r"^```py\n(.*?)^```$", page, re.M | re.S)
    for file, source in zip(("embedder.py", "app.py", "reload.py"), sources, strict=True):
        (tmp_path / file).write_text(source.replace('"shop"', repr(name)))
    words = shlex.split(re.search(r"^\$ (gunicorn .*)", page, re.M)[1])
    master = unit.start("-m", *words, "--bind", address, "--workers", "2", cwd=tmp_path)

    def embed(text):
        return np.array(get(address, f"embed?text={text}"))

    def is_up():
        assert master.poll() is None
        with contextlib.suppress(OSError):
            return embed("cat").shape == (384,)

    eventually(is_up, "the model has loaded", 300)
    cat, kitten, invoice = map(embed, ("cat", "kitten", "invoice"))
    assert cat @ kitten > 0.7 > 0.4 > cat @ invoice
    [old] = unit.find(b"actor:".hex())
    reload = unit.start("reload.py", cwd=tmp_path)
    while reload.poll() is None:
        assert np.allclose(embed("cat"), cat, atol=1e-5)
    [new] = unit.find(b"actor:".hex())
    assert (reload.returncode, new == old) == (0, False)
    with_torch = [one for one in unit.find() if "libtorch" in str(one.memory_maps())]
    assert with_torch == [new]

    new.suspend()
    with futures.ThreadPoolExecutor(70) as threads:
        requests = [threads.submit(embed, "cat") for _ in range(70)]
        eventually(lambda: sum(one.done() for one in requests) >= 6, "the rest is refused")
        new.resume()
    refusals = [error for one in requests if isinstance(error := one.exception(), HTTPError)]
    assert [json.load(error)["detail"] for error in refusals] == ["QueueFullError"] * 6
