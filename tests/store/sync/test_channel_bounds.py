"""A channel stays within its bytes, packs small messages, and serves its newest message."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import queue
import random

import numpy as np
import pytest
from campaigns import choose_seed, length
from children import Child
from processes import eventually

import dsm_native as dsm

KIB, MIB = 1 << 10, 1 << 20
QUOTA = 8 * MIB  # of `small`, for all replicas


@pytest.fixture
def small(name):
    with dsm.open(name, segment_bytes="16M", linger=0) as cluster:
        yield cluster


def read_retained(cluster, name):
    reader, found = cluster.channel(name, after=0), []
    while reader._has_unread():
        found.append(reader.get())
    return found


def measure(cluster):
    return cluster.stats()["bytes"]["channels"]


def test_default_channel_of_frames_leaves_space_for_other_data(small):
    frames = small.channel("frames")
    for number in range(100):
        frames.put(bytes([number]) * (MIB // 2))
        assert frames.get()[0] == number
    assert QUOTA / 2 < measure(small)["frames"] <= QUOTA + MIB
    small.region("stills").put("last", bytes(4 * MIB))


def test_default_channels_share_one_bound_and_the_largest_shrinks(small):
    events, own = small.channel("events"), small.channel("own", max_bytes="2M")
    for number in range(100):
        events.put(number)
        own.put(bytes(10 * KIB))
    for camera in range(8):
        frames = small.channel(f"camera {camera}")
        for _ in range(20):
            frames.put(bytes(100 * KIB))
    cameras = [size for name, size in measure(small).items() if name.startswith("camera")]
    assert QUOTA * 0.8 < sum(cameras) <= QUOTA + MIB / 2
    assert min(cameras) > QUOTA / 16
    assert read_retained(small, "events") == list(range(100))
    assert len(read_retained(small, "own")) == 100


def test_many_small_channels_stay_within_the_shared_bound(small):
    for user in range(1500):
        channel = small.channel(f"user {user}")
        for _ in range(8):
            channel.put(bytes(900))
    assert sum(measure(small).values()) < QUOTA * 1.1


@pytest.mark.parametrize("max_bytes", [None, "1G"])
def test_channel_recovers_in_a_store_that_other_data_has_nearly_filled(small, max_bytes):
    other = small.region("other")
    with pytest.raises(dsm.StoreFullError):  # noqa: PT012 - it fills the store
        for key in range(1000):
            other.put(key, bytes(256 * KIB))
    for key in range(8):
        del other[key]
    frames = small.channel("frames", max_bytes=max_bytes)
    for number in range(50):
        frames.put(bytes([number]) * (200 * KIB))
        assert frames.get()[0] == number
    retained = read_retained(small, "frames")
    with pytest.raises(dsm.StoreFullError):
        frames.put(bytes(8 * MIB))
    assert read_retained(small, "frames") == retained


@pytest.mark.parametrize(("size", "max_bytes"), [(10, 2000), (30, 100 * KIB), (5000, 100 * KIB)])
def test_max_bytes_drops_the_oldest_messages(nodeless, size, max_bytes):
    feed = nodeless.channel("feed", history=1 << 20, max_bytes=max_bytes)
    sent = [number.to_bytes(size) for number in range(5 * max_bytes // size)]
    for message in sent:
        feed.put(message)
    retained = read_retained(nodeless, "feed")
    assert retained == sent[-len(retained) :]
    assert max_bytes * 0.9 // (size + 64) <= len(retained) <= max_bytes // size
    with pytest.raises(dsm.MessagesLostError, match=f"within {max_bytes:,} bytes") as caught:
        feed.get()
    assert caught.value.lost == len(sent) - len(retained)


def test_newest_message_stays_whatever_its_size_and_a_lower_bound_applies_at_once(nodeless):
    feed = nodeless.channel("feed")
    for number in range(100):
        feed.put(number)
    feed.put(bytes(MIB))
    assert (feed.max_bytes, nodeless.channel("feed", max_bytes=10).max_bytes) == (None, 10)
    assert (feed.max_bytes, read_retained(nodeless, "feed")) == (10, [bytes(MIB)])
    feed.put("next")
    assert read_retained(nodeless, "feed") == ["next"]


def test_settings_outlast_the_handles_and_follow_a_pickle(nodeless):
    nodeless.channel("idle", replication_factor=1)
    assert nodeless.channel("idle").replication_factor == 1
    feed = nodeless.channel("feed", max_bytes="1M", replication_factor=1)
    data = pickle.dumps(feed)
    feed.delete()
    again = pickle.loads(data)
    assert (again.max_bytes, again.replication_factor) == (MIB, 1)


def test_channel_with_one_replica_stores_each_message_once(small):
    small.channel("once", replication_factor=1).put(bytes(MIB))
    small.channel("twice").put(bytes(MIB))
    assert {name: size // MIB for name, size in measure(small).items()} == {"once": 1, "twice": 2}
    assert read_retained(small, "once") == [bytes(MIB)]
    assert not small.check().problems
    with pytest.raises(dsm.UsageError, match="replication_factor=1, not 2"):
        small.channel("once", replication_factor=2)


@pytest.mark.parametrize(
    "settings",
    [{"max_bytes": 0}, {"max_bytes": "much"}, {"replication_factor": 0}, {"replication_factor": 9}],
)
def test_invalid_bound_or_replication_factor_is_refused(shared, settings):
    with pytest.raises(dsm.UsageError, match=next(iter(settings))):
        shared.channel("never written", **settings)


@pytest.mark.parametrize("history", [40, 520, 5000])
def test_packed_and_single_messages_arrive_in_order_and_are_all_freed(cluster, history):
    rng = random.Random(history)
    kinds = [None, True, 1.5, 1 << 70, "é", b"", (1, "a"), {"k": [2]}, bytes(255), bytes(256)]
    kinds += [range(3), "x" * 200, "x" * 200, bytes(5000)]
    feed, sent = cluster.channel("feed", history), []
    for _ in range(100):
        burst = rng.choices(kinds, k=rng.randrange(40))
        sent += burst
        for message in burst:
            feed.put(message)
        assert [feed.get() for _ in burst] == burst
    assert read_retained(cluster, "feed") == sent[-history:]
    feed.put(np.arange(3))
    assert feed.get().tolist() == [0, 1, 2]
    assert not cluster.check().problems
    feed.delete()
    assert cluster.stats()["memory"]["channels"] == 0
    del feed
    eventually(lambda: cluster.stats()["memory"]["queues"] == 0, "the tail's block is freed")


def test_small_messages_take_little_more_than_their_bytes(small):
    feed = small.channel("feed", history=1 << 20)
    for _ in range(50_000):
        feed.put(bytes(32))
    assert measure(small)["feed"] < 50_000 * 2 * 44
    assert len(read_retained(small, "feed")) == 50_000


@pytest.mark.parametrize(("history", "messages"), [(None, 100), (100, 1000)])
def test_channels_that_retain_few_messages_take_no_block(nodeless, history, messages):
    for job in range(20):
        progress = nodeless.channel(f"job {job}", history)
        for step in range(messages):
            progress.put(step)
    assert nodeless.stats()["memory"]["queues"] == 0


def test_newest_skips_unread_and_lost_messages_and_then_waits(nodeless):
    feed = nodeless.channel("feed", history=4)
    last = [feed.put(number) for number in range(100)][-1]
    assert (feed.get(newest=True), feed.position) == (99, last)
    with pytest.raises(queue.Empty):
        feed.get(timeout=0.01, newest=True)
    feed.put("dropped")
    feed.delete()
    with pytest.raises(queue.Empty):
        feed.get(block=False, newest=True)


def test_awaited_newest_returns_the_last_of_the_messages_that_woke_it(nodeless):
    async def view():
        feed = nodeless.channel("feed", history=1)
        shown = asyncio.create_task(feed.get_async(60, newest=True))
        await asyncio.sleep(0.01)
        for number in range(10):
            feed.put(number)
        return await shown

    assert asyncio.run(view()) == 9


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("max_bytes", [None, 100 * KIB])
def test_killed_writers_leave_intact_messages_within_the_bound(small, max_bytes):
    def put(number):
        feed.put((number, bytes(sizes[number % len(sizes)])))

    def write(_send):
        for number in range(feed._span()[1] + 1, 1 << 40):
            put(number)

    print("seed", seed := choose_seed())
    rng = random.Random(seed)
    sizes = rng.choices([0, 8, 100, 300, 40 * KIB], [20, 20, 10, 3, 1], k=199)
    feed = small.channel("feed", 1 << 20, max_bytes=max_bytes, replication_factor=1)
    for _ in range(length(8, 500)):
        with Child(write) as writer:
            for _ in range(rng.randrange(1, 200)):
                number, padding = feed.get(timeout=60, newest=True)
                assert (number, padding) == (feed.position, bytes(sizes[number % len(sizes)]))
            writer.kill()
        reader = small.channel("feed", after=0)
        with contextlib.suppress(dsm.MessagesLostError):  # the kill has interrupted its drop
            reader.get()
        first = reader.position + 1
        numbers = [reader.get()[0] for _ in range(first, feed._span()[1] + 1)]
        assert numbers == list(range(first, feed._span()[1] + 1))
        assert measure(small)["feed"] < (max_bytes or QUOTA) * 1.05 + 200 * KIB
    assert not small.check().problems
    feed.delete()
    assert small.stats()["memory"]["channels"] == 0
