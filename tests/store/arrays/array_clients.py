"""Clients that are killed while they write to an array, with a log that survives them.

    python array_clients.py CLUSTER FOLDER SECONDS SEED

The script forks three clients, repeatedly kills and replaces one at a random time, and prints the
number of kills. Each row of the array repeats one number, and a block adds 1 to its rows. A torn
block therefore leaves a row with two numbers, and a lost or partly committed one a wrong sum. A
client's log is an int64 file with two columns: the blocks started and finished, by first row.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import time

import numpy as np
from killer import KILLS_PER_S, await_work, shared_counter

import dsm_native as dsm

CLIENTS = 3
GROUP = 4  # rows of a block; blocks do not overlap in part
blocks = shared_counter()  # that were written


def fail(text: str) -> None:
    """Ends all clients: one that lived on would keep the test from reading why."""
    print(text, file=sys.stderr, flush=True)
    os.killpg(0, signal.SIGKILL)


def check_rows(rows: np.ndarray, what: str) -> None:
    """Check that every block is complete: each row is uniform, and a block's rows are equal."""
    if (rows != rows[:, :1]).any():
        fail(f"{what}: a torn row")
    firsts = rows[:, 0].reshape(-1, GROUP)
    if (firsts != firsts[:, :1]).any():
        fail(f"{what}: half a block {firsts.tolist()}")


def run_client(cluster: dsm.Cluster, diary: np.ndarray, seed: int) -> None:
    """A client's life: it ends by being killed."""
    draw = random.Random(seed)
    array = cluster.array("raced")
    groups = len(array) // GROUP
    last = np.zeros(groups, np.int64)
    while True:
        kind = draw.randrange(4)
        first = draw.randrange(groups)
        count = draw.choice([1, 1, 2, groups - first])
        rows = slice(first * GROUP, min(first + count, groups) * GROUP)
        if kind < 2:
            diary[first : rows.stop // GROUP, 0] += 1
            with array.writing(rows) as block:
                check_rows(block, "writing")
                block += 1
            diary[first : rows.stop // GROUP, 1] += 1
            blocks[0] += 1
        elif kind == 2:
            seen = array.snapshot(rows)
            check_rows(seen, "snapshot")
        else:
            with array.reading(rows) as block:
                seen = block.copy()
                check_rows(seen, "reading")
                if (np.asarray(block) != seen).any():
                    fail("reading: it changed within the block")
        if kind >= 2:
            now = seen[::GROUP, 0]
            if (now < last[first : rows.stop // GROUP]).any():
                fail("what was seen is unseen")
            last[first : rows.stop // GROUP] = now


def main(name: str, folder: str, seconds: float, seed: int) -> int:
    """Kills and replaces clients for that long; the number of kills."""
    cluster = dsm.attach(name)
    groups = len(cluster.array("raced")) // GROUP
    draw = random.Random(seed)
    deadline = time.monotonic() + seconds
    clients: list[int] = []
    kills = 0
    while time.monotonic() < deadline or kills < KILLS_PER_S * seconds:
        while len(clients) < CLIENTS:
            diary = np.memmap(f"{folder}/{kills}.{len(clients)}", "i8", "w+", shape=(groups, 2))
            own = draw.random()
            pid = os.fork()
            if pid == 0:
                run_client(
                    cluster if own < 0.5 else dsm.attach(name), diary, hash((seed, kills, own))
                )
            clients.append(pid)
        await_work(lambda kills: blocks[0] > 20 * kills, kills + 1)
        time.sleep(draw.uniform(0.005, 0.05))
        victim = clients.pop(draw.randrange(CLIENTS))
        os.kill(victim, signal.SIGKILL)
        end = os.waitpid(victim, 0)[1]
        kills += 1
        if not os.WIFSIGNALED(end):
            fail(f"a client ended by itself: {end}")
    for pid in clients:
        os.kill(pid, signal.SIGKILL)
        if not os.WIFSIGNALED(os.waitpid(pid, 0)[1]):
            fail("a client ended by itself")
    return kills


if __name__ == "__main__":
    os.setpgid(0, 0)
    print(main(sys.argv[1], sys.argv[2], float(sys.argv[3]), int(sys.argv[4])))
