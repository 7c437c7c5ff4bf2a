"""Every view shows the cluster's objects and their memory, and commands remove them."""

from __future__ import annotations

import io
import json
import sys
import time

import pytest
from processes import TIMEOUT_S, eventually
from prometheus_client.parser import text_string_to_metric_families

import dsm_native as dsm
from dsm_native._cluster.dashboard.history import History
from dsm_native._cluster.dashboard.page import Page
from dsm_native._store.health.metrics import CHANNELS_MAX, exposition
from dsm_native.cli import main

MB = 1_000_000


@pytest.fixture
def store(name):
    """A cluster with two replicas whose nodes are not started."""
    with dsm.open(name, nodes=2, replication_factor=2) as cluster:
        yield cluster


@pytest.fixture
def command(name, capsys):
    def run(verb, *words, status=0):
        assert main([verb, name, *words]) == status
        return "".join(capsys.readouterr())

    return run


def read_metric(cluster, name):
    families = text_string_to_metric_families(exposition(cluster.stats()))
    (family,) = (family for family in families if family.name == name)
    return {"".join(sample.labels.values()): sample.value for sample in family.samples}


def test_memory_is_attributed_to_each_object_and_adds_up(store):
    store["k"] = bytes(MB)
    store.region("single", replication_factor=1)["k"] = bytes(3 * MB)
    store.region("expiring", ttl=600)["k"] = bytes(2 * MB)
    store.cache("a:b")["k"] = bytes(5 * MB)
    store.channel("same").put(bytes(3 * MB))
    store.queue("same").put(bytes(4 * MB))
    store.array("grid", MB, "u1")
    small = store.queue("small")
    for number in range(40_000):
        small.put(number)
    stats = store.stats()
    expected = {
        "regions": {"default": 2 * MB, "single": 3 * MB, "expiring": 4 * MB},
        "caches": {"a:b": 5 * MB},
        "channels": {"same": 6 * MB},
        "queues": {"same": 8 * MB, "small": 40_000 * 256},
        "arrays": {"grid": 2 * MB},
    }
    for kind, sizes in expected.items():
        assert stats["bytes"][kind] == pytest.approx(sizes, rel=0.1 if kind == "queues" else 0.001)
        assert stats["memory"][kind] >= sum(sizes.values())
    assert sum(read_metric(store, "dsm_memory_bytes").values()) == stats["shm_bytes"]
    assert stats["memory"]["internal"] < MB


def test_replicas_of_a_replicated_region_count_for_it(store):
    store.region("weak", consistency="eventual")["k"] = bytes(MB)
    stats = store.stats()
    assert stats["bytes"]["regions"]["weak"] >= 2 * MB > stats["memory"]["internal"]


def test_sample_of_a_large_region_misses_no_large_value_and_no_small_region(store):
    many = store.region("many", replication_factor=1)
    many.update({number: bytes(number % 101) for number in range(100_000)})
    many["large"], store["k"] = bytes(8 * MB), b"abc"
    sizes = store.stats()["bytes"]["regions"]
    assert sizes["many"] == pytest.approx(8 * MB + 100_000 * (24 + 8 + 50), rel=0.02)
    assert sizes["default"] == 2 * (24 + 1 + 3)


def test_every_view_shows_the_largest_of_many_channels(store, command):
    for number in range(100):
        store.channel(f"job:{number}", ttl=600).put(number)
    leak = store.channel("leak", history=3)
    for _ in range(5):
        leak.put(bytes(MB))
    listed = json.loads(command("stat", "--json"))["channels"]
    assert listed["leak"] == {"messages": 3, "sent": 5, "history": 3, "ttl_s": None}
    assert (len(listed), listed["job:7"]["ttl_s"]) == (101, 600)
    for text in (command("stat"), command("top", "--once")):
        assert "channel 'leak': 3 messages of at most 3, 5.7 MiB, ttl none" in text
        assert "91 more channels" in text
    series = read_metric(store, "dsm_channel_messages")
    assert (series["leak"], len(series)) == (3, CHANNELS_MAX)
    assert read_metric(store, "dsm_primitives") == {"channel": 101}
    (history := History()).sample(store)
    assert "<td>leak</td><td>channel</td><td>5.7 MiB</td>" in Page().parts(history)["tables"]


def test_inventory_does_not_keep_a_channel_from_expiring(store):
    store.channel("brief", ttl=0.5).put(1)
    eventually(lambda: not store.stats()["channels"], "the channel expires")


def test_delete_channel_removes_only_the_named_channels(store, command):
    for name in ("7", "layer\0inbox", "other"):
        store.channel(name).put(bytes(MB))
    store.queue("7").put(1)
    words = ["typo", "7", r"'layer\x00inbox'"]
    assert "no channel 'typo'" in command("delete-channel", *words, status=1)
    stats = store.stats()
    assert list(stats["channels"]) == ["other"]
    assert stats["memory"]["channels"] == stats["bytes"]["channels"]["other"]
    assert stats["queues"]["7"]["length"] == 1


