"""A group message is stored once and reaches all members or none. Adapters bound their bytes."""

from __future__ import annotations

import asyncio
import os
import signal
from types import SimpleNamespace

import pytest
from children import Child
from small_shm import run_in_small_shm

import dsm_native as dsm

channels = pytest.importorskip("dsm_native.channels")
END = {"type": "end"}


@pytest.fixture
def layer(shared, label):
    return channels.ChannelLayer(shared.name, prefix=label, max_bytes="1M")


def join(layer, count):
    async def run():
        members = [await layer.new_channel() for _ in range(count)]
        for member in members:
            await layer.group_add("room", member)
        return members

    return asyncio.run(run())


def drain(layer, members):
    async def run(member):
        await layer.send(member, END)
        found = []
        while (message := await layer.receive(member)) != END:
            found.append(message)
        return found

    return [asyncio.run(run(member)) for member in members]


def send(layer, message):
    asyncio.run(layer.group_send("room", message))


def stores_more_than(layer, size):
    return layer._store(channels._GROUPS).retention.exceeds(size)


def test_message_is_stored_once_until_its_last_member_has_a_private_copy(layer):
    last, *others = join(layer, 20)
    message = {"nested": ["é" * 50_000, bytes(5000), bytearray(5000)]}
    send(layer, message)
    received = drain(layer, others)
    assert received == [[message]] * 19
    assert len({id(one["nested"][0]) for (one,) in received}) == 1
    assert len({id(one["nested"][2]) for (one,) in received}) == 19
    assert stores_more_than(layer, 110_000)
    assert not stores_more_than(layer, 120_000)
    assert drain(layer, [last]) == [[message]]
    assert not stores_more_than(layer, 0)


def interrupt_halfway(layer, action):
    """Run the action once, when half of the members have their reference."""
    actions = [action]
    trap = SimpleNamespace(put=lambda _: actions and actions.pop()())
    broadcast = layer._broadcast
    layer._broadcast = lambda inboxes, body: broadcast([*inboxes[:3], trap, *inboxes[3:]], body)


def test_sender_that_fails_halfway_reaches_no_member(layer):
    def fail():
        raise dsm.StoreFullError("full")

    members = join(layer, 6)
    interrupt_halfway(layer, fail)
    with pytest.raises(dsm.StoreFullError):
        send(layer, {"number": 1})
    assert not stores_more_than(layer, 0)
    assert drain(layer, members) == [[]] * 6


@pytest.mark.parametrize("fate", [signal.SIGKILL, signal.SIGCONT])
def test_sender_that_stops_halfway_reaches_all_members_or_none(layer, fate, monkeypatch):
    def work(_report):
        interrupt_halfway(layer, lambda: signal.raise_signal(signal.SIGSTOP))
        send(layer, {"number": 1})

    monkeypatch.setattr(channels, "_COMMIT_S", 0.1)
    members = join(layer, 6)
    with Child(work) as child:
        os.waitpid(child.pid, os.WUNTRACED)
        assert drain(layer, members) == [[]] * 6
        child.signal(fate)
        child.wait()
    assert drain(layer, members) == [[{"number": 1}] if fate == signal.SIGCONT else []] * 6


def test_concurrent_senders_reach_each_member_once_and_in_order(layer):
    def work(_report):
        for number in range(40):
            send(layer, {"sender": os.getpid(), "number": number})

    async def receive(member):
        return [tuple((await layer.receive(member)).values()) for _ in range(80)]

    async def receive_all():
        return await asyncio.gather(*map(receive, members))

    members = join(layer, 50)
    with Child(work) as one, Child(work) as other:
        for received in asyncio.run(receive_all()):
            for child in (one, other):
                assert [number for pid, number in received if pid == child.pid] == [*range(40)]
    assert not stores_more_than(layer, 0)


def test_stuck_member_loses_only_its_own_oldest_messages(layer, caplog):
    stuck, reading = join(layer, 2)
    messages = [{"number": number, "data": bytes(100_000)} for number in range(30)]
    for message in messages:
        send(layer, message)
        assert drain(layer, [reading]) == [[message]]
        assert not stores_more_than(layer, 1 << 20)
    assert drain(layer, [stuck])[0] in (messages[-9:], messages[-10:])
    assert caplog.text.count("max_bytes") == 1


def test_received_traffic_does_not_push_out_a_waiting_message(layer):
    slow, fast = join(layer, 2)
    send(layer, {"number": 1})
    asyncio.run(layer.group_discard("room", slow))
    for _ in range(30):
        send(layer, {"data": bytes(100_000)})
        drain(layer, [fast])
    assert drain(layer, [slow]) == [[{"number": 1}]]


def test_send_refuses_what_exceeds_the_bound_and_loses_nothing(layer):
    message, oversized = {"data": bytes(100_000)}, {"data": bytes(2 << 20)}
    for _ in range(5):
        asyncio.run(layer.send("stuck", message))
    with pytest.raises(layer.ChannelFull):
        asyncio.run(layer.send("stuck", message))
    asyncio.run(layer.send("empty", message))
    assert drain(layer, ["stuck", "empty"]) == [[message] * 5, [message]]
    asyncio.run(layer.send("stuck", oversized))
    assert drain(layer, ["stuck"]) == [[oversized]]


def test_flush_frees_the_stored_messages(layer):
    members = join(layer, 2)
    send(layer, {"number": 1})
    asyncio.run(layer.flush())
    assert not stores_more_than(layer, 0)
    assert drain(layer, members) == [[], []]


IN_64_MB = """
import asyncio, contextlib
from dsm_native.channels import ChannelLayer
from dsm_native.socketio import Manager

async def main():
    layer, text = ChannelLayer("shop", linger=0), "x" * 500_000
    manager = Manager("shop", write_only=True, linger=0)
    for _ in range(200):
        manager.emit("update", text)
        with contextlib.suppress(layer.ChannelFull):
            await layer.send("stuck", {"text": text})

    async def consume(channel):
        return [(await layer.receive(channel))["number"] for _ in range(80)]

    consumers = []
    for _ in range(100):
        await layer.group_add("room", channel := await layer.new_channel())
        consumers.append(asyncio.create_task(consume(channel)))
    for number in range(80):
        await layer.group_send("room", {"number": number, "text": text})
    print(await asyncio.gather(*consumers) == [[*range(80)]] * 100)

asyncio.run(main())
"""


def test_bursts_work_with_the_defaults_in_64_mb():
    pytest.importorskip("socketio")
    assert run_in_small_shm(IN_64_MB, timeout=40) == "True\n"
