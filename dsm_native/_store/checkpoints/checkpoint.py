"""Takes a consistent checkpoint of a running cluster without stopping writers.

A checkpoint holds every object with its version, and every array, as of the snapshot point
(csrc/checkpoint/snapshot_point.h). It includes each write that returned before the call, and no
write that started after the call returned. It includes a transaction completely or not at all.

Counters, atomic arrays, queues (everything.py), caches and detached tasks are saved too. Other
synchronization primitives and internal regions are omitted.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from operator import index
from typing import Any

from dsm_native._base.lifetime.spare_nodes import spare_nodes
from dsm_native._base.threads import importing
from dsm_native._base.validation import OWN_REGIONS, SAVED_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.checkpoint import Cut, Extents, History, is_evictable
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.nodes import get_virtual_nodes
from dsm_native._native.hooks import resolve
from dsm_native._native.replication.anti_entropy import read_interval, read_totals, run_round
from dsm_native._native.replication.groups import clock_now, open_group
from dsm_native._native.replication.replica import ReplicaCore
from dsm_native._store.checkpoints import frames
from dsm_native._store.checkpoints.arrays import ArraysSaver, SavedArray, are_arrays_unchanged
from dsm_native._store.checkpoints.everything import COUNTS, ImageSaver, Summary, matches_summary
from dsm_native._store.checkpoints.frames import BEGIN, END, GENS, REGIONS, FrameWriter
from dsm_native._store.checkpoints.losses import describe_losses, find_losses
from dsm_native._store.checkpoints.sizing import review_need
from dsm_native._store.checkpoints.write_back import (
    list_flushed,
    require_flushes,
    save_skipped,
    setting_point,
)
from dsm_native._store.regions.consensus_transaction import DECISIONS, held
from dsm_native._store.sync.channel_numbers import describe_log
from dsm_native.exceptions import LockTimeoutError, ReplicaBehindError


@dataclass(frozen=True)
class CheckpointReport:
    """The result of `Cluster.checkpoint`.

    Attributes:
        number: The checkpoint's number in its directory, or 0 for a stream.
        incremental: Whether it holds only the changes since the previous checkpoint.
        objects: The number of objects written.
        value_bytes: The size of their values.
        arrays: The number of arrays in the cluster.
        bytes: The number of bytes written.
        seconds: The duration of the call.
        pause_seconds: The longest time for which writers of arrays were paused.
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
    """The state in the previous file, on which an incremental checkpoint is based."""

    file: int
    generations: bytes
    arrays: dict[str, SavedArray]
    summary: Summary  # empty before format 3


REGIONS_PER_FRAME = 300  # fits even with the longest names
POINT_TRIES = 20  # snapshot points that may coincide with a repair


def region_table(handle: Handle, flushed: dict[str, bool]) -> list[dict[str, Any]]:
    """Describe all regions in order of creation. `flushed` is a result of `list_flushed`.

    Internal regions are listed too. Of those, only caches and the first replica of each replicated
    region have their objects saved.
    """
    table = []
    for name in handle.region_names():
        number, replicas, pickles, level, copies, learners, choice, protocol = open_group(
            handle, name, 1, True, 0, (), 0, ""
        )
        entry = {"name": name, "replicas": replicas, "allow_pickle": bool(pickles)}
        if is_evictable(handle, number):
            entry["evictable"] = True
        if name.startswith(SAVED_REGIONS + "cache:"):
            with importing:
                caches = resolve("saved caches")
            entry |= caches.describe_cache(handle, name, flushed)
        if level:  # the clock is read after the snapshot: no saved stamp is later
            entry |= {"level": level, "copies": copies, "conflict": choice}
            entry |= {"protocol": protocol, "learners": learners}
            replica = ReplicaCore(handle, name, number, replicas, bool(pickles))
            replica._join_group(number, 0)
            entry["anti_entropy_us"] = read_interval(replica) or 0
            entry["clock"] = clock_now(handle)
        table.append(entry)
    return table


def _count_nodes(handle: Handle) -> int:
    return max(handle.replicas, spare_nodes.get(handle).count_others())  # or no reader accepts it


