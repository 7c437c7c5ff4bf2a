"""gunicorn workers that share a cache are killed under load.

A value is still computed once per expiry, and a rate limit applies to all workers together.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException

import pytest
from processes import await_removal, environment, eventually

import dsm_native as dsm

APP = """
import os, time
import dsm_native as dsm

cluster = dsm.open({name!r}, stripes=64)
limits = cluster.cache("limits")
cluster.default.add("workers")


@dsm.memoize("pages", ttl=1)
def page():
    time.sleep(0.1)
    return cluster.default.add("computed")


def app(environ, start_response):
    allowed = limits.add("a visitor", ttl=600) <= 100
    start_response("200 OK" if allowed else "429 Too Many Requests", [])
    return [b"%d %d" % (os.getpid(), page())]
"""
CLIENTS, KILLS = 4, 3
REQUESTS = 50  # before each kill, and after the last


class Clients:
    """They ask until enough was answered: (status, pid, page) each."""

    def __init__(self, address: str) -> None:
        self.address, self.failed, self.enough = address, 0, math.inf
        self.answers: list[tuple[int, int, int]] = []
        self.threads = [threading.Thread(target=self._ask) for _ in range(CLIENTS)]

    def ask_once(self) -> bool:
        connection = HTTPConnection(self.address, timeout=30)
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            pid, number = response.read().split()
        except (OSError, HTTPException, ValueError):
            return False
        finally:
            connection.close()
        self.answers.append((response.status, int(pid), int(number)))
        return True

    def _ask(self) -> None:
        while len(self.answers) < self.enough:
            if not self.ask_once():
                self.failed += 1  # no sooner: others count too


def test_workers_compute_once_and_count_together(name, tmp_path):
    pytest.importorskip("gunicorn")
    (tmp_path / "app.py").write_text(APP.format(name=name))
    listener = socket.create_server(("127.0.0.1", 0))
    address, killed = f"127.0.0.1:{listener.getsockname()[1]}", set()
    command = [sys.executable, "-m", "gunicorn", "-w", "4", "--log-level", "error", "app:app"]
    began = time.monotonic()
    command.append(f"--bind=fd://{listener.fileno()}")
    options = {"env": environment(), "cwd": tmp_path, "pass_fds": [listener.fileno()]}
    with listener, subprocess.Popen(command, **options) as served:
        clients = Clients(address)
        try:
            eventually(clients.ask_once, "it answers", 60)
            for thread in clients.threads:
                thread.start()
            for _ in range(KILLS):
                enough = len(clients.answers) + REQUESTS
                eventually(lambda enough=enough: len(clients.answers) > enough, "it goes on", 60)
                # A slow client may record an answer after its worker was killed.
                victim = next(pid for _, pid, _ in clients.answers[::-1] if pid not in killed)
                killed.add(victim)
                os.kill(victim, signal.SIGKILL)
            clients.enough = len(clients.answers) + REQUESTS
            for thread in clients.threads:
                thread.join()
            with dsm.open(name) as cluster:
                computed = cluster["computed"]
                # A worker that has only just been forked would miss gunicorn's SIGTERM.
                eventually(lambda: cluster["workers"] == 4 + KILLS, "all workers have booted", 60)
        finally:
            clients.enough = 0
            served.terminate()
        served.wait(60)
    await_removal(name)
    # A killed worker may have computed a page that no client received.
    assert computed <= time.monotonic() - began + 1 + KILLS
    assert {number for _, _, number in clients.answers} <= set(range(1, computed + 1))
    allowed = sum(status == 200 for status, _, _ in clients.answers)
    assert 100 - clients.failed <= allowed <= 100
    assert len({pid for _, pid, _ in clients.answers}) > 1
