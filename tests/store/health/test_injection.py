"""Fault injection and the detection settings: their effects and their invalid arguments."""

from __future__ import annotations

import contextlib

import numpy as np
import pytest
from members import node_of
from processes import eventually, segments_of

import dsm_native as dsm
from dsm_native._base.lifetime import stale_segments
from dsm_native._store.health import detection


@pytest.fixture
def faulty(name, request):
    """Two nodes that each have a replica of everything. The scrubber is off."""
    with dsm.Cluster(
        nodes=2,
        replication_factor=2,
        name=name,
        stripes=16,
        segment_bytes=64 << 20,
        scrub_bytes_per_s=0,  # otherwise it might repair the injected fault
        faults=True,
        recovery=getattr(request, "param", "takeover"),
    ) as cluster:
        cluster.default.update({number: bytes([number]) * 2000 for number in range(200)})
        yield cluster


def test_faults_are_off_unless_asked_for(cluster):
    for call in (
        lambda: cluster.faults.kill(0),
        lambda: cluster.faults.pause(0),
        lambda: cluster.faults.resume(0),
        lambda: cluster.faults.corrupt(0),
        lambda: cluster.faults.unlink(0),
    ):
        with pytest.raises(dsm.UsageError, match="without faults=True"):
            call()
    assert cluster.failures() == []


def test_faults_refuse_invalid_targets(faulty):
    for node in (-1, 2, 1.0, "1", None, True):
        with pytest.raises((dsm.UsageError, dsm.NodeLostError)):
            faulty.faults.kill(node)
        with pytest.raises(dsm.UsageError):
            faulty.faults.corrupt(node)
        with pytest.raises(dsm.UsageError):
            faulty.faults.unlink(node)
    for wrong in (
        {"area": "nowhere"},
        {"flips": 0},
        {"flips": 1.5},
        {"seed": -1},
        {"zero": True, "size": 0},
        {"zero": True, "offset": -1},
        {"zero": 1},
        {"offset": 100},
        {"zero": True, "size": 1 << 60},
        {"zero": True, "offset": (64 << 20) - 10, "size": 11},
    ):
        with pytest.raises(dsm.UsageError):
            faulty.faults.corrupt(0, **wrong)
    assert faulty.check().clean


def test_a_client_may_inject(faulty):
    with dsm.attach(faulty.name) as other:
        pid = node_of(faulty, 1).pid
        assert other.faults.kill(1) == pid
        assert other.failures()[0].detected_by == "injected"


def test_bits_are_flipped_at_the_reported_positions(faulty):
    path = f"{stale_segments.FOLDER}/{stale_segments.segment_of(faulty.name, 0)}"

    def read_segment():
        with open(path, "rb") as file:  # without the header, whose hints change with time
            return bytes(4096) + file.read()[4096:]

    before = read_segment()
    damage = faulty.faults.corrupt(0, flips=5, seed=3)
    after = read_segment()
    changed = np.flatnonzero(np.frombuffer(before, "u1") != np.frombuffer(after, "u1")).tolist()
    assert changed == sorted(set(damage.offsets))
    assert (damage.node, damage.area, damage.seed, damage.zeroed) == (0, "data", 3, False)
    assert all((before[at] ^ after[at]).bit_count() == 1 for at in changed)
    again = faulty.faults.corrupt(0, flips=5, seed=3)
    assert again.offsets == damage.offsets
    assert read_segment() == before  # the same bits, flipped back
    assert faulty.check().clean


@pytest.mark.parametrize("area", ["stripe_copies", "pages", "data"])
def test_injected_corruption_is_detected_and_repaired(faulty, area):
    """A read returns the right value or raises CorruptError. A replica then repairs it."""
    for seed in range(6):
        faulty.faults.corrupt(0, area=area, flips=3, seed=seed)
        for number in range(200):
            with contextlib.suppress(dsm.CorruptError):
                assert faulty[number] == bytes([number]) * 2000
        faulty.check(repair=True)
    assert faulty.default.get_many(range(200)) == [bytes([n]) * 2000 for n in range(200)]


