"""An owner, a client and a new process survive corruption of each control segment area.

`make crash` covers all areas (csrc/segment-format.md) with `control_damage.py`. These tests cover
the areas that have caused failures, and a varying sample of the others.
"""

from __future__ import annotations

import os
import random
import re
from pathlib import Path

import pytest
from control_damage import areas, trial, wrong
from segments import Segment

import dsm_native as dsm
from dsm_native._base.lifetime import stale_segments
from dsm_native._native.lifetime.header import FIELDS

AREAS = areas()
REPAIRED = ("routes", "regions", "node_table", "leftovers", "region_counts")
UNSCRUBBED = {"segment_bytes": 16 << 20, "scrub_bytes_per_s": 0}  # so only `check` repairs
LOCK_WORDS = {"held by nobody alive": (0, 0x3FFFFFF1), "of no kind": (16, 0xFFFFFFFF)}


@pytest.mark.parametrize("how", ["zeroed", "ones", "flips"])
@pytest.mark.parametrize("owned", [False, True])
@pytest.mark.sampled(2)
def test_corrupt_header_is_restored_by_an_attached_process(name, how, owned):
    told = trial(name, AREAS["header"], how, owned, f"header {how} {owned}")
    assert wrong(told, how) == []
    if how != "ones":  # of which the registry's lock would be refused
        assert {said for steps in told.values() for said in steps.values()} == {"ok"}


def test_sweep_that_meets_a_corrupt_header_removes_no_array(name, monkeypatch):
    """Every new cluster sweeps /dev/shm, so the sweep may be that of an unrelated program."""
    with dsm.open(name, linger=3600, stripes=64) as cluster:
        with cluster.array("grid", shape=(4,), dtype="i8").writing(slice(0, 4)) as block:
            block[...] = 7
        del block
    clear = stale_segments.clear

    def clear_and_corrupt(other, expired):
        cleared = clear(other, expired=expired)  # it restores a header that is corrupt already
        if other == name:
            Segment(name).bytes[FIELDS["config.cluster_id"][0]] ^= 1
        return cleared

    with monkeypatch.context() as patch:
        patch.setattr(stale_segments, "clear", clear_and_corrupt)
        removed = stale_segments.clean_expired()
    with dsm.open(name, linger=0) as cluster:
        assert not [segment for segment in removed if stale_segments.belongs(segment, [name])]
        assert list(cluster.array("grid").snapshot(slice(0, 4))) == [7] * 4


@pytest.mark.parametrize("area", [*REPAIRED, "events"])
@pytest.mark.sampled(2)
def test_corrupt_area_causes_no_wrong_value(name, area):
    """`make crash` tries every area in every way."""
    draw = random.Random(area)
    how = draw.choice(["zeroed", "ones", "flips"])
    label = f"{area} {how}"
    told = trial(name, AREAS[area], how, draw.random() < 0.5, label)
    assert wrong(told, how) == [], label
    if area in REPAIRED:
        assert {said for steps in told.values() for said in steps.values()} == {"ok"}, label


def test_lock_with_an_invalid_owner_can_be_acquired(name):
    """Stripe locks that a thread number which does not exist holds, or that are of no kind."""
    with dsm.Cluster(2, 2, name=name, stripes=64, segment_bytes=16 << 20) as cluster:
        control, (begin, end) = Segment(name), AREAS["locks"]
        for number, lock in enumerate(range(begin, min(end, begin + 64 * 64), 64)):
            at, word = list(LOCK_WORDS.values())[number % 2]
            control.bytes[lock + at : lock + at + 4] = word.to_bytes(4, "little")
        cluster.default.put_many({index: index for index in range(200)})
        assert cluster.check().clean


def test_stray_file_in_the_directory_causes_no_failure(name):
    stray = os.fsencode(f"/dev/shm/dsm-{os.getuid()}-{name}") + b"\xae-n0"
    Path(os.fsdecode(stray)).write_bytes(b"")
    with dsm.Cluster(1, name=name, stripes=64) as cluster:
        assert cluster.check().clean
    assert not os.path.exists(stray)


def test_check_reports_synchronization_primitives_by_name(name):
    with dsm.Cluster(2, 2, name=name, stripes=64, **UNSCRUBBED) as cluster:
        cluster.semaphore("seats", 3)  # the first record
        cluster.queue("jobs").put("work")
        assert cluster.check().clean
        available = AREAS["syncs"][0] + 256 + 8  # its second word, which follows from the rest
        Segment(name).bytes[available] ^= 4
        found = cluster.check()
        assert found.problems == 1
        assert found.messages[0].startswith("semaphore 'seats': ")
        repaired = cluster.check(repair=True)
        assert repaired.repaired == 1
        assert repaired.repairs[0].startswith("semaphore 'seats': ")
        assert cluster.check().clean
        assert cluster.queue("jobs").get(timeout=1) == "work"


def test_repairs_are_reported_individually(name):
    with dsm.Cluster(2, 2, name=name, stripes=16, **UNSCRUBBED) as cluster:
        cluster.default.put_many({index: b"needle%06d" % index for index in range(100)})
        assert cluster.check().clean
        assert Segment(name, 1).flip(b"needle%06d" % 7)
        report = cluster.check(repair=True)
        assert report.repaired == len(report.repairs) == 1
        assert re.search(r"repaired .*stripe \d+", report.repairs[0])
        assert cluster.check().repairs == []
