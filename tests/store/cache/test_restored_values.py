"""A restore loses no value of a write-back cache, and writes none over a newer one in its store.

A copy of the checkpoint directory stands for what a power failure would leave.
"""

from __future__ import annotations

import io
import shutil
import threading

import pytest
from processes import await_removal, eventually

import dsm_native as dsm
from dsm_native._store.cache import write_back
from dsm_native._store.checkpoints import schedule
from dsm_native._store.checkpoints import write_back as checkpoints


class Database:
    """A backing store that can be down. It calls `after_save` before the cache notices a save."""

    def __init__(self, rows=()):
        self.rows, self.is_down, self.after_save = dict(rows), False, lambda: None

    def __getitem__(self, key):
        return self.rows[key]

    def __setitem__(self, key, value):
        self.update({key: value})

    def __delitem__(self, key):
        del self.rows[key]

    def update(self, values):
        if self.is_down:
            raise OSError("the database is down")
        self.rows.update(values)
        self.after_save()

    def __reduce__(self):
        raise TypeError("no standby can save to it")


@pytest.fixture(autouse=True)
def _quick_savers(monkeypatch):
    monkeypatch.setattr(write_back, "PAUSE_S", 0.01)


@pytest.fixture
def service(name, tmp_path):
    settings = {"data_dir": tmp_path / "data", "checkpoint_interval": 600}
    with dsm.open(name, nodes=1, stripes=2, **settings) as cluster:
        yield cluster


def open_cache(cluster, store):
    return cluster.cache("balances", store=store, write="back", flush_delay=600)


def save_periodically(cluster):
    schedule.save_if_scheduled(cluster._handle, final=False)


def crash(cluster, folder):
    source = cluster.stats()["checkpoints"]["directory"]
    return shutil.copytree(source, folder / f"crash {len(list(folder.iterdir()))}")


def recover(source, rows):
    """Return the rows of a database after a restored cluster has used it."""
    with dsm.restore(source) as cluster:
        open_cache(cluster, database := Database(rows)).flush()
    return database.rows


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
        source = crash(service, tmp_path)
    else:
        service.checkpoint(source := tmp_path / "base" if kind == "directory" else io.BytesIO())
    # A write between the flush and the snapshot point is saved too. A later one is not.
    assert (database.rows, cache._dirty_count()) == ({"ada": 100, "bob": 2}, 1)

    database.after_save = lambda: None
    cache.update(ada=250, eve=3)
    del cache["bob"]
    cache.flush()
    source = io.BytesIO(source.getvalue()) if kind == "stream" else source
    assert recover(source, database.rows) == {"ada": 250, "eve": 3}


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("how", ["flush", "expiry"])
def test_crash_at_any_time_after_an_outage_retains_the_newest(service, tmp_path, how, is_final):
    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=100, bob=1)
    schedule.save_if_scheduled(service._handle, final=is_final)
    crashes = [(crash(service, tmp_path), {}, 100)]

    database.after_save = lambda: crashes.append((crash(service, tmp_path), {**database.rows}, 250))
    with cache._maintenance.guard:  # the background saves nothing meanwhile
        database.is_down = False
        cache.put("ada", 250, ttl=1e-9 if how == "expiry" else None)
        assert cache.flush() == {} if how == "flush" else cache["ada"] == 250
        database.after_save = lambda: None
    assert len(crashes) == 2
    for source, rows, amount in crashes:
        assert recover(source, rows) == {"ada": amount, "bob": 1}


@pytest.mark.parametrize("how", ["flush", "background"])
def test_backup_of_an_outage_restores_its_values_until_they_are_saved(tmp_path, how):
    with dsm.Cluster(1, stripes=2) as cluster:
        database, delay = Database(), 600 if how == "flush" else 0.01
        cache = cluster.cache("balances", store=database, write="back", flush_delay=delay)
        refuse(cache, database, ada=100, bob=1)
        cluster.checkpoint(backup := tmp_path / "backup")
        assert recover(backup, {}) == {"ada": 100, "bob": 1}
        cache.update(ada=250, bob=2)
        database.is_down = False
        if how == "flush":
            cache.flush()
        eventually(lambda: list(backup.glob("*.saved")), "the backup has a receipt")
        assert recover(backup, database.rows) == {"ada": 250, "bob": 2}

        for _ in range(2):
            cluster.checkpoint(backup, full=True)
        assert not list(backup.glob("*.saved"))


def test_restart_after_failed_checkpoints_retains_the_newest(service, tmp_path, monkeypatch):
    def fail(*_arguments, **_options):
        raise OSError("the disk is full")

    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=100)
    save_periodically(service)
    with monkeypatch.context() as patch:
        patch.setattr(schedule, "save_if_scheduled", fail)
        database.is_down, cache["ada"] = False, 250
        cache.flush()
        assert recover(crash(service, tmp_path), database.rows) == {"ada": 250}


def test_checkpoint_wakes_the_saver_of_its_own_process(service, tmp_path, monkeypatch):
    monkeypatch.setattr(write_back, "PAUSE_S", 100)
    open_cache(service, database := Database())["ada"] = 1
    service.checkpoint(tmp_path / "backup")
    assert database.rows == {"ada": 1}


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
    assert not checkpoints.is_exposed(service._handle, cache.name)


def test_second_crash_after_a_restore_retains_the_newest(service, name, tmp_path):
    cache = open_cache(service, database := Database())
    refuse(cache, database, ada=100)
    save_periodically(service)
    shutil.copytree(tmp_path / "data", tmp_path / "remains")
    database.is_down = False
    service.close()
    await_removal(name)
    with dsm.open(name, data_dir=tmp_path / "remains", checkpoint_interval=600) as second:
        (cache := open_cache(second, database))["ada"] = 250
        cache.flush()
        assert recover(crash(second, tmp_path), database.rows) == {"ada": 250}


def test_backlog_of_an_outage_needs_one_checkpoint(service, monkeypatch):
    monkeypatch.setattr(write_back, "BATCH", 2)
    cache = open_cache(service, database := Database())
    refuse(cache, database, **dict.fromkeys("abcdefgh"))
    save_periodically(service)
    database.is_down, saves = False, []
    with monkeypatch.context() as patch:
        patch.setattr(schedule, "save_if_scheduled", lambda *_, **__: saves.append(1))
        cache.flush()
    assert (len(database.rows), saves) == (8, [1])


def test_hanging_store_delays_a_checkpoint_only_briefly(service, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 0.05)
    cache = open_cache(service, database := Database())
    database.after_save = (is_released := threading.Event()).wait
    cache["ada"] = 1
    try:
        save_periodically(service)
        eventually(lambda: database.rows, "the save has started")
        cache["ada"] = 2
        save_periodically(service)
        source = crash(service, tmp_path)
    finally:
        is_released.set()
    assert recover(source, {"ada": 1}) == {"ada": 2}


def test_cache_on_a_region_of_the_same_cluster_loses_nothing(service, tmp_path):
    open_cache(service, rows := service.region("rows"))["ada"] = 1
    save_periodically(service)
    assert not rows  # the checkpoint holds both as of one instant, so it needs no flush
    with dsm.restore(crash(service, tmp_path)) as cluster:
        assert open_cache(cluster, cluster.region("rows"))["ada"] == 1


def test_idle_cache_causes_no_further_checkpoint(service, tmp_path):
    open_cache(service, Database())["ada"] = 1
    save_periodically(service)
    files = sorted((tmp_path / "data").rglob("*.json"))
    save_periodically(service)
    assert sorted((tmp_path / "data").rglob("*.json")) == files
