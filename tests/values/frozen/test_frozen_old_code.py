"""A file that a process builds with code from before a deploy does not count as current."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from processes import eventually
from small_shm import run_in_small_shm

LIBRARY = "class Price:\n    def __init__(self): self.amount = %d\n"
APP = """
import importlib, os, sys
import dsm_native as dsm
import library

def build():
    print("built", end=" ")
    price = sys.modules["library"].Price()  # which no fingerprint sees
    return [price if sys.argv[1] == "stored" else price.amount]

sources = {"file": ["current/library.py"], "folder": "current", "stored": []}[sys.argv[1]]
print(flush=True)
for request in sys.stdin:
    if request == "reload\\n":
        importlib.reload(library)
    if request != "fork\\n" or os.fork() == 0:
        options = {"sources": sources, "version": "1" if sources else None, "allow_pickle": True}
        (price,) = dsm.open_frozen("prices", build=build, **options)
        print(getattr(price, "amount", price), flush=True)
        if request == "fork\\n":
            os._exit(0)
"""


def edit():
    Path("current/library.py").write_text(LIBRARY % 200)


def switch_link():
    Path("next").symlink_to("two")
    os.rename("next", "current")


def swap_folders():
    os.rename("one", "old")
    os.rename("two", "one")


def wait_for_ticks():
    """Start times and the times of files have a resolution of 10 ms."""
    start = time.monotonic()
    eventually(lambda: time.monotonic() > start + 0.03, "the clock has advanced")


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start_worker(kind):
        wait_for_ticks()
        command = [sys.executable, "-B", "current/app.py", kind]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        worker = stack.enter_context(subprocess.Popen(command, **pipes))
        worker.stdout.readline()
        return worker

    monkeypatch.chdir(tmp_path)
    for name, amount in ("one", 1), ("two", 200):
        Path(name).mkdir()
        Path(name, "app.py").write_text(APP)
        Path(name, "library.py").write_text(LIBRARY % amount)
    Path("current").symlink_to("one")
    with ExitStack() as stack:
        yield start_worker


def ask(worker, request=""):
    print(request, file=worker.stdin, flush=True)
    return worker.stdout.readline().strip()


@pytest.mark.parametrize(
    ("kind", "deploy", "request_"),
    [
        ("file", edit, ""),
        ("file", switch_link, "fork"),
        ("folder", swap_folders, ""),
        ("stored", edit, ""),
    ],
)
def test_new_process_builds_once_more_and_old_ones_do_not(start, kind, deploy, request_):
    old, other = start(kind), start(kind)
    deploy()
    wait_for_ticks()
    assert [ask(old, request_), ask(old, request_), ask(other)] == ["built 1", "1", "1"]
    assert [ask(start(kind)), ask(start(kind)), ask(old)] == ["built 200", "200", "200"]


def test_process_builds_again_after_it_has_reloaded_the_module(start):
    worker = start("file")
    edit()
    assert [ask(worker), ask(worker, "reload"), ask(worker)] == ["built 1", "built 200", "200"]


def test_first_write_in_a_container_causes_no_second_build(tmp_path):
    """OverlayFS then copies each directory above the file, which looks like a rename."""
    (tmp_path / "app/data").mkdir(parents=True)
    (tmp_path / "app/main.py").write_text(
        "import dsm_native as dsm\n"
        "dsm.open_frozen('app/data/t', build=lambda: print('built') or [1], sources=__file__)\n"
        "print('opened')"
    )
    wait_for_ticks()
    prelude = (
        f"cd /dev/shm && mkdir up work root && mount -t overlay none root "
        f"-o lowerdir={tmp_path},upperdir=up,workdir=work && cd root && "
        "touch -d '1 minute' /dev/shm && "  # the mount point's parent may change at any time
        '"$0" -B app/main.py && "$0" -B app/main.py && cd / && umount /dev/shm/root && '
        "chmod -R u+rwx /dev/shm/work && rm -r /dev/shm/* &&"
    )
    assert run_in_small_shm("", prelude=prelude).split() == ["built", "opened", "opened"]


def test_data_that_changes_under_a_running_process_causes_no_second_build(start):
    worker = start("folder")
    Path("current/rows.csv").touch()
    assert [ask(worker), ask(start("folder"))] == ["built 1", "1"]
