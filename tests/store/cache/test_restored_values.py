"""A restore loses no value of a write-back cache, and writes none over a newer one in its store.

A restore from the directory of a running cluster stands for a start after a power failure.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import shlex
import shutil
import threading
from pathlib import Path
from unittest import mock

import pytest
from processes import TIMEOUT_S, eventually

import dsm_native as dsm
from dsm_native._store.cache import write_back
from dsm_native._store.checkpoints import checkpoint, schedule
from dsm_native._store.checkpoints import write_back as checkpoints
from dsm_native.cli import main


class Database:
    """A backing store that can be down. It calls `after_save` before the cache notices a save."""

    def __init__(self, rows=()):
        self.rows, self.is_down, self.after_save = dict(rows), False, lambda: None
        self.locked = set()  # the keys that it refuses

    def __getitem__(self, key):
        return self.rows[key]

    def __setitem__(self, key, value):
        self.update({key: value})

    def __delitem__(self, key):
        del self.rows[key]

    def update(self, values):
        if self.is_down or not self.locked.isdisjoint(values):
            raise OSError("the database is down")
        self.rows.update(values)
        self.after_save()

    def __reduce__(self):
        raise TypeError("no standby can save to it")


@pytest.fixture(autouse=True)
def _quick_savers(monkeypatch):
    monkeypatch.setattr(write_back, "PAUSE_S", 0.01)
    monkeypatch.setattr(checkpoints, "ANSWER_S", TIMEOUT_S)  # on a busy machine too


@pytest.fixture
def _no_savers(monkeypatch):
    monkeypatch.setattr(write_back.WriteBackCache, "_save_due", lambda _cache: None)


@pytest.fixture
def service(name, tmp_path):
    settings = {"data_dir": tmp_path / "data", "checkpoint_interval": 600}
    with dsm.open(name, nodes=1, stripes=2, **settings) as cluster:
        yield cluster


def open_cache(cluster, store):
    return cluster.cache("balances", store=store, write="back", flush_delay=600)


def save_periodically(cluster):
    schedule.save_if_scheduled(cluster._handle, final=False)


def locate(cluster):
    return Path(cluster.stats()["checkpoints"]["directory"])


def crash(cluster):
    return dsm.restore(locate(cluster))


def recover(restored, rows):
    """Return the rows of a database after a restored cluster has used it."""
    with restored:
        open_cache(restored, database := Database(rows)).flush()
    return database.rows


def decide(start, choice):
    """Run one of the commands that a refused start names, and start again."""
    for _ in range(2):  # a refusal changes nothing
        with pytest.raises(dsm.UsageError, match="of write-back cache 'balances'") as refusal:
            start()
    (command,) = re.findall(f"`dsm (unsaved [^`]+ --{choice})`", str(refusal.value))
    assert main(shlex.split(command)) == 0
    return start()


def fill_disk(*_arguments, **_options):
    raise OSError("the disk is full")


def refuse(cache, database, **values):
    database.is_down = True
    cache.update(values)
    with pytest.raises(dsm.DSMError, match="down"):
        cache.flush()


@pytest.mark.parametrize("kind", ["periodic", "directory", "stream"])
def test_checkpoint_saves_first_and_restores_no_concurrent_write(service, tmp_path, kind):
    cache = open_cache(service, database := Database({"bob": 1, "eve": 1}))
    service.checkpoint(tmp_path / "base")  # the next one there is incremental
    save_periodically(service)
    cache["ada"] = 100
    del cache["eve"]
    later = iter([{"bob": 2}, {"ada": 200}])
    database.after_save = lambda: cache.update(next(later))
    if kind == "periodic":
        save_periodically(service)
        source = shutil.copytree(locate(service), tmp_path / "copy")
    else:
        service.checkpoint(source := tmp_path / "base" if kind == "directory" else io.BytesIO())
    # A write between the flush and the snapshot point is saved too. A later one is not.
    assert (database.rows, cache._dirty_count()) == ({"ada": 100, "bob": 2}, 1)

    database.after_save = lambda: None
    cache.update(ada=250, eve=3)
    del cache["bob"]
    cache.flush()
    source = io.BytesIO(source.getvalue()) if kind == "stream" else source
    assert recover(dsm.restore(source), database.rows) == {"ada": 250, "eve": 3}


@pytest.mark.usefixtures("_no_savers")
@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("how", ["flush", "expiry"])
def test_crash_at_any_time_after_an_outage_retains_the_newest(service, how, is_final):
    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=100, bob=1)
    schedule.save_if_scheduled(service._handle, final=is_final)
    crashes = [(crash(service), {}, 100)]

    database.after_save = lambda: crashes.append((crash(service), {**database.rows}, 250))
    database.is_down = False
    cache.put("ada", 250, ttl=1e-9 if how == "expiry" else None)
    assert cache.flush() == {} if how == "flush" else cache["ada"] == 250
    database.after_save = lambda: None
    assert len(crashes) == 2
    for restored, rows, amount in crashes:
        assert recover(restored, rows) == {"ada": amount, "bob": 1}


@pytest.mark.parametrize("kind", ["directory", "stream"])
def test_explicit_checkpoint_raises_while_a_value_cannot_be_saved(tmp_path, kind):
    target = tmp_path / "backup" if kind == "directory" else io.BytesIO()
    with dsm.Cluster(1, stripes=2) as cluster:
        refuse(open_cache(cluster, database := Database()), database, ada=100, bob=1)
        with pytest.raises(dsm.DSMError, match="'balances' has 2 unsaved values.* refused"):
            cluster.checkpoint(target)
        assert not (target.exists() if kind == "directory" else target.getvalue())
        database.is_down = False
        cluster.checkpoint(target)
        assert database.rows == {"ada": 100, "bob": 1}


@pytest.mark.parametrize("kind", ["copy", "links", "move", "copy in place", "stream", "previous"])
def test_backup_of_an_outage_overwrites_no_newer_value(service, tmp_path, kind):
    refuse(cache := open_cache(service, database := Database()), database, ada=100)
    schedule.save_if_scheduled(service._handle, final=False, flushes=False)
    folder, source = locate(service), tmp_path / "backup"
    newest = max([*folder.glob("*.full"), *folder.glob("*.delta")]).name
    if kind == "move":
        folder.rename(source)
    else:
        shutil.copytree(folder, source, copy_function=os.link if kind == "links" else shutil.copy2)
    database.is_down, cache["ada"] = False, 250
    cache.flush()
    if kind == "copy in place":
        for permit in source.glob("*.unsaved"):
            shutil.copy2(permit, folder)
    if kind == "stream":
        source = io.BytesIO((source / newest).read_bytes())
    elif kind in ("copy in place", "previous"):
        source = folder / newest
    if kind == "stream":
        with pytest.raises(dsm.UsageError, match="Write the stream to a FILE"):
            dsm.restore(source)
    elif kind in ("copy in place", "previous"):  # the flush has marked its values as obsolete
        assert recover(dsm.restore(source), database.rows) == {"ada": 250}
    else:
        restored = decide(lambda: dsm.restore(source), "discard")
        assert recover(restored, database.rows) == {"ada": 250}


@pytest.mark.usefixtures("_no_savers")
@pytest.mark.parametrize("cause", ["move", "full disk"])
@pytest.mark.parametrize(("choice", "rows"), [("apply", {"ada": 100}), ("discard", {})])
def test_start_leaves_values_in_doubt_to_the_operator(service, name, tmp_path, cause, choice, rows):
    service["kept"], folder = 1, tmp_path / "data"
    refuse(cache := open_cache(service, database := Database()), database, ada=100)
    save_periodically(service)
    if cause == "full disk":
        with mock.patch.object(schedule, "save_if_scheduled", fill_disk):
            refuse(cache, database, bob=1)
    service._handle.stop()
    service._handle.unlink()
    service.close()
    if cause == "move":
        folder = folder.rename(tmp_path / "moved data")
    second = decide(lambda: dsm.open(name, data_dir=folder), choice)
    assert (second["kept"], recover(second, {})) == (1, rows)
    assert recover(dsm.open(name, data_dir=folder), {}) == {}


def test_copy_needs_no_decision_if_a_missed_flush_has_left_no_value(service, tmp_path):
    open_cache(service, Database())
    with mock.patch.object(checkpoints, "list_flushed", return_value={"balances": False}):
        schedule.save_if_scheduled(service._handle, final=False, flushes=False)
    assert recover(dsm.restore(shutil.copytree(locate(service), tmp_path / "copy")), {}) == {}


@pytest.mark.usefixtures("_no_savers")
def test_command_takes_a_directory_and_spares_values_that_are_not_in_doubt(service, capsys):
    refuse(open_cache(service, database := Database()), database, ada=100)
    save_periodically(service)
    assert main(["unsaved", str(locate(service)), "--discard"]) == 0
    assert "no unsaved values in doubt" in capsys.readouterr().out
    assert recover(crash(service), {}) == {"ada": 100}
    database.is_down = False


@pytest.mark.usefixtures("_no_savers")
def test_second_restore_of_an_outage_overwrites_no_newer_value(service):
    refuse(open_cache(service, database := Database()), database, ada=100)
    save_periodically(service)
    with crash(service) as first:
        (restored := open_cache(first, later := Database())).flush()
        assert later.rows == {"ada": 100}
        restored["ada"] = 250
        restored.flush()
        assert recover(crash(service), later.rows) == {"ada": 250}
    database.is_down = False


@pytest.mark.usefixtures("_no_savers")
def test_put_that_races_the_final_checkpoint_is_restored(service, monkeypatch):
    def put_and_set_point(*arguments):
        cache["ada"] = service.region("log")["ada"] = 100
        return set_point(*arguments)

    cache, set_point = open_cache(service, database := Database()), checkpoint.set_point
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "set_point", put_and_set_point)
        schedule.save_if_scheduled(service._handle, final=True)
    restored = crash(service)
    assert (restored.region("log")["ada"], recover(restored, {})) == (100, {"ada": 100})
    cache["ada"] = 250
    cache.flush()
    assert recover(crash(service), database.rows) == {"ada": 250}


def test_restart_after_failed_checkpoints_retains_the_newest(service, monkeypatch):
    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=100)
    save_periodically(service)
    with monkeypatch.context() as patch:
        patch.setattr(schedule, "save_if_scheduled", fill_disk)
        database.is_down, cache["ada"] = False, 250
        cache.flush()
        assert recover(crash(service), database.rows) == {"ada": 250}


@pytest.mark.usefixtures("_no_savers")
@pytest.mark.parametrize(
    ("cause", "batch"), [("full disk", 1), ("no schedule", 1), ("no schedule", 200)]
)
def test_permit_without_a_successor_lasts_until_a_save_succeeds(service, monkeypatch, cause, batch):
    monkeypatch.setattr(write_back, "BATCH", batch)
    refuse(open_cache(service, database := Database()), database, ada=100, bob=1)
    save_periodically(service)
    with contextlib.ExitStack() as stack:
        cluster = service if cause == "full disk" else stack.enter_context(crash(service))
        if cause == "full disk":
            stack.enter_context(mock.patch.object(schedule, "save_if_scheduled", fill_disk))
        refuse(cache := open_cache(cluster, database), database)
        during_outage = crash(service)
        database.is_down, database.locked = False, {"bob"}
        with pytest.raises(dsm.DSMError, match="1 values"):
            cache.flush()
        after_save, database.locked = decide(lambda: crash(service), "discard"), set()
        assert recover(during_outage, {}) == {"ada": 100, "bob": 1}
        assert recover(after_save, {"ada": 250}) == {"ada": 250}  # as another program has written


def test_checkpoint_wakes_the_saver_of_its_own_process(service, tmp_path, monkeypatch):
    monkeypatch.setattr(write_back, "PAUSE_S", 100)
    open_cache(service, database := Database())["ada"] = 1
    service.checkpoint(tmp_path / "backup")
    assert database.rows == {"ada": 1}


def test_saver_with_a_backlog_answers_a_checkpoint_after_one_batch(service, monkeypatch):
    def ask_once():
        requests.append(checkpoints.is_requested(service._handle, "balances"))
        if len(requests) == 1:
            checkpoints.request_flushes(service._handle, waits=False)

    save_due = write_back.WriteBackCache._save_due
    monkeypatch.setattr(write_back.WriteBackCache, "_save_due", lambda _cache: None)
    monkeypatch.setattr(write_back, "BATCH", 1)
    cache = service.cache(
        "balances", store=(database := Database()), write="back", flush_delay=0.01
    )
    requests, database.after_save = [], ask_once
    cache.update(ada=1, bob=2, eve=3)
    eventually(lambda: len(cache._dirty_tickets(0.01)) == 3, "all values are due")
    save_due(cache)
    assert (requests, checkpoints.list_flushed(service._handle)) == (
        [False] * 3,
        {"balances": True},
    )


def test_saves_take_no_checkpoints_once_the_outage_is_over(service):
    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=1)
    save_periodically(service)
    database.is_down = False
    for amount in 2, 3, 4:
        saved_at = service.stats()["checkpoints"]["saved_at"]
        cache["ada"] = amount
        cache.flush()
    assert service.stats()["checkpoints"]["saved_at"] == saved_at
    assert not [*locate(service).glob("*.unsaved")]


@pytest.mark.usefixtures("_no_savers")
def test_second_crash_after_a_restore_retains_the_newest(service, name, tmp_path):
    refuse(open_cache(service, database := Database()), database, ada=100)
    save_periodically(service)
    service._handle.stop()
    service._handle.unlink()
    service.close()
    with dsm.open(name, data_dir=tmp_path / "data", checkpoint_interval=600) as second:
        assert (cache := open_cache(second, database := Database()))["ada"] == 100
        cache["ada"], crashes = 250, []
        database.after_save = lambda: crashes.append(crash(second))
        cache.flush()
        assert recover(*crashes, database.rows) == {"ada": 250}


@pytest.mark.usefixtures("_no_savers")
def test_backlog_of_an_outage_needs_one_checkpoint(service, monkeypatch):
    monkeypatch.setattr(write_back, "BATCH", 2)
    cache = open_cache(service, database := Database())
    refuse(cache, database, **dict.fromkeys("abcdefgh"))
    save_periodically(service)
    database.is_down, saves = False, []
    database.after_save = lambda: saves.append(max(locate(service).glob("*.json")))
    cache.flush()
    assert (len(database.rows), len(saves), len({*saves})) == (8, 4, 1)


def test_hanging_store_delays_a_checkpoint_only_briefly(service, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 0.05)
    cache = open_cache(service, database := Database())
    database.after_save = (is_released := threading.Event()).wait
    cache["ada"] = 1
    try:
        save_periodically(service)
        eventually(lambda: database.rows, "the save has started")
        cache["ada"] = 2
        save_periodically(service)
        source = crash(service)
    finally:
        is_released.set()
    assert recover(source, {"ada": 1}) == {"ada": 2}


def test_cache_on_a_region_of_the_same_cluster_loses_nothing(service):
    open_cache(service, rows := service.region("rows"))["ada"] = 1
    save_periodically(service)
    assert not rows  # the checkpoint holds both as of one instant, so it needs no flush
    with crash(service) as cluster:
        assert open_cache(cluster, cluster.region("rows"))["ada"] == 1


def test_idle_cache_causes_no_further_checkpoint(service, tmp_path):
    open_cache(service, Database())["ada"] = 1
    save_periodically(service)
    files = sorted((tmp_path / "data").rglob("*.json"))
    save_periodically(service)
    assert sorted((tmp_path / "data").rglob("*.json")) == files
