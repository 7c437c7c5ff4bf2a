"""The state of adapters survives a full store and a fork."""

from __future__ import annotations

import asyncio

import pytest
from children import Child
from processes import run

import dsm_native as dsm


def fill_store(cluster):
    pages = cluster.cache("pages")
    for page in range(1000):
        pages[page] = bytes(20_000)
    for size in (2 << 20, 50_000, 500):
        with pytest.raises(dsm.StoreFullError):
            cluster.default.update(((size, number), bytes(size)) for number in range(10**6))
    assert len(pages) < 50
    cluster.default.clear()


def use_cache(cache):
    return lambda key: cache.set(key, 1), lambda key: cache.get(key) == 1


def use_cachelib(name):
    return use_cache(pytest.importorskip("dsm_native.cachelib").Cache(name, evict=False))


def use_django(name):
    backend = pytest.importorskip("dsm_native.django").Cache
    return use_cache(backend(name, {"OPTIONS": {"evict": False}}))


def use_dogpile(name):
    region = pytest.importorskip("dogpile.cache").make_region()
    return use_cache(region.configure("dsm_native", arguments={"cluster": name, "evict": False}))


def use_limits(name):
    storage = pytest.importorskip("dsm_native.limits").Storage(f"dsm://{name}")
    return lambda key: storage.incr(key, 3600), lambda key: storage.get(key) == 1


def use_channels(name):
    layer = pytest.importorskip("dsm_native.channels").ChannelLayer(name)

    async def is_member(key):
        await layer.group_send(key, {"to": "group"})
        await layer.send(key, {"to": "channel"})
        return await layer.receive(key) == {"to": "group"}

    return lambda key: asyncio.run(layer.group_add(key, key)), lambda key: asyncio.run(
        is_member(key)
    )


each_adapter = pytest.mark.parametrize(
    "use", [use_cachelib, use_django, use_dogpile, use_limits, use_channels]
)


@each_adapter
def test_full_store_evicts_no_state_of_an_adapter(name, use):
    with dsm.Cluster(1, name=name, stripes=16, segment_bytes="8M") as cluster:
        write, is_present = use(name)
        keys = [f"user{number}" for number in range(200)]
        for key in keys:
            write(key)
        fill_store(cluster)
        assert all(map(is_present, keys))


@each_adapter
def test_adapter_that_was_used_before_a_fork_works_in_both_processes(shared, use):
    write, is_present = use(shared.name)
    write("parent")
    with Child(lambda send: (write("child"), send(is_present("parent")))) as child:
        assert child.receive()
    assert is_present("child")


PRELOADED = """
import sys
name, mode, moment = sys.argv[1:]
if mode == "gevent":
    from gevent import monkey; monkey.patch_all()
import os, queue, socketio, dsm_native.socketio

server = socketio.Server(async_mode=mode, client_manager=dsm_native.socketio.Manager(name))
sent = queue.Queue()
server._send_eio_packet = lambda _sid, packet: sent.put(packet.data)
if moment == "listening":
    server._handle_eio_connect("early", {})
    server.sleep(0.01)
connected, report = os.pipe()
if os.fork() == 0:
    server._handle_eio_connect("client", {})
    server.manager.connect("client", "/")
    os.write(report, b"x")
    print(*(sent.get(timeout=15) for _ in range(2)), flush=True)
    os._exit(0)
os.read(connected, 1)
server.emit("one")
server.emit("two")
os.waitpid(-1, 0)
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("mode", "moment"), [("threading", "new"), ("threading", "listening"), ("gevent", "listening")]
)
def test_forked_socketio_worker_gets_each_event_of_its_parent_once(shared, mode, moment):
    pytest.importorskip("socketio")
    pytest.importorskip(mode)
    result = run(PRELOADED, shared.name, mode, moment)
    assert result.stdout == '2["one"] 2["two"]\n', result.stderr
