"""A full /dev/shm raises a clear error and loses nothing, and deletes free space again.

Each scenario is a script in its own mount namespace, with 64 MiB on /dev/shm.
"""

from __future__ import annotations

import pytest
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm


def test_full_store_raises_loses_nothing_and_stays_usable():
    output = run_in_small_shm("""
import dsm_native as dsm, os, random
draw = random.Random(7)
with dsm.Cluster(nodes=2, replication_factor=2, stripes=256) as cluster:
    region, kept = cluster.default, {}
    def fill(sizes):
        number = 0
        while True:
            key, value = (number, draw.choice(sizes)), None
            value = draw.randbytes(key[1])
            try:
                region[key] = value
            except dsm.StoreFullError as error:
                assert isinstance(error, MemoryError)
                assert key not in region
                return str(error)
            kept[key] = value
            number += 1
    for sizes in ([1 << 20], [100_000, 5_000], [100, 1000, 3000], [10]):
        message = fill(sizes)
        assert "node " in message and "bytes" in message and "/dev/shm has" in message, message
    assert len(kept) > 30
    # Overwriting fails as a whole, too; the old value stays.
    large = next(key for key in kept if key[1] == 1 << 20)
    for size in (1 << 20, 3 << 20):
        try:
            region[large] = bytes(size)
            kept[large] = bytes(size)
        except dsm.StoreFullError:
            pass
    assert dict(region.items()) == kept
    report = cluster.check()
    assert report.clean, report.messages
    # It works on after deletes.
    victims = draw.sample(sorted(kept), len(kept) // 2)
    for key in victims:
        del region[key], kept[key]
    for number in range(5):
        region[("again", number)] = kept[("again", number)] = draw.randbytes(500_000)
    assert dict(region.items()) == kept
    assert region.add("counter", 3) == 3
    del region["counter"]
    for turn in range(20):          # churn near the limit
        for key in list(kept)[:10]:
            kept[key] = draw.randbytes(len(kept[key]))
            try:
                region[key] = kept[key]
            except dsm.StoreFullError:
                del region[key], kept[key]
    assert dict(region.items()) == kept
    report = cluster.check()
    assert report.clean, report.messages
    region.clear()
    for number in range(8):
        region[number] = bytes(1 << 20)
    assert len(region) == 8
print("done")
""")
    assert output == "done\n"


def test_the_message_names_node_and_bytes():
    output = run_in_small_shm("""
import dsm_native as dsm
with dsm.Cluster(nodes=1, stripes=64) as cluster:
    cluster["half"] = bytes(40 << 20)
    for key, size in (("first", 40 << 20), ("second", 300 << 20)):
        try:
            cluster[key] = bytes(size)
        except dsm.StoreFullError as error:
            print(error)
    cluster["small"] = 1
    print(cluster["small"])
""")
    first, second, third = output.splitlines()
    assert "node 0 asked for" in first
    assert "bytes for 'first'; " in first
    assert "/dev/shm has" in first
    assert "larger than a node's segment" in second
    assert f"'second' needs {300 * MIB:,} bytes" in second
    assert third == "1"


def test_a_cluster_that_does_not_fit_is_refused_and_leaves_nothing():
    output = run_in_small_shm("""
import dsm_native as dsm, os
def fill(left):
    with open("/dev/shm/ballast", "wb") as ballast:
        free = os.statvfs("/dev/shm")
        ballast.write(bytes(free.f_bavail * free.f_frsize - left))
for left in (0, 4096, 65536, 1 << 20, 4 << 20, 5 << 20):
    fill(left)
    try:
        with dsm.Cluster(nodes=2, stripes=4096) as cluster:
            try:
                cluster["k"] = 1
                assert cluster["k"] == 1
            except dsm.StoreFullError:
                assert "k" not in cluster
            print("opened")
    except dsm.StoreFullError as error:
        assert "bytes" in str(error), error
        print("refused")
    os.remove("/dev/shm/ballast")
    assert os.listdir("/dev/shm") == [], os.listdir("/dev/shm")
with dsm.Cluster(nodes=2) as cluster:
    cluster["k"] = 1
""")
    answers = output.split()
    assert answers == sorted(answers, reverse=True)  # refused while there is too little, then not
    assert answers[0] == "refused"


FULL = """
import dsm_native as dsm, os, subprocess, sys, tempfile
cluster = dsm.Cluster(nodes=2, name="full", stripes=256)
region = cluster.region("a")
for size in (20_000, 1_000, 10):
    try:
        for number in range(10**7):
            region[size, number] = os.urandom(size)
    except dsm.StoreFullError:
        pass
"""


