"""Random reads of 200,000 records by four loader processes, compared with LMDB.

Both data sets are in /dev/shm, so no disk is involved. Each loader follows its library's
documentation and reads a private copy of a record by its number. LMDB uses one transaction per
epoch. The slowest loader determines the result.
"""

import os
import random
import tempfile
import time
from functools import partial

import dsm_native as dsm
from benches.harness.rounds import Findings, ratio, spread
from benches.harness.targets import Target

LOADERS = 4
RECORD_BYTES = 2_048


def epoch(how: str, folder: str, records: int, share: int) -> float:
    """Microseconds that one of the loaders takes for a record."""
    cluster = dsm.current()
    order = random.Random(os.getpid()).sample(range(records), share)
    if how == "lmdb":
        import lmdb

        environment = lmdb.open(folder, readonly=True, lock=False, readahead=False)
        transaction = environment.begin()
        names = [b"%d" % number for number in order]
        cluster.barrier("epoch", LOADERS).wait()
        started = time.perf_counter()
        for name in names:
            transaction.get(name)
        taken = time.perf_counter() - started
        environment.close()
    else:
        read = cluster.region("data set").get
        cluster.barrier("epoch", LOADERS).wait()
        started = time.perf_counter()
        for number in order:
            read(number)
        taken = time.perf_counter() - started
    return 1e6 * taken / share


def data_set(rounds: int, records: int = 200_000) -> Findings:
    """Measure both stores in turns."""
    record = bytes(RECORD_BYTES)
    taken: dict[str, list[float]] = {"dsm": []}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, dsm.Cluster(LOADERS, 1) as cluster:
        cluster.region("data set").update(dict.fromkeys(range(records), record))
        try:
            import lmdb
        except ImportError:
            pass
        else:
            taken["lmdb"] = []
            size = 4 * records * RECORD_BYTES
            with (
                lmdb.open(folder, map_size=size, sync=False) as environment,
                environment.begin(write=True) as transaction,
            ):
                for number in range(records):
                    transaction.put(b"%d" % number, record)
        share = records // LOADERS
        for _ in range(rounds + 1):  # the first one imports what is needed
            for how, times in taken.items():
                times.append(
                    max(cluster.map(partial(epoch, how, folder, records), [share] * LOADERS))
                )
    taken = {how: times[1:] for how, times in taken.items()}
    found = Findings(raw={"data_set_us_per_record": taken})
    found.figures["data_set"] = spread(taken["dsm"])
    if "lmdb" in taken:
        found.figures["data_set_lmdb"] = ratio(taken["dsm"], taken["lmdb"])
    else:
        found.unmeasured["data_set_lmdb"] = "py-lmdb: not installed"
    return found


TARGETS = (
    Target("data_set", "random read of one of 200,000 records, 4 loaders", None, None, "µs"),
    Target("data_set_lmdb", "random record read / py-lmdb, one transaction per epoch", None, None),
)


def measure(quick: bool) -> Findings:
    if quick:
        return data_set(rounds=2, records=2_000)
    return data_set(rounds=7)
