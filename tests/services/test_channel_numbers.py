"""A new channel starts at 1 after a restart, unless a reader may hold an earlier position."""

from __future__ import annotations

import shutil
import time
from functools import partial

import pytest
from children import Child
from processes import remove_segments
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native.cli import main
from dsm_native.sync import channel_numbers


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


def test_channel_that_no_checkpoint_has_seen_does_not_reuse_its_numbers(start, name):
    list_new(start)
    with Child(lambda send: (send(start().channel("a").put("line")), time.sleep(600))) as child:
        assert child.receive() == 1
        remove_segments(name)
        child.kill()
    list_new(start)
    assert list_new(start, "a") == []
    assert list_new(start, "a", "b") == ["b"]


def test_restored_backup_does_not_reuse_the_numbers_of_later_channels(start, name, tmp_path):
    list_new(start)
    shutil.copytree(tmp_path / name, tmp_path / "backup")
    assert list_new(start, "a") == ["a"]
    shutil.rmtree(tmp_path / name)
    shutil.copytree(tmp_path / "backup", tmp_path / name)
    assert list_new(start, "a") == []


def test_unused_names_are_forgotten_beyond_the_limit(start, monkeypatch):
    monkeypatch.setattr(channel_numbers, "UNUSED_NAMES_MAX", 1)
    for name in "abc":
        list_new(start, name)
    assert list_new(start, "a", "b", "c") == ["a"]
