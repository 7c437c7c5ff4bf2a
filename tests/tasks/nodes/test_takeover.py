"""A node's new process verifies the segment that it takes over before it serves.

These tests neither read nor scrub before that, so every repair is due to the takeover.
"""

from __future__ import annotations

import os
import signal
import time

import pytest
from processes import eventually
from segments import KEYS, Segment, create_filled_cluster, is_intact, needle, value_of

import dsm_native as dsm
from dsm_native._native.cluster.members import areas

# Only the segment that is taken over is scrubbed.
OPTIONS = {"stripes": 64, "scrub_bytes_per_s": 0, "faults": True}


def kill(cluster: dsm.Cluster, node: int) -> dsm.NodeEvent:
    """Kills the node's process, and returns the event that its successor serves."""
    seen = cluster.events()[-1].sequence
    os.kill(cluster.nodes[node].pid, signal.SIGKILL)

    def replaced():
        after = [event for event in cluster.events() if event.sequence > seen]
        return [event for event in after if (event.kind, event.node) == ("replaced", node)]

    eventually(replaced, "it is replaced")
    return replaced()[0]


def stats(cluster: dsm.Cluster, node: int) -> dict:
    return cluster.stats()["nodes"][node]


@pytest.mark.parametrize("area", ["stripe_copies", "routes", "header"])
def test_structure_is_repaired_before_the_successor_serves(area):
    with create_filled_cluster(3, 2, **OPTIONS) as cluster:
        segment, start = Segment(cluster.name, 1), areas(cluster._handle)[area]
        places = {
            "stripe_copies": [
                start + 192 * stripe for stripe in range(0, 64, 5)
            ],  # where the table is
            "routes": [start + 8 * stripe for stripe in range(0, 64, 5)],
            "header": [start, 40, 100],  # the magic, and two bytes of the configuration
        }[area]
        before = bytes(segment.bytes[:4096])
        for place in places:
            segment.bytes[place] ^= 4
        event = kill(cluster, 1)
        assert event.amount == stats(cluster, 1)["takeover_repairs"]
        if area == "header":  # needed for attaching, so that it was repaired even before
            assert segment.bytes[:256] == before[:256]
        else:
            assert event.amount == len(places)
        assert stats(cluster, 1)["takeovers"] == 1
        assert cluster.check().clean
        assert is_intact(cluster)


def test_the_words_of_the_arena_are_repaired():
    with create_filled_cluster(3, 2, **OPTIONS) as cluster:
        arena = Segment(cluster.name, 1)
        sealed = [at for at in range(320, 1024, 8) if any(arena.bytes[at : at + 8])]
        assert len(sealed) > 10
        for place in sealed[::3]:
            arena.bytes[place] ^= 4
        assert kill(cluster, 1).amount >= 1
        assert cluster.check().clean
        cluster.default.put_many({("more", index): bytes(3000) for index in range(300)})
        assert cluster.check().clean


def test_intact_segment_needs_no_repair():
    with create_filled_cluster(3, 2, **OPTIONS) as cluster:
        assert kill(cluster, 2).amount == 0
        eventually(lambda: stats(cluster, 2)["takeover_stripes_left"] == 0, "all is verified")
        assert cluster.stats()["recovery"]["stripes_repaired"] == 0
        assert cluster.check().clean


def test_checksums_follow_at_once_and_reads_are_right_meanwhile():
    with create_filled_cluster(3, 2, **OPTIONS) as cluster:
        segment = Segment(cluster.name, 0)
        hits = sum(segment.flip(needle(index)) for index in range(0, KEYS, 3))
        assert hits > 20
        kill(cluster, 0)
        assert all(cluster[f"key {index}"] == value_of(index) for index in range(0, KEYS, 30))
        eventually(lambda: stats(cluster, 0)["takeover_stripes_left"] == 0, "all is verified")
        assert cluster.stats()["recovery"]["objects_copied"] >= hits
        assert cluster.check().clean
        scrubbed = stats(cluster, 0)["scrubbed_bytes"]
        time.sleep(0.3)
        assert stats(cluster, 0)["scrubbed_bytes"] == scrubbed  # once, where nothing is scrubbed


def test_a_big_segment_is_taken_over_in_milliseconds():
    with create_filled_cluster(
        3, 2, **OPTIONS | {"segment_bytes": 1 << 30, "stripes": 1024}
    ) as cluster:
        cluster.default.put_many({index: bytes(40) for index in range(100_000)})
        cluster.default.put_many({("large", index): bytes(1 << 20) for index in range(60)})

        def takes_ms():
            kill(cluster, 1)
            return stats(cluster, 1)["takeover_ms"]

        assert any(takes_ms() < 250 for _ in range(5))  # the best counts: the machine may be busy
        assert stats(cluster, 1)["takeover_repairs"] == 0
