"""Periodic checkpoints replace only a cluster's own checkpoints, and closing takes a final one."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
import signal

import pytest
from children import Child
from processes import eventually, run

import dsm_native as dsm
from dsm_native._store.checkpoints.timer import save


def start(name, path, interval=3600):
    return dsm.open(name, stripes=16, checkpoint_interval=interval, checkpoint_path=path)


def pass_intervals(cluster, path, count=8):
    for _ in range(count):
        cluster.default.add("ticks")
        save(cluster._handle, str(path))


def serve(name, path, orders, intervals=0):
    with start(name, path) as cluster:
        cluster["orders"] = orders
        pass_intervals(cluster, path, intervals)


def read_orders(path):
    assert dsm.verify(path).ok
    with dsm.SavedCheckpoint(path) as saved:
        return saved.find("default", "orders").value


def read_sets(path):
    return [read_orders(one) for one in sorted(path.glob("set-aside/*"))]


def fail(*_):
    raise OSError(errno.EPERM, "not on this file system")


@pytest.mark.parametrize("link", [os.link, fail])
def test_restart_sets_earlier_checkpoints_aside(name, tmp_path, caplog, monkeypatch, link):
    monkeypatch.setattr(os, "link", link)
    serve(name, tmp_path, "old", 3)
    serve(name, tmp_path, "new", 8)
    assert (read_orders(tmp_path), read_sets(tmp_path)) == ("new", ["old"])
    (record,) = caplog.records
    assert f"dsm restore {next(tmp_path.glob('set-aside/*'))} " in record.message


def test_crash_loop_neither_removes_the_data_nor_fills_the_disk(name, tmp_path):
    serve(name, tmp_path, "last year" * 1000)
    serve(name, tmp_path, "data" * 200)
    for number in range(8):
        serve(name, tmp_path, number, number % 3)
    assert read_sets(tmp_path) == ["last year" * 1000, "data" * 200, 5, 6]


def test_restored_cluster_replaces_only_its_source_and_predecessors(name, tmp_path):
    path = tmp_path / "saved"
    serve(name, path, "first", 3)
    shutil.copytree(path, tmp_path / "backup")
    for source in (path, path, tmp_path / "backup"):
        assert read_sets(path) == []
        with dsm.restore(source, 1, checkpoint_interval=3600, checkpoint_path=path) as cluster:
            cluster["orders"] += "+"
    assert (read_orders(path), read_sets(path)[-1]) == ("first+", "first++")


def test_explicit_checkpoint_replaces_only_checkpoint_files(name, tmp_path):
    serve(name, tmp_path, "set aside")
    serve(name, tmp_path, "replaced")
    (tmp_path / "notes.json").write_text("mine")
    with dsm.open(name, stripes=16) as cluster:
        numbers = [cluster.checkpoint(tmp_path, full=True).number for _ in range(2)]
    assert sorted(int(file.stem) for file in tmp_path.glob("*.full")) == numbers
    assert (read_sets(tmp_path), (tmp_path / "notes.json").read_text()) == (["set aside"], "mine")


def test_files_of_a_corrupt_manifest_are_set_aside(name, tmp_path):
    serve(name, tmp_path, "old")
    (tmp_path / "00000001.json").write_text("corrupt")
    serve(name, tmp_path, "new", 8)
    assert [read_orders(file) for file in tmp_path.glob("set-aside/*/*.full")] == ["old"]


def test_checkpoints_that_cannot_be_set_aside_stay(name, tmp_path):
    serve(name, tmp_path, "old")
    (tmp_path / "set-aside").touch()
    with dsm.open(name, stripes=16) as cluster:
        for _ in range(12):
            with pytest.raises(NotADirectoryError):
                pass_intervals(cluster, tmp_path, 1)
    assert read_orders(tmp_path / "00000001.full") == "old"
    assert len(list(tmp_path.glob("*.json"))) <= 4


def test_kill_at_any_step_of_setting_aside_loses_nothing(name, tmp_path):
    def save_until_killed(_send):
        calls = itertools.count()

        def deadly(call):
            return lambda *arguments: (
                call(*arguments) if next(calls) < step else signal.raise_signal(signal.SIGKILL)
            )

        os.link, os.unlink, os.mkdir = map(deadly, (os.link, os.unlink, os.mkdir))
        save(cluster._handle, str(path))

    serve(name, tmp_path / "old", "old", 1)
    with dsm.open(name, stripes=16) as cluster:
        for step in itertools.count():
            path = shutil.copytree(tmp_path / "old", tmp_path / str(step))
            with Child(save_until_killed) as child:
                was_killed = child.wait()
            pass_intervals(cluster, path, 1)
            assert read_sets(path) == ["old"]
            if not was_killed:
                break
    assert step > 8


def test_close_saves_while_another_process_has_the_periodic_role(name, tmp_path):
    def hold_role(send):
        send(start(name, tmp_path)._claim_checkpoints())
        signal.pause()

    with dsm.open(name, stripes=16) as opened, dsm.attach(name), Child(hold_role) as child:
        opened.close()
        assert child.receive()
        serve(name, tmp_path, "last")
        assert read_orders(tmp_path) == "last"


def test_close_saves_even_if_a_cache_fails_to_close(name, tmp_path, monkeypatch):
    cluster = dsm.Cluster(1, name=name, checkpoint_interval=3600, checkpoint_path=tmp_path)
    cluster["orders"] = "last"
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "_end_caches", fail)
        with pytest.raises(PermissionError):
            cluster.close()
    assert read_orders(tmp_path) == "last"


def test_timer_sets_aside_before_the_cluster_closes(name, tmp_path):
    serve(name, tmp_path, "old")
    with start(name, tmp_path, 0.01) as cluster:
        eventually(lambda: cluster._timer.taken, "the timer saves")
        assert read_sets(tmp_path) == ["old"]


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, dsm_native as dsm
from dsm_native._base.threads import Thread, unpatched

thread = Thread(unpatched("time", "sleep"), (0.2,))
thread.start()
thread.join()  # no other greenlet exists
assert not thread.is_alive()
with dsm.open(sys.argv[1], checkpoint_interval=60, checkpoint_path=sys.argv[2]) as cluster:
    cluster["orders"] = "last"
"""


def test_close_saves_under_gevent(name, tmp_path):
    pytest.importorskip("gevent")
    result = run(UNDER_GEVENT, name, str(tmp_path))
    assert (result.returncode, result.stderr, read_orders(tmp_path)) == (0, "", "last")
