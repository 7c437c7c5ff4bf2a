"""Builds the report and the stacks of a `HostsPool` from the readings of its hosts (_meters.py)."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any

from dsm_native.mp._report import ChunkReport, PoolReport, WorkerReport
from dsm_native.scale._engines import Engine
from dsm_native.scale._host_batches import BatchReply
from dsm_native.scale._meters import Reading, decode_name, read_stacks
from dsm_native.scale._parcels import Parcel

HOSTS_ANSWER_S = 15.0  # Ray may have to start a worker


class Totals:
    """The sums over the chunks and replies of one pool. Safe from any thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._readings: dict[Any, Reading] = {}
        self._chunks = self._lost = self._bytes_sent = self._bytes_received = 0

    def add_batch(self, size: int, parcels: Iterable[Parcel]) -> None:
        """Count the bytes of a batch's message, and of the parcels that are new."""
        with self._lock:
            self._bytes_sent += size
            for parcel in parcels:
                self._bytes_sent += parcel.unreported_bytes
                parcel.unreported_bytes = 0

    def add_reply(self, reply: BatchReply) -> None:
        """Count a reply, which may be older than an earlier one."""
        with self._lock:
            self._chunks += len(reply.outcomes)
            self._lost += reply.lost
            self._bytes_received += reply.count_bytes()
            for key, reading in reply.readings.items():  # each of its fields only grows
                known = self._readings.get(key, reading)
                self._readings[key] = Reading._make(map(max, known, reading))

    def build_report(self) -> PoolReport:
        """Return the report, with one row for each process."""
        processes: dict[Any, list[Reading]] = {}
        for (host, *_), reading in sorted(self._readings.copy().items()):
            processes.setdefault((host, reading.record.pid), []).append(reading)
        readings = [reading for group in processes.values() for reading in group]
        record = max((one.record for one in readings), key=lambda one: one.slowest_ns, default=None)
        slowest = None
        if record is not None and record.slowest_ns:
            slowest = ChunkReport(decode_name(record.slowest_name), None, record.slowest_ns / 1e9)
        deaths = sum(one.was_killed for one in readings)
        return PoolReport(
            calls=sum(one.record.calls for one in readings),
            chunks=self._chunks,
            deaths=deaths,
            retries=max(0, deaths - self._lost),
            bytes_sent=self._bytes_sent,
            bytes_received=self._bytes_received,
            slowest=slowest,
            workers=tuple(map(_build_row, processes.values())),
        )


def _build_row(readings: list[Reading]) -> WorkerReport:
    running = sum(one.record.running_ns for one in readings) / 1e9
    return WorkerReport(
        pid=readings[0].record.pid,
        calls=sum(one.record.calls for one in readings),
        starting=0.0,
        running=running,
        moving=0.0,
        waiting=max(0.0, max(one.seconds for one in readings) - running),
        cpu=max(one.cpu for one in readings),
    )


def collect_stacks(engine: Engine, pool: bytes) -> str:
    """Ask all hosts what the pool's processes are doing, and return that as text."""
    texts, processes = [], dict[tuple[str, int], tuple[str, str]]()
    for name, answer in engine.ask_hosts(read_stacks, pool, HOSTS_ANSWER_S).items():
        if isinstance(answer, BaseException):
            texts.append(f"host {name} did not answer: {answer!r}")
        else:
            processes |= answer
    for (host, pid), (activity, stack) in sorted(processes.items()):
        texts.append(f"worker {pid} on {host}: {activity}{stack}")
    return "\n".join(texts) or "no worker is running"
