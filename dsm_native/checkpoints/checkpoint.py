"""Taking a checkpoint of a running cluster: one instant, without stopping writers.

What is in it: every object of every region, with its version, and every array, as they all were at
the snapshot point (csrc/checkpoint/snapshot_point.h). A write that returned before the call is in
it, one that began after the call returned is not, and a transaction is in it as a whole or not at
all. What is not: locks, semaphores, barriers, events, conditions, queues, counters and
atomics by name, which tell of running processes, and the package's own regions but for caches.
"""

from __future__ import annotations

import io
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from operator import index
from typing import Any

from dsm_native._base.aliases.names import public
from dsm_native._native.anti_entropy import read_interval, read_totals, run_round
from dsm_native._native.check import lost_stripes
from dsm_native._native.checkpoint import Cut
from dsm_native._native.groups import clock_now, open_group
from dsm_native._native.handle import Handle
from dsm_native._native.nodes import get_virtual_nodes, node_table
from dsm_native._native.replica import ReplicaCore
from dsm_native.checkpoints.arrays import ArraysSaver, SavedArray
from dsm_native.checkpoints.frames import BEGIN, END, FORMAT, GENS, REGIONS, FrameWriter
from dsm_native.exceptions import LockTimeoutError
from dsm_native.regions.agreed_transaction import DECISIONS, held


@public
@dataclass(frozen=True)
class CheckpointReport:
    """What a checkpoint wrote.

    number: in its directory, 0 for a stream. incremental: whether it holds changes only. objects,
    value_bytes: written now. arrays: how many there are. bytes: size of what was written. seconds:
    for the whole call; pause_seconds: at most so long could writers of arrays wait.
    """

    number: int
    incremental: bool
    objects: int
    value_bytes: int
    arrays: int
    bytes: int
    seconds: float
    pause_seconds: float


@dataclass(frozen=True)
class Before:
    """What an incremental checkpoint builds on: the file before, and what it knows."""

    file: int
    generations: bytes
    arrays: dict[str, SavedArray]


REGIONS_OF_FRAME = 300  # with the longest names there are


def region_table(handle: Handle) -> list[dict[str, Any]]:
    """The regions in order of creation; those of the package's own are named, but not saved, except
    for caches and the first copy of a replicated region."""
    table = []
    for name in handle.region_names():
        number, replicas, pickles, level, copies, learners, choice, protocol = open_group(
            handle, name, 1, True, 0, (), 0, ""
        )
        entry = {"name": name, "replicas": replicas, "allow_pickle": bool(pickles)}
        if level:  # the clock is read after the snapshot: no saved stamp is later
            entry |= {"level": level, "copies": copies, "conflict": choice}
            entry |= {"protocol": protocol, "learners": learners}
            replica = ReplicaCore(handle, name, number, replicas, bool(pickles))
            replica.join(number, 0)
            entry["anti_entropy_us"] = read_interval(replica) or 0
            entry["clock"] = clock_now(handle)
        table.append(entry)
    return table


def catch_up(handle: Handle) -> list[ReplicaCore]:
    """Brings what was written to replicated regions into the copies that are saved; those of them
    that are ordered."""
    ordered = []
    for number, name in enumerate(handle.region_names()):
        _, replicas, pickles, level, *_ = open_group(handle, name, 1, True, 0, (), 0, "")
        if level:
            copy = ReplicaCore(handle, name, number, replicas, bool(pickles))
            copy.join(number, 0)
            copy.catch_up()
            if not copy.ordered and read_totals(copy)["updates_dropped"]:
                run_round(copy, False, handle.lock_timeout)  # catch_up cannot see such a gap
            ordered += [copy] if copy.ordered else []
    return ordered


def set_point(handle: Handle, cut: Cut, before: Before | None, arrays_sum: int) -> bool:
    """`Cut.open` while ordered regions stand still, so that no transaction is there in part."""
    ordered = catch_up(handle)
    used = DECISIONS in handle.region_numbers()
    with held(handle, ordered) if used else nullcontext():
        opened = cut.open(arrays_sum, before.generations if before else None)
    if not used and DECISIONS in handle.region_numbers():
        raise LockTimeoutError("a replicated region's first transaction came just now; try again")
    return opened


