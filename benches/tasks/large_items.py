"""Large items through a queue, a pool and the loader, beside a hand-written ring and PyTorch.

`_large_items.py` is the job, and also has other carriers, receivers and start methods.
"""

import subprocess
import sys
from importlib.util import find_spec

from benches.harness import peak_memory
from benches.harness.comparisons import Comparison
from benches.harness.programs import remove_thread_variables
from benches.harness.rounds import Findings, ratio
from benches.harness.targets import Target
from benches.tasks import _large_items

ROUNDS = 3
SIZES = {"6 MB": (1080 * 1920 * 3, 300), "77 MB": (128 * _large_items.IMAGE_BYTES, 30)}
RING = "A ring of `SharedMemory`"
OURS = {"mp.queue": "`mp.Queue`", "mp.imap": "`Pool.imap`", "mp.loader": "`DataLoader`"}
PEERS = {
    "ring": RING,
    "queue": "The standard queue",
    "imap": "The standard pool",
    "loader": "PyTorch's loader",
}
STANDARD_SHARE = 10  # the standard queue and pool are so slow that they get this part of the items
ROWS = (  # the cost, our carrier, the peer, the must and the aim
    ("time", "mp.loader", "loader", 0.4, 0.25),
    ("time", "mp.queue", "ring", 1.15, 1.0),
    ("time", "mp.imap", "ring", 1.25, 1.0),
    ("time", "mp.queue", "queue", None, 0.5),
    ("time", "mp.imap", "imap", None, 0.5),
    *(("receiver's CPU time", carrier, "ring", 1.4, 1.0) for carrier in OURS),
)
TABLE = {
    Target(
        f"large_{cost.split()[-2:][0]}_{ours}_{peer}_{size[:-3]}",
        f"{cost}, items of {size}: {OURS[ours]} / {PEERS[peer]}",
        *bounds,
    ): (f"{cost} {size}", ours, peer)
    for size in SIZES
    for cost, ours, peer, *bounds in ROWS
}
LOADER_MEMORY = {
    Target(
        f"large_memory_{size[:-3]}", f"peak memory, batches of {size} / PyTorch's", 1.15, 1
    ): size
    for size in SIZES
}
TARGETS = (*TABLE, *LOADER_MEMORY)
COMPARISONS = tuple(
    Comparison(f"{OURS[ours]}, per item of {size}", f"time {size}", ours, {peer: PEERS[peer]}, 1)
    for size in SIZES
    for _, ours, peer, *_ in ROWS[:3]
)
TIME_LIMIT_S = 300


def create_command(carrier: str, size: str, quick: bool) -> list[str]:
    item_bytes, count = SIZES[size]
    count = 2 if quick else count // (STANDARD_SHARE if carrier in ("queue", "imap") else 1)
    return [sys.executable, "-P", _large_items.__file__, carrier, str(item_bytes), str(count)]


def measure(quick: bool) -> Findings:
    found, variables = Findings(raw={}), remove_thread_variables()
    carriers = [one for one in (*OURS, *PEERS) if "loader" not in one or find_spec("torch")]
    for size in SIZES:
        for carrier in carriers * (1 if quick else ROUNDS):
            command = create_command(carrier, size, quick)
            seconds = subprocess.check_output(command, env=variables).split()
            for cost, value in zip(("time", "receiver's CPU time"), seconds, strict=True):
                rounds = found.raw.setdefault(f"{cost} {size}", {}).setdefault(carrier, [])
                rounds.append(float(value) / int(command[-1]))
    for target, (raw, ours, peer) in TABLE.items():
        if ours in carriers:
            found.figures[target.name] = ratio(found.raw[raw][ours], found.raw[raw][peer])
    for target, size in LOADER_MEMORY.items() if "loader" in carriers else ():
        commands = (create_command(carrier, size, quick) for carrier in ("mp.loader", "loader"))
        peaks = ([peak_memory.measure_command(command, variables)] for command in commands)
        found.figures[target.name] = peak_memory.compare(*peaks)
    for target in TARGETS:
        if target.name not in found.figures:
            found.unmeasured[target.name] = "torch: not installed"
    return found
