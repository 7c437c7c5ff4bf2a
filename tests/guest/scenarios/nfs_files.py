"""The program of nfs_files.sh. It gets one directory on two mounts, which stand for two hosts."""

import os
import sqlite3
import sys
from pathlib import Path

import dsm_native as dsm

MIB = 1 << 20


def spill(folder):
    os.environ["TMPDIR"] = folder
    items = [bytes([letter]) * (9 * MIB) for letter in b"abcdef"]
    with dsm.Cluster(nodes=2, stripes=16, segment_bytes=8 * MIB) as cluster:
        for pair in items[:2], items[2:4], items[4:]:
            assert list(cluster.map(bytes.upper, pair)) == [item.upper() for item in pair]
        size = os.fstat(cluster._get_scheduler().payloads.spill.address[1]).st_size
    assert 18 * MIB < size < 90 * MIB, f"the file has {size} bytes"


def continue_runs(folders):
    for run, folder in enumerate(folders):
        with dsm.open("data", stripes=16, data_dir=folder) as cluster:
            assert cluster.default.add("runs") == run + 1
            assert cluster.channel(f"new{run}").put(0) == 1
            assert (cluster.channel("old").put(0) > 1) == bool(run)
            cluster.checkpoint(f"{folder}/copy")
        settings = {"checkpoint_path": f"{folder}/saved", "checkpoint_interval": 60}
        with dsm.open("restored", stripes=16, restore=True, **settings) as cluster:
            assert cluster.default.add("runs") == run + 1
        with dsm.SavedCheckpoint(f"{folders[run - 1]}/copy") as saved:
            assert saved.find("default", "runs").value == run + 1


def resume_map(folders):
    for run, folder in enumerate(folders):
        if not os.fork():
            done = dsm.stores.SQLite(f"{folder}/done.db")
            for key, value in done.items():
                done[key] = value
            done[len(done)] = bytes(3 * MIB)
            os._exit(list(done) != list(range(run + 1)))
        assert os.wait()[1] == 0
        assert not has_log(f"{folder}/done.db")


def has_log(path):
    """Return whether an SQLite file is in WAL mode, or has the index of a log beside it."""
    return Path(path).read_bytes()[18] == 2 or os.path.exists(f"{path}-shm")


def leave_log(first, second):
    """A killed job of an earlier release has left its only commit in the log."""
    if not os.fork():
        old = sqlite3.connect(f"{first}/old.db", isolation_level=None)
        old.execute("PRAGMA locking_mode=EXCLUSIVE")  # so that any index is the store's
        old.execute("PRAGMA journal_mode=WAL")
        old.execute("CREATE TABLE objects (key PRIMARY KEY, value, pickled INTEGER)")
        old.execute("INSERT INTO objects VALUES ('old', 1, 0)")
        os._exit(0)
    assert os.wait()[1] == 0
    assert dict(dsm.stores.SQLite(f"{second}/old.db")) == {"old": 1}
    assert not has_log(f"{second}/old.db")


def write_together(folders):
    """Two hosts write at the same time, while a loop is open."""
    rows = dsm.stores.SQLite(f"{folders[0]}/shared.db", "rows")
    rows.update((key, bytes(MIB)) for key in range(16))
    keys = (key for key, _value in rows.items())
    assert next(keys) == 0
    for host, folder in enumerate(folders):
        if not os.fork():
            results = dsm.stores.SQLite(f"{folder}/shared.db", timeout=120)
            for number in range(20):
                results[host, number] = number
            os._exit(0)
    assert [os.wait()[1] for _ in folders] == [0, 0]
    assert list(keys) == list(range(1, 16))
    assert [len(dsm.stores.SQLite(f"{folder}/shared.db")) for folder in folders] == [40, 40]


def main(first, second):
    os.mkdir(first)
    resume_map([first, second, first])
    leave_log(first, second)
    if "nolock" not in first:
        write_together([first, second])
    continue_runs([first, second, first])
    spill(first)
    print("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
