"""The types that the public API gives to a user's program.

This file is checked with `mypy --strict` and never run. It imports nothing from the test suite, so
it can be checked outside the checkout against an installed wheel. Each `type: ignore` marks a
mistake that must be reported: strict mode fails if the comment is unused.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, assert_type

import numpy as np

import dsm_native as dsm
from dsm_native._etcd.application import Application
from dsm_native._tasks.residents.actor_calls import ActorFuture
from dsm_native._tasks.residents.actors import Actor
from dsm_native._tasks.scheduling.future import TaskFuture
from dsm_native.scale import HostsExecutor


def describe(number: int, unit: str = "") -> str:
    return f"{number}{unit}"


def opening() -> None:
    assert_type(dsm.open("shop", linger=60, stripes=64), dsm.Cluster)
    assert_type(dsm.open(dsm.EtcdURL("etcd://localhost/shop")), Application)
    assert_type(dsm.open("etcd://localhost/shop", host="web"), Application)
    assert_type(dsm.attach("shop"), dsm.Cluster)
    assert_type(dsm.current(), dsm.Cluster)
    with dsm.Cluster(nodes=2) as cluster:
        assert_type(cluster, dsm.Cluster)
    dsm.open("shop", strips=64)  # type: ignore[call-overload]


def etcd(shop: Application, pool: HostsExecutor) -> None:
    stock: dsm.Region[str, int] = shop.region("stock")
    assert_type(stock["apples"], int)
    assert_type(shop.map(describe, [1]), list[str])
    assert_type(shop.submit(describe, 1), TaskFuture[str])
    assert_type(shop.transact(lambda transaction: describe(1)), str)
    assert_type(pool.submit(describe, 1).result(), str)
    assert_type(list(pool.map(describe, [1])), list[str])
    assert_type(shop.counter("done").add(), int)
    assert_type(shop.queue("jobs").qsize(), int)
    shop.event("ready")  # type: ignore[attr-defined]


def regions(cluster: dsm.Cluster) -> None:
    stock: dsm.Region[str, int] = cluster.region("stock")
    assert_type(stock["apples"], int)
    assert_type(stock.get("apples"), int | None)
    assert_type(stock.get("apples", 0), int)
    assert_type(stock.get_versioned("apples"), tuple[int, int])
    assert_type(stock.wait("apples"), tuple[int, int])
    assert_type(list(stock.items()), list[tuple[str, int]])
    assert_type(stock.transact(lambda transaction: "done"), str)
    assert_type(cluster.region("untyped")["key"], Any)
    stock.put("apples", "many")  # type: ignore[arg-type]


def caches(cluster: dsm.Cluster) -> None:
    names: dsm.Cache[int, str] = cluster.cache("names", ttl=60, max_bytes="1M")
    assert_type(names[1], str)
    assert_type(names.get(1), str | None)
    assert_type(list(names), list[int])
    names.put(1, 2)  # type: ignore[arg-type]
    cluster.cache("names", time_to_live=60)  # type: ignore[call-arg]


async def queues(cluster: dsm.Cluster) -> None:
    jobs: dsm.Queue[bytes] = cluster.queue("jobs")
    assert_type(jobs.get(), bytes)
    assert_type(await jobs.get_async(), bytes)
    jobs.put("text")  # type: ignore[arg-type]


def tasks(cluster: dsm.Cluster) -> Future[str]:
    future = cluster.submit(describe, 1, node=0)
    assert_type(future, TaskFuture[str])
    assert_type(future.result(), str)
    assert_type(cluster.map(describe, [1, 2]), list[str])
    cluster.map(describe, [b"1"])  # type: ignore[arg-type]
    with cluster.executor() as executor:
        assert_type(executor.submit(describe, 1, unit="s").result(), str)
        assert_type(executor.at(node=0).submit(describe, 1).result(), str)
        assert_type(executor.map(describe, [1, 2]), Iterator[str])
        executor.submit(describe, "1")  # type: ignore[arg-type]
    return future


async def memoized() -> None:
    @dsm.memoize("prices", ttl=60)
    def price(item: str) -> float:
        return 1.0

    @dsm.memoize("pages")
    async def page(number: int) -> bytes:
        return b""

    assert_type(price("apple"), float)
    assert_type(await page(1), bytes)
    assert_type(price.cache_info(), dsm.CacheInfo)
    price(1)  # type: ignore[arg-type]


async def durations(cluster: dsm.Cluster, shop: Application, span: dsm.Duration) -> None:
    minute = timedelta(minutes=1)
    dsm.open("shop", linger=minute, lock_timeout=np.timedelta64(1, "s"))
    dsm.Cluster(checkpoint_interval=minute, detection=dsm.Detection(timeout_ms=minute))
    dsm.memoize("prices", ttl=minute, fresh=Decimal("0.5"))
    cluster.cache("names", ttl=minute, flush_delay=span).put(1, "a", ttl=minute, timeout=span)
    cluster.region("stock", ttl=minute).wait("apples", timeout=minute)
    cluster.lock("till").acquire(timeout=minute)
    cluster.event("open").wait(minute)
    cluster.queue("jobs").get(timeout=minute)
    await cluster.queue("jobs").put_async(1, timeout=minute)
    cluster.array("grid").snapshot(timeout=minute)
    cluster.submit(describe, 1, task_timeout=minute).result(minute)
    cluster.links.delay(0, 1, minute)
    shop.region("stock").put("apples", 1, timeout=minute)
    assert_type(cluster.cache("names").ttl, float)
    assert_type(dsm.Detection().timeout_ms, int)
    cluster.cache("names", ttl="60")  # type: ignore[arg-type]


def sizes_and_counts(cluster: dsm.Cluster, size: dsm.Size, count: dsm.Count) -> None:
    two = np.int64(2)
    dsm.Cluster(two, count, stripes=two, segment_bytes=1e9, scrub_bytes_per_s=size)
    cluster.cache("names", max_bytes=np.int64(1 << 20))
    cluster.array("grid", (two, two), tile_rows=two)
    cluster.semaphore("seats", two).release(two)
    cluster.default.put("key", 1, if_version=np.uint64(1))
    cluster.submit(describe, 1, node=two, retries=count)
    dsm.Pool(two).map(describe, [1], two)
    cluster.queue("jobs", 2.0)  # type: ignore[arg-type]
    cluster.cache("names", max_bytes=timedelta(1))  # type: ignore[arg-type]


def actors_and_detached_tasks(cluster: dsm.Cluster) -> None:
    future = cluster.executor(detach=True, result_ttl=60).submit(describe, 1)
    assert_type(future.id, str)
    assert_type(future.result(), str)
    cluster.task(future.id).interrupt(force=True)
    path = cluster.actor(Path, ("model",), name="path")
    assert_type(path, Actor[Path])
    assert_type(cluster.actor(name="path").exists(), ActorFuture[Any])
    cluster.restart_actor(path)
    cluster.stop_actor(path)
    cluster.executor(result_ttl=60)  # type: ignore[call-overload]
    cluster.actor()  # type: ignore[call-overload]


def paths(cluster: dsm.Cluster, path: dsm.AnyPath) -> None:
    dsm.Cluster(checkpoint_path=b"saved", recover_from=Path("saved"))
    dsm.SavedCheckpoint(path)
    dsm.stores.SQLite(b"store.db")
    cluster.recover_from(3)  # type: ignore[arg-type]


def frozen_files(path: Path, prices: dict[str, int]) -> None:
    assert_type(dsm.open_frozen(path, build=prices.copy, sources=path), dsm.FrozenDict[str, int])
    assert_type(dsm.open_frozen(path, build=lambda: [*prices]), dsm.FrozenList[str])
    assert_type(dsm.open_frozen(path, build=lambda: {*prices}), dsm.FrozenSet[str])
    assert_type(dsm.open_frozen(path, build=prices.copy, attributes=True), dict[str, int])
    assert_type(dsm.open_frozen(path, build=Decimal, sources=[path, "data"]), Decimal)
    assert_type(dsm.open_frozen(path, build=prices.items, stream=dict), dsm.FrozenDict[str, int])
    assert_type(dsm.open_frozen(path, build=prices.values, stream=list), dsm.FrozenList[int])
    assert_type(dsm.open_frozen(path, build=prices.keys, stream=set), dsm.FrozenSet[str])
    assert_type(dsm.open_frozen(path), Any)
    dsm.open_frozen(path, build=prices)  # type: ignore[call-overload]
