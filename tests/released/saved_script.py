"""The script whose detached tasks `saved_tasks.py` saves: saved_script.py CLUSTER DIR.

Each task has other kinds of definitions or values, because each kind puts other names of the
package into the stored pickle. Never change a task; add one under a new name.
"""

import collections
import dataclasses
import enum
import functools
import itertools
import sys
import time
import typing
from random import randint

import numpy as np

import dsm_native as dsm

CENTURY = 100 * 365 * 86400
RATES = {"net": 2}
SQUARES = {number: number * number for number in range(2000)}
CITIES = dsm.freeze({"Oslo": [59, 10]})
Item = typing.TypeVar("Item", bound=int)
Count = typing.NewType("Count", int)
Point = collections.namedtuple("Point", "x y")
currency = None


class Size(enum.Enum):
    SMALL = 1, "S"
    LARGE = 3, "L"

    def __init__(self, factor, letter):
        self.factor, self.letter = factor, letter


@dataclasses.dataclass
class Basket(typing.Generic[Item]):
    count: Item
    size: Size = Size.SMALL
    notes: list = dataclasses.field(default_factory=list)

    @functools.cached_property
    def total(self):
        return RATES["net"] * self.count * self.size.factor


class Scale:
    __slots__ = ("factor",)

    def __init__(self, factor):
        self.factor = factor

    def __call__(self, items):
        return [self.factor * item for item in items]


class RefusedError(Exception):
    def __init__(self, order, *, reason):  # `args` alone cannot recreate it
        super().__init__(f"order {order}: {reason}")
        self.reason = reason


@functools.lru_cache(8)
def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


@functools.singledispatch
def describe(_value):
    return "other"


describe.register(list, lambda _: "list")


@dsm.memoize("discounts", ttl=CENTURY)
def discount(count):
    return count // 10


@dsm.memoize("surcharges", key=lambda count, _note: count)
async def surcharge(count, _note):
    return count + 1


def create_adder(offset):
    def add(items):
        return offset + sum(items)

    return add


def use_classes(basket, items):
    return basket.total + sum(items), basket.size.letter, Point(*items).y, Count(4)


def use_globals(items):
    return RATES["net"], SQUARES[1999], list(CITIES["Oslo"]), randint(7, 7), items


def use_wrappers(items):
    return fibonacci(10), describe(items), describe(None)


def use_memoized(_items):
    import asyncio

    found = discount(30), discount(30), discount(count=50), asyncio.run(surcharge(1, None))
    discount.cache_invalidate(30)
    discount.cache_clear()
    return found


def use_arrays(large, read_only, _items):
    return int(large.sum()), read_only.tolist()


def use_handles(cluster, region, cache, lock, counter, _items):
    with lock:
        return cluster["greeting"], region["key"], cache["key"], counter.add(1)


def set_currency(name):
    global currency
    currency = name


def use_initializer(_items):
    return currency


def put_product(products, number, items):
    products.put(number * sum(items))


def refuse(order, _items=None):
    raise RefusedError(order, reason="sold out")


def submit_finished(jobs):
    tasks = {
        "result": jobs.submit(Basket, 5, Size.LARGE),
        "error": jobs.submit(refuse, 7),
        "own error": jobs.submit(lambda: dsm.current()["missing"]),
    }
    for task in tasks.values():
        task.exception()
    return tasks


def submit_waiting(cluster, jobs):
    """Return tasks that wait for the first, which waits for an item in the queue "gate"."""
    gate = jobs.submit(lambda queue: queue.get(), cluster.queue("gate"))
    limited = cluster.executor(
        detach=True, result_ttl=CENTURY, initializer=set_currency, initargs=("EUR",), retries=0,
        max_workers=1, task_timeout=600, memory_limit="64G", max_tasks_per_child=50,
    )  # fmt: skip
    cluster["greeting"] = "hello"
    region, cache = cluster.region("prices"), cluster.cache("pages", maxsize=9)
    region["key"], cache["key"] = 1, 2
    handles = cluster, region, cache, cluster.lock("lock"), cluster.counter("visits")
    tasks = {
        "gate": gate,
        "classes": jobs.submit(use_classes, Basket(20, Size.LARGE), gate),
        "callable": jobs.submit(Scale(3), gate),
        "closure": jobs.submit(create_adder(10), items=gate),
        "globals": jobs.submit(use_globals, gate),
        "wrappers": jobs.submit(use_wrappers, gate),
        "memoized": jobs.submit(use_memoized, gate),
        "arrays": jobs.submit(use_arrays, np.ones(40_000, "u1"), np.frombuffer(b"ab", "u1"), gate),
        "handles": jobs.submit(use_handles, *handles, gate),
        "settings": limited.submit(use_initializer, gate),
        "late error": jobs.submit(refuse, 8, gate),
    }
    products = itertools.repeat(cluster.queue("products"))
    jobs.map(put_product, products, range(3), itertools.repeat(gate))
    while not gate.running():
        time.sleep(0.01)
    return tasks


def submit_after_causal_write(cluster, jobs, gate):
    """A call carries the writes that its submitter has seen and some replica lacks."""
    posts = cluster.region("posts", consistency="causal")
    cluster.links.cut(0, 1)
    posts["first"] = "post"
    task = jobs.submit(lambda _items: posts["first"], gate)
    cluster.links.heal()
    return {"causal": task}


def main(name, directory):
    settings = {"nodes": 2, "replication_factor": 2, "stripes": 2, "faults": True}
    with dsm.open(name, data_dir=directory, **settings) as cluster:
        jobs = cluster.executor(detach=True, result_ttl=CENTURY)
        tasks = submit_finished(jobs) | submit_waiting(cluster, jobs)
        tasks |= submit_after_causal_write(cluster, jobs, tasks["gate"])
        cluster.region("tasks").update(tasks)


if __name__ == "__main__":
    main(*sys.argv[1:])
