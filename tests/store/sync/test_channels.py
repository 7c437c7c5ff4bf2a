"""Every reader of a channel gets every message in order, despite slow or killed processes."""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
import queue
import shutil

import pytest
from children import Child, forever
from processes import await_removal, eventually

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync import channels

CLEAN = multiprocessing.get_context("forkserver")


@pytest.fixture
def open_channel(shared, request):
    def open_one(**settings):
        return shared.channel(request.node.name[:60], **settings)

    return open_one


def write(news, me, count):
    for number in range(count):
        news.put((me, number))


def read(news, count, told):
    told.put([news.get(timeout=60) for _ in range(count)])


def test_every_process_gets_every_message_in_one_order(open_channel, shared):
    news, told = open_channel(), shared.queue("told")
    readers = [CLEAN.Process(target=read, args=(news, 300, told)) for _ in range(2)]
    writers = [CLEAN.Process(target=write, args=(news, me, 150)) for me in range(2)]
    for process in [*readers, *writers]:
        process.start()
    got = [told.get(timeout=60) for _ in readers]
    for process in [*readers, *writers]:
        process.join()
    assert got[0] == got[1] == [news.get() for _ in range(300)]
    assert sorted(got[0]) == [(me, number) for me in range(2) for number in range(150)]


def test_a_killed_writer_leaves_no_gap(open_channel):
    news = open_channel(history=1 << 20)
    for me in range(3):
        writer = CLEAN.Process(target=write, args=(news, me, 1 << 30))
        writer.start()
        while news.get(timeout=60) != (me, 20):
            pass
        writer.kill()
        writer.join()
        news.put("end")
        left = list(iter(news.get, "end"))
        assert left == [(me, 21 + number) for number in range(len(left))]


def test_lagging_reader_learns_how_many_messages_it_lost(open_channel):
    slow, prompt = open_channel(history=4), open_channel()
    for number in range(10):
        prompt.put(number)
        assert prompt.get() == number
    with pytest.raises(dsm.MessagesLostError, match="missed 6") as caught:
        slow.get()
    assert (caught.value.lost, [slow.get() for _ in range(4)]) == (6, [6, 7, 8, 9])
    with pytest.raises(queue.Empty):
        slow.get(timeout=0.01)
    with pytest.raises(queue.Empty):
        slow.get(block=False)


def drain(reader):
    return [reader.get(block=False) for _ in range(reader._span()[1] - reader.position)]


def stored_messages(cluster):
    return len(cached_region(cluster._handle, channels.REGION))


def test_reader_resumes_after_a_number(open_channel):
    news = open_channel(history=4)
    assert [news.put(letter) for letter in "abcdef"] == [1, 2, 3, 4, 5, 6]
    assert (news.position, open_channel().position) == (0, 6)
    assert drain(open_channel(after=0)) == list("cdef")
    assert drain(open_channel(after=6)) == []
    resumed = open_channel(after=4)
    assert (resumed.get(), resumed.position) == ("e", 5)
    assert drain(pickle.loads(pickle.dumps(resumed))) == ["f"]
    late = open_channel(after=1)
    with pytest.raises(dsm.MessagesLostError, match="missed 1"):
        late.get()
    assert (late.position, late.get()) == (2, "c")


@pytest.mark.parametrize(
    "settings", [{"after": -1}, {"after": 1}, {"after": "0"}, {"ttl": 0}, {"ttl": float("nan")}]
)
def test_invalid_position_or_ttl_is_refused(shared, settings):
    with pytest.raises(dsm.UsageError, match=next(iter(settings))):
        shared.channel("never written", **settings)


def test_only_the_history_is_stored(nodeless):
    news = nodeless.channel("news", history=10)
    for number in range(1000):
        news.put(bytes(number))
    assert stored_messages(nodeless) == 10
    assert not nodeless.check().problems


def test_delete_frees_the_messages_and_the_name(cluster):
    old = cluster.channel("run")
    for number in range(600):
        old.put(number)
    reader = cluster.channel("run", after=598)
    pickled = pickle.dumps(reader)
    old.delete()
    assert stored_messages(cluster) == 0
    new = cluster.channel("run", after=0)
    assert (new.put("new"), old.put("old")) == (1, 601)
    assert drain(new) == drain(pickle.loads(pickled)) == ["new"]
    with pytest.raises(dsm.MessagesLostError, match="missed 2"):
        reader.get()
    assert reader.get() == "old"
    del old, reader
    eventually(lambda: stored_messages(cluster) == 1, "the memory is freed")


