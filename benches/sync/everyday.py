"""Everyday calls compared with their usual libraries: queues, a histogram, a list and a script.

Except in _scheduler.py, every contender has its default settings. All take turns within one run.
"""

import functools
import importlib.util
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack

import dsm_native
from benches.harness.comparisons import Comparison
from benches.harness.rounds import Findings, interleave, one_round, ratio
from benches.harness.targets import Target
from benches.sync import _scheduler

FORK = multiprocessing.get_context("fork")
# diskcache also imports Django if that is installed, which doubles its start-up time.
HIDE_DJANGO = "import sys; sys.modules['django'] = None; "
Contenders = tuple[Callable, Callable]  # ours and the peer's, in the form that `interleave` takes


def make_record(number: int) -> dict:
    """Return a dict that pickles to about 300 bytes."""
    return {
        "id": number,
        "name": f"Customer {number}",
        "email": f"customer{number}@example.com",
        "active": True,
        "balance": number * 1.25,
        "tags": ["retail", "newsletter", "priority"],
        "address": {"street": "12 Harbor Road", "city": "Springfield", "zip": "49007"},
        "note": "Prefers delivery in the morning, ring twice.",
    }


def timed_once(call: Callable[[], float]) -> Callable:
    """Adapt a call that has no separate warm pass."""
    return lambda: (call(),) * 2


def queues(cluster: dsm_native.Cluster, opened: ExitStack, calls: int) -> Contenders:
    import faster_fifo

    records = [make_record(number) for number in range(calls)]

    def produce(queue) -> None:
        for record in records:
            queue.put(record)

    def transfer(queue, receive: Callable[[], list]) -> float:
        producer = FORK.Process(target=produce, args=(queue,))
        producer.start()
        queue.get(timeout=30)
        started = time.perf_counter_ns()
        left = calls - 1
        while left:
            batch = receive()
            left -= len(batch)
        elapsed = time.perf_counter_ns() - started
        producer.join()
        assert batch[-1] == records[-1]
        return elapsed / (calls - 1)

    ours, peer = cluster.queue("records"), faster_fifo.Queue()
    return (
        timed_once(lambda: transfer(ours, lambda: [ours.get(timeout=30)])),
        timed_once(lambda: transfer(peer, lambda: peer.get_many(timeout=30))),
    )


def histograms(cluster: dsm_native.Cluster, opened: ExitStack, calls: int) -> Contenders:
    from unittest import mock

    import prometheus_client
    from prometheus_client import values

    from dsm_native import prometheus

    folder = opened.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    opened.enter_context(mock.patch.dict(os.environ, PROMETHEUS_MULTIPROC_DIR=folder))
    opened.enter_context(mock.patch.object(values, "ValueClass", values.MultiProcessValue()))
    requests = [("GET", f"/page/{number % 20}", number % 100 / 200) for number in range(calls)]

    def observe(histogram) -> None:
        for method, path, seconds in requests:
            histogram.labels(method, path).observe(seconds)

    definition = "request_seconds", "Duration of requests.", ["method", "path"]
    ours = prometheus.Histogram(*definition, cluster=cluster.name)
    peer = prometheus_client.Histogram(*definition, registry=None)
    return one_round(lambda: [ours], observe, calls), one_round(lambda: [peer], observe, calls)


def lists(
    cluster: dsm_native.Cluster, opened: ExitStack, calls: int, make_item: Callable
) -> Contenders:
    items = [make_item(number) for number in range(calls)]

    def append_and_index(shared) -> None:
        for item in items:
            shared.append(item)
        for index in range(calls):
            shared[index * 7 % calls]

    def contender(manager) -> Callable:
        def run() -> float:
            shared = manager.list(items)
            started = time.perf_counter_ns()
            append_and_index(shared)
            return (time.perf_counter_ns() - started) / calls

        return timed_once(run)

    return contender(dsm_native.Manager(cluster)), contender(opened.enter_context(FORK.Manager()))


def scripts(cluster: dsm_native.Cluster, opened: ExitStack, calls: int) -> Contenders:
    import diskcache

    folder = opened.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    with diskcache.Cache(folder) as cache:
        cache["settings"] = cluster["settings"] = make_record(1)

    def run(code: str) -> float:
        started = time.perf_counter_ns()
        subprocess.run([sys.executable, "-c", code], check=True)
        return time.perf_counter_ns() - started

    ours = f"import dsm_native; dsm_native.open({cluster.name!r})['settings']"
    peer = f"{HIDE_DJANGO}import diskcache; diskcache.Cache({folder!r})['settings']"
    return timed_once(lambda: run(ours)), timed_once(lambda: run(peer))


ROWS = {  # target: (module of the peer, contenders)
    "queue_records": ("faster_fifo", queues),
    "histogram_observe": ("prometheus_client", histograms),
    "managed_list": ("multiprocessing", functools.partial(lists, make_item=int)),
    "managed_list_records": ("multiprocessing", functools.partial(lists, make_item=make_record)),
    "startup_script": ("diskcache", scripts),
}


def everyday_calls(rounds: int, queue_items: int) -> Findings:
    found = Findings()
    with dsm_native.open(f"everyday{os.getpid()}") as cluster:
        for name, (module, prepare) in ROWS.items():
            if importlib.util.find_spec(module) is None:
                found.unmeasured[name] = f"{module} is not installed"
                continue
            with ExitStack() as opened:
                ours, peer = prepare(
                    cluster, opened, queue_items if prepare is queues else queue_items // 40
                )
                taken = found.raw[name] = interleave({"ours": ours, "peer": peer}, rounds)
            medians = [statistics.median(taken[side]) / 1000 for side in ("ours", "peer")]
            note = "{:,.2f} µs against {:,.2f} µs".format(*medians)
            found.figures[name] = ratio(taken["ours"], taken["peer"], note)
    return found


TARGETS = (
    Target("queue_records", "queue of records between two processes / faster-fifo", 0.5, 0.25),
    Target(
        "histogram_observe",
        "labeled histogram observe / prometheus_client in multiprocess mode",
        0.35,
        0.15,
    ),
    Target("managed_list", "managed list of ints, append and index / multiprocessing", 0.15, 0.08),
    Target(
        "managed_list_records",
        "managed list of records, append and index / multiprocessing",
        0.15,
        0.08,
    ),
    Target("startup_script", "script that imports, opens and reads one key / diskcache", 1.1, 0.7),
    *_scheduler.TARGETS,
)
COMPARISONS = (
    Comparison(
        "Queue of records between two processes, per item",
        "queue_records",
        "ours",
        {"peer": "faster-fifo with `get_many`"},
    ),
    Comparison(
        "A script that opens the store and reads a key",
        "startup_script",
        "ours",
        {"peer": "diskcache"},
    ),
    *_scheduler.COMPARISONS,
)


def measure(quick: bool) -> Findings:
    found = everyday_calls(rounds=3 if quick else 11, queue_items=500 if quick else 10_000)
    found.merge(_scheduler.measure(quick))
    return found
