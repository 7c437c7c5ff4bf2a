"""Uses each part that depends on the kernel once, with kills. Run it inside a sandbox."""

import logging
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import dsm_native as dsm
from dsm_native import mp


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def die_once(path):
    if not path.exists():
        path.touch()
        die()
    return "retried"


def double(source, target):
    target[:] = 2 * source


def run_and_die(action):
    if (child := os.fork()) == 0:
        try:
            action()
            die()
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL


def visit_data(folder):
    large = np.arange(400_000.0)  # it would get huge pages
    with dsm.open("tour", stripes=16) as cluster:
        cluster["large"] = large
        assert (cluster.default.view("large") == large).all()
        lock, grid = cluster.lock("till"), cluster.array("grid", (4, 4), "f8")

        def hold_and_die():
            lock.acquire()
            cluster.queue("jobs").put("job")
            with grid.writing(slice(0, 2)) as rows:
                rows += 1
                die()

        run_and_die(hold_and_die)
        assert lock.acquire(timeout=30)
        assert (cluster.queue("jobs").get(timeout=30), grid.snapshot().sum()) == ("job", 0)
        lock.release()
        cluster.checkpoint(folder / "saved")
        assert dsm.verify(folder / "saved").ok
        assert not cluster.check().problems


def visit_tasks(folder):
    with dsm.open("tour", nodes=1, stripes=16) as cluster:
        assert cluster.submit(die_once, folder / "task", retries=1).result(60) == "retried"
        assert cluster.submit(len, bytes(3 << 20)).result(60) == 3 << 20


def visit_standby(folder):
    def write_back():
        cluster = dsm.Cluster(nodes=1, stripes=16)
        store = dsm.stores.SQLite(folder / "orders.db")
        cluster.cache("orders", store=store, write="back", flush_delay=3600)["order"] = 1
        die()

    run_and_die(write_back)
    while not dict(dsm.stores.SQLite(folder / "orders.db")) or list(Path("/dev/shm").glob("dsm*")):
        time.sleep(0.05)


def visit_pools(folder):
    data = dsm.share(np.ones((2, 200_000)))
    cluster = dsm.Cluster(1)
    for library, options in (mp, {}), (dsm, {"cluster": cluster}):
        out = dsm.zeros(data.shape)
        with library.Pool(1, retries=1, **options) as pool:
            pool.starmap(double, zip(data, out, strict=True))
            assert pool.apply(die_once, (folder / library.__name__,)) == "retried"
            assert pool.apply(bytes, (3 << 20,)) == bytes(3 << 20)
        assert (out == 2).all()
    cluster.close()


def visit_queue(_):
    queue = mp.Queue()
    run_and_die(lambda: queue.put(bytes(1 << 20)))
    assert queue.get(timeout=30) == bytes(1 << 20)


def visit_manager(_):
    with mp.Manager() as manager, mp.Pool(1, memory_limit="1G") as pool:
        shared = manager.dict(a=1)
        assert pool.apply(len, (shared,)) == 1


def visit_frozen(folder):
    for version in (1, 2):
        dsm.save_frozen(folder / "table", [version])
    assert list(dsm.open_frozen(folder / "table")) == [2]


PARTS = ("data", "tasks", "standby", "pools", "queue", "manager", "frozen")

if __name__ == "__main__":
    logging.getLogger("dsm_native").addFilter(lambda record: "die_once" not in record.getMessage())
    for part in sys.argv[1:] or PARTS:
        with tempfile.TemporaryDirectory() as scratch:
            globals()[f"visit_{part}"](Path(scratch))
        print(part)
        sys.stdout.flush()
