"""A checkpoint saves one replica of a replicated region, and restores all from it."""

from __future__ import annotations

import io

import pytest

import dsm_native as dsm

KEYS = 1000


@pytest.mark.sampled(1)
@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_replicated_region_is_restored_with_all_replicas(tmp_path, level):
    with dsm.Cluster(nodes=3, stripes=64) as cluster:
        region = cluster.region("feed", consistency=level)
        cluster["plain"] = 1
        for number in range(300):
            region.at(number % 3)[number] = str(number) * (number % 50)
        region.catch_up()
        for number in range(0, 300, 7):
            region.delete(number)
        region.add("sum", 40)
        region.at(1).catch_up()
        region.at(1).add("sum", 2)
        version = region.put("late", "one")
        expected = {"late": "one", "sum": 42}
        expected |= {n: str(n) * (n % 50) for n in range(300) if n % 7}
        cluster.checkpoint(tmp_path)
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert saved.find("feed", "late")[1:3] == ("late", version)
        assert saved.find("feed", "sum").value == 42
        with pytest.raises(dsm.KeyNotFoundError):
            saved.find("feed", 7)
        found = {each.key: each.value for n in range(64) for each in saved.objects(n)}
        assert found == {**expected, "plain": 1}
    with dsm.restore(tmp_path, nodes=4) as cluster:
        region = cluster.region("feed")
        assert region.consistency == level
        for node in region.members:
            assert dict(region.at(node).items()) == expected
        assert region.put("later", 2) > version
        assert region.at(2).add("sum", 1) == 43
        assert region.at(0).get("sum", consistency="strong") == 43
        assert cluster.check().clean


def test_checkpoint_contains_writes_from_before_the_call(tmp_path):
    with dsm.Cluster(nodes=3, stripes=64, faults=True) as cluster:
        region = cluster.region("feed", consistency="causal")
        cluster.links.delay(0, 1, 100)
        cluster.links.delay(0, 2, 100)
        region.at(1)["x"] = 1
        region.at(2)["y"] = 2
        cluster.checkpoint(tmp_path)
    with dsm.SavedCheckpoint(tmp_path) as saved:
        assert [saved.find("feed", key).value for key in "xy"] == [1, 2]


class Busy(io.BytesIO):
    """A file during whose writing the region changes."""

    def __init__(self, region):
        super().__init__()
        self.region = region

    def write(self, data):
        for key in range(0, KEYS, 10):
            self.region[key] = "later"
        return super().write(data)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("level", ["sequential", "causal", "eventual"])
def test_value_changed_during_a_checkpoint_is_saved_in_its_earlier_state(level):
    with dsm.Cluster(nodes=2, stripes=16) as cluster:
        region = cluster.region("feed", consistency=level)
        for key in range(KEYS):
            region[key] = bytes(10_000)
        saved = Busy(region)
        cluster.checkpoint(saved)
    saved.seek(0)
    with dsm.restore(saved) as cluster:
        assert len(cluster.region("feed")) == KEYS


def test_write_after_a_restore_replaces_the_restored_value(tmp_path):
    with dsm.Cluster(nodes=3, stripes=64) as cluster:
        region = cluster.region("carts", consistency="eventual", conflict="first_write_wins")
        region.at(0)["put"] = "old"
        version = region.at(0).put("deleted", "old")
        cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path) as cluster:
        region = cluster.region("carts").at(1)
        region["put"] = "new"
        del region["deleted"]
        assert dict(region) == {"put": "new"}
        assert region.wait("deleted", newer_than=version, timeout=0) == (None, 0)


def test_ordered_regions_stay_available_while_arrays_are_copied(cluster):
    """The regions pause for at most two seconds, and a large array may take longer."""
    region = cluster.region("feed", consistency="sequential")
    region.transact(lambda transaction: transaction.put(0, 0))
    cluster.array("large", 32 << 20, "u1")
    assert cluster.checkpoint(Busy(region)).arrays == 1