def test_full_store_can_be_inspected_saved_and_stopped():
    output = run_in_small_shm(
        FULL
        + """
import re
with dsm.attach("full") as other:
    assert other.region("a")[20_000, 0] == region[20_000, 0]
    assert len(other.region("a").view((20_000, 0))) == 20_000
    other.checkpoint(tempfile.mkdtemp())
    assert other.check().clean
region.transact(lambda change: change.delete((20_000, 0)))
assert (20_000, 0) not in region
for call in (
    lambda: cluster.array("x", (10**7,)), lambda: cluster.queue("q").put(bytes(10**7)),
    cluster.add_node,
    lambda: region.put("large", bytes(10**7)),
):
    try:
        call()
    except dsm.StoreFullError as error:
        assert re.search("asked for|needs", str(error)) and "/dev/shm has" in str(error), error
    else:
        raise AssertionError("there was room")
assert cluster.map(bytes, [10**7]) == [bytes(10**7)]  # the result goes through a temporary file
print(subprocess.run([sys.executable, "-m", "dsm_native", "stop", "full"]).returncode)
"""
    )
    assert output == "full stopped\n0\n"


def test_deleted_space_is_reusable_by_every_kind_of_object():
    output = run_in_small_shm(
        FULL
        + """
region.clear()
array = cluster.array("x", (10**6,))  # more than what was left, each of them
cluster.queue("q", 10**4).put(1)
assert cluster.region("b").add("counter", 1) == 1
assert region.transact(lambda change: change.put("k", 1)) is None
assert len(cluster.map(bytes, [5 * 10**6])[0]) == 5 * 10**6
assert cluster.add_node() == 2
cluster.region("c", replication_factor=1)["large"] = bytes(15 * 10**6)
assert cluster.check().clean
cluster.close()
print("done")
"""
    )
    assert output == "done\n"


def test_a_segment_that_is_full_by_itself(name):
    """The segment's reserved size is also a limit, however much space /dev/shm has."""
    with dsm.Cluster(nodes=1, name=name, stripes=64, segment_bytes=8 * MIB) as small:
        with pytest.raises(dsm.StoreFullError, match="node 0"):
            small.default.put_many((number, bytes(100_000)) for number in range(100))
        number = len(small.default)
        assert 40 < number < 84
        assert set(small.default) == set(range(number))
        small.default.clear()
        small["k"] = bytes(500_000)
        assert small.check().clean


def test_a_memory_limit_that_would_kill_is_a_full_store():
    # The kernel's files for the limit and the use of a control group, as a container shows them.
    limit, used = 300 * MIB, 100 * MIB
    prelude = (
        "mount -t tmpfs none /sys/fs/cgroup && "
        f"echo {limit} > /sys/fs/cgroup/memory.max && "
        f"echo {used} > /sys/fs/cgroup/memory.current &&"
    )
    source = """
import dsm_native as dsm
with dsm.Cluster(nodes=1, replication_factor=1, segment_bytes=1 << 30) as cluster:
    try:
        cluster["large"] = bytes(200 << 20)
    except dsm.StoreFullError as error:
        print(error)
    cluster["small"] = b"still works"
    assert cluster["small"] == b"still works" and "large" not in cluster
    assert cluster.check().clean
"""
    message = run_in_small_shm(source, 1024 * MIB, prelude)
    assert "node 0" in message
    assert "bytes" in message


def test_the_error_names_the_limit_that_was_met():
    output = run_in_small_shm("""
import dsm_native as dsm, itertools
for segment_bytes in (0, 8 << 20):
    with dsm.Cluster(nodes=2, segment_bytes=segment_bytes) as cluster:
        for size in (100 << 20 if not segment_bytes else 10 << 20, 1 << 20, 500):
            try:
                for number in itertools.count():
                    cluster[size, number] = bytes(size)
            except dsm.StoreFullError as error:
                print(error)
        try:
            cluster.array("fits once, not twice", 35 << 20, "u1")
        except dsm.StoreFullError as error:
            print(error)
""")
    limits = [line.partition("the limit is ")[2][:20] for line in output.splitlines()]
    shm, segment = "the size of /dev/shm", "the cluster's segmen"
    assert limits == [shm] * 4 + [segment] * 3 + [shm]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [100, 3000, 1 << 20])
def test_replicated_region_reserves_space_for_its_deletes(size):
    run_in_small_shm(
        f"""
import contextlib, dsm_native as dsm
with dsm.Cluster(nodes=2, stripes=16, segment_bytes=1 << 30) as cluster:
    for level in ("sequential", "causal"):
        region, count = cluster.region(level, consistency=level), 0
        with contextlib.suppress(dsm.StoreFullError):
            while True:
                region[count] = bytes({size})
                count += 1
        assert count and region.get(count, consistency="strong") is None
        region.clear()
        region.put("again", 1, consistency="strong")
        assert [list(region.at(node)) for node in region.members] == [["again"]] * 2
""",
        size=32 * MIB,
    )
