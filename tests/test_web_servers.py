"""Counts stay correct while the workers of real web servers are killed and restarted."""

from __future__ import annotations

import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from http.client import HTTPException
from urllib.parse import urlsplit
from urllib.request import urlopen

import psutil
import pytest
from processes import ROOT, await_exit, await_removal, environment, eventually, free_port

import dsm_native as dsm

APP = """
import os, dsm_native as dsm
cluster = dsm.open({name!r}, stripes=64)

def answer():
    if not cluster.default.get("asked"):
        cluster["asked"] = cluster.submit(pow, 2, 5).result()
    return b"%d %d" % (os.getpid(), cluster.default.add("hits"))

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [answer()]

async def asgi(scope, receive, send):
    while scope["type"] == "lifespan":
        event = (await receive())["type"]
        if event == "lifespan.shutdown":
            cluster.close()  # uvicorn ends its workers by a signal
        await send({{"type": event + ".complete"}})
        if event == "lifespan.shutdown":
            return
    if scope["type"] == "http":
        await send({{"type": "http.response.start", "status": 200, "headers": []}})
        await send({{"type": "http.response.body", "body": answer()}})
"""
JOBS_APP = """
import os, time, dsm_native as dsm
cluster = dsm.open({name!r}, nodes=1, stripes=64)
jobs = cluster.executor(detach=True)

class Tickets:
    count = 0
    def take(self):
        self.count += 1
        return self.count

def report(ticket):
    while "released" not in cluster:
        time.sleep(0.01)
    return ticket

def wsgi(environ, start_response):
    ticket = cluster.actor(Tickets, name="tickets").take().result()
    start_response("200 OK", [])
    return [f"{{os.getpid()}} {{jobs.submit(report, ticket).id}}".encode()]
"""
GUNICORN_SETTINGS = """
def post_worker_init(worker):
    open(f"ready.{worker.pid}", "w").close()
"""
GUNICORN = ["gunicorn", "-w", "3", "--log-level", "error", "app:wsgi", "-b"]
SERVERS = {
    "sync": [*GUNICORN, "{address}"],
    "preloaded": [*GUNICORN, "{address}", "--preload"],
    "gthread": [*GUNICORN, "{address}", "-k", "gthread", "--threads", "4"],
    "gevent": [*GUNICORN, "{address}", "-k", "gevent"],
    "gevent preloaded": [*GUNICORN, "{address}", "-k", "gevent", "--preload"],
    "uvicorn": [
        "uvicorn",
        "app:asgi",
        "--workers",
        "3",
        "--log-level",
        "error",
        "--port",
        "{port}",
    ],
}
ANSWERS = 40  # before each kill, and after the last


class Load:
    """Clients that send requests until enough were answered, and record the answering workers."""

    def __init__(self, address: str) -> None:
        self.address, self.answered, self.failed = f"http://{address}/", 0, 0
        self.enough = math.inf
        self.pids: list[int] = []
        self._lock = threading.Lock()
        self.threads = [threading.Thread(target=self._ask) for _ in range(3)]

    def _ask(self) -> None:
        while self.answered < self.enough:
            try:
                pid, _ = urlopen(self.address, timeout=30).read().split()
            except (OSError, HTTPException, ValueError):
                with self._lock:
                    self.failed += 1
            else:
                with self._lock:
                    self.answered += 1
                    self.pids.append(int(pid))


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.sampled(2)
def test_workers_killed_under_load_lose_no_hit(name, server, tmp_path):
    pytest.importorskip("gevent" if "gevent" in server else SERVERS[server][0])
    (tmp_path / "app.py").write_text(APP.format(name=name))
    (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_SETTINGS)
    port = free_port()
    address = f"127.0.0.1:{port}"
    words = [word.format(address=address, port=port) for word in SERVERS[server]]
    command = [sys.executable, "-m", *words]
    with subprocess.Popen(command, env=environment(), cwd=tmp_path) as served:
        load, killed = Load(address), []
        try:
            eventually(lambda: answers(address), "it answers", 60)
            with dsm.open(name) as cluster:  # the kills may leave no worker for a moment
                before = cluster["hits"]
                for thread in load.threads:
                    thread.start()
                for _ in range(3):
                    enough = load.answered + ANSWERS
                    eventually(lambda enough=enough: load.answered > enough, "it goes on", 60)
                    killed.append(next(pid for pid in load.pids[::-1] if pid not in killed))
                    os.kill(killed[-1], signal.SIGKILL)
                load.enough = load.answered + ANSWERS
                for thread in load.threads:
                    thread.join()
                hits = cluster["hits"] - before
                assert load.answered <= hits <= load.answered + load.failed
            if server != "uvicorn":
                await_workers(served, tmp_path, 3, killed)
        finally:
            load.enough = 0
            served.terminate()
        served.wait(60)
    await_removal(name)


def await_workers(gunicorn, folder, count, killed=()):
    """Wait until all workers have started.

    A starting worker can miss the signal to stop. Gunicorn then kills it only after a timeout.
    """

    def are_ready():
        workers = {child.pid for child in psutil.Process(gunicorn.pid).children()} - set(killed)
        return sum((folder / f"ready.{pid}").exists() for pid in workers) == count

    eventually(are_ready, "all workers have started", 60)


def answers(address: str) -> bool:
    try:
        return bool(urlopen(f"http://{address}/", timeout=30).read())
    except (OSError, HTTPException):
        return False


def test_the_application_and_the_command_of_the_documents(name, tmp_path):
    pytest.importorskip("gunicorn")
    page = (ROOT / "docs" / "services.md").read_text()
    application = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    (tmp_path / "app.py").write_text(application.replace('"shop", linger=60', repr(name)))
    (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_SETTINGS)
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", *re.search(r"\$ (gunicorn .*)", page)[1].split()]
    with subprocess.Popen([*command, "-b", address], env=environment(), cwd=tmp_path) as served:
        try:
            eventually(lambda: answers(address), "it answers", 60)
            first, second = (urlopen(f"http://{address}/page").read() for _ in range(2))
            assert (first, second) == (b"visitor 1\n", b"visitor 2\n")
            await_workers(served, tmp_path, int(command[command.index("--workers") + 1]))
        finally:
            served.terminate()
        served.wait(60)
    await_removal(name)


@pytest.mark.parametrize("options", [["--preload"], ["-k", "gevent"]], ids=["preloaded", "gevent"])
@pytest.mark.sampled(1)
def test_detached_tasks_and_an_actor_outlive_recycled_workers(name, tmp_path, options):
    pytest.importorskip("gunicorn")
    pytest.importorskip("gevent")
    (tmp_path / "app.py").write_text(JOBS_APP.format(name=name))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        command = ["gunicorn", "--max-requests", "10", "--log-level", "error", *options, "app:wsgi"]
        server = subprocess.Popen(
            [sys.executable, "-m", *command, "-b", f"fd://{listener.fileno()}"],
            cwd=tmp_path,
            env=environment(),
            pass_fds=[listener.fileno()],
        )
    try:
        answers = [urlopen(address, timeout=60).read().decode().split() for _ in range(10)]
        await_exit(int(answers[0][0]))
        answers.append(urlopen(address, timeout=60).read().decode().split())
    finally:
        server.terminate()
        server.wait()
    with pytest.raises(ConnectionRefusedError):  # no resident has inherited the socket
        socket.create_connection(("127.0.0.1", urlsplit(address).port)).close()
    with dsm.attach(name) as cluster:
        cluster["released"] = True
        assert [cluster.task(task_id).result(60) for _, task_id in answers] == [*range(1, 12)]