def _select_settings(nodes: int, table: list[dict[str, Any]]) -> object:
    """Return the settings whose change needs a checkpoint even if no object has changed."""
    regions = [
        entry | {"clock": 0}
        for entry in table
        if entry["name"].startswith(SAVED_REGIONS) or not entry["name"].startswith(OWN_REGIONS)
    ]
    return nodes, regions


def is_unchanged(handle: Handle, cut: Cut, saved: Before, is_final: bool) -> bool:
    """Return whether a cluster still equals a checkpoint. Nothing is paused."""
    catch_up(handle)
    words = (memoryview(data).cast("Q") for data in (saved.generations, saved.summary[COUNTS]))
    if not cut.are_stripes_unchanged(*words) or not are_arrays_unchanged(handle, saved.arrays):
        return False
    settings = _select_settings(_count_nodes(handle), region_table(handle, list_flushed(handle)))
    return matches_summary(handle, saved.summary, settings, is_final)


def catch_up(handle: Handle) -> list[ReplicaCore]:
    """Apply pending changes to the replicas that are saved. Return all but eventual ones."""
    found = []
    for number, name in enumerate(handle.region_names()):
        _, replicas, pickles, level, *_ = open_group(handle, name, 1, True, 0, (), 0, "")
        if level:
            replica = ReplicaCore(handle, name, number, replicas, bool(pickles))
            replica._join_group(number, 0)
            replica.catch_up()
            if not replica._is_ordered and read_totals(replica)["updates_dropped"]:
                _repair_dropped_updates(replica)
            found += [replica] if replica.consistency != "eventual" else []
    return found


def _repair_dropped_updates(replica: ReplicaCore) -> None:
    """Run a round of anti-entropy, because a replica does not notice the updates that it drops."""
    if run_round(replica, False, replica._handle.lock_timeout):
        raise ReplicaBehindError(
            f"checkpoint failed: replicas of region {replica.name!r} have dropped updates, and a "
            "cut link prevents their repair; heal cluster.links and retry",
            node=replica._member_nodes()[0],
        )


def set_point(handle: Handle, cut: Cut, before: Before | None, arrays_sum: int) -> bool:
    """Set the snapshot point at an instant when no saved replica is being repaired.

    During a repair, a causal or sequential replica holds a state that never existed. The point is
    then discarded and set again. Returns the result of `Cut.open`.
    """
    for _ in range(POINT_TRIES):
        replicas = catch_up(handle)
        rounds = [read_totals(replica)["rounds"] for replica in replicas]
        ordered = [replica for replica in replicas if replica._is_ordered]
        if not _open_between_transactions(handle, cut, before, arrays_sum, ordered):
            return False
        repaired = [
            replica
            for replica, count in zip(replicas, rounds, strict=True)
            if replica._lags()[0][2] or read_totals(replica)["rounds"] != count  # in this order
        ]
        if not repaired:
            return True
        cut.restart()
    raise ReplicaBehindError(
        f"checkpoint failed: region {repaired[0].name!r} was being repaired at each of "
        f"{POINT_TRIES} attempts; check cluster.links and retry",
        node=repaired[0]._member_nodes()[0],
    )


def _open_between_transactions(
    handle: Handle, cut: Cut, before: Before | None, arrays_sum: int, ordered: list[ReplicaCore]
) -> bool:
    """Call `Cut.open` while ordered regions are paused, so that no transaction is split."""
    used = DECISIONS in handle.region_numbers()
    with held(handle, ordered) if used else nullcontext():
        opened = cut.open(arrays_sum, before.generations if before else None)
    if not used and DECISIONS in handle.region_numbers():
        raise LockTimeoutError(
            "checkpoint failed: the first transaction on a replicated region started during the "
            "snapshot; retry the checkpoint"
        )
    return opened


