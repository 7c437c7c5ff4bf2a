"""Calls every kind of region under Valgrind's memcheck: `make memcheck`.

The sanitizers cover the core only as the C tests call it. This script covers the arguments that the
bindings pass, where an uninitialized field usually goes unnoticed.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
from xml.etree import ElementTree

import dsm_native as dsm

KINDS = [
    *({"consistency": level} for level in ("strong", "sequential", "causal", "eventual")),
    {"consistency": "eventual", "conflict": "first_write_wins"},
    *({"protocol": protocol} for protocol in ("raft", "paxos", "two_phase_commit")),
]
KEYS = ("short", "long" * 80, 7)
VALUES = (1, bytes(100), bytes(200_000), {"a": 1})
SAMPLED = bool(os.environ.get("DSM_SAMPLED"))
SEGMENT_BYTES = 1 << 28  # valgrind has no addresses for segments as large as the memory


def use_key(region: dsm.Region, key: object, value: object) -> None:
    with contextlib.suppress(dsm.UsageError):  # not every kind has counters …
        region.add(key, 1)
    region.put(key, value, consistency="strong")
    region.put_many({key: value, "other": value})
    assert region.get(key, consistency="strong") == value
    assert region.get_many([key, "other"]) == list(region.values())
    with contextlib.suppress(dsm.UsageError):  # … or views, conditions and transactions
        assert region.view(key) == value
        region.put(key, value, if_version=region.get_versioned(key)[1])
        region.transact(lambda changes: changes.put(key, changes["other"]))
    with region.lock(key):
        del region[key]


def use(cluster: dsm.Cluster) -> None:
    # CI tries each key and each value, but not each pair of them.
    pairs = [*zip(itertools.cycle(KEYS), VALUES)] if SAMPLED else [*itertools.product(KEYS, VALUES)]
    for (number, kind), (key, value) in itertools.product(enumerate(KINDS), pairs):
        use_key(cluster.region(str(number), **kind), key, value)
    queue, cache = cluster.queue("queue"), cluster.cache("cache", load=str, maxsize=10, ttl=60)
    for value in VALUES:
        queue.put(value)
        assert queue.get() == value
    for number in cluster.map(abs, range(90)):
        assert cache[number % 30] == str(number % 30)
    with cluster.array("array", (10, 1000), "i8").writing() as block:
        block += 1
    with tempfile.TemporaryDirectory() as folder:
        cluster.checkpoint(folder)


def ours(error: ElementTree.Element) -> list[str]:
    """Return our functions in the error's stack or origin. CPython has errors of its own."""
    frames = (
        next((frame for frame in stack if "vgpreload" not in frame.findtext("obj", "")), stack)
        for stack in error.iter("stack")
    )
    return [one.findtext("fn", "?") for one in frames if "/_native/" in one.findtext("obj", "")]


def main() -> None:
    with (
        dsm.Cluster(nodes=3, stripes=64, segment_bytes=SEGMENT_BYTES) as cluster,
        tempfile.NamedTemporaryFile() as report,
    ):
        options = ["-q", "--track-origins=yes", "--show-leak-kinds=none", "--xml=yes"]
        options += ["--child-silent-after-fork=yes", f"--xml-file={report.name}"]
        program = [sys.executable, __file__, cluster.name]
        environment = os.environ | {"PYTHONMALLOC": "malloc"}
        subprocess.run(["valgrind", *options, *program], env=environment, check=True)
        errors = ElementTree.parse(report.name).iter("error")
    found = {f"{one.findtext('what')}: {' from '.join(ours(one))}" for one in errors if ours(one)}
    print(*sorted(found), f"{len(found)} errors in the core and its bindings", sep="\n")
    sys.exit(bool(found))


if __name__ == "__main__":
    if not sys.argv[1:]:
        main()
    # With XML output, Valgrind always searches for leaks, which reads every page still mapped.
    with dsm.attach(sys.argv[1], lock_timeout=60) as attached:
        use(attached)
