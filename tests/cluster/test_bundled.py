"""A bundled program, as from PyInstaller, is never started in place of a Python interpreter."""

from __future__ import annotations

import os

import pytest
from processes import await_removal, remove_segments, run, segments_of

import dsm_native as dsm

BUNDLED = """
import os, signal, sys
import dsm_native as dsm
from dsm_native import mp
name, folder = sys.argv[1:]
sys.frozen, sys.executable, sys.exec_prefix = True, f"{folder}/python-app", folder
mp.set_executable(sys.executable)
mp.set_start_method("fork")
"""


@pytest.fixture
def run_bundled(name, tmp_path):
    program = tmp_path / "python-app"
    program.write_text('#!/bin/sh\ntouch "$0.ran"\n')
    program.chmod(0o755)
    yield lambda source: run(BUNDLED + source, name, str(tmp_path))
    assert not program.with_suffix(".ran").exists()
    assert not segments_of(name)


def test_a_manager_works_and_warns_once(run_bundled):
    result = run_bundled("for n in 1, 2:\n  with mp.Manager() as one: print(one.dict(a=n))")
    assert result.stdout == "{'a': 1}\n{'a': 2}\n"
    assert result.stderr.count("no Python interpreter") == 1


@pytest.mark.parametrize("end", ["", "os.kill(os.getpid(), signal.SIGTERM); signal.pause()"])
def test_data_is_saved(run_bundled, name, end):
    opened = "values = dsm.open(name, data_dir=f'{folder}/data').region('values')\n"
    assert "Traceback" not in run_bundled(f"{opened}values['a'] = 1\n{end}").stderr
    remove_segments(name)
    assert run_bundled(f"{opened}print(values['a'])").stdout == "1\n"


@pytest.mark.parametrize(
    "source",
    [
        "dsm.Cluster(1, name=name)",
        "dsm.open(name).submit(abs, 1).result()",
        "dsm.open(name).restart_nodes()",
        "dsm.open(name).actor(list).copy()",
        "with mp.Manager() as one: one.list(mp.Pipe())",
    ],
)
def test_a_call_that_needs_an_interpreter_says_so(run_bundled, source):
    result = run_bundled(source)
    assert result.returncode == 1
    assert "this bundled program has none" in result.stderr


def test_data_needs_no_nodes(run_bundled):
    source = "values = dsm.open(name, nodes=2).region('values'); values[1] = 2; print(values[1])"
    assert run_bundled(source).stdout == "2\n"


def test_a_replicated_region_warns_of_stale_reads(run_bundled):
    assert "stay stale" in run_bundled("dsm.open(name).region('a', consistency='causal')").stderr


def test_a_task_leaves_the_nodes_of_a_service_running(run_bundled, name):
    with dsm.open(name, nodes=1) as cluster:
        pid = cluster.submit(os.getpid).result()
        assert "CodeMismatchError" in run_bundled("dsm.open(name).submit(abs, -1).result()").stderr
        assert "NodeLostError" in run_bundled("dsm.open(name).restart_nodes()").stderr
        assert cluster.submit(os.getpid).result() == pid
    await_removal(name)
