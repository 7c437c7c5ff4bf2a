"""A restore loads each stripe in bulk, drops cache entries that do not fit, and else fails."""

from __future__ import annotations

import random
import time

import pytest
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm
from dsm_native._cluster import restore

SIZES = (0, 8, 30, 100, 220, 300, 1500, 4000, 5000, 70_000)
OPEN = """
import dsm_native as dsm
try:
    with dsm.open({name!r}, replication_factor=1, data_dir={folder!r}) as cluster:
        print(len(cluster.default), len(cluster.cache("pages")), cluster.check().clean)
except dsm.StoreFullError as error:
    print("full:", "/dev/shm" in str(error))
"""


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("gathered_bytes", [0, restore.GATHERED_BYTES_MAX])
def test_mixed_sizes_and_replicas_keep_values_and_versions(tmp_path, monkeypatch, gathered_bytes):
    monkeypatch.setattr(restore, "GATHERED_BYTES_MAX", gathered_bytes)
    draw = random.Random(1)

    def open_all(cluster):
        single = cluster.region("single", replication_factor=1)
        return cluster.default, single, cluster.cache("pages"), cluster.region("logins", ttl=3600)

    def read_all(cluster):
        plain = open_all(cluster)[:2]
        versions = [{key: region.get_versioned(key)[1] for key in region} for region in plain]
        return [dict(region.items()) for region in open_all(cluster)], versions

    with dsm.Cluster(2, stripes=2) as cluster:
        for step, count in enumerate((4000, 300)):  # a full file, and a delta
            for region in open_all(cluster):
                sizes = draw.choices(SIZES, [200] * 6 + [10, 5, 5, 1], k=count)
                region.put_many(
                    {key * (step + 1): draw.randbytes(n) for key, n in enumerate(sizes)}
                )
                del region[1001 + step]
            cluster.checkpoint(tmp_path)
        saved = read_all(cluster)
    with dsm.restore(tmp_path) as cluster:
        assert read_all(cluster) == saved
        assert cluster.check().clean
        assert cluster.default.put(0, "newer") > saved[1][0][0]
        for region in open_all(cluster):
            region.clear()
        assert cluster.check().clean


def test_restored_data_takes_no_more_memory_than_the_original(tmp_path):
    draw = random.Random(1)
    with dsm.Cluster(1, stripes=4) as cluster:
        for key in range(25_000):
            cluster.default[key] = bytes(draw.choice(SIZES[:6]))
        cluster.checkpoint(tmp_path)
        before = cluster.stats()["nodes"][0]["used_bytes"]
    with dsm.restore(tmp_path) as cluster:
        assert cluster.stats()["nodes"][0]["used_bytes"] < 1.02 * before


def test_expired_entries_take_no_memory_in_a_restore(tmp_path):
    with dsm.Cluster(1, stripes=4) as cluster:
        logins = cluster.region("logins", ttl=3600)
        logins.put_many(dict.fromkeys(range(10_000), bytes(1000)))
        logins.put("lasting", 1, ttl=10**6)
        cluster.checkpoint(tmp_path)
    tomorrow = time.time() + 86_400
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore, "time", type("Clock", (), {**vars(time), "time": lambda: tomorrow}))
        cluster = dsm.restore(tmp_path, segment_bytes=8 * MIB)
    with cluster:
        assert dict(cluster.region("logins")) == {"lasting": 1}


@pytest.mark.parametrize("value_bytes", [200, 6000])
@pytest.mark.parametrize("settings", ["cache", "ttl"])
def test_data_that_does_not_fit_raises_and_leaves_the_directory(
    name, tmp_path, settings, value_bytes
):
    values = dict.fromkeys(range(16 * MIB // (value_bytes + 50)), bytes(value_bytes))
    with dsm.open(name, replication_factor=1, stripes=64, data_dir=tmp_path) as cluster:
        other = cluster.cache("pages") if settings == "cache" else cluster.region("t", ttl=3600)
        other.put_many(values)
        cluster.default.put_many(values)
    files = read_files(tmp_path)
    output = run_in_small_shm(OPEN.format(name=name, folder=str(tmp_path)), 16 * MIB)
    assert output == "full: True\n"
    assert read_files(tmp_path) == files


@pytest.mark.parametrize("value_bytes", [200, 6000])
def test_cache_entries_make_way_for_the_regions(name, tmp_path, value_bytes):
    count = 8 * MIB // (value_bytes + 50)
    with dsm.open(name, replication_factor=1, stripes=64, data_dir=tmp_path) as cluster:
        cluster.cache("pages").put_many(dict.fromkeys(range(3 * count), bytes(value_bytes)))
        cluster.default.put_many(dict.fromkeys(range(count), bytes(value_bytes)))
    output = run_in_small_shm(OPEN.format(name=name, folder=str(tmp_path)), 24 * MIB)
    keys, entries, is_clean = output.split()
    assert (int(keys), is_clean) == (count, "True")
    assert count // 4 < int(entries) < 3 * count
