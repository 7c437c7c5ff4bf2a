"""A logged change whose value is lost, or whose writer is gone, before replicas apply it."""

from __future__ import annotations

import contextlib
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import eventually
from segments import SMALL, Segment

import dsm_native as dsm
from dsm_native._native.regions.region import RegionCore
from dsm_native._store.regions.consensus_transaction import decisions

NEEDLE = b"too long for a slot"
LONG = NEEDLE + bytes(1000)
LOG_SLOTS = 1024


@pytest.fixture
def cluster():
    with dsm.Cluster(nodes=3, stripes=16, segment_bytes=SMALL) as made:
        yield made


@pytest.fixture(params=[{"consistency": "sequential"}, {"protocol": "raft"}], ids=["log", "raft"])
def region(cluster, request):
    return cluster.region("feed", **request.param)


def hold(region, writes=b""):
    """Block all replicas at an undecided transaction, and return a function that commits it."""
    words = decisions(region._handle)
    words.put(1, 0)
    region._prepare_commit(writes, 1, words._number, 0, True, None)
    return lambda: words.put(1, 1)


def lose_long_values(cluster):
    """Again, if a scrubber has repaired one replica from the other meanwhile."""
    segments = [Segment(cluster.name, node) for node in range(3)]
    while sum(segment.flip_all(NEEDLE) for segment in segments):
        pass


def assert_lost(cluster, region, key):
    for copy in map(region.at, region.members):
        copy.add("others")
        for call in (copy.get, copy.view, copy.add):
            with pytest.raises(dsm.NoReplicasAvailableError, match=key):
                call(key)
    eventually(lambda: cluster.lost().keys == [("feed", key)], "who repairs has counted the loss")


def everywhere(region, key):
    return {region.at(node).get(key, consistency="strong") for node in region.members}


def test_value_lost_before_any_replica_has_applied_it(cluster, region, tmp_path):
    region["report"] = "old"
    cluster.checkpoint(tmp_path)
    go_on = hold(region)
    before = region._log_progress()[0]
    with ThreadPoolExecutor(1) as other:
        put = other.submit(region.put, "report", LONG)
        eventually(lambda: region._log_progress()[0] > before, "it is in the log")
        lose_long_values(cluster)
        go_on()
        put.result()
    assert_lost(cluster, region, "report")
    cluster.recover_from(tmp_path)  # bypasses the log, so replicas would differ
    assert_lost(cluster, region, "report")
    region["report"] = "new"
    assert everywhere(region, "report") == {"new"}
    assert cluster.check().clean


def test_the_writes_of_a_transaction_are_lost(cluster, region):
    region.update(report="old", note="old")
    writes = region._encode_write("report", LONG) + region._encode_write("note", None, True)
    commit = hold(region, writes)
    lose_long_values(cluster)
    commit()
    assert_lost(cluster, region, "report")
    cluster.accept_loss()
    assert everywhere(region, "report") == everywhere(region, "note") == {None}


@contextlib.contextmanager
def overtaken(region, then=lambda: None):
    """Make the block's change wait.

    Its writer is in a signal handler while the logs wrap around.
    """
    go_on = hold(region)
    before = region._log_progress()[0]

    def overrun_in_handler(*_):
        go_on()
        region.put_many((number % 7, number) for number in range(2 * LOG_SLOTS))
        then()

    def send_signal():
        eventually(lambda: region._log_progress()[0] > before, "it is in the log")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    usual = signal.signal(signal.SIGUSR1, overrun_in_handler)
    try:
        with ThreadPoolExecutor(1) as other:
            other.submit(send_signal)
            yield
    finally:
        signal.signal(signal.SIGUSR1, usual)


def stored_payloads(region):
    """Return the region of payloads, and its keys without the members' saved state."""
    hidden = RegionCore(region._handle, region.name, region._number + 1, 2, True)
    keys = [key for stripe in range(16) for key in hidden._keys_in_stripe(stripe)]
    return hidden, [key for key in keys if not key.startswith(b"kept")]


def test_overtaken_writer_receives_the_outcome_of_its_change(region):
    region["n"] = 2
    with overtaken(region):
        assert region.add("n", 3, timeout=100) == 5


def test_lost_outcome_is_reported_as_unknown(region):
    def lose():
        hidden, keys = stored_payloads(region)
        for key in keys:
            hidden.delete(key)

    with overtaken(region, lose), pytest.raises(dsm.OutcomeUnknownError, match="'n'"):
        region.add("n", timeout=100)
    assert region["n"] == 1


def test_nothing_is_retained_for_a_writer_that_timed_out(cluster):
    region = cluster.region("feed", consistency="sequential")
    go_on = hold(region)

    def write_is_refused():
        # While a follower holds the replica's lock, nothing is written.
        with contextlib.suppress(dsm.LockTimeoutError):
            with pytest.raises(dsm.ReplicaBehindError):
                region.add("n", timeout=0.05)
            return True

    eventually(write_is_refused, "the change is in the log")
    go_on()
    for _ in range(2 * LOG_SLOTS):
        region.add("n")
    assert not stored_payloads(region)[1]
