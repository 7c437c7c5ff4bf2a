"""Former names behave as they did, and warn of nothing."""

from __future__ import annotations

import dataclasses
import json
import pickle
import pkgutil
import typing
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from processes import ROOT, eventually

import dsm_native as dsm
from dsm_native._base.aliases.names import KEYWORDS, MEMBERS, STATS_KEYS, VALUES, current_value
from dsm_native.cli import main
from dsm_native.health.links import Link
from dsm_native.testing.network import Conditions, Network
from dsm_native.testing.protocol import Message

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")


@pytest.mark.parametrize("create", [dsm.Cluster, dsm.open])
def test_former_settings_and_statistics(name, create):
    with create(name=name, nodes=1, stripes=64, recovery="adopt", faults=True) as cluster:
        assert cluster.recovery == "adopt"
        assert cluster.recovery == "takeover"
        stats = cluster.stats()
        merged = stats["recovery"] | stats["nodes"][0]
        assert all(merged[current] == merged[former] for current, former in STATS_KEYS.items())
        cluster["key"] = 1
        assert cluster.faults.corrupt(0, area="subs").area == "subs"


@pytest.mark.parametrize(("current", "former"), VALUES.items())
def test_a_renamed_value_equals_both_names_and_no_other(current, former):
    value = current_value(former)
    assert [value == name for name in (current, former, "other", None)] == [1, 1, 0, 0]
    assert [name != value for name in (current, former, "other", None)] == [0, 0, 1, 1]
    assert value in {current}
    assert json.dumps(value) == f'"{current}"'


def test_a_program_can_ask_for_values_that_hash_as_their_former_names(monkeypatch):
    monkeypatch.setenv("DSM_FORMER_NAMES", "1")
    with dsm.Cluster(nodes=2, replication_factor=2, stripes=16, faults=True) as cluster:
        assert {"adopt": 1}[cluster.recovery] == 1
        assert (str(cluster.recovery), cluster.recovery == "takeover") == ("adopt", True)
        region = cluster.region("r")
        region["key"] = bytes(100)
        cluster.faults.corrupt_object(region, "key")
        assert region["key"] == bytes(100)
        eventually(lambda: "damage_mended" in {event.kind for event in cluster.events()}, "repair")
        assert cluster.faults.corrupt(0, area="stripe_copies").area in {"subs"}


def test_a_lock_reports_whether_this_thread_owns_it(shared):
    lock = shared.lock("owned")
    with lock, ThreadPoolExecutor(1) as other_thread:
        assert (lock.owned(), other_thread.submit(lock.owned).result()) == (True, False)
    assert not lock.owned()


def test_the_former_name_of_heal():
    network = Network(1, Conditions())
    network.cut(0, 1)
    network.mend(0, 1)
    assert network.delays(Message(0, 1, "hello"))


def test_a_renamed_field_works_under_both_names():
    event = dsm.NodeEvent(1, 2.0, "dead", found="kernel")
    assert event == dsm.NodeEvent(1, 2.0, "dead", detected_by="kernel")
    assert event == pickle.loads(pickle.dumps(event))
    assert event.found == dataclasses.asdict(event)["found"] == "kernel"
    assert dataclasses.replace(event, detected_by="parent").found == "parent"
    with pytest.raises(TypeError, match="pass only 'detected_by'"):
        dsm.NodeEvent(1, 2.0, "dead", found="kernel", detected_by="parent")
    assert dsm.CheckReport(1, 2, 3, 1, 0, texts=["a"]).messages == ["a"]
    assert Link(width=5.0).bandwidth == Link(bandwidth=5.0).width == 5.0
    error = pickle.loads(pickle.dumps(dsm.ReplicaBehindError("late", seat=2)))
    assert error.replica == error.seat == 2


@pytest.mark.parametrize("keyword", ["on_file", "tell"])
def test_verify_takes_both_keywords(shared, tmp_path, keyword):
    shared.checkpoint(tmp_path)
    names = []
    report = dsm.verify(tmp_path, **{keyword: names.append})
    assert (report.ok, report.sound, len(names)) == (True, True, 1)


def test_add_takes_both_keywords(shared):
    regions = [shared.region("strong"), shared.region("causal", consistency="causal")]
    regions += [shared.region("raft", protocol="raft"), shared.cache("counts")]
    for region in regions:
        assert (region.add("n", delta=5), region.add("n", difference=2)) == (5, 7)
    with regions[0].transaction() as transaction:
        assert transaction.add("n", delta=0) == 7
    counter = shared.counter("n")
    counter.add(delta=5)
    counter.add(difference=2)
    assert counter.get() == 7


def test_the_class_region_declares_its_methods(shared):
    double = mock.create_autospec(dsm.Region, instance=True)
    double.put("key", 1, if_version=0)
    assert double.name
    with pytest.raises(TypeError):
        double.put("key")
    assert typing.get_args(dsm.Region[str, int]) == (str, int)
    assert type(shared.default).get is not dsm.Region.get  # the native method still comes first


def test_the_demo_indexes_files(capsys):
    assert main(["demo", "--nodes", "2", "--files", "8"]) == 0
    assert "8 files" in capsys.readouterr().out


def test_the_upgrading_page_lists_every_alias():
    page = (ROOT / "docs/upgrading.md").read_text().replace("=`", "`")
    for table in (VALUES, STATS_KEYS, *MEMBERS.values(), *KEYWORDS.values()):
        for current, former in table.items():
            assert f"| `{current}` | `{former}` |" in page


def test_accrual_suspects_a_stopped_node_before_the_fixed_timeout(name):
    detection = dsm.Detection(20, 3_000_000, 3_600_000, True, 3.0, 8.0, 100)
    settings = {"detection": detection, "recovery": "none", "faults": True}
    with dsm.Cluster(2, name=name, stripes=16, **settings) as cluster:
        assert dataclasses.astuple(cluster.detection) == dataclasses.astuple(detection)
        cluster.faults.pause(1)
        eventually(lambda: (1, "suspected") in node_events(cluster), "accrual suspects the node")
        cluster.faults.resume(1)
        eventually(lambda: (1, "cleared") in node_events(cluster), "the suspicion is cleared")


def node_events(cluster):
    return [(event.node, event.kind) for event in cluster.events()]


@pytest.mark.parametrize(
    "wrong", [{"accrual": 1}, {"phi_dead": 3.0}, {"phi_suspect": float("nan")}, {"pause_ms": -1}]
)
def test_accrual_settings_are_checked(wrong):
    with pytest.raises(dsm.UsageError, match=next(iter(wrong))):
        dsm.Detection(**wrong)


def test_a_dropped_delivery_is_requeued_with_a_warning(shared):
    queue = shared.queue("dropped", acknowledge=True)
    queue.put("job")
    with pytest.warns(ResourceWarning, match="queue 'dropped' was dropped without ack"):
        queue.take()
    delivery = queue.take(block=False)
    assert (delivery.item, delivery.times, delivery.delivery_count) == ("job", 2, 2)
    delivery.give_back()
    queue.take(block=False).nack()
    with queue.take(block=False) as item:
        assert item == "job"


@pytest.mark.parametrize(
    ("former", "current", "name"),
    [
        ("reader", "regions.reader", "missing"),
        ("cache", "caches.cache", "Calls"),
        ("raft", "testing.raft", "RaftSnapshot"),
    ],
)
def test_pickle_that_names_a_former_binding_is_loaded(former, current, name):
    loaded = pickle.loads(f"cdsm_native._native.{former}\n{name}\n.".encode())
    assert loaded is pkgutil.resolve_name(f"dsm_native._native.{current}:{name}")
