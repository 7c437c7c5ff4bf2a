"""Real etcd members on loopback, which tests kill, stop and restart."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from processes import eventually, free_port

ETCD = shutil.which("etcd")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


class Members:
    """Three members. `address` is the part of the URL before the application's name."""

    def __init__(self, folder: Path, count: int = 3) -> None:
        ports = free_ports(2 * count)
        self.clients, self.peers = ports[:count], ports[count:]
        self.address = "etcd://" + ",".join(f"127.0.0.1:{port}" for port in self.clients)
        self._folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        self.processes = [self._start(number) for number in range(count)]
        eventually(lambda: None not in map(self.leader, range(count)), "all members are ready")

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        client = f"http://127.0.0.1:{self.clients[number]}"
        peer = f"http://127.0.0.1:{self.peers[number]}"
        members = ",".join(f"m{n}=http://127.0.0.1:{port}" for n, port in enumerate(self.peers))
        settings = {
            "name": f"m{number}", "data-dir": str(self._folder / f"m{number}"),
            "listen-client-urls": client, "advertise-client-urls": client,
            "listen-peer-urls": peer, "initial-advertise-peer-urls": peer,
            "initial-cluster": members, "initial-cluster-state": "new", "logger": "zap",
            "log-outputs": str(self._folder / f"m{number}.log"),
        }  # fmt: skip
        if len(self.peers) == 1:  # a single member cannot lose an election, so it need not wait
            settings |= {"heartbeat-interval": "20", "election-timeout": "200"}
        assert ETCD is not None
        return subprocess.Popen(
            [ETCD, *(f"--{name}={value}" for name, value in settings.items())],
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip

    def leader(self, number: int) -> int | None:
        """Which member leads, as that one sees it; None if it does not answer."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            status = self._ask(number, "/v3/maintenance/status", {})
            heads = [self._ask(n, "/v3/maintenance/status", {}) for n in self.living()]
            ids = [head["header"]["member_id"] for head in heads]
            return self.living()[ids.index(status["leader"])]
        return None

    def living(self) -> list[int]:
        return [number for number, each in enumerate(self.processes) if each.poll() is None]

    def _ask(self, number: int, path: str, body: dict[str, object]) -> dict[str, dict[str, str]]:
        url = f"http://127.0.0.1:{self.clients[number]}{path}"
        with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=2) as response:
            answer: dict[str, dict[str, str]] = json.load(response)
            return answer

    def compact(self) -> None:
        """Forgets all history."""
        number = self.living()[0]
        revision = self._ask(number, "/v3/kv/range", {"key": "AA=="})["header"]["revision"]
        self._ask(number, "/v3/kv/compaction", {"revision": revision, "physical": True})

    def kill(self, number: int) -> None:
        self.processes[number].kill()
        self.processes[number].wait()

    def start(self, number: int) -> None:
        self.processes[number] = self._start(number)

    def close(self) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGCONT)
            process.kill()
            process.wait()


@contextlib.contextmanager
def etcd(count: int = 3) -> Iterator[Members]:
    """Members for a block, in memory if it is ample; skipped where etcd is missing."""
    if ETCD is None:
        pytest.skip("etcd is not installed (Debian: apt install etcd-server)")
    parent = "/dev/shm" if shutil.disk_usage("/dev/shm").free > 2 << 30 else None
    with tempfile.TemporaryDirectory(prefix="etcd", dir=parent) as folder:
        members = None
        try:
            members = Members(Path(folder), count)
            yield members
        finally:
            if members is not None:
                members.close()
