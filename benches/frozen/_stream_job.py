"""One program of streams.py or options.py: _stream_job.py JOB STORE FOLDER COPIES.

It imports only what its store needs, because its time and memory include the start of Python.
"""

import os
import resource
import sys
import time
from itertools import islice

import msgspec

TRANSACTION_RECORDS = 10_000


def read_records(folder, copies):
    decode = msgspec.json.Decoder().decode
    for copy in range(copies):
        with open(f"{folder}/records.jsonl", "rb") as lines:
            for record in map(decode, lines):
                yield f"{copy}-{record['geonameid']}", record


def build_ours(path, records):
    import dsm_native as dsm

    dsm.save_frozen(path, records, stream=dict)
    return len(dsm.open_frozen(path))


def build_lmdb(path, records):
    import lmdb

    encode = msgspec.msgpack.Encoder().encode
    entries = ((key.encode(), encode(record)) for key, record in records)
    with lmdb.open(path, map_size=1 << 36, subdir=False, sync=False, lock=False) as store:
        count = TRANSACTION_RECORDS
        while count == TRANSACTION_RECORDS:
            with store.begin(write=True) as transaction:
                count, _ = transaction.cursor().putmulti(islice(entries, TRANSACTION_RECORDS))
        store.sync(True)
        return store.stat()["entries"]


def build_sqlite(path, records):
    import sqlite3

    encode = msgspec.msgpack.Encoder().encode
    with sqlite3.connect(path) as database:
        database.execute("PRAGMA journal_mode = OFF")
        database.execute("CREATE TABLE records (key TEXT PRIMARY KEY, value BLOB)")
        rows = ((key, encode(record)) for key, record in records)
        return database.executemany("INSERT INTO records VALUES (?, ?)", rows).rowcount


def open_table(store, path):
    """Return a function that looks a record up."""
    if store.startswith("ours"):
        import dsm_native as dsm

        return dsm.open_frozen(path, readahead=store == "ours").__getitem__
    import lmdb

    options = {"subdir": False, "readonly": True, "lock": False, "readahead": store == "lmdb"}
    get, decode = lmdb.open(path, **options).begin().get, msgspec.msgpack.Decoder().decode
    return lambda key: decode(get(key.encode()))


def look_up(find, keys):
    """Return a sum over the records, and the seconds and the bytes from the disk for each."""
    blocks, started = resource.getrusage(resource.RUSAGE_SELF).ru_inblock, time.perf_counter()
    total = sum(record["population"] + len(record["name"]) for record in map(find, keys))
    seconds = time.perf_counter() - started
    blocks = resource.getrusage(resource.RUSAGE_SELF).ru_inblock - blocks
    return total, seconds / len(keys), 512 * blocks / len(keys)


if __name__ == "__main__":
    job, store, folder, copies = sys.argv[1:]
    path = os.path.join(folder, store.partition("_")[0])
    if job == "build":
        print(globals()[f"build_{store}"](path, read_records(folder, int(copies))))
    else:
        with open(f"{folder}/keys.txt") as keys:
            print(*look_up(open_table(store, path), keys.read().split()))
