"""`open_frozen` builds a file once, notices changed sources, and replaces only frozen files."""

from __future__ import annotations

import errno
import os
import re
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from processes import eventually, run, started
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm
from dsm_native._values.frozen import drafts, sources


class Project:
    """A source, its frozen file, and the number of builds."""

    def __init__(self, folder):
        self.source, self.path, self.builds = folder / "source.txt", folder / "words.frozen", 0
        self.source.write_text("old")

    def build(self):
        self.builds += 1
        return [self.source.read_text()]

    def open(self, **options):
        options = {"build": self.build, "sources": [self.source]} | options
        return dsm.open_frozen(self.path, **options)

    def list_files(self):
        return sorted(os.listdir(self.path.parent))


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_current_file_is_opened_without_a_write_or_a_read_of_its_source(project, monkeypatch):
    assert type(project.open()) is dsm.FrozenList
    assert project.path.stat().st_mode & 0o222 == 0
    before = project.path.parent.stat().st_mtime_ns, project.path.stat().st_ctime_ns
    monkeypatch.delattr(sources, "hash_file")
    assert (project.open(), project.builds) == (["old"], 1)
    assert before == (project.path.parent.stat().st_mtime_ns, project.path.stat().st_ctime_ns)
    assert project.list_files() == ["source.txt", "words.frozen"]


