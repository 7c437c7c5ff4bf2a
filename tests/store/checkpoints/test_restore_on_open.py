"""With `restore=True`, one line serves the first start, a restart and a reboot."""

from __future__ import annotations

import contextlib
import os
import signal
from functools import partial
from pathlib import Path

import numpy as np
import psutil
import pytest
from children import Child
from processes import await_exit, await_removal, eventually, remove_segments, run, segments_of, stop

import dsm_native as dsm
from dsm_native import cli
from dsm_native._base.lifetime.stale_segments import FOLDER, control_of
from dsm_native._cluster.expiry import end_as_guard
from dsm_native._cluster.restore import Loader
from dsm_native._cluster.settings import ClusterSettings
from dsm_native._native.cluster.file_holders import has_running_holder


@pytest.fixture
def path(tmp_path):
    return tmp_path / "saved"


@pytest.fixture
def start(name, path):
    return partial(
        dsm.open, name, stripes=16, checkpoint_path=path, checkpoint_interval=3600, restore=True
    )


def count_start(start):
    with start() as cluster:
        return cluster.default.add("starts")


def corrupt(file):
    data = bytearray(file.read_bytes())
    data[-20] ^= 1
    file.write_bytes(data)


def test_each_start_continues_with_all_kinds_of_data(start, path, caplog):
    for count in range(1, 5):
        with start() as cluster:
            grid = np.asarray(cluster.array("grid", 4))
            grid += 1
            assert list(grid) == [count] * 4
            del grid  # it would keep the cluster alive
            assert cluster.default.add("starts") == cluster.cache("pages").add("hits") == count
            assert cluster.region("near", consistency="causal").add("hits") == count
    assert not caplog.records
    assert sorted(one.suffix for one in path.iterdir()) == ["", ".full", ".full", ".json", ".json"]


@pytest.mark.parametrize("join", [dsm.open, dsm.attach])
def test_last_client_saves_without_settings_of_its_own(name, start, join):
    def create(send):
        with start() as cluster:
            send("created")
            cluster.event("joined").wait()

    with Child(create) as child:
        child.receive()
        with join(name) as cluster:
            cluster.event("joined").set()
            child.wait()
            cluster["starts"] = 7
    assert not segments_of(name)
    assert count_start(start) == 8


def test_waiting_processes_start_over_when_the_restorer_is_killed(name, start):
    def restore_forever(send):
        Loader._load_objects = lambda *_: (send("loading"), signal.pause())
        start()

    with start() as cluster:
        cluster.default.update((key, key) for key in range(500))
    with Child(restore_forever) as first, contextlib.ExitStack() as stack:
        first.receive()
        others = [stack.enter_context(Child(lambda send: send(count_start(start)))) for _ in "abcd"]
        control = f"{FOLDER}/{control_of(name)}"
        assert has_running_holder(control)  # so the others never time out
        stop(first.pid)
        assert not has_running_holder(control)
        assert all(other.is_silent(0.02) for other in others)
        first.kill()
        assert sorted(other.receive() for other in others) == [1, 2, 3, 4]
    with start() as cluster:
        assert len(cluster.default) == 501


def test_cluster_that_came_and_went_during_a_start_is_not_overlooked(start, monkeypatch):
    def create_late(*arguments, **keywords):
        monkeypatch.undo()
        with Child(lambda send: send(count_start(start))) as child:
            child.receive()
        return ClusterSettings.create(*arguments, **keywords)

    for count in (2, 4):
        monkeypatch.setattr(ClusterSettings, "create", create_late)
        assert count_start(start) == count


def test_corrupt_newest_checkpoint_is_reported_and_set_aside(start, path, caplog):
    assert [count_start(start), count_start(start)] == [1, 2]
    corrupt(path / "00000002.full")
    assert count_start(start) == 2
    assert "older checkpoint" in caplog.text
    assert "pass restore=True" not in caplog.text
    assert list(path.glob("set-aside/*/00000002.full"))


def test_checkpoint_without_a_manifest_is_restored(start, path):
    assert [count_start(start), count_start(start)] == [1, 2]
    for file in list(path.glob("*.json")):
        file.unlink()
    assert [count_start(start), count_start(start)] == [3, 4]


@pytest.mark.parametrize(
    ("pattern", "harm"), [("*.full", corrupt), ("*.json", corrupt), ("*.full", os.unlink)]
)
def test_unreadable_directory_raises_and_is_untouched(name, start, path, pattern, harm):
    assert [count_start(start), count_start(start)] == [1, 2]
    for file in list(path.glob(pattern)):
        harm(file)
    before = {file: file.read_bytes() for file in path.iterdir()}
    with pytest.raises(dsm.CorruptError, match="no checkpoint in"):
        start()
    assert {file: file.read_bytes() for file in path.iterdir()} == before
    assert not segments_of(name)


