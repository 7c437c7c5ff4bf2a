"""A client that reads and writes a replicated region on record (dsm_native.chaos.levels).

    python replica_clients.py CLUSTER FOLDER LEVEL SEED

Says "ready", then works until the file "go on" is gone from the folder, or it is killed.
"""

from __future__ import annotations

import sys
from pathlib import Path

import dsm_native as dsm
from dsm_native.chaos.levels import LevelSession

LOCK_TIMEOUT_S = 0.5  # who is cut off goes on soon


def main(name: str, folder: str, level: str, seed: str) -> None:
    with dsm.attach(name, lock_timeout=LOCK_TIMEOUT_S) as cluster:
        session = LevelSession(cluster, Path(folder), level, int(seed))
        print("ready", flush=True)
        while (Path(folder) / "go on").exists():
            session.step()


if __name__ == "__main__":
    main(*sys.argv[1:])