def _build_header(handle: Handle, cut: Cut, before: Before | None, number: int) -> dict[str, Any]:
    cluster, seed = cut.identity
    return {
        "format": frames.FORMAT,
        "cluster": f"{cluster:016x}",
        "seed": f"{seed:016x}",
        "name": handle.name,
        "stripes": handle.stripes,
        "nodes": _count_nodes(handle),
        "replicas": handle.replicas,
        "virtual_nodes": get_virtual_nodes(handle),
        "number": number,
        "before": f"{before.file:016x}" if before else "",
        "taken_at": time.time(),
        "monotonic": time.monotonic(),
        "memory_bytes": review_need(handle),
        "channel_log": describe_log(handle),
    }


def write_checkpoint(
    handle: Handle,
    cut: Cut,
    write: Callable[[Any], Any],
    before: Before | None,
    number: int,
    threaded: bool,
    history: History,
    is_final: bool = False,
    extents: Extents | None = None,
    path: str = "",
) -> tuple[int, int, CheckpointReport]:
    """Write the frames of one file. The caller starts and ends the snapshot.

    With `extents`, the file can also be the base of another process's small delta. `path` is the
    path that the file of a scheduled checkpoint will have.

    Returns:
        The file's identity, the offset of its state frames, and the report without `seconds`.
    """
    writer = FrameWriter(write, threaded)
    lost = find_losses(handle)
    try:
        header = _build_header(handle, cut, before, number)
        writer.add_text(BEGIN, header)
        arrays = ArraysSaver(handle, before.arrays if before else {})
        catch_up(handle)  # do most of this before array writers are paused
        base = before.summary if before else {}
        image = ImageSaver(handle, cut, base, history, extents, is_final)
        with setting_point(handle, path, writer.file, is_final) as flushed:
            arrays.open(cut, writer, partial(set_point, handle, cut, before))
        table = region_table(handle, flushed)
        for start in range(0, len(table), REGIONS_PER_FRAME):
            writer.add_text(REGIONS, table[start : start + REGIONS_PER_FRAME])
        arrays.write_rest(writer)
        image.write_image(writer)
        writer.walk(cut)
        state_offset = writer.offset
        arrays.write_state(writer)
        writer.add_words(GENS, cut.generations)
        cut.check()
        objects, value_bytes, _ = cut.totals
        end = {
            "objects": objects,
            "value_bytes": value_bytes,
            "arrays": arrays.totals[0],
            **describe_losses(lost, find_losses(handle)),
        }
        end |= image.write_summary(writer, _select_settings(header["nodes"], table))
        if not is_final:  # an exit cannot wait, and the savers may have ended
            save_skipped(handle, flushed)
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


def write_to_stream(file: Any, buffer: Any) -> None:
    """Write a complete copy of the buffer to a stream, which may retain the copy.

    Raises:
        OSError: If the stream accepts nothing, or reports more bytes than it was given.
        TypeError: If its `write` returns neither a count nor None.
    """
    remaining = memoryview(data := bytes(buffer))
    written = file.write(data)
    while written is not None:  # many file objects return None after a complete write
        if isinstance(written, bool):
            raise TypeError(
                f"checkpoint failed: write() of {file!r} returned {written}; it must return a "
                "number of bytes or None"
            )
        if not 0 < index(written) <= len(remaining):
            raise OSError(
                f"checkpoint failed: write() of {file!r} reported writing {written:,} of "
                f"{len(remaining):,} bytes"
            )
        remaining = remaining[index(written) :]
        if not len(remaining):
            return
        written = file.write(remaining)
    if isinstance(file, io.RawIOBase):  # for a raw file, None means that it would block
        raise BlockingIOError(
            f"checkpoint failed: {file!r} is non-blocking and did not accept all data; use a "
            "blocking file"
        )


def stream_checkpoint(handle: Handle, file: Any, timeout: float | None) -> CheckpointReport:
    """Write a full checkpoint to an object with `write(bytes)`. See `Cluster.checkpoint`."""
    started = time.perf_counter()
    require_flushes(handle)
    cut = Cut(handle)
    cut.begin(timeout)
    try:
        history = History(handle.stripes)
        write = partial(write_to_stream, file)
        _, _, report = write_checkpoint(handle, cut, write, None, 0, False, history)
    finally:
        cut.end()
    if hasattr(file, "flush"):
        file.flush()
    return replace(report, seconds=time.perf_counter() - started)
