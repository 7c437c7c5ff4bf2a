"""A recorded client that reads and writes a replicated region (dsm_native._tools.chaos.levels).

    python replica_clients.py CLUSTER FOLDER LEVEL SEED

It prints its pid, and runs until the file "go on" is removed from the folder. A killed client is
replaced by a fork, because a new interpreter would not start before the next kill.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
from pathlib import Path

import dsm_native as dsm
from dsm_native._tools.chaos.levels import LevelSession

LOCK_TIMEOUT_S = 0.5  # a client that is cut off continues soon


def work(name: str, folder: Path, level: str, seed: int) -> None:
    with dsm.attach(name, lock_timeout=LOCK_TIMEOUT_S) as cluster:
        session, go_on = LevelSession(cluster, folder, level, seed), folder / "go on"
        print(os.getpid(), flush=True)
        while go_on.exists():
            session.step()


def main(name: str, folder: str, level: str, seed: str) -> None:
    for own_seed in itertools.count(int(seed), 100):
        if os.fork() == 0:
            work(name, Path(folder), level, own_seed)
            return
        status = os.waitstatus_to_exitcode(os.wait()[1])
        if status != -signal.SIGKILL:
            sys.exit(f"a client ended with {status}" if status else 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
