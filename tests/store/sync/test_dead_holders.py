"""A lock remembers its holder's death forever, or until the chosen number of others have died."""

from __future__ import annotations

import signal

import pytest
from children import Child, forever
from processes import eventually
from segments import Segment

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.regions.key_lock import _REGION

REMEMBERED = 1024
DEAD_HOLDERS = slice(496, 504)  # the count in the control header
NAMES = 200


def count_deaths(cluster):
    return int.from_bytes(Segment(cluster.name).bytes[DEAD_HOLDERS], "little")


def skip_deaths(cluster, count):
    total = count_deaths(cluster) + count
    Segment(cluster.name).bytes[DEAD_HOLDERS] = total.to_bytes(8, "little")


def kill_holder(cluster, open_lock, names):
    """Return the pid of a process that was killed while it held these locks."""

    def hold(send):
        locks = [open_lock(name) for name in names]
        send(all(lock.acquire() for lock in locks))
        forever(send)

    before = count_deaths(cluster)
    with Child(hold) as holder:
        assert holder.receive()
        holder.kill()
        assert holder.wait() == signal.SIGKILL
    eventually(
        lambda: all(entry["pid"] != holder.pid for entry in cluster._handle.participants()),
        "all named locks of the holder are released and closed",
    )
    eventually(lambda: count_deaths(cluster) == before + 1, "the death is counted once")
    return holder.pid


@pytest.mark.parametrize("after", [0, -1, 1.5, "many"])
def test_limit_must_be_a_positive_integer(shared, after):
    with pytest.raises(dsm.UsageError, match="after"):
        shared.forget_dead_holders(after)


@pytest.mark.parametrize(
    ("limit", "later_deaths"),
    [(None, 10**9), (REMEMBERED, REMEMBERED - 1), (REMEMBERED, REMEMBERED)],
)
def test_named_locks_of_a_forgotten_holder_are_reused(cluster, limit, later_deaths):
    if limit:
        cluster.forget_dead_holders(after=limit)
    names = [f"request {number}" for number in range(NAMES)]
    pid = kill_holder(cluster, cluster.lock, names)
    indices = {cluster.lock(name)._index for name in names}
    skip_deaths(cluster, later_deaths)
    others = []

    def count_reused():
        """Open new names each time, because an existing name keeps its record."""
        others.extend(cluster.lock(f"other {len(others)}") for _ in range(NAMES))
        return len(indices & {lock._index for lock in others})

    if later_deaths == REMEMBERED:  # a dropped lock stays open while another thread opens an object
        eventually(lambda: count_reused() > NAMES / 2, "the records are reused")
        return
    assert count_reused() == 0
    for name in names:
        with (lock := cluster.lock(name)):
            assert lock.previous_owner_pid == pid


def test_key_locks_of_a_forgotten_holder_are_removed(cluster):
    """The keys are too long for the places in the control segment, so each lock is an object."""
    cluster.forget_dead_holders(after=REMEMBERED)
    records = cached_region(cluster._handle, _REGION)

    def open_lock(number):
        return cluster.default.lock(f"{number:300}")

    with open_lock(-1):
        pid = kill_holder(cluster, open_lock, range(NAMES))
        table = cluster._handle.kept["key_locks"]
        eventually(
            lambda: sum(table.holder(name)[2] >> 63 for name in records) == NAMES,
            "all locks have the number of the death",
        )
        skip_deaths(cluster, REMEMBERED - 2)
        kill_holder(cluster, open_lock, [NAMES])
        with (lock := open_lock(0)):
            assert lock.owner_died == pid
        assert len(records) == NAMES + 1
        skip_deaths(cluster, 1)
        kill_holder(cluster, open_lock, [NAMES + 1])
        eventually(lambda: len(records) == 3, "only the held and the recent locks are left")
