"""Data that a release writes to etcd and to the SQLite and Redis stores.

    services.py DIR     writes it with the installed release and saves the raw bytes in DIR

`test_stored_data.py` loads those bytes into fresh servers and reads them with the current code.
Never change the contents that are written here; add new ones under a new name.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import stored

import dsm_native as dsm

APPLICATION = "released"
PREFIX = "released:"
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}
COUNTERS = {"orders": 7, "zero": 0, "lowest": -(1 << 63), "é/…": (1 << 63) - 1}


def contents() -> dict[str, dict]:
    """Return the mappings that each service stores, by region, table or prefix."""
    values, keys = stored.values(None), stored.keys(None)
    del values["surrogate"], keys["a\ud800"]  # SQLite refuses text that is not valid UTF-8
    new_keys = stored.new_keys(None)
    new_keys = {1: new_keys.pop(True), 2: new_keys.pop(2.0)} | new_keys  # stored as integers
    return {
        "values": values,
        "keys": keys,
        "new keys": new_keys,
        "é/…": {"counter": 7},
    }


def records() -> dict[str, object]:
    """Return objects of the package's own classes, whose pickles name module paths."""
    return {
        "detection": dsm.Detection(20, 100, 400),
        "event": dsm.NodeEvent(1, 2.0, "dead", 3, 4, 5, "kernel"),
        "check": dsm.CheckReport(1, 2, 3, 1, 0, ("text",), {}),
        "message": dsm.TracedMessage(1.0, 2.0, 0, 1, "vote", {}),
        "status": dsm.ConsensusStatus(1, 0, (2,), 3, 4, {}, 0),
        "sibling": dsm.Sibling("value", 1),
        "cache message": dsm.CacheMessage("invalidate", "key"),
        "error": dsm.StoreFullError("text"),
    }


@contextlib.contextmanager
def redis_server() -> Iterator[str]:
    """Run a private Redis server and yield its URL."""
    with tempfile.TemporaryDirectory() as folder:
        socket = Path(folder, "socket")
        command = ["redis-server", "--port", "0", "--save", "", "--unixsocket", socket]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as server:
            try:
                assert any(b"ready to accept" in line.lower() for line in server.stdout)
                yield f"unix://{socket}"
            finally:
                server.kill()


def save_sqlite(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "store.sqlite")
        for table, items in (contents() | {"records": records()}).items():
            dsm.stores.SQLite(path, table).update(items)
        with contextlib.closing(sqlite3.connect(path)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        shutil.copy(path, folder)


def save_redis(folder: Path) -> None:
    import redis

    with redis_server() as url, redis.from_url(url) as client:
        for name, items in (contents() | {"records": records()}).items():
            dsm.stores.Redis(url, f"{PREFIX}{name}:").update(items)
        pairs = [(key, client.get(key)) for key in sorted(client.keys())]
    save_pairs(folder / "redis.txt", [[base64.b64encode(x).decode() for x in p] for p in pairs])


def save_etcd(folder: Path) -> None:
    sys.path.append(str(Path(__file__).parent.parent))
    from etcd_members import etcd

    with etcd(1) as members, dsm.open(f"{members.address}/{APPLICATION}") as application:
        for name, items in (contents() | {"records": records()}).items():
            region = application.region(name, allow_pickle=True)
            for key, value in items.items():
                region[key] = value
        rows = members._ask(0, "/v3/kv/range", ALL_KEYS)["kvs"]
    save_pairs(folder / "etcd.txt", [[row["key"], row.get("value", "")] for row in rows])


def queue_items() -> list[object]:
    """Return the items that wait in the queue "items"."""
    return [*contents()["values"].values(), *records().values()]


def save_etcd_objects(folder: Path) -> None:
    """Save counters and queues, as they are when their consumer has died.

    A queue also depends on the order in which its keys were created, and on how often each was
    written. The file therefore lists the keys in that order, each once per write.
    """
    sys.path.append(str(Path(__file__).parent.parent))
    from etcd_members import etcd

    with etcd(1) as members, dsm.open(f"{members.address}/{APPLICATION}?allow_pickle=true") as shop:
        for name, value in COUNTERS.items():
            shop.counter(name).add(value)
        items, jobs = shop.queue("items"), shop.queue("jobs é/…", maxsize=9, acknowledge=True)
        for item in ("done", "unfinished", *queue_items()):
            items.put(item)
        assert (items.get(), items.get()) == ("done", "unfinished")
        items.task_done()
        for job in ("acknowledged", "held", "requeued", "also held", "waiting"):
            jobs.put(job)
        deliveries = [jobs.take() for _ in range(4)]
        deliveries[0].ack()
        deliveries[2].nack()
        rows = members._ask(0, "/v3/kv/range", ALL_KEYS)["kvs"]
    pairs = [
        [row["key"], row.get("value", "")]
        for row in sorted(rows, key=lambda row: int(row["create_revision"]))
        if "lease" not in row
        for _ in range(int(row["version"]))
    ]
    save_pairs(folder / "etcd-objects.txt", pairs)


def save_pairs(path: Path, pairs: list[list[str]]) -> None:
    """Write one base64 key and value per line."""
    path.write_text("".join(json.dumps(pair) + "\n" for pair in pairs))


def load_pairs(path: Path) -> list[list[str]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


if __name__ == "__main__":
    (target,) = map(Path, sys.argv[1:])
    for save in (save_sqlite, save_redis, save_etcd, save_etcd_objects):
        save(target)
