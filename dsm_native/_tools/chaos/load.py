"""The workload of a chaos client: a recorded sequence of random calls.

A client reads, writes, deletes and increments keys, transfers money between accounts, and fills
array blocks. It logs each event immediately with one write(2) per line, so SIGKILL loses no record.

- client-SEED.session.jsonl: the history of the keys (dsm_native.testing.Recorder)
- stalls-SEED.jsonl: the kind, start and duration of calls that took over a millisecond
- faults-SEED.jsonl: violations such as exceptions, torn values and incorrect sums
"""

from __future__ import annotations

import contextlib
import json
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from dsm_native._base.validation import OWN_REGIONS
from dsm_native._cluster.cluster import Cluster, attach
from dsm_native._native import steady_time as time
from dsm_native._tools.chaos.keys import SIZES, SIZES_LARGE, KeySession, TornError
from dsm_native._tools.chaos.levels import LEVELS, LevelSession, open_level, own_region
from dsm_native.exceptions import ClosedError, DSMError, TransactionAbortedError
from dsm_native.testing.recorder import Recorder

REGION = OWN_REGIONS + "chaos.keys"
ACCOUNTS = OWN_REGIONS + "chaos.accounts"
ARRAY = "chaos.grid"
ACCOUNT_COUNT = 16
BALANCE = 1000
GRID = (16, 512)
STALL_NS = 1_000_000
CUT_OFF_TIMEOUT_S = 0.3
LINKS = "links"  # a marker file: links are cut, so clients use replicated regions


class Journal:
    """A JSON lines file that is created on first use. Each line takes one system call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = -1

    def write(self, **fields: Any) -> None:
        """Append a line."""
        if self._file < 0:
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
            self._file = os.open(self._path, flags, 0o600)
        os.write(self._file, json.dumps(fields).encode() + b"\n")


def journal_lines(folder: Path, kind: str) -> list[dict[str, Any]]:
    """Return the lines of all journals of one kind in the folder, except torn lines."""
    lines = []
    for path in sorted(folder.glob(f"{kind}-*.jsonl")):
        lines += [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]
    return lines


class Client:
    """A session that performs and records random calls.

    With `is_large`, it also writes values over 4 KiB. These have no checksum for a few milliseconds
    (docs/guarantees.md), so runs that flip bits do not use them.
    """

    def __init__(
        self, cluster: Cluster, folder: Path, keys: int, seed: int, is_large: bool
    ) -> None:
        self.accounts = own_region(cluster, ACCOUNTS)
        self.grid = cluster.array(ARRAY)
        self.stalls = Journal(folder / f"stalls-{seed}.jsonl")
        self.faults = Journal(folder / f"faults-{seed}.jsonl")
        self.key_count = keys
        self.draw = random.Random(seed)
        self.keys = KeySession(
            own_region(cluster, REGION),
            Recorder(folder, f"client-{seed}"),
            self.draw,
            seed << 24,
            SIZES + SIZES_LARGE if is_large else SIZES,
        )
        self.calls = 0
        self._steps: list[tuple[Callable[[str], None], int]] = [
            (self.keys.get, 30),
            (self.keys.put, 20),
            (self.keys.put_if, 6),
            (self.keys.delete, 6),
            (self.keys.count, 14),
            (self.keys.look, 6),
            (self.transfer, 8),
            (self.audit, 3),
            (self.fill, 4),
            (self.snapshot, 3),
        ]
        if (folder / LINKS).exists():
            # So that a client that is cut off continues soon.
            hasty = attach(cluster.name, lock_timeout=CUT_OFF_TIMEOUT_S)
            self._steps += [(LevelSession(hasty, folder, level, seed).step, 20) for level in LEVELS]

    def step(self) -> bool:
        """Perform one call. Return False if the cluster has shut down."""
        (call,) = self.draw.choices(
            [call for call, _ in self._steps], [weight for _, weight in self._steps]
        )
        kind = "counter" if call in (self.keys.count, self.keys.look) else "key"
        began = time.monotonic_ns()
        try:
            call(f"{kind} {self.draw.randrange(self.key_count)}")
        except ClosedError:
            return False
        except (DSMError, TornError, OSError) as error:
            self.faults.write(
                call=call.__name__, at_ns=began, kind=type(error).__name__, text=str(error)
            )
        took = time.monotonic_ns() - began
        if took > STALL_NS:
            self.stalls.write(call=call.__name__, at_ns=began, took_ns=took)
        self.calls += 1
        return True

    def transfer(self, _: str) -> None:
        """Transfer money between two accounts, giving up under contention."""
        source, target = self.draw.sample(range(ACCOUNT_COUNT), 2)
        amount = self.draw.randrange(1, 20)
        try:
            with self.accounts.transaction() as tx:
                tx[source] -= amount
                tx[target] += amount
        except TransactionAbortedError:
            pass

    def audit(self, _: str) -> None:
        """Check the sum of all accounts at one instant."""
        try:
            with self.accounts.transaction() as tx:
                total = sum(tx[account] for account in range(ACCOUNT_COUNT))
        except TransactionAbortedError:
            return
        if total != ACCOUNT_COUNT * BALANCE:
            raise TornError(f"the accounts hold {total}, not {ACCOUNT_COUNT * BALANCE}")

    def fill(self, _: str) -> None:
        """Fill a row with one number."""
        row = self.draw.randrange(GRID[0])
        with self.grid.writing(slice(row, row + 1)) as block:
            block[:] = self.draw.randrange(1 << 62)

    def snapshot(self, _: str) -> None:
        """Read a row and check that it holds one number."""
        row = self.draw.randrange(GRID[0])
        block = self.grid.snapshot(slice(row, row + 1))
        if np.any(block != block.flat[0]):
            raise TornError(f"row {row} of the array mixes two writes")


def set_up(cluster: Cluster) -> None:
    """Create the objects that the clients use. Call this once before any client starts."""
    accounts = own_region(cluster, ACCOUNTS)
    accounts.put_many(dict.fromkeys(range(ACCOUNT_COUNT), BALANCE))
    own_region(cluster, REGION).clear()  # remove the leftovers of a killed run
    cluster.array(ARRAY, GRID, "i8", tile_rows=1)


def set_up_levels(cluster: Cluster, folder: Path) -> None:
    """Create the regions for runs that cut links."""
    (folder / LINKS).touch()
    for level in LEVELS:
        open_level(cluster, level).clear()


def clear_up(cluster: Cluster) -> None:
    """Remove the run's regions and arrays from the user's cluster and free their memory."""
    with contextlib.suppress(DSMError):  # any violation has already been reported
        cluster.array(ARRAY).delete()
    for name, region in cluster._regions.items():
        if name.startswith(OWN_REGIONS):
            with contextlib.suppress(DSMError):
                region.clear()