def test_change_with_the_same_size_and_time_is_noticed(project):
    old, status = project.open(), project.source.stat()
    project.source.write_text("new")
    os.utime(project.source, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert (project.open(), old) == (["new"], ["old"])


def test_renamed_source_causes_a_build(project):
    project.open()
    project.source = project.source.rename(project.source.with_stem("other"))
    project.open()
    assert project.builds == 2


def test_copy_of_the_directory_builds_nothing_given_a_version(project, tmp_path_factory):
    project.open(version="1")
    copy = Project(tmp_path_factory.mktemp("copy"))
    shutil.copyfile(project.path, copy.path)
    assert (copy.open(version="1"), copy.builds) == (["old"], 0)


def test_sources_may_change_their_order_but_not_swap_their_contents(project):
    (other := project.source.with_name("other.txt")).write_text("new")
    project.open(sources=[project.source, other])
    project.open(sources=iter([other, project.source]))
    assert project.builds == 1
    other.write_text("old")
    project.source.write_text("new")
    assert project.open(sources=[project.source, other]) == ["new"]


@pytest.mark.parametrize("is_restored", [False, True])
def test_change_during_the_build_is_not_missed(project, caplog, is_restored):
    def build():
        project.source.write_text("odd")
        value = project.build()
        project.source.write_text("old" if is_restored else "new")
        return value

    assert project.open(build=build) == ["odd"]
    assert "has changed during the build" in caplog.text
    assert project.open() == ["old" if is_restored else "new"]


@pytest.mark.parametrize("change", [{"version": "2"}, {"sources": ()}, {"attributes": True}])
def test_other_arguments_cause_one_build(project, change):
    for options in {}, change, change, {}:
        project.open(**options)
    assert project.builds == 3


def test_without_build_only_the_passed_arguments_are_checked(project):
    with pytest.raises(FileNotFoundError, match=r"words\.frozen"):
        project.open(build=None)
    project.open(version="1", sources=[project.source, __file__])
    assert project.open(build=None) == ["old"]
    project.source.write_text("new")
    assert project.open(build=None, sources=()) == ["old"]
    with pytest.raises(dsm.UsageError, match=r"words\.frozen.*source\.txt"):
        project.open(build=None)
    with pytest.raises(dsm.UsageError, match="version '1' instead of '2'"):
        project.open(build=None, sources=(), version="2")


def test_bad_arguments_raise_before_the_build(project, tmp_path):
    for options, error in (
        ({"build": ["value"]}, dsm.ArgumentTypeError),
        ({"version": 2}, dsm.ArgumentTypeError),
        ({"sources": [3]}, dsm.ArgumentTypeError),
        ({"sources": [os.devnull]}, dsm.UsageError),
        ({"sources": [tmp_path / "missing"]}, FileNotFoundError),
        ({"exclude": ["name"]}, dsm.UsageError),
    ):
        with pytest.raises(error):
            project.open(**options)
    with pytest.raises(FileNotFoundError, match="cannot build"):
        dsm.open_frozen(tmp_path / "missing/words.frozen", build=project.build)
    assert (project.builds, project.list_files()) == (0, ["source.txt"])


def test_other_files_are_never_replaced(project, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path in project.source, tmp_path, tmp_path / "pipe":
        with pytest.raises(dsm.UsageError, match=f"{path.name}.*not a frozen file"):
            dsm.open_frozen(path, build=project.build)
    with pytest.raises(dsm.UsageError, match="not a regular file"):
        dsm.save_frozen(tmp_path / "pipe", [])
    assert (project.source.read_text(), project.builds) == ("old", 0)


@pytest.mark.parametrize("length", [0, 5, 100, -1])
def test_truncated_file_is_built_again_with_a_warning(project, caplog, length):
    project.open()
    data = project.path.read_bytes()
    project.path.unlink()
    project.path.write_bytes(data[:length])
    assert (project.open(), project.builds) == (["old"], 2)
    assert [it.getMessage().count("words.frozen") for it in caplog.records] == [1]


def test_file_that_needs_pickle_is_kept_for_the_corrected_call(project):
    with pytest.raises(dsm.ValueTypeError, match=r"pathlib.*allow_pickle"):
        project.open(build=lambda: [Path("a")], version="1")
    assert project.open(allow_pickle=True, version="1") == [Path("a")]


def test_link_and_private_mode_survive_a_replacement(project):
    dsm.save_frozen(target := project.path.with_name("target"), [])
    target.chmod(0o600)
    project.path.symlink_to(target)
    assert project.open() == dsm.open_frozen(target) == ["old"]
    assert (project.path.is_symlink(), target.stat().st_mode & 0o777) == (True, 0o400)


def test_build_may_change_the_working_directory(project, monkeypatch):
    monkeypatch.chdir(project.path.parent)
    dsm.open_frozen("words.frozen", build=lambda: [os.chdir("/")], sources=["source.txt"])
    assert dsm.open_frozen(project.path, sources=project.source) == [None]


def test_build_that_opens_its_own_file_raises(project):
    with pytest.raises(dsm.UsageError, match="within its own"):
        project.open(build=project.open)


def test_one_waiter_builds_after_the_builder_has_raised(project):
    is_building, error = threading.Event(), OSError(errno.EIO, "the user's own")

    def fail():
        is_building.set()
        eventually(lambda: len(drafts._open) == 4, "all wait")
        raise error

    with ThreadPoolExecutor(4) as threads:
        first = threads.submit(project.open, build=fail)
        assert is_building.wait(60)
        others = [threads.submit(project.open) for _ in range(3)]
        assert first.exception() is error
        assert [other.result() for other in others] == [["old"]] * 3
    assert (project.builds, project.list_files()) == (1, ["source.txt", "words.frozen"])


BUILDER = """
import os, signal, sys, dsm_native as dsm
def build():
    if (child := os.fork()) == 0:
        print(os.getpid())
    signal.pause()
dsm.open_frozen(sys.argv[1], build=build)
"""


def test_killed_builder_leaves_the_old_file_and_its_child_holds_no_lock(project):
    project.open()
    for _ in range(2):
        with started(BUILDER, str(project.path)) as builder:
            child = int(builder.stdout.readline())
            builder.kill()
            builder.wait()
            try:
                assert dsm.open_frozen(project.path) == ["old"]
                assert len(project.list_files()) == 3
                if _:
                    dsm.save_frozen(project.path, ["saved"])
            finally:
                os.kill(child, signal.SIGKILL)
    assert project.list_files() == ["source.txt", "words.frozen"]


def test_exit_of_a_forked_child_does_not_remove_the_draft(project):
    script = """
import os, sys, dsm_native as dsm
def build():
    if os.fork() == 0:
        sys.exit()
    return [os.wait()[1]]
print(list(dsm.open_frozen(sys.argv[1], build=build)))
"""
    result = run(script, str(project.path))
    assert result.stdout + result.stderr == "[0]\n"


def test_full_or_read_only_disk_leaves_the_old_file(tmp_path):
    script = f"""
import errno, os, subprocess, dsm_native as dsm
path = "{tmp_path}/table"
dsm.save_frozen(path, ["old"])
try:
    dsm.save_frozen(path, [bytes(2 << 20)])
except dsm.SystemCallError as error:
    print(errno.errorcode[error.errno], os.listdir("{tmp_path}"))
subprocess.run(["mount", "-o", "remount,bind,ro", "{tmp_path}"], check=True)
print(list(dsm.open_frozen(path, build=print)))
try:
    dsm.open_frozen(path, build=print, version="2")
except PermissionError as error:
    print(errno.errorcode[error.errno])
"""
    output = run_in_small_shm(script, MIB, f"mount -t tmpfs -o size={MIB} none '{tmp_path}' &&")
    assert output == "ENOSPC ['table']\n['old']\nEROFS\n"


def test_each_build_logs_its_reason_and_duration(project, caplog):
    caplog.set_level("INFO", "dsm_native")
    project.open()
    project.open()
    project.source.write_text("new")
    project.open()
    assert [record.levelname for record in caplog.records] == ["INFO"] * 4
    assert re.search(r"words\.frozen' in \d+\.\d\d s, because it is missing", caplog.messages[1])
    assert re.search(r"builds .*words\.frozen', because .*source\.txt", caplog.messages[2])


def test_pointer_of_git_lfs_is_named_and_kept(project):
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 12345\n"
    project.path.write_text(pointer)
    with pytest.raises(dsm.UsageError, match="Git LFS pointer.*git lfs pull"):
        project.open()
    assert project.path.read_text() == pointer
