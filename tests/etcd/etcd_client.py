"""A recorded client that reads and writes an etcd region at each level in turn.

    python etcd_client.py URL HOST FOLDER SEED

It prints "ready", and runs until the file "go on" is removed from the folder or it is killed. The
keys change several times a second, which produces many short histories.
"""

from __future__ import annotations

import contextlib
import random
import sys
import time
from pathlib import Path

import dsm_native as dsm
from dsm_native.testing import Recorder

LEVELS = ("strong", "sequential", "causal", "eventual")
KEYS = "xyz"
ROUND_S = 0.5
REFUSED = (dsm.UnreachableError, dsm.ReplicaBehindError)  # nothing was changed


def main(url: str, host: str, folder: str, seed: str) -> None:
    draw, serial = random.Random(seed), 0
    with dsm.open(url, host=host) as application:
        regions = {level: application.region(level, consistency=level) for level in LEVELS}
        print("ready", flush=True)
        while (Path(folder) / "go on").exists():
            with contextlib.ExitStack() as sessions:
                number, recorders = int(time.monotonic() / ROUND_S), {}
                for level in LEVELS:
                    place = Path(folder) / level / str(number)
                    place.mkdir(parents=True, exist_ok=True)
                    serial += 1
                    recorder = Recorder(place, f"client-{seed}-{serial}")
                    recorders[level] = sessions.enter_context(recorder)
                while int(time.monotonic() / ROUND_S) == number:
                    level, key = draw.choice(LEVELS), draw.choice(KEYS)
                    serial += 1
                    value = f"{seed}.{serial}" if draw.random() < 0.5 else None
                    step(recorders[level], regions[level], f"{number} {key}", key, value)


def step(recorder: Recorder, region: dsm.Region, place: str, key: str, value: str | None) -> None:
    kind = "get" if value is None else "put"
    # An unknown outcome leaves the operation open.
    with (
        contextlib.suppress(dsm.OutcomeUnknownError),
        recorder.recording(kind, key, value) as outcome,
    ):
        try:
            if value is None:
                outcome.value = region.get(place)
            else:
                region.put(place, value)
        except REFUSED:
            outcome.refuse()


if __name__ == "__main__":
    main(*sys.argv[1:])