def write_checkpoint(
    handle: Handle,
    cut: Cut,
    write: Callable[[Any], Any],
    before: Before | None,
    number: int,
    threaded: bool,
) -> tuple[int, int, CheckpointReport]:
    """Writes one file's worth of frames; the snapshot was begun, and is ended by the caller.

    Returns the file's number, where its state begins, and the report, but for the seconds.
    """
    writer = FrameWriter(write, threaded)
    lost = set(lost_stripes(handle))
    try:
        cluster, seed = cut.identity
        began = {
            "format": FORMAT,
            "cluster": f"{cluster:016x}",
            "seed": f"{seed:016x}",
            "name": handle.name,
            "stripes": handle.stripes,
            "nodes": sum(state == "up" for state, _, _ in node_table(handle).values()),
            "replicas": handle.replicas,
            "virtual_nodes": get_virtual_nodes(handle),
            "number": number,
            "before": f"{before.file:016x}" if before else "",
            "taken_at": time.time(),
            "monotonic": time.monotonic(),
        }
        writer.add_text(BEGIN, began)
        arrays = ArraysSaver(handle, before.arrays if before else {})
        catch_up(handle)  # most of it, before writers of arrays wait
        arrays.open(cut, writer, partial(set_point, handle, cut, before))
        table = region_table(handle)
        for start in range(0, len(table), REGIONS_OF_FRAME):
            writer.add_text(REGIONS, table[start : start + REGIONS_OF_FRAME])
        arrays.write_rest(writer)
        writer.walk(cut)
        state_offset = writer.offset
        arrays.write_state(writer)
        writer.add_words(GENS, cut.generations)
        cut.check()
        objects, value_bytes, _ = cut.totals
        lost.update(lost_stripes(handle))
        end = {
            "objects": objects,
            "value_bytes": value_bytes,
            "arrays": arrays.totals[0],
            "lost": f"{sum(1 << stripe for stripe in lost):x}",
        }
        writer.add_text(END, end)
        writer.finish()
        report = CheckpointReport(
            number,
            before is not None,
            objects,
            value_bytes,
            arrays.totals[0],
            writer.offset,
            0.0,
            arrays.pause_seconds,
        )
        return writer.file, state_offset, report
    finally:
        writer.stop()


def hand_over(file: Any, buffer: Any) -> None:
    """Everything in the buffer to a stream, as bytes, which it may keep: the buffer is used again.

    OSError if it takes nothing, or tells of more than it was given; TypeError if it tells no count.
    """
    left = memoryview(whole := bytes(buffer))
    done = file.write(whole)
    while done is not None:  # many files say nothing when they took all of it
        if isinstance(done, bool):
            raise TypeError(f"write() of {file!r} returned {done}, which is no number of bytes")
        if not 0 < index(done) <= len(left):
            raise OSError(f"write() of {file!r} tells that it took {done:,} of {len(left):,} bytes")
        left = left[index(done) :]
        if not len(left):
            return
        done = file.write(left)
    if isinstance(file, io.RawIOBase):  # there it means that nothing could be written now
        raise BlockingIOError(
            f"{file!r} does not block, so the rest of the checkpoint is not in it"
        )


def stream_checkpoint(handle: Handle, file: Any, timeout: float | None) -> CheckpointReport:
    """A whole checkpoint to anything with write(bytes); see `Cluster.checkpoint`."""
    started = time.perf_counter()

    cut = Cut(handle)
    cut.begin(timeout)
    try:
        _, _, report = write_checkpoint(handle, cut, partial(hand_over, file), None, 0, False)
    finally:
        cut.end()
    if hasattr(file, "flush"):
        file.flush()
    return replace(report, seconds=time.perf_counter() - started)
