"""The steps in docs/upgrading.md, run as written, carry a cluster's data over.

By default, this checkout stands in for the old release. Long runs also build the last release.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import textwrap

import history
import pytest
from campaigns import LONG
from processes import ROOT, environment

import dsm_native as dsm
from dsm_native._store.checkpoints.frames import FORMAT
from dsm_native._tools.cli import service

APPLICATION = """
import sys, dsm_native as dsm
name = sys.argv[1]
with {} as cluster:
    cluster["early"] = 1
    print("ready", flush=True)
    input()
    cluster["last"] = 2
    print("quiet", flush=True)
    sys.stdin.read()
"""
CLUSTERS = {
    "opened": "dsm.open(name)",
    "detached": "dsm.Cluster(nodes=2, name=name, detach=True)",
    "owned": "dsm.Cluster(nodes=2, name=name)",
}


def read_steps(name):
    page = (ROOT / "docs/upgrading.md").read_text()
    section = page.partition("## Upgrading a running cluster")[2].partition("\n## ")[0]
    return re.split(r"^\d\. ", re.sub(r"\bshop\b(?!-)", name, section), flags=re.M)[1:]


def test_first_row_of_the_table_has_the_current_layout_and_format():
    layout = re.search(r"DSM_LAYOUT_VERSION (\d+)", (ROOT / "csrc/mem/layout.h").read_text())[1]
    row = re.search(r"^\| \d\S* (.*)", (ROOT / "docs/upgrading.md").read_text(), flags=re.M)[1]
    assert row == f"| {layout} | {FORMAT} | 1 to {FORMAT} |"


@pytest.fixture(
    scope="module", params=["checkout", *([history.find_last_release()] if LONG else ())]
)
def old_release(request, tmp_path_factory):
    """Return the directory from which Python imports the release."""
    if request.param == "checkout":
        return ROOT
    folder = tmp_path_factory.mktemp("release")
    history.extract(request.param, folder)
    build = [sys.executable, "setup.py", "-q", "build_ext", "--inplace"]
    subprocess.run(build, cwd=folder, env={"DSM_CFLAGS": "-O0", **os.environ}, check=True)
    return folder


def install(path, package, *words):
    path.parent.mkdir(parents=True)
    command = shlex.join(["env", f"PYTHONPATH={package}", sys.executable, *words])
    path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    path.chmod(0o755)


def send(process, text):
    process.stdin.write(text + "\n")
    process.stdin.flush()


@pytest.mark.long
@pytest.mark.parametrize("kind", CLUSTERS)
def test_documented_upgrade_keeps_the_last_write(old_release, kind, name, tmp_path):
    install(tmp_path / "old-venv/bin/python", old_release)
    install(tmp_path / "new-venv/bin/dsm", ROOT, "-m", "dsm_native")
    place = {"cwd": tmp_path, "env": environment(), "text": True}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, **place}
    program = ["old-venv/bin/python", "-c", APPLICATION.format(CLUSTERS[kind]), name]
    with (
        subprocess.Popen(program, **pipes) as application,
        subprocess.Popen(["old-venv/bin/python", "-i"], **pipes) as prompt,
    ):
        assert application.stdout.readline() == "ready\n"
        for step in read_steps(name):
            if step.startswith("Stop the programs"):
                send(application, "")
                assert application.stdout.readline() == "quiet\n"
                if kind != "owned":
                    application.communicate()
            for line in re.findall(r">>> (.*)", step):
                if line == "exit()":
                    prompt.communicate(line + "\n")
                    application.stdin.close()
                    application.wait()
                else:
                    send(prompt, f"{line}\nprint(getattr(__import__('sys'), 'last_value', 'ok'))")
                    assert prompt.stdout.readline() == "ok\n"
            for script in re.findall(r"```sh\n(.*?)```", step, re.S):
                subprocess.run(["sh", "-ec", textwrap.dedent(script)], check=True, **place)
    try:
        with dsm.open(name) as cluster:
            assert dict(cluster.default) == {"early": 1, "last": 2}
    finally:
        service.stop(name)
