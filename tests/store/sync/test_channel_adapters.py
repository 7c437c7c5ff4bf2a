"""The layer for Django Channels and the managers for python-socketio connect several workers."""

from __future__ import annotations

import asyncio
import json
import queue
from types import SimpleNamespace

import pytest
from children import Child
from processes import eventually

import dsm_native as dsm
from dsm_native._store.regions.hidden import cached_region
from dsm_native._store.sync.channels import REGION

pytest.importorskip("channels")
socketio = pytest.importorskip("socketio")
from channels.exceptions import ChannelFull  # noqa: E402

from dsm_native.channels import ChannelLayer  # noqa: E402
from dsm_native.socketio import AsyncManager, Manager  # noqa: E402


def message(number):
    return {"type": "test", "number": number}


async def numbers(layer, channel, count):
    async with asyncio.timeout(60):
        return [(await layer.receive(channel))["number"] for _ in range(count)]


def test_group_message_of_another_process_reaches_each_member(cluster):
    def send(report):
        asyncio.run(ChannelLayer(cluster.name).group_send("room", message(1)))
        report("sent")

    async def listen():
        layer = ChannelLayer(cluster.name)
        outsider, *members = [await layer.new_channel() for _ in range(201)]
        for channel in (outsider, *members, members[0]):
            await layer.group_add("room", channel)
        await layer.group_discard("room", outsider)
        return layer, outsider, members

    async def receive():
        await layer.send(outsider, message(2))
        await layer.send(members[0], message(2))
        assert await numbers(layer, outsider, 1) == [2]
        assert await numbers(layer, members[0], 2) == [1, 2]
        assert [await numbers(layer, one, 1) for one in members[1:]] == [[1]] * 199

    layer, outsider, members = asyncio.run(listen())
    with Child(send) as child:
        assert child.receive() == "sent"
    asyncio.run(receive())


def test_each_message_has_one_receiver(cluster):
    def receive(report):
        report(asyncio.run(numbers(ChannelLayer(cluster.name), "work", 500)))

    async def send():
        layer = ChannelLayer(cluster.name, capacity=1000)
        for number in range(1000):
            await layer.send("work", message(number))

    with Child(receive) as one, Child(receive) as other:
        asyncio.run(send())
        first, second = one.receive(), other.receive()
    assert first == sorted(first)
    assert sorted(first + second) == list(range(1000))


def test_capacity_flush_prefix_and_cancellation(cluster):
    async def run():
        layer = ChannelLayer(cluster.name, capacity=2, channel_capacity={"one*": 1})
        separate = ChannelLayer(cluster.name, prefix="other")
        waiting = asyncio.create_task(layer.receive("one"))
        await asyncio.sleep(0)
        await layer.send("one", message(1))
        waiting.cancel()
        with pytest.raises(ChannelFull):
            await layer.send("one", message(2))
        assert await numbers(layer, "one", 1) == [1]
        await layer.group_add("room", "one")
        await layer.send("one", message(3))
        await separate.send("one", message(4))
        await ChannelLayer(cluster.name).flush()
        await layer.group_send("room", message(5))
        await layer.send("one", message(6))
        assert await numbers(layer, "one", 1) == [6]
        assert await numbers(separate, "one", 1) == [4]

    asyncio.run(run())


def test_members_and_messages_of_an_exited_worker_are_freed(cluster):
    async def join():
        layer = ChannelLayer(cluster.name)
        await layer.group_add("room", await layer.new_channel())

    with Child(lambda _say: asyncio.run(join())) as child:
        assert child.wait() == 0
    layer = ChannelLayer(cluster.name, expiry=0.2)

    def is_empty_after_send():
        asyncio.run(layer.group_send("room", message(1)))
        return len(layer._members()) == 0

    assert len(layer._members()) == 1
    eventually(is_empty_after_send, "the member is removed")
    asyncio.run(layer.close())
    eventually(lambda: len(cached_region(cluster._handle, REGION)) == 0, "the memory is freed")


@pytest.mark.parametrize("settings", [{"expiry": 0}, {"capacity": 0}, {"cluster": "no/name"}])
def test_invalid_setting_of_a_layer_is_refused(settings):
    with pytest.raises(dsm.UsageError):
        ChannelLayer(**{"cluster": "shop"} | settings)


def emit_from_another_process(name):
    def emit(report):
        manager = Manager(name, write_only=True)
        manager.emit("skipped", 0, room="elsewhere")
        manager.emit("news", {"page": 7}, room="lobby")
        report("sent")

    with Child(emit) as child:
        assert child.receive() == "sent"


def event_of(packet):
    return json.loads(packet.data[1:])  # the first character is the type of the packet


def test_socketio_server_forwards_the_events_of_other_processes(cluster):
    sent = queue.SimpleQueue()
    server = socketio.Server(client_manager=Manager(cluster.name), async_mode="threading")
    server._send_eio_packet = lambda _sid, packet: sent.put(packet)
    server.start_background_task = lambda _task: SimpleNamespace()
    server.manager.initialize()
    server.manager.enter_room(server.manager.connect("client", "/"), "/", "lobby")
    emit_from_another_process(cluster.name)
    events = server.manager._listen()
    server.manager._listen = lambda: [next(events), next(events)]
    server.manager._thread()
    assert event_of(sent.get_nowait()) == ["news", {"page": 7}]
    assert sent.empty()


def test_async_socketio_server_continues_after_lost_events(cluster, caplog):
    async def run():
        sent = asyncio.Queue()
        server = socketio.AsyncServer(client_manager=AsyncManager(cluster.name, history=1))
        server._send_eio_packet = lambda _sid, packet: sent.put(packet)
        server.manager.initialize()
        await server.manager.enter_room(await server.manager.connect("client", "/"), "/", "lobby")
        other = AsyncManager(cluster.name, write_only=True, history=1)
        await other.emit("lost", 0, room="lobby")
        await other.emit("news", {"page": 7}, room="lobby")
        return event_of(await asyncio.wait_for(sent.get(), 60))

    assert asyncio.run(run()) == ["news", {"page": 7}]
    assert "has missed 1" in caplog.text


def test_socketio_retains_only_the_events_that_a_listener_has_yet_to_read(cluster):
    def emit_and_count():
        for _ in range(40):
            sender.emit("frame", "x" * (1 << 19))
        channel = cluster.channel("socketio:socketio")
        return sum(channel._size(number) > 0 for number in range(1, channel.position + 1))

    sender, listener = Manager(cluster.name, write_only=True), Manager(cluster.name)._link
    assert emit_and_count() <= 16
    listener.skip_to_end()
    assert emit_and_count() >= 40
    assert [listener.open().get(block=False)["event"] for _ in range(40)] == ["frame"] * 40
    assert emit_and_count() == 41
