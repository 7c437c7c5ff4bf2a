"""Cluster and user metrics in the Prometheus format, checked by prometheus_client's parser."""

from __future__ import annotations

import math
import os

import numpy as np
import pytest
from children import Child
from processes import eventually, run
from prometheus_client.parser import text_string_to_metric_families

import dsm_native as dsm
from dsm_native.prometheus import Counter, Gauge, Histogram, generate_latest


def read_samples(cluster):
    """{name: {labels: value}} of all samples."""
    found = {}
    for family in text_string_to_metric_families(generate_latest(cluster).decode()):
        for sample in family.samples:
            found.setdefault(sample.name, {})[tuple(sample.labels.values())] = sample.value
    return found


def test_cluster_metrics_are_reported(cluster):
    wicked = 'a "b"\\ \n{c}'
    cluster.region(wicked).update(a=1, b=2)
    cluster.queue("jobs").put(1)
    assert cluster.map(abs, range(30)) == list(range(30))
    # A node counts a task after it has answered.
    eventually(
        lambda: sum(read_samples(cluster)["dsm_node_tasks_total"].values()) == 30, "tasks counted"
    )
    metrics = read_samples(cluster)
    assert metrics["dsm_region_objects"][(wicked,)] == 2
    assert metrics["dsm_queue_items"] == {("jobs",): 1}
    assert metrics["dsm_node_up"] == {("0",): 1, ("1",): 1, ("2",): 1}


def test_one_total_over_all_workers_alive_or_dead(shared):
    requests = Counter("requests_total", "Served.", ["path"], cluster=shared.name)
    latency = Histogram("latency", "How long.", unit="seconds", buckets=(0.5, 1, math.inf))
    running = Gauge("running", "Now.", multiprocess_mode="livesum")
    heat = Gauge("heat", "Latest.")
    latency._cluster = running._cluster = heat._cluster = shared.name

    def serve(send):
        for _ in range(100):
            requests.labels("/").inc()
            requests.labels(path="/sum").inc(0.5)
        latency.observe(0.5)
        latency.observe(7)
        running.inc()
        heat.set(os.getpid())
        send("served")
        os.read(os.pipe()[0], 1)

    with Child(serve) as killed, Child(serve) as alive:
        killed.receive()
        alive.receive()
        killed.kill()
        killed.wait()
        metrics = read_samples(shared)
        assert metrics["running"] == {(): 1}
        assert metrics["heat"][()] in (killed.pid, alive.pid)
    assert metrics["requests_total"] == {("/",): 200, ("/sum",): 100}
    assert metrics["latency_seconds_bucket"] == {("0.5",): 2, ("1.0",): 2, ("+Inf",): 4}
    assert metrics["latency_seconds_sum"] == {(): 15}
    assert metrics["latency_seconds_count"] == {(): 4}


def test_blocks_and_decorated_functions(shared):
    errors = Counter("errors", "Raised.", cluster=shared.name)
    took = Histogram("took", "Seconds.", cluster=shared.name)
    busy = Gauge("busy", "Now.", cluster=shared.name)
    seen = []

    @took.time()
    @busy.track_inprogress()
    @errors.count_exceptions(ValueError)
    def divide(number):
        seen.append(read_samples(shared)["busy"][()])
        return int(number)

    assert divide("7") == 7
    with pytest.raises(ValueError, match="invalid literal"):
        divide("x")
    metrics = read_samples(shared)
    assert (seen, metrics["busy"][()]) == ([1, 1], 0)
    assert metrics["errors_total"][()] == 1
    assert metrics["took_count"][()] == 2


PROGRAM = """
import sys
import dsm_native as dsm
from dsm_native import mp
from dsm_native.prometheus import Counter, generate_latest

orders = Counter("orders", "Taken.", ["country"])


def order(number):
    orders.labels("fr").inc()
    return number**2


square = dsm.memoize("squares")(order)


def show(cluster):
    (line,) = [each for each in generate_latest().splitlines() if each.startswith(b"orders_total")]
    print(line.decode(), len(cluster.cache("squares")))


with dsm.open(sys.argv[1], nodes=1) as shop, mp.Manager(), dsm.Pool(cluster=shop) as pool:
    square(1)
    pool.map(order, [1, 2])
    show(shop)
with dsm.open(f"etcd://127.0.0.1:1/{sys.argv[1]}") as shops:
    square(1)
    show(shops.host)
"""


def test_metrics_use_the_cluster_that_the_program_has_opened(name):
    """The cluster of a manager does not count. An etcd application uses its host's."""
    ran = run(PROGRAM, name)
    assert ran.stdout.splitlines() == [
        'orders_total{country="fr"} 3.0 1',
        'orders_total{country="fr"} 1.0 1',
    ], ran.stderr


