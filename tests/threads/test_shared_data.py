"""Threads share the handles of regions, caches, arrays, metrics, clocks and rings."""

import dataclasses
import datetime
import decimal
import enum
import uuid

import numpy as np
import pytest
from racing import THREADS, race

import dsm_native as dsm
from dsm_native import prometheus

pytestmark = pytest.mark.long
LEVELS = {level: {"consistency": level} for level in ("strong", "sequential", "causal", "eventual")}
LEVELS["raft"] = {"protocol": "raft"}
Color = enum.Enum("Color", [f"SHADE_{number}" for number in range(600)], module=__name__)


@dataclasses.dataclass
class Order:
    number: int
    items: list


@dataclasses.dataclass(slots=True)
class Line:
    number: int
    items: list


def value_of(number):
    """Return a value that each codec in turn has to encode."""
    values = (
        number,
        f"é{number}",
        bytes([number % 256]) * (number % 3 * 5000 + 1),
        {"number": number, "tags": [f"tag {number}", {number}]},
        Order(number, [Line(number, [uuid.UUID(int=number), Color(1 + number % 600)])]),
        [decimal.Decimal(number), complex(number, 1), datetime.timedelta(number)],
    )
    return values[number % len(values)]


@pytest.mark.parametrize("level", LEVELS)
def test_threads_read_their_own_writes_and_lose_no_addition(shared, label, level):
    region = shared.region(label, **LEVELS[level])

    def step(thread, number):
        key = (f"k{thread}", thread, (thread, "x"), uuid.UUID(int=thread))[number % 4]
        region[key] = value_of(number)
        assert region[key] == region.get_many([key, "absent"])[0] == value_of(number)
        region.add("sum")
        if number % 50 == 0:
            assert key in list(region)
            del region[key]

    rounds = race(step)
    assert region.get("sum", consistency="strong") == sum(rounds)


def test_enum_keys_and_dtypes_outnumber_their_process_local_caches(region):
    def step(thread, number):
        member = Color(1 + (number * 7 + thread) % 600)
        region[member] = member.name
        assert region[member] == member.name
        region[thread] = array = np.zeros(2, f"S{1 + (number + thread * 500) % 2500}")
        assert region[thread].dtype == array.dtype

    race(step)


def test_views_keep_their_bytes_while_threads_overwrite_the_key(region):
    region["a"] = np.zeros(4000)

    def step(thread, number):
        view = region.view("a")
        first = view[0]
        region["a"] = np.full(4000, number * THREADS + thread)
        assert (view == first).all()

    race(step)


def test_a_value_that_changes_during_a_put_is_stored_with_parts_that_it_had(region):
    order, line, buffer = Order(0, []), Line(0, []), bytearray()
    value = {"list": [], "dict": {}, "set": set(), "order": order, "line": line, "bytes": buffer}

    def parts(number):
        return [[f"é {number}" * 3, {"n": [number]}] for _ in range(number % 30)]

    def change(_, number):
        value["list"][:] = order.items = line.items = parts(number)
        value["dict"].clear()
        value["dict"].update({(f"é{key}", number): parts(key) for key in range(number % 5)})
        value["set"].clear()
        value["set"].update(f"s{key} {number}" for key in range(number % 20))
        buffer[:] = b"x" * (number % 500)
        value["dict"] = value["dict"].copy()

    def put(thread, _):
        try:
            region[thread] = value
            region.put_many(value["dict"])
        except RuntimeError as error:
            assert "changed" in str(error)  # noqa: PT017 - only some puts raise
            return
        found = region[thread]
        assert set(found["bytes"]) <= {ord("x")}
        for items in (found["list"], found["order"].items, found["line"].items):
            assert all(text == f"é {inner['n'][0]}" * 3 for text, inner in items)

    region["first"] = value  # pickle itself writes the first instance of a class
    race(change, put, put, put)


def test_transactions_of_threads_preserve_the_total(region):
    region.put_many(dict.fromkeys(range(5), 100))

    def transfer(thread, number):
        def move(transaction):
            transaction[(thread + number) % 5] -= 1
            transaction[(thread + number + 1) % 5] += 1

        region.transact(move, retries=10**6)

    def audit(*_):
        assert region.transact(lambda tx: sum(tx[key] for key in range(5)), retries=10**6) == 500

    race(transfer, transfer, transfer, audit)


@pytest.mark.parametrize("live", [False, True])
def test_threads_of_a_cache_get_current_values_and_every_read_is_counted(shared, label, live):
    cache = shared.cache(label, load=lambda key: [key], maxsize=40, live=live)

    def step(thread, number):
        assert cache[number % 60] == [number % 60]
        cache.put(f"own {thread}", number)
        assert cache[f"own {thread}"] in (number, [f"own {thread}"])  # it may have been evicted

    rounds = race(step)
    assert cache.cache_info().hits + cache.cache_info().misses == 2 * sum(rounds)


def test_a_memoized_function_is_cleared_while_threads_call_it(shared, label):
    @dsm.memoize(label, cluster=shared)
    def square(number):
        return number * number

    def call(_, number):
        assert square(number % 30) == (number % 30) ** 2

    race(call, call, call, lambda *_: square.cache_clear())


def test_blocks_of_threads_are_atomic(shared, label):
    array = shared.array(label, (4, 2000), "i8")

    def step(thread, number):
        with array.writing(number % 4) as row:
            row += 1
        assert len(set(array.snapshot(thread))) == 1
        with array.reading(thread) as row:
            assert row[0] == row[-1]

    rounds = race(step)
    assert array.snapshot()[:, 0].sum() == sum(rounds)


def test_an_array_is_resized_while_threads_read_it(shared, label):
    array = shared.array(label, 100, "i8")
    array.fill(7)

    def read(*_):
        assert array.snapshot(0) == 7
        with array.reading(slice(50)) as part:
            assert part[49] == 7

    race(read, read, read, lambda _, number: array.resize(100 + number % 2))


def test_metrics_count_the_updates_of_all_threads(shared):
    requests = prometheus.Counter("thread_requests", "Requests.", ["path"], cluster=shared)
    rounds = race(lambda _, number: requests.labels(str(number // 10 % 200)).inc())
    lines = prometheus.generate_latest(shared).decode().splitlines()
    totals = [line.split()[-1] for line in lines if line.startswith("thread_requests_total")]
    assert sum(map(float, totals)) == sum(rounds)


def test_a_ring_changes_while_threads_look_up_keys():
    ring = dsm.HashRing(["a", "b"], virtual_nodes=20)

    def change(thread, _):
        ring.add_node(thread)
        assert thread in ring
        ring.remove_node(thread)

    def look_up(_, number):
        assert ring.node_for(number) in ("a", "b", 0, 2)
        assert {"a", "b"} <= set(ring.nodes_for(number)) & set(ring.weights) & set(ring)
        assert sum(ring.shares().values()) == pytest.approx(1)

    race(change, look_up)
    assert ring == dsm.HashRing(["a", "b"], virtual_nodes=20)


def test_threads_derive_clocks_from_a_shared_one():
    base = dsm.VectorClock({"a": 1, 2: 5})

    def step(thread, _):
        later = base.increment(f"node {thread}")
        assert base < later == later | base

    race(step)
    assert base == {"a": 1, 2: 5}