def test_deleted_channel_that_is_still_open_counts_only_in_the_total(store, command):
    old = store.channel("run")
    command("delete-channel", "run")
    old.put(bytes(MB))
    assert (store.stats()["channels"], store.stats()["memory"]["channels"] // MB) == ({}, 2)
    command("delete-channel", "run", status=1)


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


def test_delete_from_a_cache_spares_unsaved_entries_and_the_backing_store(store, command):
    saved = {}
    cache = store.cache(
        "c", load=saved.__getitem__, save=saved.__setitem__, write="back", flush_delay=3600
    )
    cache[1] = "clean"
    cache.flush()
    cache[2] = "dirty"
    assert "not saved" in command("delete", "-c", "c", "2", "1", status=1)
    assert (list(cache), cache[2], saved) == ([2], "dirty", {1: "clean"})
    assert "no key 1" in command("delete", "-c", "c", "1", status=1)
    assert "no cache ''" in command("delete", "-c", "", "1", status=2)
    assert "--cache" in command("delete", "-r", "c", "1", status=2)


def test_deleted_cache_entry_leaves_local_copies_and_is_never_unpickled(store, command):
    cache = store.cache("c", live=True)
    cache["k"], cache["broken"] = [1], Unloadable()
    assert cache["k"] is cache["k"]
    messages = cache.messages()
    assert json.loads(command("delete", "-c", "c", "k", "broken", "--json")) == {"deleted": 2}
    assert (cache.get("k"), len(cache)) == (None, 0)
    assert messages.get(timeout=TIMEOUT_S) == ("invalidate", "k")


def test_stop_actor_ends_only_the_given_actor(store, command):
    assert "no actor 'a'" in command("stop-actor", "a", status=1)

    def create():
        return []

    create.__name__ = create.__qualname__ = "two\nlines"
    named, unnamed = store.actor(create, name="a"), store.actor(list)
    for text in (command("stat"), command("top", "--once")):
        assert r"two\nlines, ready" in text
    assert read_metric(store, "dsm_actors")["ready"] == 2
    command("stop-actor", "a")
    with pytest.raises(dsm.ClosedError):
        named.copy().result(TIMEOUT_S)
    assert unnamed.copy().result(TIMEOUT_S) == []
    (actor,) = store.stats()["actors"]
    command("stop-actor", str(actor["pid"]), status=1)
    command("stop-actor", "--pid", str(actor["pid"]))
    assert store.stats()["actors"] == []


def test_cancel_stops_only_the_given_tasks_and_deletes_no_result(name, command):
    with dsm.Cluster(1, name=name) as cluster:
        assert "no detached task 'x'" in command("cancel", "x", status=1)
        executor = cluster.executor(detach=True)
        running = executor.submit(time.sleep, 3600)
        eventually(lambda: cluster.stats()["detached_tasks"]["running"], "the task starts")
        queued, other = executor.submit(len, bytes(MB)), executor.submit(abs, -2)
        assert f"{queued.id}: len(), queued" in command("stat")
        assert read_metric(cluster, "dsm_detached_tasks")["queued"] == 2
        assert cluster.stats()["memory"]["actors_and_detached_tasks"] > MB
        command("cancel", queued.id, running.id)
        assert (other.result(TIMEOUT_S), queued.cancelled(), running.cancelled()) == (2, True, True)
        assert "already finished" in command("cancel", "--force", other.id, status=1)
        assert cluster.task(other.id).result() == 2


def test_raw_get_returns_what_raw_put_stored(store, capsysbinary, monkeypatch):
    for data in (b"", b"\x89PNG\r\n\0\xff", "\ufeffé\r\n".encode(), "[1]".encode("utf-16")):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
        assert main(["put", store.name, "k", "-", "--raw"]) == 0
        assert main(["get", store.name, "k", "--raw", "--region", "default"]) == 0
        assert capsysbinary.readouterr().out == data
    assert main(["get", store.name, "k", "--raw", "--json"]) == 2
    store["k"] = 5
    assert main(["get", store.name, "k", "--raw"]) == 2


def test_put_refuses_a_new_region_with_the_name_of_another_object(store, command):
    store.cache("pages"), store.queue("jobs").put(1), store.region("expiring", ttl=600)
    for region in ("new", "expiring"):
        command("put", "-r", region, "k", "1")
        assert store.region(region)["k"] == 1
    for kind, other in (("cache", "pages"), ("queue", "jobs")):
        assert f"{kind} {other!r}" in command("put", "-r", other, "k", "1", status=2)
        assert other not in store.regions


def test_put_refuses_broken_json_but_not_text(store, command):
    for text in ("[INFO] started", "{name} has left", "plain", "'{\"a\"'", '{"a": true}', "[1,]"):
        command("put", "k", text)
    command("put", "k", '{"a": 1', "--raw")
    broken = ['{"a": 1', '{"a": true,}', "{a:1}", "{“a”: 1}", "[1, 2", "[1 2]", '// c\n{"a": 1}']
    for text in [*broken, '```json\n{"a": 1}\n```']:
        assert "not valid JSON" in command("put", "k", text, status=2)
    assert store["k"] == '{"a": 1'
