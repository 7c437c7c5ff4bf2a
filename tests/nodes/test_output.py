"""The submitter sees the output of its tasks, line by line."""

from __future__ import annotations

import subprocess
import sys

import pytest
from processes import environment

import dsm_native as dsm

PRINTS = """
import sys, dsm_native as dsm
def tell():
    print("from a task")
    print("a warning", file=sys.stderr)
with {} as cluster:
    cluster.submit(tell).result()
    print("done", flush=True)
"""


def run(opening, **streams):
    variables = {**environment(), "PYTHONUNBUFFERED": ""}
    command = [sys.executable, "-c", PRINTS.format(opening)]
    return subprocess.run(command, env=variables, text=True, timeout=100, check=True, **streams)


@pytest.mark.parametrize("opening", ["dsm.Cluster(nodes=1)", "dsm.open({!r}, nodes=1)"])
def test_output_arrives_before_the_result(name, opening):
    done = run(opening.format(name), capture_output=True)
    assert (done.stdout, done.stderr) == ("from a task\ndone\n", "a warning\n")


def test_ownerless_nodes_print_for_each_client_and_hold_no_pipe_open(name, tmp_path):
    with dsm.open(name, nodes=1) as cluster:
        cluster.submit(print, "for this process", end="").result()
        assert run(f"dsm.open({name!r})", capture_output=True).stdout == "from a task\ndone\n"
        with open(tmp_path / "log", "a") as log:
            run(f"dsm.open({name!r})", stdout=log)
    assert (tmp_path / "log").read_text() == "from a task\ndone\n"


def test_a_redirection_without_append_gets_the_output_of_tasks_on_each_run(name, tmp_path):
    (tmp_path / "noisy.py").write_text(
        "import warnings\ndef work():\n    print('task')\n    warnings.warn('careful')\n"
    )
    (tmp_path / "job.py").write_text(
        "import dsm_native as dsm, noisy\nprint('before', flush=True)\n"
        f"dsm.open({name!r}).submit(noisy.work).result()\nprint('after')\n"
    )
    with dsm.open(name, nodes=1):
        for _ in range(2):
            with open(tmp_path / "log", "w") as log:
                command = [sys.executable, tmp_path / "job.py"]
                subprocess.run(command, stdout=log, stderr=log, env=environment(), check=True)
            lines = (tmp_path / "log").read_text().splitlines()
            assert (lines[:2], lines[-1]) == (["before", "task"], "after")
            assert lines[2].endswith("UserWarning: careful")
