"""The commands of docs/saving.md, run as written, restore and upgrade a gunicorn service.

By default, the upgrade leaves the package as it is. A long run installs the last release with pip,
and replaces that environment.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from campaigns import LONG
from processes import ROOT, TIMEOUT_S, environment, eventually, free_port
from released import history
from units import unit_fixture  # noqa: F401

WORK = """
import os, time

def bill():
    while os.environ["DEPLOYMENT"] == "old":
        time.sleep(0.01)
    return 7

def double(number):
    return 2 * number
"""
APP = """
import os, dsm_native as dsm, work

cluster = dsm.open(os.environ["CLUSTER"], nodes=1, linger=600, data_dir=os.environ["DATA"])
jobs = cluster.executor(detach=True)
is_new = "venv-2" in os.path.realpath(dsm.__file__)
os.write(1, f"booted {is_new}\\n".encode())  # one write, because both workers share the log

def app(environ, start_response):
    start_response("200 OK", [])
    if environ["PATH_INFO"] == "/bill":
        cluster["bill"] = jobs.submit(work.bill).id
        return [b"0"]
    if environ["PATH_INFO"] == "/total":
        return [b"%d" % cluster.task(cluster["bill"]).result()]
    number = cluster.counter("orders").add()
    cluster.region("orders")[number] = jobs.submit(work.double, number).result()
    return [b"%d" % sum(cluster.region("orders").values())]
"""


class Host:
    """Runs the guide's commands below `root`, and stands in for systemd."""

    def __init__(self, unit, name, root, python=sys.executable, **variables):
        self.unit, self.name, self.root, self.python = unit, name, root, python
        self.variables, self.address = variables, f"127.0.0.1:{free_port()}"
        (root / "var/backups").mkdir(parents=True)
        (root / "work.py").write_text(WORK)
        (root / "app.py").write_text(APP)

    def start(self):
        boots = self.unit.log.count("booted") + 2
        self.unit.start(
            "-m", "gunicorn", "-w2", "-t0", "-b", self.address, "app:app", python=self.python,
            cwd=self.root, CLUSTER=self.name, DATA=f"{self.root}/var/lib/{self.name}",
            HOME=str(self.root), **self.variables,
        )  # fmt: skip
        eventually(lambda: self.unit.log.count("booted") == boots, "both workers run")

    def stop(self):
        self.unit.terminate()
        self.unit.await_end()

    def restart(self):
        self.stop()
        self.start()

    def order(self):
        """Place an order, and return the sum of twice the numbers of all orders."""
        return self.get("/")

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}{path}", timeout=TIMEOUT_S) as response:
            return int(response.read())

    def follow(self, heading):
        page = (ROOT / "docs/saving.md").read_text()
        section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        lines = "".join(re.findall(r"```sh\n(.*?)```", section, re.S)).splitlines()
        assert lines
        for line in lines:
            line = re.sub(
                r"(?<!\S)/(?=var|srv)", f"{self.root}/", re.sub(r"\bshop\b", self.name, line)
            )
            if line.startswith("systemctl "):
                getattr(self, line.split()[1])()
            else:
                path = f"{self.root}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
                variables = environment(PATH=path, PYTHONWARNINGS="", **self.variables)
                subprocess.run(["sh", "-ec", line], check=True, env=variables)


@pytest.fixture(autouse=True)
def _require_gunicorn():
    pytest.importorskip("gunicorn")


def test_guide_backs_up_a_running_service_and_restores_it(unit, name, tmp_path):
    host = Host(unit, name, tmp_path)
    host.start()
    assert host.order() == 2
    host.restart()
    host.follow("Back up")
    assert [host.order(), host.order()] == [6, 12]
    host.follow("Restore")
    assert host.order() == 6
    assert unit.log.count("was replaced") == 1
    host.stop()
    assert "Traceback" not in unit.log


def install_release(folder, venv):
    """Install the release into a new environment, and build a wheel of this checkout."""
    subprocess.run([sys.executable, "-m", "venv", venv], check=True)
    (packages,) = venv.glob("lib/python*/site-packages")
    shared = {Path(__import__(one).__file__).parents[1] for one in ("gunicorn", "numpy")}
    (packages / "shared.pth").write_text("".join(f"{one}\n" for one in shared))
    variables = {"DSM_CFLAGS": "-O0", **os.environ, "PYTHONPATH": "", "PYTHONWARNINGS": ""}
    release = history.commit_of(history.find_last_release())
    for commit, wheels in (release, "released"), ("HEAD", "wheels"):
        source = folder / commit
        source.mkdir()
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        if commit == "HEAD":  # pip ignores a wheel of the installed version
            settings = source / "pyproject.toml"
            settings.write_text(
                re.sub(r'(?m)^(version = ".*)"', r'\1.post1"', settings.read_text())
            )
        build = ["wheel", "-q", "--no-deps", "--no-build-isolation", "-w", folder / wheels, source]
        subprocess.run([sys.executable, "-m", "pip", *build], check=True, env=variables)
    install = [venv / "bin/pip", "install", "-q", "--ignore-installed", "--no-deps"]
    subprocess.run([*install, *folder.glob("released/*.whl")], check=True, env=variables)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_guide_upgrades_a_running_service(unit, name, tmp_path):
    (venv := tmp_path / "srv" / name / ".venv").parent.mkdir(parents=True)
    venv.symlink_to("venv-1")
    if LONG:
        install_release(tmp_path / "srv", venv.resolve())
        host = Host(unit, name, tmp_path, venv / "bin/python", PYTHONPATH="")
    else:
        for stub in tmp_path / "bin/python3", venv.parent / "venv-2/bin/pip":
            stub.parent.mkdir(parents=True)
            stub.symlink_to("/bin/true")
        host = Host(unit, name, tmp_path)
    host.variables["DEPLOYMENT"] = "old"
    host.start()
    assert [host.order(), host.order()] == [2, 6]
    host.get("/bill")  # this task can finish only in the new deployment
    host.variables["DEPLOYMENT"] = "new"
    host.follow("Upgrade")
    assert venv.resolve().name == "venv-2"
    assert host.get("/total") == 7
    assert host.order() == 12
    host.stop()
    assert re.findall(r"booted (\w+)", unit.log) == ["False"] * 2 + [str(LONG)] * 2
    assert "Traceback" not in unit.log
