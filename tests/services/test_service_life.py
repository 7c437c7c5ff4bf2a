"""A gunicorn service keeps its data and runs the right release through its whole life."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from processes import ROOT, TIMEOUT_S, await_exit, eventually, free_port, remove_segments
from units import unit_fixture  # noqa: F401

WORK = """
import os, time, dsm_native as dsm

class Model:
    def __init__(self, weights):
        self.weights = weights
    def answer(self, step):
        print("actor in", step)
        return ["RELEASE", self.weights, os.environ["SECRET"]]

def job(step):
    print("job in", step)
    return "RELEASE"

def send_mail(step):
    raise ConnectionError("no mail in " + step)

def long_job():
    print("long job, start", starts := dsm.current().default.add("starts"))
    time.sleep(3600 * (starts < 3))
    print("long job is done")
"""
APP = """
import json, logging, os, dsm_native as dsm, work

logging.basicConfig(format="logged %(levelname)s %(message)s")
cluster = dsm.open(
    os.environ["CLUSTER"], nodes=2, stripes=16, linger=600,
    data_dir=os.environ["STATE_DIRECTORY"], checkpoint_interval=3600,
)
cache = cluster.cache("steps")
model = cluster.actor(work.Model, ("RELEASE",), name="model")
jobs = cluster.executor(detach=True, retries=1)
print("booted RELEASE", os.environ["SECRET"], flush=True)

def app(environ, start_response):
    start_response("200 OK", [])
    step = environ["PATH_INFO"][1:]
    if step == "long":
        return [json.dumps(jobs.submit(work.long_job).id).encode()]
    cache[step] = True
    jobs.submit(work.send_mail, step).exception()
    answers = jobs.submit(work.job, step).result(), model.answer(step).result()
    return [json.dumps([sorted(cache), "RELEASE", *answers]).encode()]
"""


class Shop:
    def __init__(self, unit, name, root):
        self.unit, self.name, self.root = unit, name, root
        self.address, self.steps = f"127.0.0.1:{free_port()}", []

    def install(self, release):
        folder = self.root / release
        folder.mkdir()
        for file, source in ("work.py", WORK), ("app.py", APP):
            (folder / file).write_text(source.replace("RELEASE", release))
        (self.root / "next").symlink_to(folder)
        (self.root / "next").replace(self.root / "current")

    def start(self, release, secret):
        self.install(release)
        self.master = self.unit.start(
            "-m", "gunicorn", "-w2", "-t0", "-b", self.address, "--chdir", self.root / "current",
            "app:app", cwd="/", CLUSTER=self.name, SECRET=secret, HOME=str(self.root),
            STATE_DIRECTORY=str(self.root / "saved"),
        )  # fmt: skip
        self.await_workers(release)

    def await_workers(self, release):
        eventually(lambda: self.unit.log.count(f"booted {release}") == 2, "both workers run")

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}/{path}", timeout=TIMEOUT_S) as response:
            return json.load(response)

    def check(self, step, release, actor, secret):
        unit = self.unit
        self.steps.append(step)
        assert self.get(step) == [sorted(self.steps), release, release, [actor, actor, secret]]
        for line in "actor in", "job in", "ConnectionError: no mail in":
            unit.expect(f"{line} {step}\n")
        failures = re.findall(r"logged ERROR .* of .*send_mail\(\) failed\nTraceback", unit.log)
        assert len(failures) == unit.log.count("Traceback") == len(self.steps)
        counts = {"'gunicorn'": 3, "'dsm_native.node'": 2, b"actor:".hex(): 1, "guard.py": 1}
        eventually(
            lambda: counts == {word: len(unit.find(word)) for word in counts}, f"there are {counts}"
        )

    def stop(self):
        self.unit.terminate()
        self.unit.await_end()


def test_service_survives_a_deploy_a_stop_a_kill_and_a_reboot(unit, name, tmp_path):
    pytest.importorskip("gunicorn")
    shop = Shop(unit, name, tmp_path)
    shop.start("v1", "a")
    shop.check("start", "v1", "v1", "a")

    old = [one.pid for one in unit.find("'gunicorn'") if one.pid != shop.master.pid]
    shop.install("v2")
    shop.master.send_signal(signal.SIGHUP)
    shop.await_workers("v2")
    await_exit(*old)
    shop.check("deploy", "v2", "v2", "a")

    shop.get("long")
    unit.expect("long job, start 1")
    shop.stop()
    assert "long job, start 2" not in unit.log
    for release in "v1", "v2":
        shutil.rmtree(tmp_path / release)
    shop.start("v3", "b")
    unit.expect("long job, start 2")
    shop.check("restart", "v3", "v3", "b")

    unit.kill()
    shop.start("v4", "c")
    unit.expect("long job is done")  # the stop has left it the one retry
    shop.check("kill", "v4", "v4", "c")

    shop.stop()
    remove_segments(name)
    shop.start("v5", "d")
    shop.check("reboot", "v5", "v5", "d")
    shop.stop()


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_example_unit(tmp_path):
    text = Path(ROOT, "examples/shop.service").read_text()
    file = tmp_path / "shop.service"
    file.write_text(text.replace("/srv/shop/.venv/bin/gunicorn", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "shop.service" not in done.stderr  # an unknown key is only a warning
