"""Reading single objects from a checkpoint."""

from __future__ import annotations

import numpy as np
import pytest

import dsm_native as dsm


@pytest.fixture
def chain(tmp_path):
    """A full file and two deltas, with their contents as {(region, key): (value, version)}."""
    with dsm.Cluster(nodes=2, stripes=8) as cluster:
        other = cluster.region("other")
        for i in range(60):
            cluster[i] = {"number": i}
            other[("key", i)] = bytes(i)
        cluster["large"] = b"old" * 100_000
        cluster.checkpoint(tmp_path)
        for i in range(0, 60, 4):
            del cluster[i]
            other[("key", i)] = "changed"
        cluster["large"] = np.arange(9_000)
        cluster.checkpoint(tmp_path)
        cluster["latest"] = None
        del other[("key", 7)]
        assert cluster.checkpoint(tmp_path).incremental
        held = {
            (name, key): cluster.region(name).get_versioned(key)
            for name in cluster.regions
            for key in cluster.region(name)
        }
        yield cluster, tmp_path, held


def test_every_object_is_found_with_its_version(chain):
    _, path, held = chain
    with dsm.SavedCheckpoint(path) as saved:
        assert saved.regions == ["default", "other"]
        for (region, key), (value, version) in held.items():
            found = saved.find(region, key)
            assert (found.region, found.key, found.version) == (region, key, version)
            assert np.array_equal(found.value, value)
            assert type(found.value) is type(value)
        for region, key in (("default", 0), ("other", ("key", 7)), ("default", "x"), ("none", 1)):
            with pytest.raises(dsm.KeyNotFoundError):
                saved.find(region, key)


def test_delta_alone_is_not_a_complete_checkpoint(chain):
    delta = max(chain[1].glob("*.delta"))
    with pytest.raises(dsm.CorruptError, match="open its directory"):
        dsm.SavedCheckpoint(delta)


def test_stripes_hold_each_object_once(chain):
    _, path, held = chain
    with dsm.SavedCheckpoint(path) as saved:
        found = [entry for stripe in range(saved.stripes) for entry in saved.objects(stripe)]
    places = [(entry.region, entry.key) for entry in found]
    assert len(places) == len(set(places))
    assert set(places) == set(held)
    assert {(e.region, e.key): e.version for e in found} == {k: v for k, (_, v) in held.items()}


def test_corruption_is_reported_when_it_is_read(chain):
    _, path, held = chain
    files = sorted(path.glob("*.full"))
    data = bytearray(files[0].read_bytes())
    data[len(data) // 2] ^= 1
    files[0].write_bytes(data)
    with dsm.SavedCheckpoint(path) as saved, pytest.raises(dsm.CorruptError, match=r"full.*off"):
        [saved.find(region, key) for region, key in held]
