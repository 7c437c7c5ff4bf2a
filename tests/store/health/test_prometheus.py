"""`dsm_native.prometheus` compared with `prometheus_client`, and under bad input and kills."""

from __future__ import annotations

import asyncio
import copy
import enum
import gzip
import inspect
import math
import os
import pickle
import shutil
import subprocess
import types
import urllib.request
from unittest import mock

import prometheus_client
import pytest
from children import Child
from hypothesis import given, strategies
from processes import eventually
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families

import dsm_native as dsm
from dsm_native import prometheus
from dsm_native.prometheus import REGISTRY, Counter, Gauge, Histogram, generate_latest, store
from dsm_native.prometheus.samples import format_number


@pytest.fixture
def cluster(name):
    with dsm.open(name, replication_factor=1) as opened:
        yield opened


def value_of(cluster, sample, **labels):
    registry = prometheus.CollectorRegistry(cluster=cluster.name)
    prometheus.multiprocess.MultiProcessCollector(registry)
    return registry.get_sample_value(sample, labels)


def exercise(library, **where):
    """Use every kind of metric, and return the registry. The names are in sorted order."""
    registry = library.CollectorRegistry()
    where["registry"] = registry
    cpu = library.Counter("cpu_total", 'A "b"\\\n', ["z", "a"], "a", "b", "seconds", **where)
    cpu.labels('x"\\\n', 1).inc(12345678.5)
    cpu.labels(a=True, z="y")
    cpu.labels("z", "z").inc()
    cpu.labels("z", "z").reset()
    library.Counter("b.dotted", "Dots.", **where).inc(exemplar={"trace": "1"})
    sizes = library.Histogram("c_bytes", "Sizes.", buckets=[-math.inf, -1, 1 << 20], **where)
    for size in (-5, -1, 1, 1 << 20, 1e30):
        sizes.observe(size)
    library.Histogram("d_seconds", "Default.", ["path"], **where).labels("/é").observe(math.nan)
    library.Summary("e_seconds", "Summary.", **where).observe(0.25)
    depth = library.Gauge("f_depth", "Gauge.", ["queue", "host"], **where)
    for number, value in enumerate([-math.inf, 1e-9, 3, 1e6, 2**62, 7, 8]):
        depth.labels(number, number // 6).set(value)
    depth.remove(5, 0)
    depth.remove_by_labels({"host": 1})
    library.Gauge("g_function", "Function.", **where).set_function(lambda: 42)
    stage = enum.Enum("Stage", {"LIVE": "live"}, type=str).LIVE
    details = {"version": "1.2", "commit": "abc", "stage": stage}
    library.Info("h_build", "Info.", **where).info(details)
    library.Enum("i_state", "Enum.", states=["up", "down"], **where).state("down")
    cleared = library.Gauge("j_cleared", "Cleared.", ["a"], **where)
    cleared.labels("x").set(1)
    cleared.clear()
    return registry


def lines_of(page):
    return [line for line in page.decode().splitlines() if "_created" not in line]


def test_the_output_is_that_of_prometheus_client(cluster):
    ours, theirs = exercise(prometheus, cluster=cluster.name), exercise(prometheus_client)
    expected = prometheus_client.generate_latest(theirs)
    assert generate_latest(ours).decode().splitlines() == lines_of(expected)
    assert prometheus_client.generate_latest(ours) == generate_latest(ours)
    prometheus.enable_created_metrics()
    try:
        names = [line.rpartition(b" ")[0] for line in generate_latest(ours).splitlines()]
    finally:
        prometheus.disable_created_metrics()
    assert names == [line.rpartition(b" ")[0] for line in expected.splitlines()]


@given(strategies.floats() | strategies.integers(0, 10**18))
def test_numbers_are_formatted_as_by_prometheus_client(number):
    assert format_number(number) == prometheus_client.utils.floatToGoString(number)


def add_bad_input(cluster):
    where = {"cluster": cluster.name}
    calls = Counter("calls", "Half an emoji: \ud83d", ["client"], **where)
    for client in ("app \ud83d", "app \ud83e", "a\r\u2028\0b", "", 'x"} 1\n# TYPE'):
        calls.labels(client).inc()
    with pytest.raises(dsm.KeyTooLongError):
        calls.labels("x" * 70_000).inc()
    Histogram("wait", "Wins.", **where).observe(1)
    Gauge("wait_count", "Collides with the histogram.", **where).set(1)
    Gauge("dsm_processes", "Collides with the cluster.", **where).set(1)
    Gauge("broken", "Raises.", **where).set_function(lambda: 1 / 0)


def test_no_label_or_name_breaks_the_page(cluster, caplog):
    add_bad_input(cluster)
    _unused = Gauge("n" * 70_000, "Too long for a key.", cluster=cluster.name)
    families = list(text_string_to_metric_families(generate_latest(cluster).decode()))
    series = [(one.name, *one.labels.items()) for family in families for one in family.samples]
    assert len(series) == len(set(series))
    assert value_of(cluster, "calls_total", client="app \ufffd") == 2
    assert "wait_count" in caplog.text
    with pytest.raises(dsm.UsageError, match="repeated"):
        Counter("twice", "Twice.", ["a.b", "a_b"])


@pytest.mark.parametrize(
    ("kind", "labels", "value"),
    [
        ("gauge", {"": "a"}, 1),
        ("gauge", {"a.b": "", "a_b": ""}, 1),
        ("gauge", {}, 10**400),
        ("?", {}, 1),
    ],
    ids=["empty label", "repeated label", "overflow", "type"],
)
def test_a_bad_family_of_a_collector_is_left_out(kind, labels, value):
    bad, good = prometheus.Metric("bad", "", kind), prometheus.Metric("good", "", "gauge")
    bad.add_sample("bad", labels, value)
    page = generate_latest(registry=types.SimpleNamespace(collect=lambda: [bad, good]))
    assert page == b"# HELP good \n# TYPE good gauge\n"


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")
def test_promtool_parses_the_page(cluster):
    exercise(prometheus, cluster=cluster.name)
    add_bad_input(cluster)
    page = generate_latest(cluster)
    checked = subprocess.run(
        ["promtool", "check", "metrics"], input=page, capture_output=True, check=False
    )
    assert checked.returncode in (0, 3), checked.stderr  # 3: advice on naming only


def test_trackers_cover_a_coroutine_until_it_finishes(cluster, monkeypatch):
    seconds = Histogram("view_seconds", "Views.", cluster=cluster.name)
    busy = Gauge("busy", "Views in progress.", cluster=cluster.name)
    errors = Counter("errors", "Failed views.", cluster=cluster.name)
    clock = [0.0]
    monkeypatch.setattr("time.perf_counter", lambda: clock[0])

    @seconds.time()
    @busy.track_inprogress()
    @errors.count_exceptions(KeyError)
    async def view():
        await asyncio.sleep(0)
        clock[0] += 2
        raise KeyError(value_of(cluster, "busy"))

    assert inspect.iscoroutinefunction(view)
    with pytest.raises(KeyError, match=r"1\.0"):
        asyncio.run(view())
    samples = ("view_seconds_sum", "busy", "errors_total")
    assert [value_of(cluster, sample) for sample in samples] == [2, 0, 1]


def test_a_timer_takes_its_labels_inside_the_block(cluster):
    seconds = prometheus.Summary("job_seconds", "Jobs.", ["result"], cluster=cluster.name)
    with seconds.time() as timer:
        timer.labels(result="ok")
    assert value_of(cluster, "job_seconds_sum", result="ok") == timer.duration


def test_dead_workers_do_not_pile_up_even_without_scrapes(cluster):
    modes = {"sum": 300, "min": 1, "max": 24, "livesum": 0, "all": None}
    gauges = [Gauge(mode, "Gauge.", multiprocess_mode=mode, cluster=cluster.name) for mode in modes]
    for number in range(1, 25):
        with Child(lambda send, value=number: [gauge.set(value) for gauge in gauges]) as child:
            child.wait()
    region = store.open_region(cluster._handle)
    rows = {key[0]: len(region[key]) // 32 for key in region if key[0]}
    assert rows == {"sum": 2, "min": 2, "max": 2, "livesum": 1, "all": store.DEAD_ROWS_MAX + 1}
    assert {mode: value_of(cluster, mode) for mode in modes} == modes


def test_a_killed_worker_leaves_sum_and_buckets_consistent(cluster):
    sizes = Histogram(
        "sizes", "More buckets than fit the stack.", buckets=range(600), cluster=cluster.name
    )

    def observe(send):
        while True:
            sizes.observe(3)

    for _ in range(5):
        before = value_of(cluster, "sizes_count") or 0
        with Child(observe) as first, Child(observe) as second:
            eventually(lambda at=before: value_of(cluster, "sizes_count") > at, "observed")
            for child in (first, second):
                child.kill()
                child.wait()
        assert value_of(cluster, "sizes_sum") == 3 * value_of(cluster, "sizes_count")


def test_a_series_starts_at_zero_for_other_processes(cluster):
    statuses = Counter("statuses", "Answers.", ["status"], cluster=cluster.name)
    with Child(lambda send: statuses.labels(500)) as child:
        child.wait()
    assert value_of(cluster, "statuses_total", status="500") == 0


# Histogram("old", "Old.", ["path"], buckets=[1]).labels("/"), pickled by release 77410fc.
RELEASED_PICKLE = (
    b"\x80\x04\x95\xf2\x00\x00\x00\x00\x00\x00\x00\x8c\x15dsm_native.prometheus"
    b"\x94\x8c\tHistogram\x94\x93\x94)\x81\x94}\x94(\x8c\x07_bounds\x94]\x94G"
    b"?\xf0\x00\x00\x00\x00\x00\x00a\x8c\x04name\x94\x8c\x03old\x94\x8c\x0b_labelname"
    b"s\x94\x8c\x04path\x94\x85\x94\x8c\x08_cluster\x94N\x8c\x0c_labelval"
    b"ues\x94\x8c\x01/\x94\x85\x94\x8c\x06_about\x94]\x94(\x8c\x04Old.\x94\x8c\this"
    b"togram\x94]\x94h\na}\x94\x8c\x07buckets\x94h\x06se\x8c\x05_mar"
    b"k\x94J\xef\x1c\xd0/\x8c\x05_made\x94GA\xda\xcb\xd8\xa6b\x0ft\x8c\x07_opened\x94"
    b"]\x94\x8c\x05_used\x94}\x94ub."
)


def test_pickled_metrics_continue_the_same_series(cluster):
    old = pickle.loads(RELEASED_PICKLE)
    old._cluster = cluster.name
    new = Histogram("old", "Old.", ["path"], buckets=[1], cluster=cluster.name)
    for series in (
        old,
        pickle.loads(pickle.dumps(new)).labels("/"),
        pickle.loads(pickle.dumps(old)),
    ):
        series.observe(0.5)
    assert value_of(cluster, "old_bucket", path="/", le="1.0") == 3
    # tests/released/pickled.txt keeps this path permanent.
    assert b"cdsm_native.prometheus.metrics\nHistogram\n" in pickle.dumps(new, 0)


def test_custom_collectors_and_every_way_to_serve(cluster, tmp_path):
    class Collector:
        def collect(self):
            yield GaugeMetricFamily("custom", "Custom.", value=5)

    registry = prometheus.CollectorRegistry()
    registry.register(Collector())
    Counter("served", "Served.", registry=registry, cluster=cluster.name).inc()
    Counter("elsewhere", "In REGISTRY only.", registry=REGISTRY, cluster=cluster.name).inc()
    page = generate_latest(registry)
    assert [line for line in lines_of(page) if line[0] != "#"] == ["served_total 1.0", "custom 5.0"]

    prometheus.write_to_textfile(tmp_path / "page", registry)
    assert (os.listdir(tmp_path), (tmp_path / "page").read_bytes()) == (["page"], page)

    server, thread = prometheus.start_http_server(0, "127.0.0.1", registry)
    try:
        url = f"http://127.0.0.1:{server.server_port}/metrics"
        request = urllib.request.Request(url, headers={"Accept-Encoding": "gzip"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
            assert gzip.decompress(answer.read()) == page
    finally:
        server.shutdown()
        server.server_close()
        thread.join()

    async def scrape():
        incoming, outgoing = asyncio.Queue(), asyncio.Queue()
        incoming.put_nowait({"type": "http.request"})
        await prometheus.make_asgi_app(registry)({"type": "http"}, incoming.get, outgoing.put)
        return outgoing.get_nowait()["status"], outgoing.get_nowait()["body"]

    assert asyncio.run(scrape()) == (200, page)


def test_labels_and_remove_on_a_child_act_on_the_parent(cluster):
    child = Counter("hops", "Hops.", ["to"], cluster=cluster).labels("a")
    child.inc()
    child.labels("b").inc(2)
    child.remove("a")
    page = generate_latest(cluster).decode()
    assert 'hops_total{to="b"} 2.0' in page
    assert 'to="a"' not in page


def test_unregister_on_a_shallow_copy_leaves_the_original_unchanged():
    registry, collector = prometheus.CollectorRegistry(), mock.Mock(collect=lambda: ["family"])
    registry.register(collector)
    duplicate = copy.copy(registry)
    duplicate.unregister(collector)
    assert (list(registry.collect()), list(duplicate.collect())) == (["family"], [])
