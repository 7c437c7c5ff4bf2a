"""Prints whether a streamed file has four times the memory limit, and whether it is intact."""

import random
import resource
import sys
import time
from pathlib import Path

import dsm_native as dsm

COUNT, LOOKUPS = 400_000, 500
PATH = Path("/var/tmp/table.frozen")


def create_record(n):
    return {"n": n, "text": f"{n:10}" * 66}


def create_items():
    yield str(COUNT - 1), "replaced by the last item"
    for n in range(COUNT):
        yield str(n), create_record(n)


def report(step):
    read_mb = resource.getrusage(resource.RUSAGE_SELF).ru_inblock * 512 / 1e6
    print(f"{step} after {time.monotonic() - start:.1f} s, {read_mb:.0f} MB read", file=sys.stderr)


group = Path("/proc/self/cgroup").read_text().strip().removeprefix("0::")
limit, start = int(Path(f"/sys/fs/cgroup{group}/memory.max").read_text()), time.monotonic()
table = dsm.open_frozen(PATH, build=create_items, stream=dict)
report("built")
correct = sum(dsm.thaw(record) == create_record(int(key)) for key, record in table.items())
report("scanned")
found = sum(table[str(n)]["n"] == n for n in random.Random(1).sample(range(COUNT), LOOKUPS))
report(f"{LOOKUPS} lookups done")
print(PATH.stat().st_size >= 4 * limit, (len(table), correct, found) == (COUNT, COUNT, LOOKUPS))
