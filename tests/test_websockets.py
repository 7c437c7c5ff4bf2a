"""Websocket clients get each message once, although the uvicorn worker of many is killed."""

from __future__ import annotations

import asyncio
import collections
import os
import resource
import signal
import subprocess
import sys

import pytest
from processes import environment, free_port

pytest.importorskip("uvicorn")
websockets = pytest.importorskip("websockets")

CLIENTS, ROUNDS = 1000, 6
APP = """
import asyncio, os, dsm_native as dsm
cluster = dsm.open({name!r})

async def forward(reader, send):
    await send({{"type": "websocket.send", "text": str(os.getpid())}})
    async for message in reader:
        await send({{"type": "websocket.send", "text": f"{{reader.position}} {{message}}"}})

async def app(scope, receive, send):
    _, client, after = scope["path"].split("/")
    await receive()
    await send({{"type": "websocket.accept"}})
    task = asyncio.create_task(forward(cluster.channel(client, after=int(after)), send))
    await receive()  # the disconnect
    task.cancel()
"""


class Client:
    """Reads until it has all rounds, and resumes on a new connection after a failure."""

    def __init__(self, name):
        self.name, self.position, self.messages, self.workers = name, 0, [], []
        self.has_message = asyncio.Event()

    async def run(self, port, gate):
        while len(self.messages) < ROUNDS:
            address = f"ws://127.0.0.1:{port}/{self.name}/{self.position}"
            try:
                async with gate:
                    connection = await websockets.connect(
                        address, open_timeout=None, ping_interval=None, compression=None, proxy=None
                    )
                async with connection:
                    await self._read(connection)
            except (OSError, websockets.WebSocketException):
                await asyncio.sleep(0.05)

    async def _read(self, connection):
        self.workers.append(int(await connection.recv()))
        while len(self.messages) < ROUNDS:
            position, _, message = (await connection.recv()).partition(" ")
            self.position = int(position)
            self.messages.append(message)
            self.has_message.set()


async def serve_rounds_and_kill(cluster, port):
    clients, gate = [Client(f"user{number}") for number in range(CLIENTS)], asyncio.Semaphore(50)
    channels = [cluster.channel(client.name) for client in clients]

    def put_round(number):
        for channel in channels:
            channel.put(f"{channel.name}:{number}")

    async with asyncio.timeout(240), asyncio.TaskGroup() as tasks:
        for client in clients:
            tasks.create_task(client.run(port, gate))
        put_round(0)
        for client in clients:
            await client.has_message.wait()
        ((victim, count),) = collections.Counter(one.workers[-1] for one in clients).most_common(1)
        for number in range(1, ROUNDS):
            put_round(number)
            if number == ROUNDS // 2:  # the worker has unsent messages
                os.kill(victim, signal.SIGKILL)
            await asyncio.sleep(0)
    return clients, count


@pytest.fixture
def many_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2 * CLIENTS), limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.timeout(300)
def test_clients_of_a_killed_worker_resume_without_gap_or_repeat(
    cluster, tmp_path, many_descriptors
):
    (tmp_path / "app.py").write_text(APP.format(name=cluster.name))
    port = free_port()
    options = f"--workers 2 --lifespan off --log-level error --host 127.0.0.1 --port {port}"
    command = [sys.executable, "-m", "uvicorn", "app:app", *options.split()]
    with subprocess.Popen(command, env=environment(), cwd=tmp_path, process_group=0) as server:
        try:
            clients, disconnected = asyncio.run(serve_rounds_and_kill(cluster, port))
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    for client in clients:
        assert client.messages == [f"{client.name}:{number}" for number in range(ROUNDS)]
    assert sum(len(client.workers) > 1 for client in clients) >= disconnected >= CLIENTS // 3
