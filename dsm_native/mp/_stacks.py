"""Describes what a pool's workers are doing, from their gauges and `faulthandler`'s output.

Nothing here takes a lock, so a signal handler may call it.
"""

from __future__ import annotations

import os

from dsm_native._base.threads import sleep
from dsm_native._base.workers.stacks import ANSWER_SECONDS, format_stack
from dsm_native._native import steady_time as time
from dsm_native._native.mp.call_queue import OwnerEnd, WorkerGauge
from dsm_native.mp._arguments import format_arguments

# The outer frames are the pool's, or those of the parent that forked the worker.
OUTER_FILES = [
    os.path.join(os.path.dirname(__file__), f"{x}.py") for x in ("_worker", "_initializers")
]


def describe_items(first: int, count: int) -> str:
    """Name a range of positions in the input."""
    return f"item {first}" if count == 1 else f"items {first} to {first + count - 1}"


def describe_call(function: str, first: int, count: int) -> str:
    """Name a chunk, or a single call if `first` is negative."""
    return function if first < 0 else f"{function} on {describe_items(first, count)}"


def describe_activity(gauge: WorkerGauge, call: tuple[str, int, int] | None) -> str:
    """Return a phrase such as "running solve on item 7"."""
    phase, _, offset = gauge.read_phase()
    if call is None:
        return {"starting": "starting", "absent": "exiting"}.get(phase, "waiting")
    function, first, count = call
    if phase == "running":
        return f"running {describe_call(function, first + min(max(offset, 0), count - 1), 1)}"
    step = "loading the arguments" if phase == "loading" else "sending the result"
    return f"{step} of {describe_call(*call)}"


def collect_stacks(queue: OwnerEnd, pids: dict[int, int]) -> str:
    """Return the text of `Pool.stacks` for the workers with these indexes and pids."""
    requests, texts = [], []
    for index, pid in pids.items():
        gauge = WorkerGauge(queue, index)
        call = queue.supervision.find_call(index)
        single = queue.supervision.find_single_call(index)
        phase, seconds, _ = gauge.read_phase()
        title = f"worker {pid}: {describe_activity(gauge, call)}"
        if call and phase == "running" and call[2] > 1:
            title += f", {seconds:.1f} s into the chunk of {describe_items(*call[1:])}"
        else:
            title += f" for {seconds:.1f} s"
        if call and single:
            number, name, *request = single
            title += f"\n  Call {number}: {name}({format_arguments(*request)})"
        requests.append((title, gauge, None if phase == "absent" else gauge.stacks.request(pid)))
    deadline = time.monotonic() + ANSWER_SECONDS
    for title, gauge, version in requests:
        dump = None
        while version is not None and (dump := gauge.stacks.read(version)) is None:
            if time.monotonic() > deadline or gauge.read_phase()[0] == "absent":
                break
            sleep(0.001)
        stack = "  The worker reported no stack."
        if dump:
            stack = format_stack(dump, OUTER_FILES, all_threads=True)
        texts.append(f"{title}\n{stack}".rstrip())
    return "\n".join(texts) or "no worker is running"
