"""Ways to consume the results of a pool: `python _consumers.py ours|standard WAY BYTES`.

Each way receives 60 times that many bytes, and returns their number. The script prints the seconds
from the pool's start to its end. It imports nothing from `benches`, so any build can run it.
"""

import asyncio
import importlib
import multiprocessing
import queue
import random
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent import futures

import numpy as np

COUNT, WORKERS = 60, 2
EXECUTOR, POOL = "ProcessPoolExecutor", "Pool"
WRITE_S_PER_BYTE = 2.5e-9  # slower than shared memory, and about as fast as the standard pipe
WAYS: dict[str, tuple[str, str, Callable]] = {}


def register(kind: str, label: str) -> Callable:
    return lambda function: WAYS.setdefault(function.__name__, (label, kind, function))[2]


def load(size: int) -> np.ndarray:
    return np.ones(size, "u1")


def render(size: int) -> dict:
    return {"status": 200, "body": "x" * size}


def write(result: np.ndarray) -> int:
    time.sleep(len(result) * WRITE_S_PER_BYTE)
    return len(result)


def compute(result: np.ndarray) -> int:
    end = time.thread_time() + len(result) * WRITE_S_PER_BYTE
    while time.thread_time() < end:
        sum(range(200))
    return len(result)


def count_bytes(results: Iterable[np.ndarray]) -> int:
    return sum(map(len, results))


def submit_all(executor, size: int) -> list[futures.Future]:
    return [executor.submit(load, size) for _ in range(COUNT)]


def fetch(executor, size: int) -> asyncio.Future:
    return asyncio.get_running_loop().run_in_executor(executor, load, size)


@register(EXECUTOR, "asyncio.gather")
async def gather(executor, size: int) -> int:
    return count_bytes(await asyncio.gather(*(fetch(executor, size) for _ in range(COUNT))))


@register(EXECUTOR, "polling done() every 20 ms")
def poll(executor, size: int) -> int:
    pending = submit_all(executor, size)
    while not all(future.done() for future in pending):
        time.sleep(0.02)
    return count_bytes(future.result() for future in pending)


@register(EXECUTOR, "eight coroutines await small and large results")
async def alternate(executor, size: int) -> int:
    results, numbers = [], iter(range(COUNT))

    async def work() -> None:
        for _ in numbers:
            await fetch(executor, 20_000)
            results.append(await fetch(executor, size))

    await asyncio.gather(*(work() for _ in range(8)))
    return count_bytes(results)


@register(EXECUTOR, "a server awaits 50 MB results beside small requests")
async def serve(executor, size: int) -> int:
    exports = []

    async def request_previews() -> None:
        while len(exports) < COUNT // 5:
            preview = await fetch(executor, 20_000)
            await asyncio.sleep(len(preview) / 1e6)

    clients = asyncio.gather(*(request_previews() for _ in range(4)))
    while len(exports) < COUNT // 5:
        exports.append(await fetch(executor, 5 * size))
    await clients
    return count_bytes(exports)


