"""The program of nfs_files.sh. It gets one directory on two mounts, which stand for two hosts."""

import os
import sys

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
            os._exit(list(done) != list(range(run + 1)))  # leaves the log, as a kill does
        assert os.wait()[1] == 0


def main(first, second):
    os.mkdir(first)
    resume_map([first, second, first])
    continue_runs([first, second, first])
    spill(first)
    print("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
