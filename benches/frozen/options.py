"""The options `by_path` and `readahead`, on a file of 10,000 records of 20 kB.

A cold lookup is the mean of 200 random ones in a new process, after the file has left the page
cache. LMDB holds one MessagePack value per record, which msgspec decodes.
"""

import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

import dsm_native as dsm
from benches import ROOT
from benches.frozen._packages import report_missing
from benches.frozen.files import evict
from benches.harness.rounds import Findings, Measurement, ratio, spread
from benches.harness.targets import Target

PACKAGES = ("joblib", "msgspec", "lmdb")
RECORDS, RECORD_BYTES, LOOKUPS, ROUNDS, CALLS = 10_000, 20_000, 200, 9, 8
READERS = {
    "ours": "frozen file",
    "ours_random": "frozen file with `readahead=False`",
    "lmdb": "LMDB",
    "lmdb_random": "LMDB with `readahead=False`",
}
SENT, COLD = "eight joblib calls with a file of 200 MB", "a cold record of 20 kB"
ROWS = {
    "sent_copy": (f"{SENT}: bytes sent by default", None, None, "MB"),
    "sent_path": (f"{SENT}: bytes sent with `by_path=True`", 100, None, "kB"),
    **{
        f"bytes_{store}": (f"{COLD}: read from the disk, {name}", must, None, "kB")
        for (store, name), must in zip(READERS.items(), (None, 40, None, None), strict=True)
    },
    "time_default": (f"{COLD}: time / LMDB, both with their defaults", None, None),
    "time_random": (f"{COLD}: time / LMDB, both with `readahead=False`", 1.1, 0.7),
}
TARGETS = tuple(Target(f"frozen_option_{row}", *fields) for row, fields in ROWS.items())


def prepare(folder: Path, count: int) -> None:
    import lmdb
    import msgspec

    records = {
        f"image{n}": {"population": n, "name": os.urandom(RECORD_BYTES)} for n in range(count)
    }
    dsm.save_frozen(folder / "ours", records)
    with (
        lmdb.open(str(folder / "lmdb"), map_size=1 << 30, subdir=False, lock=False) as store,
        store.begin(write=True) as transaction,
    ):
        for key in sorted(records):
            transaction.put(key.encode(), msgspec.msgpack.encode(records[key]), append=True)
    (folder / "keys.txt").write_text(" ".join(random.Random(1).sample([*records], LOOKUPS)))


def measure_lookups(folder: Path, rounds: int) -> dict[str, Measurement]:
    script, totals = Path(__file__).with_name("_stream_job.py"), set()
    seconds, sizes = ({store: [] for store in READERS} for _ in range(2))
    for store in [*READERS] * rounds:
        evict(folder)
        output = subprocess.check_output([sys.executable, script, "look_up", store, folder, "0"])
        total, duration, size = map(float, output.split())
        totals.add(total)
        seconds[store].append(duration)
        sizes[store].append(size / 1000)
    assert len(totals) == 1, totals
    return {f"bytes_{store}": spread(sizes[store]) for store in READERS} | {
        "time_default": ratio(seconds["ours"], seconds["lmdb"]),
        "time_random": ratio(seconds["ours_random"], seconds["lmdb_random"]),
    }


def count_written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().partition("wchar:")[2].split()[0])


def count_sent_bytes(path: Path, by_path: bool) -> int:
    """Return what this process writes to any descriptor during the calls."""
    import joblib

    table = dsm.open_frozen(path, by_path=by_path)
    with joblib.Parallel(2) as parallel:
        parallel(joblib.delayed(len)([]) for _ in range(CALLS))  # starts the workers
        before = count_written_bytes()
        assert parallel(joblib.delayed(len)(table) for _ in range(CALLS)) == [len(table)] * CALLS
        return count_written_bytes() - before


def measure(quick: bool) -> Findings:
    if missing := report_missing(PACKAGES, TARGETS):
        return missing
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "build") as name:  # /tmp may have no disk
        prepare(folder := Path(name), LOOKUPS if quick else RECORDS)
        figures = measure_lookups(folder, 1 if quick else ROUNDS)
        figures["sent_copy"] = spread([count_sent_bytes(folder / "ours", False) / 1e6])
        figures["sent_path"] = spread([count_sent_bytes(folder / "ours", True) / 1e3])
    return Findings({f"frozen_option_{row}": figure for row, figure in figures.items()})
