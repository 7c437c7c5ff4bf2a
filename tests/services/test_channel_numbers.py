"""A new channel starts at 1 after a restart, unless a reader may hold an earlier position."""

from __future__ import annotations

import contextlib
import fcntl
import shutil
import time
from functools import partial

import pytest
from children import Child
from processes import remove_segments
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._store.checkpoints import directory
from dsm_native._store.sync import channel_backlog, channel_log, channel_numbers
from dsm_native.cli import main


@pytest.fixture(params=["data_dir", "restore"])
def start(request, unit, name, tmp_path):
    saving = {"data_dir": tmp_path}
    if request.param == "restore":
        saving = {"checkpoint_path": tmp_path / name, "restore": True}
    return partial(dsm.open, name, stripes=16, checkpoint_interval=3600, **saving)


def list_new(start, *names, **settings):
    """Run the service once, and return the channels that start at 1."""
    with start() as cluster:
        channels = [cluster.channel(name, **settings) for name in names]
        return [one.name for one in channels if one.put("line") == 1]


def test_only_names_of_earlier_runs_get_higher_numbers(start):
    assert list_new(start) == []
    assert list_new(start, "a") == ["a"]
    assert list_new(start, "b") == ["b"]
    assert list_new(start) == []
    assert list_new(start, "a", "b", "c") == ["c"]


def test_numbers_stay_while_the_memory_does_and_dsm_stop_is_orderly(start, name):
    list_new(start, "a")
    for number in (1, 2):
        with start(linger=600) as cluster:
            assert cluster.channel("b").put("line") == number
    assert main(["stop", name]) == 0
    assert list_new(start, "a", "b", "c") == ["c"]


def crash_after_first_message(start, name, channel):
    def serve(send):
        send(start().channel(channel).put("line"))
        time.sleep(600)

    with Child(serve) as child:
        assert child.receive() == 1
        remove_segments(name)
        child.kill()


def reboot(monkeypatch):
    boot = channel_log._identify_boot()
    monkeypatch.setattr(channel_log, "_identify_boot", lambda: boot ^ 2)


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_crash_loses_no_name(start, name, has_checkpoint):
    if has_checkpoint:
        list_new(start)
    crash_after_first_message(start, name, "a")
    assert list_new(start, "b") == ["b"]
    with start() as cluster:
        for _ in range(5):
            cluster.channel("a").put("line")
        with pytest.raises(dsm.UsageError, match="has restarted"):
            cluster.channel("a", after=1)


def test_orderly_reboot_loses_no_name(start, monkeypatch):
    list_new(start, "a")
    reboot(monkeypatch)
    assert list_new(start, "a", "b") == ["b"]


def test_power_failure_after_a_new_channel_raises_all_later_numbers(start, name, monkeypatch):
    list_new(start, "a")
    crash_after_first_message(start, name, "b")
    reboot(monkeypatch)
    assert list_new(start, "c") == list_new(start, "d") == []


def test_only_the_first_name_after_a_seal_is_flushed(tmp_path, monkeypatch):
    (tmp_path / "lock").touch()
    path, flushes = str(tmp_path), []
    log, other = (
        channel_log.ChannelLog(path, channel_log.compute_token(path, False)) for _ in "ab"
    )
    monkeypatch.setattr(channel_log.os, "fdatasync", flushes.append)
    for names in "abc", "def":
        flushes.clear()
        for name in names:
            log.add(name)
            assert len(flushes) == 1
        other.seal()


def test_restored_backup_does_not_reuse_the_numbers_of_later_channels(start, name, tmp_path):
    list_new(start)
    shutil.copytree(tmp_path / name, tmp_path / "backup")
    assert list_new(start, "a") == ["a"]
    shutil.rmtree(tmp_path / name)
    shutil.copytree(tmp_path / "backup", tmp_path / name)
    assert list_new(start, "b") == list_new(start, "a") == []


def test_rollback_in_place_does_not_reuse_the_numbers_of_later_channels(start, name, tmp_path):
    list_new(start)
    backup = shutil.copytree(path := tmp_path / name, tmp_path / "backup")
    assert list_new(start, "a") == ["a"]
    for file in [*path.glob("0*"), *tmp_path.rglob("*channels")]:  # as `rsync -a --delete` does
        file.unlink()
    shutil.copytree(backup, path, ignore=shutil.ignore_patterns("lock"), dirs_exist_ok=True)
    assert list_new(start, "a") == []


def test_checkpoint_of_a_release_without_the_log_raises_all_later_numbers(start, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("dsm_native._store.checkpoints.checkpoint.describe_log", lambda _: None)
        list_new(start)
    assert list_new(start, "a") == list_new(start, "b") == []


@pytest.mark.parametrize("loss", ["full", "deleted"])
def test_incomplete_log_raises_all_later_numbers(start, tmp_path, monkeypatch, loss):
    if loss == "full":
        monkeypatch.setattr(channel_log, "BYTES_MAX", 16)
    assert list_new(start, "a", "b") == ["a", "b"]
    if loss == "deleted":
        next(tmp_path.rglob("*channels")).unlink()
    assert list_new(start, "c") == list_new(start, "b") == []


def test_new_directory_forgets_the_names_of_the_removed_one(start, name, tmp_path):
    list_new(start, "a")
    shutil.rmtree(tmp_path / name)
    list_new(start)
    assert list_new(start, "a") == ["a"]


@contextlib.contextmanager
def backing_up(path, mode=fcntl.LOCK_EX, may_grow=None):
    def list_entries():
        return {
            one: (one.stat().st_size, one.stat().st_ctime_ns)
            for one in {path, *path.iterdir()} - {may_grow}
        }

    with open(path / "lock") as lock:
        fcntl.flock(lock, mode)
        before = list_entries()
        yield
        assert list_entries() == before


@pytest.mark.parametrize("mode", [fcntl.LOCK_EX, fcntl.LOCK_SH])
@pytest.mark.parametrize("has_parent", [True, False])
def test_backup_sees_no_change_and_loses_no_name(
    start, name, tmp_path, monkeypatch, caplog, mode, has_parent
):
    for module in channel_backlog, channel_numbers:
        monkeypatch.setattr(module, "can_write_beside", lambda _: has_parent)
    log = tmp_path / name / "channels"
    with start() as cluster:
        for earlier, during in "ab", "cd":
            cluster.channel(earlier).put("line")
            with backing_up(tmp_path / name, mode, None if has_parent else log):
                assert cluster.channel(during).put("line") == 1
    assert not [*tmp_path.glob(".*.backlog")]
    assert not caplog.records
    reboot(monkeypatch)
    assert list_new(start, *"abcde") == ["e"]


def test_crash_during_a_backup_loses_no_name(start, name, tmp_path):
    def serve(send):
        cluster = start()
        with backing_up(tmp_path / name):
            send(cluster.channel("b").put("line"))
            time.sleep(600)

    list_new(start, "a")
    with Child(serve) as child:
        assert child.receive() == 1
        remove_segments(name)
        child.kill()
    assert list_new(start, *"abc") == ["c"]
    assert list_new(start, *"abcd") == ["d"]


def test_checkpoint_does_not_count_as_a_backup(start, name, tmp_path):
    with start() as cluster, directory.locked(tmp_path / name, time.monotonic() + 60):
        cluster.channel("a").put("line")
        assert next(tmp_path.rglob("*channels")).stat().st_size
