"""A task has its submitter's directory, variables and module files, as they were at submission."""

from __future__ import annotations

import importlib
import os
import sys
import tempfile
import time
from pathlib import Path

import pytest
from children import Child
from processes import TIMEOUT_S, eventually, run

import dsm_native as dsm


@pytest.fixture
def enter(tmp_path, monkeypatch):
    def enter_stage(stage):
        (tmp_path / stage).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / stage)
        monkeypatch.setenv("STAGE", stage)

    return enter_stage


def locate(_=None):
    return Path.cwd().name, os.environ.get("STAGE")


def wait_for(key):
    eventually(lambda: key in dsm.current(), "the test releases the task")


@pytest.mark.parametrize("detach", [False, True])
def test_queued_tasks_have_the_surroundings_of_their_own_submission(single, enter, name, detach):
    executor = single.executor(detach=detach)
    executor.submit(wait_for, name)
    futures, maps = [], []
    for stage in "abab":
        enter(stage)
        futures.append(executor.submit(locate))
        maps.append(executor.map(locate, range(3)))
    del os.environ["STAGE"]
    last = executor.submit(locate)
    single[name] = True
    assert [one.result(TIMEOUT_S) for one in futures] == [(stage, stage) for stage in "abab"]
    assert [set(one) for one in maps] == [{(stage, stage)} for stage in "abab"]
    assert last.result(TIMEOUT_S) == ("b", None)


def test_retried_and_dependent_tasks_ignore_later_changes(single, enter, name):
    def die_once():
        wait_for(name)
        if dsm.current().default.add(f"{name} starts") == 1:
            os._exit(1)
        return locate()

    enter("early")
    retried = single.submit(die_once, retries=1)
    dependent = single.submit(locate, retried)
    enter("late")
    other = single.submit(locate)
    single[name] = True
    assert [one.result(TIMEOUT_S)[0] for one in (retried, dependent, other)] == [
        "early",
        "early",
        "late",
    ]


def test_two_programs_on_one_node_keep_their_own_surroundings(single, enter):
    def submit_elsewhere(send):
        enter("theirs")
        send({single.submit(locate).result() for _ in range(200)})

    enter("ours")
    with Child(submit_elsewhere) as other:
        assert {single.submit(locate).result() for _ in range(200)} == {("ours", "ours")}
        assert other.receive() == {("theirs", "theirs")}


def test_changes_of_a_task_reach_no_later_task_or_item(single, enter):
    def wander(_):
        found = *locate(), os.environ.get("ADDED")
        os.chdir("..")
        os.environ.update(STAGE="changed", ADDED="added")
        return found

    enter("home")
    assert set(single.map(wander, range(2000))) == {("home", "home", None)}
    assert single.submit(wander, 0).result() == ("home", "home", None)


def test_initializer_keeps_its_variables_and_directory_within_its_program(single, enter, tmp_path):
    def initialize():
        os.chdir(tmp_path)
        os.environ["DEVICE"] = "1"

    def read():
        return *locate(), os.environ.get("DEVICE")

    enter("first")
    with single.executor(initializer=initialize) as executor:
        assert executor.submit(read).result() == (tmp_path.name, "first", "1")
        enter("second")
        assert single.submit(read).result() == ("second", "second", "1")
        with Child(lambda send: send(single.submit(read).result())) as other:
            assert other.receive() == ("second", "second", None)
        assert executor.submit(read).result() == (tmp_path.name, "second", "1")
        nested = executor.submit(lambda: dsm.current().submit(os.getpid).result() == os.getpid())
        assert nested.result()


def test_each_write_to_a_variable_reaches_the_next_task(single, monkeypatch):
    for value in "a", "a", "b", None, "b", "a":
        if value is None:
            monkeypatch.delenv("DSM_TEST_VALUE")
        else:
            monkeypatch.setenv("DSM_TEST_VALUE", value)
        for _ in range(3):  # the later ones skip the comparison
            assert single.submit(os.getenv, "DSM_TEST_VALUE").result(TIMEOUT_S) == value


def test_thread_variables_stay_those_of_the_node(single, monkeypatch):
    before = single.submit(os.getenv, "OMP_NUM_THREADS").result()
    monkeypatch.setenv("OMP_NUM_THREADS", "77")
    assert single.submit(os.getenv, "OMP_NUM_THREADS").result() == before


def test_nested_task_with_other_surroundings_does_not_share_the_process(single, enter):
    def outer():
        cluster = dsm.current()
        same = cluster.submit(os.getpid).result()
        moved = cluster.submit(wait_for, "moved")  # the subtask starts only once the places differ
        os.chdir("../inner")
        os.environ["STAGE"] = "inner"
        future = cluster.submit(lambda moved: (moved, locate(), os.getpid()), moved)
        os.chdir("../outer")
        cluster["moved"] = True
        _, place, pid = future.result()
        return same == os.getpid(), place, pid == os.getpid(), locate()

    enter("inner")
    enter("outer")
    assert single.submit(outer).result() == (True, ("inner", "inner"), False, ("outer", "inner"))


