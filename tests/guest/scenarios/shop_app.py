"""The WSGI application of the scenarios. A request for /NAME returns the result of that action."""

import tempfile
from pathlib import Path

import shop_tasks

import dsm_native as dsm
from dsm_native import mp

cluster = dsm.open("shop", linger=60, data_dir="/var/lib/shop")
orders = cluster.region("orders")


def create_order(number):
    return f"order {number} " * 100


def count_orders():
    assert dict(orders.items()) == {number: create_order(number) for number in range(len(orders))}
    return len(orders)


def add_orders():
    for number in range(len(orders), len(orders) + 100):
        orders[number] = create_order(number)
    return count_orders()


def exhaust_memory_in(executor):
    with tempfile.TemporaryDirectory() as folder, executor:
        try:
            return executor.submit(shop_tasks.exhaust_memory_once, Path(folder, "ran")).result()
        except MemoryError:
            return "MemoryError"


ACTIONS = {
    "/add": add_orders,
    "/count": count_orders,
    "/exhaust-node": lambda: exhaust_memory_in(cluster.executor(retries=1)),
    "/exhaust-pool": lambda: exhaust_memory_in(mp.ProcessPoolExecutor(1, retries=1)),
    "/exhaust-limited": lambda: exhaust_memory_in(mp.ProcessPoolExecutor(1, memory_limit="50M")),
}


def app(environ, start_response):
    result = ACTIONS[environ["PATH_INFO"]]()
    start_response("200 OK", [])
    return [str(result).encode()]