@pytest.mark.parametrize("is_complete", [False, True])
def test_killed_first_checkpoint_does_not_block_the_next_start(start, path, is_complete):
    count_start(start)
    (path / "00000001.json").unlink()
    if not is_complete:
        os.truncate(path / "00000001.full", 100)
    assert count_start(start) == 1 + is_complete


def test_invalid_settings_are_refused(name, start, path):
    count_start(start)
    for settings in ({"stripes": 32}, {"restore": "no"}, {"checkpoint_path": path / "lock"}):
        with pytest.raises(dsm.UsageError, match=next(iter(settings))):
            start(**settings)
    with pytest.raises(dsm.UsageError, match="checkpoint_path"):
        dsm.open(name, restore=True)


def test_cluster_that_was_created_without_restore_is_refused(name, start):
    count_start(start)
    with dsm.open(name, stripes=16), pytest.raises(dsm.UsageError, match="created without"):
        start()


def find_ready_guards(name):
    def handles_sigterm(pid):
        mask = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
        return int(mask, 16) >> signal.SIGTERM - 1 & 1

    processes = psutil.process_iter(["cmdline"])
    ending = ["dsm_native._guard_actions", name]
    pids = [one.pid for one in processes if (one.info["cmdline"] or [])[-2:] == ending]
    return list(filter(handles_sigterm, pids))


def find_savers(name):
    commands = (one.info["cmdline"] or [""] for one in psutil.process_iter(["cmdline"]))
    return [words for words in commands if words[-2:] == [name, "save"]]


@pytest.mark.parametrize("linger", [0, None])
def test_sigterm_for_all_processes_and_a_reboot_lose_no_write(name, start, linger):
    with Child(
        lambda send: (send(start(linger=linger).default.add("starts")), signal.pause())
    ) as child:
        child.receive()
        eventually(lambda: find_ready_guards(name), "the guard runs")
        (guard,) = find_ready_guards(name)
        os.kill(guard, signal.SIGTERM)
        child.signal(signal.SIGTERM)
        await_exit(guard)
    remove_segments(name)
    assert count_start(start) == 2


def test_expired_cluster_stays_until_it_is_saved(name, start, path):
    source = f"""
import dsm_native as dsm, pathlib, shutil, sys, warnings
warnings.simplefilter("ignore", RuntimeWarning)
cluster = dsm.open(sys.argv[1], nodes=1, stripes=16, linger=0.1, checkpoint_path={str(path)!r},
                   checkpoint_interval=3600, restore=True)
cluster["starts"] = 5
shutil.rmtree({str(path)!r})
pathlib.Path({str(path)!r}).touch()  # in place of the directory
"""
    assert run(source, name).returncode == 1
    eventually(lambda: find_savers(name), "the guard tries to save")
    eventually(lambda: not find_savers(name), "that attempt fails")
    dsm.Cluster(nodes=1, stripes=16).close()  # it sweeps
    assert segments_of(name)
    path.unlink()
    await_removal(name)
    assert count_start(start) == 6


def test_guard_ends_no_later_cluster_of_the_same_name(name, start):
    with start() as cluster:
        end_as_guard(name, os.fstat(cluster._handle.descriptor).st_ino + 1)
        assert cluster.default.add("starts") == 1


def test_commands_restore_and_save(name, start, path, capsys):
    count_start(start)
    assert cli.main(["start", name, "--restore"]) == 2
    assert cli.main(["start", name, "--restore", "--checkpoint-path", str(path)]) == 0
    with dsm.attach(name) as cluster:
        assert cluster.default.add("starts") == 2
        moved = path.rename(path.with_name("moved"))
        path.touch()
        assert cli.main(["stop", name]) == 1
        assert "--no-checkpoint" in capsys.readouterr().err
        path.unlink()
        moved.rename(path)
        assert cli.main(["stop", name]) == 0
    await_removal(name)
    with start() as cluster:
        assert cluster.default.add("starts") == 3
        assert cli.main(["stop", name, "--no-checkpoint"]) == 0
    assert count_start(start) == 3


def test_adapters_take_the_setting(name, path):
    limits, django = map(pytest.importorskip, ("dsm_native.limits", "dsm_native.django"))
    options = {"checkpoint_path": path, "checkpoint_interval": 3600, "restore": True}
    query = "&".join(f"{key}={value}" for key, value in options.items())
    for count in (1, 2):
        assert limits.Storage(f"dsm://{name}?{query}").incr("client", 3600) == count
        assert cli.main(["stop", name]) == 0
        assert django.Cache(name, {"OPTIONS": options}).get_or_set("page", count) == 1
        assert cli.main(["stop", name]) == 0