def test_a_zeroed_range(faulty):
    damage = faulty.faults.corrupt(1, zero=True, size=1 << 16, seed=2)
    start, end = damage.offsets
    assert (damage.zeroed, end - start) == (True, 1 << 16)
    with open(f"{stale_segments.FOLDER}/{stale_segments.segment_of(faulty.name, 1)}", "rb") as file:
        file.seek(start)
        assert file.read(end - start) == bytes(end - start)


@pytest.mark.parametrize("faulty", ["none"], indirect=True)  # or the segment is soon replaced
def test_unlinked_segment_serves_processes_that_map_it(faulty):
    name = faulty.faults.unlink(1)
    assert name not in segments_of(faulty.name)
    assert faulty[7] == bytes([7]) * 2000
    with pytest.raises(dsm.NodeLostError, match="has been unlinked"):
        faulty.faults.unlink(1)


def test_presets():
    assert set(detection.PRESETS) == {"default", "fast", "relaxed"}
    for preset in detection.PRESETS.values():
        packed = detection.packed(preset, "takeover", False)
        assert detection.unpacked(packed) == (preset, "takeover", False)


def test_every_process_has_the_same_settings(name):
    chosen = dsm.Detection(heartbeat_ms=30, suspect_ms=90, timeout_ms=330)
    with dsm.Cluster(nodes=1, name=name, stripes=1, detection=chosen, recovery="none") as cluster:
        assert (cluster.detection, cluster.recovery) == (chosen, "none")
        with dsm.attach(name) as other:
            assert (other.detection, other.recovery) == (chosen, "none")
        seen = cluster.map(lambda _: (dsm.current().detection, dsm.current().recovery), [0])
        assert seen == [(chosen, "none")]


@pytest.mark.parametrize(
    "wrong",
    [
        {"heartbeat_ms": 0},
        {"heartbeat_ms": 60_001},
        {"heartbeat_ms": 10.0},
        {"heartbeat_ms": True},
        {"suspect_ms": 199},
        {"timeout_ms": 1_099},
        {"timeout_ms": 3_600_001},
    ],
)
def test_settings_out_of_range_are_named(wrong):
    (name,) = wrong
    with pytest.raises(dsm.UsageError, match=f"{name} must be"):
        dsm.Detection(**wrong)


def test_cluster_refuses_invalid_detection_settings(name):
    for wrong, match in (
        ({"detection": "slow"}, "'default', 'fast', 'relaxed'"),
        ({"detection": None}, "Detection"),
        ({"detection": {"heartbeat_ms": 5}}, "Detection"),
        ({"recovery": "all"}, "'takeover', 'rebuild', 'none'"),
        ({"recovery": None}, "recovery"),
        ({"faults": 1}, "faults must be True or False"),
    ):
        with pytest.raises(dsm.UsageError, match=match):
            dsm.Cluster(nodes=1, name=name, **wrong)
    assert segments_of(name) == []


@pytest.mark.parametrize("size", [10, 2000, 200_000])
def test_faults_aim_at_a_key(faulty, size):
    region, text = faulty.default, b"x" * size
    region.put("aimed", text)
    region.put("other", text)
    node = faulty.faults.holder(region, "aimed")
    path = f"{stale_segments.FOLDER}/{stale_segments.segment_of(faulty.name, node)}"
    eventually(lambda: faulty.check().clean, "large values have their checksums")
    damage = faulty.faults.corrupt_object(region, "aimed", flips=3)
    with open(path, "rb") as file:
        for at in damage.offsets:
            file.seek(at)
            assert file.read(1) != b"x"
            file.seek(at - 1)
            assert size == 10 or b"x" in file.read(3)
    assert damage.node == node
    assert (region["aimed"], region["other"]) == (text, text)  # from the other copy
    with pytest.raises(KeyError):
        faulty.faults.corrupt_object(region, "nobody")
