"""One program of files.py: _file_job.py STORE JOB FOLDER. It prints a sum over its records.

It imports only what its store needs, because its time includes the start of Python.
"""

import gc
import os
import sys
from itertools import islice

WORKERS = 4


class Table:
    """The records in a mapping."""

    def __init__(self, records):
        self.records = records

    def look_up(self, keys):
        return map(self.records.__getitem__, keys)

    def scan(self, start, step):
        return islice(self.records.values(), start, None, step)


class LmdbTable:
    """One MessagePack value per record. Each process opens the file, as LMDB requires."""

    def __init__(self, path):
        import lmdb
        import msgspec

        self.open = lambda: lmdb.open(path, readonly=True, lock=False)
        self.decode = msgspec.msgpack.Decoder().decode

    def look_up(self, keys):
        with self.open() as store, store.begin(buffers=True) as transaction:
            return [self.decode(transaction.get(key.encode())) for key in keys]

    def scan(self, start, step):
        with self.open() as store, store.begin(buffers=True) as transaction:
            values = transaction.cursor().iternext(keys=False)
            yield from map(self.decode, islice(values, start, None, step))


def parse(module, path):
    """Load all records with the collector off, and keep it away from them afterward."""
    loads = __import__(module).loads
    gc.disable()
    with open(path, "rb") as file:
        records = loads(file.read())
    gc.freeze()
    gc.enable()
    return records


def open_table(store, folder):
    source = f"{folder}/records.json"
    if store == "lmdb":
        return LmdbTable(f"{folder}/records.lmdb")
    if store == "pickle":
        return Table(parse("pickle", f"{folder}/records.pickle"))
    if store == "orjson":
        return Table(parse("orjson", source))
    import dsm_native as dsm

    path = f"{folder}/records.frozen"
    return Table(dsm.open_frozen(path, build=lambda: parse("orjson", source), sources=[source]))


def add_up(records):
    return sum(it["population"] + len(it["name"]) + len(it["alternatenames"]) for it in records)


def add_up_in_workers(table):
    results, pipe = os.pipe()
    for worker in range(WORKERS):
        if os.fork() == 0:
            os.write(pipe, b"%d " % add_up(table.scan(worker, WORKERS)))
            os._exit(0)
    for _ in range(WORKERS):
        os.wait()
    return sum(map(int, os.read(results, 4096).split()))


if __name__ == "__main__":
    store, job, folder = sys.argv[1:]
    table = open_table(store, folder)
    if job == "script":
        with open(f"{folder}/keys.txt") as keys:
            print(add_up(table.look_up(keys.read().split())))
    else:
        print(add_up_in_workers(table) if job == "forks" else add_up(table.scan(0, 1)))
