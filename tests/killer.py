"""Kills and replaces forked clients at random times until a deadline."""

from __future__ import annotations

import itertools
import mmap
import os
import random
import signal
import time
import traceback
from collections.abc import Callable

CLIENTS = 3
KILLS_PER_S = 4  # at least
LAST_S = 0.1
TIMEOUT_S = 60  # a client whose killer has died exits after this time


def kill_in_turn(
    work: Callable[[int, float], None],
    seconds: float,
    seed: int,
    has_worked: Callable[[int], bool] = lambda kills: True,
) -> int:
    """Run `work(seed, end)` in three processes at a time, and return how many were killed.

    A slow machine takes longer for `KILLS_PER_S`. Only the last three reach their end. Each kill
    waits for `has_worked(kills)`, where `kills` is the result if that kill is the last one.
    """
    end = time.monotonic() + seconds - LAST_S
    draw = random.Random(seed)
    serials = itertools.count(seed * 1000 + 1)
    clients: list[int] = []
    kills = 0
    try:
        while time.monotonic() < end or kills < KILLS_PER_S * seconds:
            while len(clients) < CLIENTS:
                clients.append(_forked(work, next(serials), end + TIMEOUT_S))
            await_work(has_worked, kills + CLIENTS)
            time.sleep(draw.uniform(0.005, 0.06))
            _kill(clients.pop(draw.randrange(CLIENTS)))
            kills += 1
    finally:
        for pid in clients:
            _kill(pid)
    end = time.monotonic() + LAST_S
    for pid in [_forked(work, next(serials), end) for _ in range(CLIENTS)]:
        assert os.waitpid(pid, 0)[1] == 0, "a client failed"
    return kills + len(clients)


def await_work(has_worked: Callable[[int], bool], kills: int) -> None:
    """Wait until the clients have done enough for that many kills, however slow the machine is."""
    deadline = time.monotonic() + TIMEOUT_S / 2
    while not has_worked(kills):
        assert time.monotonic() < deadline, "the clients make no progress"
        time.sleep(0.001)


def shared_counter() -> memoryview:
    """Return one integer that forked children share. Concurrent additions may get lost."""
    return memoryview(mmap.mmap(-1, 8)).cast("q")


def _kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL, "a client ended before it was killed"


def _forked(work: Callable[[int, float], None], seed: int, end: float) -> int:
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        work(seed, end)
        status = 0
    finally:
        if status:
            traceback.print_exc()
        os._exit(status)
