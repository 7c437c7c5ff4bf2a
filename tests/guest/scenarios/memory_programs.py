"""Programs that run under a memory limit. The arguments name one and give its numbers."""

import contextlib
import os
import sys
from pathlib import Path

import dsm_native as dsm
from dsm_native import mp

MB = 1_000_000
ENTRY = bytes(MB // 10)


def open_cluster(**settings):
    return dsm.open("limited", replication_factor=1, **settings)


def fill_cache(megabytes, bound=0, request=0, orders=0):
    """Fill a cache, and then allocate for a request and write to a region."""
    cluster = open_cluster()
    pages = cluster.cache("pages", max_bytes=bound * MB or None)
    for number in range(10 * megabytes):
        pages[number] = ENTRY
    assert len(b"x" * (request * MB)) == request * MB
    for number in range(10 * orders):
        cluster[number] = ENTRY
    print(len(pages) // 10)


def add_orders(megabytes):
    """Add saved data until the store is full, and print its size."""
    orders = open_cluster(linger=600, data_dir="/var/tmp/data").region("orders")
    with contextlib.suppress(dsm.StoreFullError):
        for number in range(len(orders), len(orders) + 10 * megabytes):
            orders[number] = ENTRY
    print(len(orders) // 10)


def add_orders_in_steps(megabytes):
    """Leave a chain of several checkpoint files."""
    cluster = open_cluster(linger=600, data_dir="/var/tmp/data")
    orders = cluster.region("orders")
    with contextlib.suppress(dsm.StoreFullError):
        for number in range(1000 * megabytes):
            orders[number] = ENTRY[:1000]
            if number >= 40_000 and number % 4000 == 0:
                cluster.checkpoint("/var/tmp/data/limited")
    print(len(orders) // 10)


def use_manager(ballast, megabytes):
    private = b"x" * (ballast << 20)
    with mp.Manager() as manager:
        shared = manager.dict()
        with contextlib.suppress(dsm.StoreFullError):
            for number in range(10 * megabytes):
                shared[number] = private[: len(ENTRY)]
        print(len(shared) // 10)


def fill_kernel_caches(file_megabytes, name_megabytes):
    with open("/var/tmp/cached", "wb") as file:
        for _ in range(10 * file_megabytes):
            file.write(ENTRY)
        os.fsync(file.fileno())
    for number in range(2000 * name_megabytes):  # the kernel remembers each missing name
        os.access(f"/var/tmp/{os.getpid()}{number:0245}", os.F_OK)


def add_orders_after_files(megabytes):
    fill_kernel_caches(20, 50)
    add_orders(megabytes)


def create_result(megabytes):
    return b"x" * (megabytes * MB)


def map_results(count, megabytes):
    with mp.Pool(2) as pool:
        print(sum(map(len, pool.imap(create_result, [megabytes] * count))) // MB)


def map_results_on_cluster(count, megabytes):
    with dsm.Cluster(2, 1, stripes=64) as cluster, dsm.Pool(cluster=cluster) as pool:
        print(sum(map(len, pool.imap(create_result, [megabytes] * count))) // MB)


def collect_results(count, megabytes):
    with dsm.Cluster(2, 1, stripes=64) as cluster, dsm.Pool(cluster=cluster) as pool:
        print(sum(map(len, pool.map(create_result, [megabytes] * count))) // MB)


def read_futures_late(count, megabytes):
    with dsm.Cluster(nodes=2) as cluster, cluster.executor() as executor:
        futures = [executor.submit(create_result, megabytes) for _ in range(count)]
    print(sum(len(futures.pop().result()) for _ in range(count)) // MB)


def record_files():
    """Print the kernel's files for tests/memory/cgroups/, with 20 MB in each kind of memory."""
    open_cluster()["shared"] = bytes(20 * MB)
    fill_kernel_caches(20, 20)
    paths = [Path("/proc", name) for name in ("self/cgroup", "meminfo", "sys/vm/swappiness")]
    names = ["max", "high", "current", "stat", "swap.max", "swap.current"]
    names += [f"{kind}{one}_in_bytes" for kind in ("", "memsw.") for one in ("limit", "usage")]
    for mount in ("/sys/fs/cgroup", "/sys/fs/cgroup/memory"):
        paths += [Path(mount, f"system.slice/limited.service/memory.{name}") for name in names]
    print("".join(f"==> {path}\n{path.read_text()}" for path in paths if path.exists()), end="")


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
