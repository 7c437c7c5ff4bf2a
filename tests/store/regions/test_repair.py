"""Random corruption: the result of `check(repair=True)`, and the reads that are allowed before."""

from __future__ import annotations

import os
import random

import pytest
from processes import eventually
from segments import KEYS, Segment, create_filled_cluster, is_intact, value_of

import dsm_native as dsm


def used_pages(segment: Segment) -> list[int]:
    pages, at = [], 0
    with open(segment.path, "rb") as file:
        while True:
            try:
                at = os.lseek(file.fileno(), at, os.SEEK_DATA)
            except OSError:
                return pages
            end = os.lseek(file.fileno(), at, os.SEEK_HOLE)
            pages += range(at, end, 4096)
            at = end


def damage(cluster: dsm.Cluster, how: str, draw: random.Random) -> None:
    segment = Segment(cluster.name, 1)
    pages = used_pages(segment)
    if how == "zeroed":
        segment.zero()
    elif how == "header":
        segment.zero(0, 4096)
    elif how == "pages":
        for page in draw.sample(pages, 8):
            segment.zero(page, page + 4096)
    else:
        for _ in range(300):
            segment.bytes[draw.choice(pages) + draw.randrange(4096)] ^= 1 << draw.randrange(8)


def count_lost(cluster: dsm.Cluster) -> int:
    """Of all keys; each of the others must have its value, and none may be absent."""
    lost = 0
    for index in range(KEYS):
        try:
            assert cluster[f"key {index}"] == value_of(index)
        except dsm.NoReplicasAvailableError:
            lost += 1
    return lost


def test_miss_in_an_unrepairable_stripe_is_not_trusted():
    """The only replica's memory is unaccounted for, so a missing key is lost and never absent."""
    with create_filled_cluster(3, 1, recovery="none", scrub_bytes_per_s=0) as cluster:
        segment = Segment(cluster.name, 1)
        pages = used_pages(segment)
        gaps = [at for at in range(1, len(pages)) if pages[at] - pages[at - 1] > 4096]
        of_map, data = pages[gaps[-1] - 2], pages[gaps[-1] :: 2]
        for page in [of_map, *data]:
            segment.zero(page, page + 4096)
        cluster.check(repair=True)
        assert count_lost(cluster)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("how", ["zeroed", "header", "pages", "flips"])
def test_repair_leaves_nothing_to_be_repaired(how, copies):
    """A segment that is beyond repair is replaced before the call returns."""
    with create_filled_cluster(3, copies, scrub_bytes_per_s=0) as cluster:

        def repaired_by_the_check():
            damage(cluster, how, random.Random(copies))
            report = cluster.check(repair=True)
            return report.problems and report.repaired

        eventually(repaired_by_the_check, "the check is there before the coordinator")
        assert cluster.check().messages == []
        assert count_lost(cluster) == 0 or copies == 1
        cluster.accept_loss()
        cluster.default.put_many({f"key {index}": value_of(index) for index in range(KEYS)})
        assert cluster.check().clean


def test_with_recovery_none_repair_reports_unrepairable_corruption():
    with create_filled_cluster(3, 2, recovery="none", scrub_bytes_per_s=0) as cluster:
        damage(cluster, "zeroed", random.Random(1))
        cluster.check(repair=True)
        assert any("tile" in text for text in cluster.check().messages)
        assert is_intact(cluster)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("bit", [18, 27])
@pytest.mark.parametrize("use", ["get", "put", "add", "transaction", "checkpoint", "check"])
def test_corrupt_length_is_not_followed(use, bit, tmp_path):
    """One flipped bit turns a few bytes into gigabytes.

    Hashing them would hold the lock for seconds and fill the segment's memory.
    """
    with dsm.Cluster(
        2, 2, stripes=32, segment_bytes=512 << 20, scrub_bytes_per_s=0, faults=True
    ) as cluster:
        cluster["seven"] = 7
        cluster["text"] = "seven"
        for key in ("seven", "text"):
            node, value, _size = cluster.faults._place(cluster.default, key)
            segment = Segment(cluster.name, node)
            segment.bytes[value - len(key) - 16 + bit // 8] ^= 1 << bit % 8  # csrc/stripe/object.h
        before = os.stat(segment.path).st_blocks
        if use == "get":
            assert (cluster["seven"], cluster["text"]) == (7, "seven")
        elif use == "put":
            cluster["seven"] = 8
        elif use == "add":
            assert cluster.default.add("seven", 1) == 8
        elif use == "transaction":
            with cluster.transaction() as change:
                change["seven"] = 8
        elif use == "checkpoint":
            assert cluster.checkpoint(tmp_path).objects == 2
        else:
            assert cluster.check(repair=True).problems
        cluster.check(repair=True)
        assert (cluster["seven"], cluster["text"]) in [(7, "seven"), (8, "seven")]
        assert os.stat(segment.path).st_blocks - before < (8 << 20) // 512