def test_the_latest_definition_counts(shared, caplog):
    """Old workers continue beside the new ones, and some start to count only then."""
    late = Counter("visits", "…", cluster=shared.name)
    old = Counter("visits", "…", ["path"], cluster=shared.name)
    old.labels("/").inc()
    took = [Histogram("visit", "…", buckets=bounds, cluster=shared.name) for bounds in ([1], [2])]
    for each in took:
        each.observe(1.5)
    # The children that other tests have killed are logged in the background.
    records = [record for record in caplog.records if " died" not in record.getMessage()]
    assert [record.levelname for record in records] == ["WARNING"]
    new = Counter("visits", "…", ["path", "status"], cluster=shared.name)
    for counter in (new.labels("/", 200), old.labels("/"), late, new.labels("/", 200)):
        counter.inc()
    metrics = read_samples(shared)
    assert metrics["visits_total"] == {("/", "200"): 2}
    assert metrics["visit_bucket"] == {("2.0",): 1, ("+Inf",): 1}


def test_invalid_use_is_reported(shared):
    hits = Counter("hits", "…", ["path"], cluster=shared.name)
    hits.labels("/").inc()
    for wrong in (
        lambda: hits.inc(),
        lambda: hits.labels("/", "x"),
        lambda: hits.labels(way="/"),
        lambda: hits.labels("/").inc(-1),
        lambda: Counter("a b", "…"),
        lambda: Histogram("a", "…", ["le"]),
        lambda: Histogram("a", "…", buckets=(2, 1)),
        lambda: Counter("lost", "…", cluster="nowhere").inc(),
    ):
        with pytest.raises(dsm.UsageError):
            wrong()


def test_every_kind_of_number_is_reported_as_a_number(shared):
    loss = Gauge("loss", "…", ["of"], cluster=shared.name, registry=object())
    spread = Histogram("spread", "…", buckets=[1], cluster=shared.name)
    for of, value in enumerate([np.float32(0.5), np.int64(2), math.inf, 2.0**62]):
        loss.labels(f"set {of}").set(value)
        for _ in range(2):
            loss.labels(of).inc(value)
        spread.observe(value)
        found = read_samples(shared)["loss"]
        assert (found[(f"set {of}",)], found[(str(of),)]) == (value, 2 * value)
    loss.remove(0)
    assert set(found) - set(read_samples(shared)["loss"]) == {("0",)}
    assert read_samples(shared)["spread_bucket"] == {("1.0",): 1, ("+Inf",): 4}


def test_gauges_have_the_modes_of_the_usual_client(shared):
    wanted = {"sum": 14, "min": 2, "max": 9, "mostrecent": 9}
    wanted |= {"livesum": 5, "livemin": 2, "livemax": 3, "livemostrecent": 2}
    modes = [*wanted, "all", "liveall"]
    gauges = [
        Gauge(mode, "A gauge.", multiprocess_mode=mode, cluster=shared.name) for mode in modes
    ]

    def setting(value):
        return lambda send: (send([gauge.set(value) for gauge in gauges]), os.read(os.pipe()[0], 1))

    with Child(setting(3)) as alive:
        alive.receive()
        for gauge in gauges:
            gauge.set(2)
        with Child(setting(9)) as killed:
            killed.receive()
            killed.kill()
            killed.wait()
        metrics = read_samples(shared)
    assert {mode: metrics[mode][()] for mode in wanted} == wanted
    assert metrics["liveall"] == {(str(alive.pid),): 3, (str(os.getpid()),): 2}
    assert metrics["all"] == {**metrics["liveall"], (str(killed.pid),): 9}


def test_unused_metric_is_zero(shared):
    made = [
        Counter("faults", "…", cluster=shared.name),
        Counter("answers", "…", ["status"], cluster=shared.name),
        Histogram("waits", "…", buckets=[1], cluster=shared.name),
        Gauge("open", "…", multiprocess_mode="livesum", cluster=shared.name),
    ]
    made[1].labels(500)
    metrics = read_samples(shared)
    assert metrics["faults_total"] == metrics["waits_count"] == metrics["open"] == {(): 0}
    assert metrics["answers_total"] == {("500",): 0}
    made[1].remove(500)
    assert "answers_total" not in read_samples(shared)


def test_metrics_are_reported_while_no_majority_answers(name):
    with dsm.Cluster(nodes=3, name=name, faults=True) as cluster:
        cluster.region("config", protocol="raft")
        cluster.cache("users")[7] = "Ada"
        cluster.array("grid", 8 << 20, "u1")
        cluster.links.partition([0], [1], [2])
        metrics = read_samples(cluster)
    assert metrics["dsm_region_objects"][("config",)] == 0
    assert metrics["dsm_cache_entries"] == {("users",): 1}
    assert metrics["dsm_shm_bytes"][()] > 16 << 20
