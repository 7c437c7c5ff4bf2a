"""Run one job over a large table with the standard pool and with ours, and kill one of our workers.

`make demo` runs this program. Each standard worker unpickles its own copy of the table, and ours
read one frozen copy. The times include the start of the workers, the freezing and the kill.
"""

import multiprocessing
import os
import signal
import sys
import time

import psutil

import dsm_native.mp as mp
from dsm_native import freeze

WORKERS, PRODUCTS, BATCH = 4, 150_000, 5_000


def remember(*values):
    global catalog, pending_kills
    catalog, pending_kills = values


def value_stock(start):
    if start == PRODUCTS // 2 and pending_kills.acquire(block=False):
        os.kill(os.getpid(), signal.SIGKILL)
    products = (catalog[f"product {number}"] for number in range(start, start + BATCH))
    return sum(product["cents"] * sum(product["stock"]) for product in products)


def run_job(label, module, prepare, table, kills):
    context, started = module.get_context("spawn"), time.perf_counter()
    permits = context.Semaphore(kills)
    options = {"retries": kills} if kills else {}
    with context.Pool(WORKERS, remember, (prepare(table), permits), **options) as pool:
        total = sum(pool.map(value_stock, range(0, PRODUCTS, BATCH), chunksize=1))
        seconds = time.perf_counter() - started
        processes = [psutil.Process(), *psutil.Process().children()]
        megabytes = sum(process.memory_full_info().pss for process in processes) / 1e6
    killed = kills - permits.get_value()
    print(f"{label:24}{seconds:6.2f} s {megabytes:6.0f} MB in all   workers killed: {killed}")
    return total


if __name__ == "__main__":
    print(f"{WORKERS} spawned workers add up the stock of {PRODUCTS:,} products.", flush=True)
    table = {f"product {n}": {"cents": n % 9973, "stock": [n % 7, n]} for n in range(PRODUCTS)}
    ours = run_job("dsm_native.mp, frozen", mp, freeze, table, kills=1)
    standard = run_job("multiprocessing", multiprocessing, lambda plain: plain, table, kills=0)
    print("the same result:", ours == standard)
    sys.exit(ours != standard)