@register(EXECUTOR, "a server caches dicts with 2 MB of text")
async def cache_pages(executor, size: int) -> int:
    keys = iter(random.Random(1).choices(range(5 * COUNT // 2), k=5 * COUNT))
    loop, cache, sizes = asyncio.get_running_loop(), {}, []

    async def handle_requests() -> None:
        for key in keys:
            cache[key] = await loop.run_in_executor(executor, render, size // 5)
            sizes.append(len(cache[key]["body"]))

    await asyncio.gather(*(handle_requests() for _ in range(8)))
    return sum(sizes)


@register(EXECUTOR, "asyncio.as_completed, a loop that sleeps")
async def await_slowly(executor, size: int) -> int:
    received = 0
    for next_result in asyncio.as_completed(map(fetch, [executor] * COUNT, [size] * COUNT)):
        received += await asyncio.sleep(size * WRITE_S_PER_BYTE, len(await next_result))
    return received


@register(EXECUTOR, "coroutines retain a quarter")
async def sample_in_coroutines(executor, size: int) -> int:
    async def sample() -> np.ndarray:
        return (await fetch(executor, size))[: size // 4].copy()

    return 4 * count_bytes(await asyncio.gather(*(sample() for _ in range(COUNT))))


@register(EXECUTOR, "result() of each future")
def read_in_order(executor, size: int) -> int:
    return count_bytes([future.result() for future in submit_all(executor, size)])


@register(EXECUTOR, "futures.wait for 200 kB results")
def wait_for_many(executor, size: int) -> int:
    pending = [executor.submit(load, size // 50) for _ in range(50 * COUNT)]
    return count_bytes(future.result() for future in futures.wait(pending).done)


@register(EXECUTOR, "as_completed, a loop that sleeps")
def write_completed(executor, size: int) -> int:
    return sum(write(done.result()) for done in futures.as_completed(submit_all(executor, size)))


@register(EXECUTOR, "as_completed over a retained list, a loop that sleeps")
def retain_completed(executor, size: int) -> int:
    pending = submit_all(executor, size)
    return sum(write(done.result()) for done in futures.as_completed(pending))


@register(EXECUTOR, "as_completed, a loop that calls numpy")
def reduce_completed(executor, size: int) -> int:
    completed = futures.as_completed(submit_all(executor, size))
    return sum(max(int(done.result().sum()) for _ in range(5)) for done in completed)


@register(EXECUTOR, "as_completed, a loop that computes in Python")
def compute_completed(executor, size: int) -> int:
    return sum(compute(done.result()) for done in futures.as_completed(submit_all(executor, size)))


@register(EXECUTOR, "as_completed, a loop that retains a quarter")
def sample_completed(executor, size: int) -> int:
    completed = futures.as_completed(submit_all(executor, size))
    return 4 * count_bytes([done.result()[: size // 4].copy() for done in completed])


@register(EXECUTOR, "as_completed feeds a thread that sleeps")
def forward_completed(executor, size: int) -> int:
    completed = futures.as_completed(submit_all(executor, size))
    with futures.ThreadPoolExecutor(1) as writer:
        return sum(writer.map(write, (done.result() for done in completed)))


@register(EXECUTOR, "a list of an executor's map")
def list_map(executor, size: int) -> int:
    return count_bytes(list(executor.map(load, [size] * COUNT)))


@register(POOL, "imap, a loop that sleeps")
def write_stream(pool, size: int) -> int:
    return sum(map(write, pool.imap(load, [size] * COUNT)))


@register(POOL, "zip of two imap iterators")
def zip_streams(pool, size: int) -> int:
    streams = [pool.imap(load, [size] * (COUNT // 2)) for _ in range(2)]
    return sum(map(count_bytes, zip(*streams, strict=True)))


@register(POOL, "get() of each apply_async")
def get_in_order(pool, size: int) -> int:
    pending = [pool.apply_async(load, [size]) for _ in range(COUNT)]
    return count_bytes([result.get() for result in pending])


@register(POOL, "many map_async of 1 MB results, a loop that sleeps")
def write_maps(pool, size: int) -> int:
    pending = [pool.map_async(load, [size // 10] * 20, 1) for _ in range(COUNT // 2)]
    return sum(sum(map(write, pending.pop(0).get())) for _ in range(COUNT // 2))


def call_back_and_join(pool, sizes: list[int], callback: Callable) -> None:
    for size in sizes:
        pool.apply_async(load, [size], callback=callback)
    pool.close()
    pool.join()


@register(POOL, "callbacks fill a list")
def store_in_callbacks(pool, size: int) -> int:
    results = []
    call_back_and_join(pool, [size] * COUNT, results.append)
    return count_bytes(results)


@register(POOL, "callbacks retain a quarter of 200 kB results")
def sample_in_callbacks(pool, size: int) -> int:
    parts, sizes = [], [size // 50] * (50 * COUNT)
    call_back_and_join(pool, sizes, lambda result: parts.append(result[: size // 200].copy()))
    return 4 * count_bytes(parts)


@register(POOL, "callbacks retain a quarter beside an idle thread")
def sample_beside_thread(pool, size: int) -> int:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    return sample_in_callbacks(pool, size)


@register(POOL, "callbacks feed a thread that sleeps")
def feed_thread(pool, size: int) -> int:
    results, sizes = queue.SimpleQueue(), []
    writes = (write(results.get()) for _ in range(COUNT))
    writer = threading.Thread(target=sizes.extend, args=[writes])
    writer.start()
    call_back_and_join(pool, [size] * COUNT, results.put)
    writer.join()
    return sum(sizes)


def main(side: str, way: str, size: int) -> None:
    _, kind, consume = WAYS[way]
    standard = "multiprocessing" if kind == POOL else "concurrent.futures"
    create = getattr(importlib.import_module("dsm_native.mp" if side == "ours" else standard), kind)
    multiprocessing.set_start_method("fork")
    start = time.perf_counter()
    with create(WORKERS) as pool:
        received = consume(pool, size)
        if asyncio.iscoroutine(received):
            received = asyncio.run(received)
    assert received == COUNT * size
    print(time.perf_counter() - start)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
