"""Caches in checkpoints and on the command line."""

from __future__ import annotations

import math
import shutil
import time
from pathlib import Path

from old_caches import SIZES, VALUES

import dsm_native as dsm
from dsm_native import cli


def test_restored_cache_has_the_entries_that_no_backing_store_has(tmp_path):
    rows = {"saved": "old"}
    settings = {"store": rows, "write": "back", "flush_delay": 600, "maxsize": 3}
    with dsm.Cluster(1, stripes=64) as cluster:
        cluster.region("logins", ttl=900)["ada"] = 1
        back, pages = cluster.cache("back", **settings), cluster.cache("pages")
        back["unsaved"] = back["saved"]
        pages.update(changed=1, kept=(2,))
        with pages.changing("changed"):
            pages.get_or_load("loading", lambda _: bool(cluster.checkpoint(tmp_path)))
    rows.clear()
    rows["saved"] = "new"
    with dsm.restore(tmp_path) as cluster:
        assert cluster.regions == ["default", "logins"]
        assert dict(cluster.region("logins")) == {"ada": 1}
        assert cluster.region("logins").ttl == 900
        back, pages = cluster.cache("back", **settings), cluster.cache("pages", load_timeout=0.01)
        assert back["saved"] == "new"
        assert back.flush() == {}
        assert rows == {"saved": "new", "unsaved": "old"}
        pages.get_or_load("loading", len)
        assert dict(pages) == {"kept": (2,), "loading": 7}
        assert list(map(back.get, range(9))) == [None] * 9
        assert back.cache_info().currsize == 3


class Unreadable:
    def __reduce__(self):
        return dsm.attach, ("gone",)


def test_restored_values_expire_by_the_wall_clock(tmp_path, monkeypatch):
    with dsm.Cluster(1, stripes=64) as cluster:
        cache = cluster.cache("pages")
        cache.put("short", [1], ttl=600)
        cache.put("long", [2], ttl=6000)
        cache.put("odd", Unreadable(), ttl=6000)
        cluster.checkpoint(tmp_path)
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + 1000)  # as after a restart of the machine
    with dsm.restore(tmp_path) as cluster:
        cache = cluster.cache("pages")
        assert sorted(cache) == ["long", "odd"]
        assert (cache["long"], cache.get("short")) == ([2], None)
        cache.put("new", 3, ttl=5500)
        cluster.checkpoint(tmp_path / "again")
    monkeypatch.setattr(time, "time", lambda: now() + 6200)
    with dsm.restore(tmp_path / "again") as cluster:
        assert dict(cluster.cache("pages")) == {"new": 3}


def test_command_line_shows_the_entries(shared, capsys):
    cache = shared.cache("shown", store={}, write="back", flush_delay=600)
    cache[7] = ("Ada",)
    cache.put(9, "expired and not saved", ttl=1e-9)
    assert cache.get(8) is None
    assert cli.main(["keys", shared.name, "--cache", "shown"]) == 0
    assert cli.main(["get", shared.name, "7", "-c", "shown"]) == 0
    assert capsys.readouterr().out == "7\n('Ada',)\n"
    assert cli.main(["get", shared.name, "8", "-c", "shown"]) == 1
    assert cli.main(["keys", shared.name, "-c", "another"]) == 2


def test_the_caches_of_checkpoint_format_1_are_migrated(tmp_path):
    def check(cluster):
        for name in ("bare", "timed"):
            cache = cluster.cache(name)
            expected = {**VALUES, "counter": 5}
            if name == "timed":  # "text" was being changed at the checkpoint's instant
                expected |= {size: "x" * size for size in SIZES}
                del expected["text"]
            assert {key: cache[key] for key in cache if key != "arrays"} == expected
            assert cache["arrays"]["a"].sum() == cache.view("arrays")["a"].sum() == 499_500
            assert all((cache._entry(key).expires < math.inf) == (name == "timed") for key in cache)
        assert cluster.cache("bounded").cache_info()[2:] == (3, 3)

    shutil.copytree(Path(__file__).with_name("format_1"), tmp_path / "old")
    with dsm.restore(tmp_path / "old") as cluster:
        check(cluster)
        cluster.checkpoint(tmp_path / "new")
    assert '"format": 4' in (tmp_path / "new" / "00000001.json").read_text()
    for folder in ("old", "new"):
        with dsm.restore(tmp_path / folder) as cluster:
            check(cluster)
            assert cluster.cache("timed").increment("counter") == 6
            assert cluster.cache("timed").touch("tuple", 600)
            assert cluster.cache("timed")["tuple"] == VALUES["tuple"]
            cluster.cache("bounded").update(dict.fromkeys(range(3, 9)))
            assert len(cluster.cache("bounded")) == 3
            rows = {1: "changed", 2: "gone"}
            assert cluster.cache("back", store=rows, write="back").flush() == {}
            assert rows == {1: "changed", 3: "saved"}