def test_channel_expires_only_after_its_last_handle_is_gone(cluster):
    def hold(send):
        held = cluster.channel("held", ttl=0.01)
        send(held.put("message"))
        forever(send)

    cluster.channel("lasting").put("message")
    with Child(hold) as child:
        assert child.receive() == 1
        cluster.channel("dropped", ttl=0.02).put("message")
        eventually(lambda: stored_messages(cluster) == 2, "the memory is freed")
        assert drain(cluster.channel("held", after=0)) == ["message"]
        child.kill()
        eventually(lambda: stored_messages(cluster) == 1, "the memory is freed")
    assert (cluster.channel("held").position, cluster.channel("held").ttl) == (0, None)
    assert drain(cluster.channel("lasting", after=0)) == ["message"]


def test_channels_expire_in_a_cluster_without_nodes(name):
    with dsm.open(name) as opened:
        for number in range(100):
            opened.channel(f"run:{number}", ttl=0.2).put(number)
        eventually(lambda: stored_messages(opened) == 0, "the memory is freed")


def test_ten_thousand_channels_take_little_memory(cluster):
    before = shutil.disk_usage("/dev/shm").used
    readers = [cluster.channel(f"user:{number}") for number in range(10_000)]
    for number, reader in enumerate(readers):
        reader.put(number)
    assert [reader.get() for reader in readers] == list(range(10_000))
    assert (shutil.disk_usage("/dev/shm").used - before) / len(readers) < 2000


def test_in_an_event_loop(open_channel):
    async def receive():
        news = open_channel()
        heard = asyncio.create_task(news.get_async(timeout=60))
        await asyncio.sleep(0)
        open_channel().put("open")
        assert await heard == "open"
        open_channel().put("closed")
        return await anext(aiter(news))

    assert asyncio.run(receive()) == "closed"


class Unpickled:
    """Calls a function where it arrives."""

    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


def test_a_message_that_cannot_be_read_stops_no_reader(open_channel):
    news = open_channel()
    news.put(Unpickled(int, "no number"))
    news.put("next")
    with pytest.raises(ValueError, match="no number"):
        news.get()
    assert news.get() == "next"


MEANWHILE = []


def overtaken():
    if MEANWHILE:
        MEANWHILE.pop()()
    return "first"


def test_overtaken_thread_of_a_shared_reader_gets_the_next_message(open_channel):
    news, got = open_channel(), []
    for message in (Unpickled(overtaken), "second"):
        news.put(message)
    MEANWHILE.append(lambda: got.append(news.get()))  # as another thread would
    got.append(news.get())
    assert got == ["first", "second"]


def test_position_from_before_a_restart_is_refused(name, tmp_path):
    """The last restart has the same checkpoint as the one before it."""
    positions, pickles = [], []
    for _ in range(3):
        with dsm.open(name, data_dir=tmp_path) as cluster:
            news = cluster.channel("news")
            start = news.position
            numbers = [news.put(number) for number in range(10)]
            assert numbers == list(range(start + 1, start + 11))
            assert (start == 0) == (not positions)
            for position in positions:
                with pytest.raises(dsm.UsageError, match="restarted since that message"):
                    cluster.channel("news", after=position)
            assert [pickle.loads(old).get() for old in pickles] == [0] * len(pickles)
            for after in (0, start, max(0, numbers[-1] - 100)):
                assert cluster.channel("news", after=after).get() == 0
            reader = cluster.channel("news", after=numbers[2])
            assert (reader.get(), reader.position) == (3, numbers[3])
            positions.append(reader.position)
            pickles.append(pickle.dumps(reader))
            assert pickle.loads(pickles[-1]).get() == 4
        await_removal(name)
    assert positions == sorted(positions)
    assert positions[-1] < 2**53


def test_cluster_that_is_restored_under_another_name_starts_at_one(cluster, tmp_path):
    cluster.channel("news").put("old")
    cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path) as restored:
        assert restored.channel("news").put("new") == 1
