"""After corruption, reads use intact replicas, repair what they find, and report losses."""

from __future__ import annotations

import numpy as np
import pytest
from segments import KEYS, SMALL, Segment, create_filled_cluster, is_intact, needle, value_of

import dsm_native as dsm


def damage_values(cluster: dsm.Cluster, nodes: range) -> int:
    hits = 0
    for node in nodes:
        segment = Segment(cluster.name, node)
        hits += sum(segment.flip(needle(index)) for index in range(0, KEYS, 3))
    return hits


@pytest.mark.sampled(3)
@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("how", ["get", "get_many", "view", "items", "transaction"])
def test_reads_are_served_by_a_replica_that_validates(how, copies):
    with create_filled_cluster(3, copies) as cluster:
        assert damage_values(cluster, range(1)) > 10
        for index in range(KEYS):
            key, value = f"key {index}", value_of(index)
            if how == "get":
                assert cluster[key] == value
                assert cluster.default.get_versioned(key)[0] == value
            elif how == "get_many":
                assert cluster.default.get_many([key, "absent"]) == [value, None]
            elif how == "view" and len(value) < 4096:  # of larger ones a view compares no value
                assert bytes(cluster.default.view(key)) == value
            elif how == "transaction":
                with cluster.transaction() as transaction:
                    assert transaction[key] == value
        if how == "items":
            assert dict(cluster.default.items()) == {
                f"key {index}": value_of(index) for index in range(KEYS)
            }
        cluster.check(repair=True)
        assert cluster.check().clean
        assert is_intact(cluster)


@pytest.mark.parametrize("node", [0, 1])
def test_put_many_replaces_corrupt_values(node):
    with create_filled_cluster(2, 2, scrub_bytes_per_s=0) as cluster:
        assert damage_values(cluster, range(node, node + 1)) > 10
        values = {f"key {index}": b"new %d" % index for index in range(KEYS)}
        cluster.default.put_many(values)
        assert dict(cluster.default.items()) == values
        assert cluster.check().clean


def test_changes_use_a_replica_that_validates():
    with create_filled_cluster(2, 2, scrub_bytes_per_s=0) as cluster:
        region = cluster.region("numbers")
        for index in range(50):
            region.put(f"number {index}", 0x5EED00000000 + index)
        segment = Segment(cluster.name, 0)
        for index in range(50):
            assert segment.flip((0x5EED00000000 + index).to_bytes(8, "little"), bit=2)
        for index in range(50):
            assert region.add(f"number {index}", 1) == 0x5EED00000000 + index + 1
        damage_values(cluster, range(1))
        for index in range(0, KEYS, 3):
            version = cluster.default.put(f"key {index}", b"new", if_version=None)
            assert cluster.default.put(f"key {index}", b"newer", if_version=version) > version
            assert cluster.default.delete(f"key {index}")
        cluster.check(repair=True)
        assert cluster.check().clean
        assert len(cluster.default) == KEYS - len(range(0, KEYS, 3))


def test_without_a_replica_the_key_is_named_and_others_are_unaffected():
    with create_filled_cluster(2, 1, scrub_bytes_per_s=0) as cluster:
        damaged = {f"key {index}" for index in range(0, KEYS, 3)}
        damage_values(cluster, range(2))
        for index in range(KEYS):
            key = f"key {index}"
            if key in damaged:
                with pytest.raises(dsm.NoReplicasAvailableError, match=f"'{key}'"):
                    cluster[key]
                with pytest.raises(dsm.CorruptError):  # of which it is one
                    cluster.default.get(key)
            else:
                assert cluster[key] == value_of(index)
        assert cluster.default.get("never put") is None
        for key in damaged:  # a put repairs it
            cluster[key] = key
            assert cluster[key] == key
        cluster.check(repair=True)
        assert cluster.check().clean


def test_lost_table_is_rebuilt_from_its_objects():
    with create_filled_cluster(1, 1, stripes=16) as cluster:
        segment = Segment(cluster.name, 0)
        stripe_copies = 192 * 16
        start = segment.bytes.find(value_of(1)) // 4096 * 4096  # far behind the stripe copies
        layout = 4096 + 4096 + 4096 + 512 * 256  # header, pending checksums, routes, regions
        assert start > layout + stripe_copies
        segment.zero(layout, layout + stripe_copies)
        for index in range(KEYS):
            assert cluster[f"key {index}"] == value_of(index)
        assert cluster.default.get("never put") is None
        cluster.check(repair=True)
        assert cluster.check().clean
        assert len(cluster.default) == KEYS


def test_arrays_are_read_from_an_intact_replica():
    with dsm.Cluster(2, 2, segment_bytes=SMALL) as cluster:
        wanted = np.arange(4000, dtype="f8")
        cluster["array"] = wanted
        assert cluster.check().clean
        assert Segment(cluster.name, 0).flip(wanted[1000:1010].tobytes())
        assert np.array_equal(cluster["array"], wanted)


@pytest.mark.parametrize("part", ["magic", "configuration", "routes", "regions"])
def test_nodes_report_a_corrupt_control_segment(part):
    with create_filled_cluster(2, 2, stripes=16) as cluster:
        control = Segment(cluster.name)
        ranges = {"magic": (1, 3), "configuration": (16, 60)}
        if part in ranges:
            start, end = ranges[part]
        else:
            routes = 172_032  # csrc/segment-format.md: behind header and participants
            record = control.bytes.find(b"default", routes) - 20  # the offset of a region's name
            start, end = (record, record + 256) if part == "regions" else (routes, routes + 16 * 8)
        before = control.bytes[start:end]
        control.bytes[start:end] = bytes(byte ^ 0xFF for byte in before)
        with dsm.attach(cluster.name) as other:
            for index in range(KEYS):
                assert other[f"key {index}"] == value_of(index)
                assert cluster[f"key {index}"] == value_of(index)
        assert control.bytes[start:end] == before


@pytest.mark.sampled(4)
@pytest.mark.parametrize("bit", [4, 5])
@pytest.mark.parametrize(
    "key", ["text", b"bytes", ("a", 1), 2.5, 77, 2**60 + 1, 2**1030], ids=lambda key: repr(key)[:9]
)
def test_key_keeps_its_identity_when_its_display_form_is_corrupt(key, bit):
    """These bits are not hashed: a listing does not verify them, and a loss keeps them."""
    with dsm.Cluster(1, 1, stripes=1, segment_bytes=SMALL, scrub_bytes_per_s=0) as cluster:
        cluster[key] = b"the value"
        segment = Segment(cluster.name, 0)
        value = segment.bytes.find(b"the value")
        shape = segment.bytes.rfind((9 | 6 << 40).to_bytes(7, "little"), 0, value)
        segment.bytes[shape + 7] ^= 1 << bit
        assert list(cluster.default) == [key]
        cluster.check(repair=True)
        assert list(cluster.accept_loss().keys) == [("default", key)]
