"""Every reader of a channel gets every message in order, despite slow or killed processes."""

from __future__ import annotations

import asyncio
import multiprocessing
import queue

import pytest
from passing_commit import ABSENT, PassingRegion, await_commit

import dsm_native as dsm
from dsm_native.sync import channels

CLEAN = multiprocessing.get_context("forkserver")


@pytest.fixture
def open_news(shared, request):
    def open_one(**settings):
        return shared.channel(request.node.name[:60], **settings)

    return open_one


def write(news, me, count):
    for number in range(count):
        news.put((me, number))


def read(news, count, told):
    told.put([news.get(timeout=60) for _ in range(count)])


def test_every_process_gets_every_message_in_one_order(open_news, shared):
    news, told = open_news(), shared.queue("told")
    readers = [CLEAN.Process(target=read, args=(news, 300, told)) for _ in range(2)]
    writers = [CLEAN.Process(target=write, args=(news, me, 150)) for me in range(2)]
    for process in [*readers, *writers]:
        process.start()
    got = [told.get(timeout=60) for _ in readers]
    for process in [*readers, *writers]:
        process.join()
    assert got[0] == got[1] == [news.get() for _ in range(300)]
    assert sorted(got[0]) == [(me, number) for me in range(2) for number in range(150)]


def test_a_killed_writer_leaves_no_gap(open_news):
    news = open_news(history=1 << 20)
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


def test_lagging_reader_learns_how_many_messages_it_lost(open_news):
    slow, prompt = open_news(history=4), open_news()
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
    with pytest.raises(dsm.UsageError, match="history=4"):
        open_news(history=5)


def test_message_is_delivered_once_its_count_is_visible(open_news, monkeypatch):
    """A put has changed the count and not yet the place, or the other way round."""
    monkeypatch.setattr(channels, "await_commit", await_commit)
    news = open_news(history=2)
    name, handle = news.name, news._region._handle
    region = PassingRegion(
        handle, channels.REGION, *handle.open_region(channels.REGION, handle.replicas, True, False)
    )
    reader = channels.Channel(region, name, 2, 0)
    for number in range(1, 5):
        place = name, number % 2
        region.old = {place: region.get(place, ABSENT)}
        news.put(number)
        assert reader.get(block=False) == number
    for number in range(5, 8):  # of which the first is lost
        news.put(number)
    region.old = {(name,): 6}
    with pytest.raises(dsm.MessagesLostError, match="missed 1"):
        reader.get()
    assert [reader.get(), reader.get()] == [6, 7]


def test_in_an_event_loop(open_news):
    async def hear():
        news = open_news()
        heard = asyncio.create_task(news.get_async(timeout=60))
        await asyncio.sleep(0)
        open_news().put("open")
        assert await heard == "open"
        open_news().put("closed")
        return await anext(aiter(news))

    assert asyncio.run(hear()) == "closed"


class Unpickled:
    """Calls a function where it arrives."""

    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


def test_a_message_that_cannot_be_read_stops_no_reader(open_news):
    news = open_news()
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


def test_overtaken_thread_of_a_shared_reader_gets_the_next_message(open_news):
    news, got = open_news(), []
    for message in (Unpickled(overtaken), "second"):
        news.put(message)
    MEANWHILE.append(lambda: got.append(news.get()))  # as another thread would
    got.append(news.get())
    assert got == ["first", "second"]
