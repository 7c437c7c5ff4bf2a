"""Writers that no lock excludes, and readers on other hosts. The guest tests use real NFS."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from processes import eventually, started

import dsm_native as dsm
import dsm_native.mp
from dsm_native._base.files import work_folders
from dsm_native._values.frozen import drafts, file_format, images, nfs_files, shared_drafts, sources


def refuse(*_arguments):
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["global", "local", "failing"])
def locks(request, monkeypatch):
    """Treats all files as on NFS, with locks of this reach."""
    for module in drafts, shared_drafts:
        monkeypatch.setattr(module, "is_local", lambda _: False)
    for module in file_format, nfs_files:
        monkeypatch.setattr(module, "is_on_nfs", lambda *_: True)
    for module in shared_drafts, nfs_files:
        monkeypatch.setattr(module, "has_global_locks", lambda _: request.param == "global")
    if request.param == "failing":
        monkeypatch.setattr(fcntl, "fcntl", refuse)
    return request.param


def list_work():
    return sorted(it.suffix for it in Path().glob(".frozen-work/*") if it.suffix)


def check_one_build(caplog):
    def build():
        builds.append(1)
        eventually(lambda: caplog.text.count("waiting for another") >= 3, "all wait")
        return [1]

    builds = []
    with caplog.at_level("INFO", "dsm_native"), ThreadPoolExecutor(4) as threads:
        tables = [*threads.map(lambda _: dsm.open_frozen("t", build=build), range(4))]
    assert (tables, builds) == ([[1]] * 4, [1])


@pytest.mark.usefixtures("locks")
def test_starters_of_one_host_build_once(caplog):
    check_one_build(caplog)
    assert (sorted(os.listdir()), list_work()) == ([".frozen-work", "t"], [])


def test_local_disk_without_flock_builds_once_and_leaves_only_the_file(monkeypatch, caplog):
    monkeypatch.setattr(fcntl, "flock", refuse)
    check_one_build(caplog)
    assert os.listdir() == ["t"]


@pytest.mark.parametrize("locks", ["local"], indirect=True)
def test_slower_host_keeps_its_draft_and_then_uses_the_faster_ones_file(locks, monkeypatch):
    monkeypatch.setattr(shared_drafts, "lock_slot", lambda *_: None)
    is_building, may_finish = threading.Event(), threading.Event()

    def build_slowly():
        is_building.set()
        assert may_finish.wait(60)
        return ["slow"]

    with ThreadPoolExecutor(1) as thread:
        slow = thread.submit(dsm.open_frozen, "t", build=build_slowly, version="1")
        assert is_building.wait(60)
        fast = dsm.open_frozen("t", build=lambda: ["fast"], version="1")
        drafted = list_work()
        may_finish.set()
        assert (fast, slow.result()) == (["fast"], ["fast"])
    assert (drafted, list_work()) == ([".draft"], [])


BUILDER = """
import signal, dsm_native as dsm
from dsm_native._values.frozen import drafts, shared_drafts
drafts.is_local = shared_drafts.is_local = lambda _: False
dsm.open_frozen("t", build=lambda: print(flush=True) or signal.pause())
"""


@pytest.mark.usefixtures("locks")
def test_draft_of_a_killed_writer_is_removed():
    with started(BUILDER) as builder:
        builder.stdout.readline()
        builder.kill()
        builder.wait()
    assert list_work() == [".draft"]
    dsm.save_frozen("t", [1])
    assert list_work() == []


def test_draft_of_another_host_stays_unless_a_lock_or_its_age_shows_it_is_abandoned(locks):
    work = Path(work_folders.create_work_folder("."))
    kinds = {"live": 1, "dead": 1, "lazy": 0, "aged": 0}
    names = {it: work / f".t.{'0' * 16}-1-1-{it}0000{flag}.draft" for it, flag in kinds.items()}
    for path in names.values():
        path.touch()
    os.utime(names["aged"], (0, 0))
    with open(names["live"], "w") as live:
        if locks == "global":
            work_folders.lock_slot(live.fileno(), fcntl.F_WRLCK, shared_drafts._DRAFT_SLOT)
        dsm.save_frozen("t", [1])
    left = [name for name, path in names.items() if path.exists()]
    assert left == (["live", "lazy"] if locks == "global" else ["live", "dead", "lazy"])


@pytest.mark.parametrize("locks", ["global"], indirect=True)
def test_writer_on_another_host_sees_the_lock_on_a_draft(locks):
    with drafts.claim_draft("t") as draft:
        is_lost = shared_drafts._has_lost_lock(draft.path)
        os.link(draft.path, copy := os.path.basename(draft.path))
    assert (is_lost, shared_drafts._has_lost_lock(copy)) == (False, True)


@pytest.mark.usefixtures("locks")
def test_saving_and_reading_leave_no_drafts():
    def save(name):
        for _ in range(10):
            dsm.save_frozen(name, [name])
        return dsm.open_frozen(name)

    with ThreadPoolExecutor(4) as threads:
        tables = [*threads.map(save, "abca")]
    assert tables == [["a"], ["b"], ["c"], ["a"]]
    assert sorted(os.listdir()) == [".frozen-work", "a", "b", "c"]
    assert {*list_work()} <= {".retired"}


@pytest.mark.parametrize("locks", ["global"], indirect=True)
@pytest.mark.parametrize("is_copied", [False, True])
def test_reader_without_a_build_holds_its_file(locks, is_copied):
    dsm.save_frozen("t", [bytes(9999)])
    if is_copied:
        shutil.rmtree(".frozen-work")
    table = dsm.open_frozen("t")
    for number in range(2):
        dsm.save_frozen("t", [number])
    assert (table, list_work()) == ([bytes(9999)], [".retired"])


@pytest.mark.parametrize("locks", ["global"], indirect=True)
def test_held_file_takes_up_only_its_own_descriptor(locks):
    for name in "abc":
        dsm.save_frozen(name, [bytes(9999)])
    tables = [dsm.open_frozen(name) for name in "abc"]
    paths = [os.path.realpath(it) for it in Path("/proc/self/fd").iterdir()]
    assert sorted(Path(it).name for it in paths if it.startswith(os.getcwd())) == [*"abc"]
    dsm.save_frozen("a", [2])
    assert (tables[0], list_work()) == ([bytes(9999)], [".retired"])


def test_receiver_notices_when_the_creator_drops_its_hold():
    work_folders.create_locks(os.getcwd())
    creator, receiver = (work_folders.Hold(os.getcwd(), 7, it) for it in (True, False))
    assert (receiver.is_held_by_creator(), creator.is_held_by_creator()) == (True, False)
    del creator
    assert not receiver.is_held_by_creator()


def test_source_that_another_host_replaces_during_a_read_is_read_again(monkeypatch):
    def hash_file(descriptor):
        reads.append(descriptor)
        if len(reads) % 2:
            raise OSError(errno.ESTALE, "Stale file handle")
        return file_format.hash_file(descriptor)

    reads, rows = [], Path("rows")
    monkeypatch.setattr(sources, "hash_file", hash_file)
    for text in "ab":
        rows.write_text(text)
        assert dsm.open_frozen("t", build=lambda: [rows.read_text()], sources=rows) == [text]


def count_names(inode):
    return sum(it.stat().st_ino == inode for it in Path(".frozen-work").iterdir())


def test_replaced_file_keeps_a_name_while_it_is_held(locks):
    table = dsm.open_frozen("t", build=lambda: [bytes(9999)])
    inode, names = os.stat("t").st_ino, []
    for _ in range(2):
        dsm.save_frozen("t", [2])
        names.append(count_names(inode))
    assert names == [1, locks != "failing"]
    del table
    dsm.save_frozen("t", [3])
    assert list_work() == [".retired"] * (locks != "global")


@pytest.mark.parametrize("locks", ["global"], indirect=True)
def test_child_holds_a_file_that_its_parent_has_dropped(locks):
    context = dsm.mp.get_context("spawn")
    ours, theirs = context.Pipe()
    script = "theirs.send(0); theirs.recv()"
    names = {"table": dsm.open_frozen("t", build=lambda: [bytes(9999)]), "theirs": theirs}
    (child := context.Process(target=exec, args=(script, names))).start()
    names.clear()
    images._inherited.clear()  # it may refer to the file for as long as `child` exists
    ours.recv()
    dsm.save_frozen("t", [2])
    retired = list_work()
    ours.send(0)
    child.join()
    dsm.save_frozen("t", [3])
    assert (retired, list_work()) == ([".retired"], [])


def test_writer_on_the_server_itself_respects_the_holds_of_clients():
    dsm.save_frozen("t", [1])
    work_folders.create_locks(os.getcwd())
    hold = work_folders.Hold(os.getcwd(), os.stat("t").st_ino, True)
    dsm.save_frozen("t", [2])
    assert list_work() == [".retired"]
    del hold
    dsm.save_frozen("t", [3])
    assert list_work() == []


@pytest.mark.parametrize("last_step", range(1, 4))
def test_file_is_never_missing_while_a_writer_that_may_not_link_replaces_it(monkeypatch, last_step):
    def refuse_link(*_arguments):
        raise OSError(errno.EPERM, "Operation not permitted")

    def rename(old, new):
        os.replace(old, new)
        found.append(dsm.open_frozen("t")[0])
        if len(found) == last_step:
            raise KeyboardInterrupt

    found = []
    dsm.save_frozen("t", [1])
    work_folders.create_locks(os.getcwd())
    monkeypatch.setattr(os, "link", refuse_link)
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", rename)
        with pytest.raises(KeyboardInterrupt):
            dsm.save_frozen("t", [2])
    assert [*found, dsm.open_frozen("t")[0]] == [*[1, 2, 2][:last_step], found[-1]]
    dsm.save_frozen("t", [3])
    assert (dsm.open_frozen("t"), list_work()) == ([3], [])


@pytest.mark.parametrize("locks", ["global"], indirect=True)
def test_turn_of_a_killed_writer_expires(locks, monkeypatch):
    monkeypatch.setattr(nfs_files, "TURN_S", 0.05)
    Path(work_folders.create_work_folder("."), "t.turn").touch()
    with pytest.raises(FileNotFoundError, match="cannot open the frozen file 't'"):
        dsm.open_frozen("t")
    assert (dsm.open_frozen("t", build=lambda: [1]), list_work()) == ([1], [])


@pytest.mark.usefixtures("locks")
@pytest.mark.parametrize("list_sources", [lambda: ".", lambda: [*Path().rglob("*")]])
def test_work_files_are_no_sources(list_sources):
    builds, name = [], "t" * 250
    for text in "aab":
        Path("rows").write_text(text)
        Path(f".nfs{len(builds):024x}").touch()
        dsm.open_frozen(name, build=lambda: [builds.append(1)], sources=list_sources())
    assert len(builds) == 2


@pytest.mark.usefixtures("locks")
@pytest.mark.parametrize("mode", [0o775, 0o2775])
def test_work_folder_serves_every_user_of_its_directory(mode):
    with suppress(OSError):
        os.chown(".", -1, max([*os.getgroups(), 3000 * (os.geteuid() == 0)]))
    os.chmod(".", mode)
    dsm.open_frozen("t", build=lambda: [1])
    files = [*map(os.stat, (".frozen-work", ".frozen-work/locks"))]
    assert [it.st_mode & 0o7777 for it in files] == [mode, 0o664]
    assert {it.st_gid for it in files} == {os.stat(".").st_gid}