def test_relative_path_fails_in_a_directory_that_was_removed(single, enter, name, tmp_path):
    enter("stays")
    single.submit(wait_for, name)
    enter("goes")
    futures = single.submit(Path("report").touch), single.submit(abs, -1)
    (tmp_path / "goes").rmdir()
    single[name] = True
    assert isinstance(futures[0].exception(TIMEOUT_S), FileNotFoundError)
    assert futures[1].result() == 1
    assert not list(tmp_path.rglob("report"))


def test_cached_time_zone_and_temporary_folder_follow_the_variables(single, monkeypatch, tmp_path):
    def read():
        return time.tzname[0], tempfile.gettempdir()

    single.submit(read).result()
    monkeypatch.setenv("TZ", "XYZ-3")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert single.submit(read).result() == ("XYZ", str(tmp_path))


def test_actor_has_the_surroundings_of_its_creator(single, enter):
    enter("creator")
    actor = single.actor(lambda: locate)
    enter("caller")
    assert actor().result() == ("creator", "creator")
    single.stop_actor(actor)


@pytest.fixture
def write_module(name, tmp_path, monkeypatch):
    module = f"features_{tmp_path.name}"
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(factor):
        source = f"import os\nFACTOR = {factor}\ndef scale(x): return FACTOR * x"
        (tmp_path / f"{module}.py").write_text(source)
        importlib.invalidate_caches()
        return module

    yield write
    sys.modules.pop(module, None)


def test_tasks_run_the_new_code_of_a_reloaded_module(single, write_module):
    features = importlib.import_module(write_module(2))
    assert single.map(features.scale, [1]) == [2]
    write_module(30)
    assert single.map(importlib.reload(features).scale, [1]) == [30]
    write_module(400)
    assert single.submit(importlib.reload(features).scale, 1).result() == 400
    write_module(5000)
    assert single.executor(detach=True).submit(importlib.reload(features).scale, 1).result() == 5000


def test_reloaded_module_reads_its_settings_again_on_each_node(write_module, monkeypatch):
    def read(node):
        return cluster.submit(lambda: (features.scale(1), os.getpid()), node=node).result()

    monkeypatch.setenv("FACTOR", "2")
    features = importlib.import_module(write_module("int(os.environ['FACTOR'])"))
    other = importlib.import_module("colorsys")
    with dsm.Cluster(nodes=2, stripes=16) as cluster:
        assert [read(0)[0], read(1)[0]] == [2, 2]
        monkeypatch.setenv("FACTOR", "3")
        importlib.reload(features)
        assert (first := read(0))[0] == 3
        importlib.reload(other)
        assert (read(0), read(1)[0]) == (first, 3)


def test_stub_in_place_of_a_module_restarts_no_node(single, write_module):
    features = importlib.import_module(write_module(2))
    assert single.map(features.scale, [1]) == [2]
    pid = single.submit(os.getpid).result()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, features.__name__, type(features)(features.__name__))
        patch.setitem(sys.modules, "later_import", type(features)("later_import"))
        assert single.map(lambda _: os.getpid(), [0]) == [pid]
    assert single.map(lambda _: os.getpid(), [0]) == [pid]


def test_first_import_after_an_edit_replaces_the_code_of_a_node(single, write_module):
    module = write_module(2)
    assert single.submit(lambda: __import__(module).scale(1)).result() == 2
    assert single.submit(importlib.import_module(write_module(30)).scale, 1).result() == 30


def test_new_entry_of_the_path_outranks_only_the_modules_of_other_programs(
    single, tmp_path, monkeypatch
):
    def read_folder(folder):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "folder_name.py").write_text(f"NAME = {folder!r}")
        monkeypatch.syspath_prepend(tmp_path / folder)
        return single.submit(lambda: __import__("folder_name").NAME).result()

    with Child(lambda send: send(read_folder("theirs"))) as other:
        assert other.receive() == "theirs"
    single.submit(int).result()
    assert [read_folder("ours"), read_folder("later")] == ["ours", "ours"]


def test_node_that_cannot_restart_refuses_a_reloaded_module(write_module):
    features = importlib.import_module(write_module(2))
    with dsm.Cluster(nodes=1, stripes=16, recovery="none") as cluster:
        assert cluster.map(features.scale, [1]) == [2]
        write_module(30)
        with pytest.raises(dsm.CodeMismatchError, match="has changed"):
            cluster.map(importlib.reload(features).scale, [1])


AUTORELOAD = """
import os, pathlib, sys, time
from IPython.core.interactiveshell import InteractiveShell
os.chdir(sys.argv[1]); sys.path.insert(0, sys.argv[1])
source, shell = pathlib.Path("features.py"), InteractiveShell.instance()
source.write_text("def scale(x):\\n    return 2 * x\\n")
run = lambda cell: shell.run_cell(cell, store_history=True)
run("%load_ext autoreload\\n%autoreload 2")
run("import dsm_native, features; cluster = dsm_native.Cluster(nodes=1, stripes=16)")
run("print(features.scale(1), cluster.map(features.scale, [1]))")
source.write_text("def scale(x):\\n    return 30 * x\\n")
os.utime(source, (time.time() + 5,) * 2)
run("print(features.scale(1), cluster.map(features.scale, [1]))")
"""


def test_tasks_follow_the_autoreload_of_ipython(tmp_path, monkeypatch):
    pytest.importorskip("IPython")
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    assert run(AUTORELOAD, str(tmp_path)).stdout == "2 [2]\n30 [30]\n"
