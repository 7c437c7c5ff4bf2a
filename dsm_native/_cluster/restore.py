"""Restores a cluster from a checkpoint, and verifies a checkpoint without a cluster.

A restored cluster has the hash seed and stripe count of the saved one. Objects therefore keep their
stripes and versions, and no version is reused. The numbers of nodes and replicas may change. Every
frame is verified before use, and nothing is unpickled. No process can attach before the restore is
complete, and a failed restore leaves nothing behind.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from dsm_native._base.log import warn
from dsm_native._cluster.cluster import Cluster
from dsm_native._cluster.residents import has_residents
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.frames import record_at
from dsm_native._native.checkpoints.reload import SKIPPED, Reloader
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import AnyPath, Count, Duration, Size, as_integer, parse_count
from dsm_native._native.regions.reader import LEVELS
from dsm_native._native.replication.anti_entropy import DEFAULT_INTERVAL_US, set_interval
from dsm_native._native.replication.groups import GROUP_SIZE_MAX, open_group, remake_copies
from dsm_native._native.replication.replica_reader import ReplicaReader
from dsm_native._store.cache.contents import ENTRIES, Entries
from dsm_native._store.cache.restoring import allow_eviction, resume_caches
from dsm_native._store.checkpoints.chain import each_opened, numbers_of, opened
from dsm_native._store.checkpoints.directory import path_of
from dsm_native._store.checkpoints.everything import ImageRestorer
from dsm_native._store.checkpoints.frames import (
    ARRAY,
    END,
    GENS,
    GONE,
    IMAGE,
    LIVE,
    OBJECTS,
    REGIONS,
    SUMMARY,
    TILE,
    TILES,
    VALUE,
    Frame,
    FrameReader,
    ValueParts,
    begin_of,
)
from dsm_native._store.checkpoints.live_objects import LiveObjects
from dsm_native._store.checkpoints.losses import read_losses
from dsm_native._store.checkpoints.pending import find_pending, identify_base
from dsm_native._store.checkpoints.permits import (
    describe_doubt,
    is_in_doubt,
    is_obsolete,
    name_permit,
)
from dsm_native._store.checkpoints.read_ahead import HELD_PARTS, read_ahead
from dsm_native._store.checkpoints.restore_arrays import ArrayLoader, replicas_of
from dsm_native._store.checkpoints.set_aside import record_source
from dsm_native._store.checkpoints.sizing import explaining_misfit
from dsm_native._store.health.detection import Detection
from dsm_native._store.regions.kinds import choose_nodes
from dsm_native._store.sync.channel_numbers import continue_numbering
from dsm_native._tasks.nodes.lifetimes import resume_if_held
from dsm_native.exceptions import CorruptError, DSMError, NewerFormatError, UsageError

_CLOCKS = ("taken_at", "monotonic")
STREAMED_BYTES_MIN = 1 << 20  # a smaller value is assembled in private memory first
READ_AHEAD_BYTES_MIN = 32 << 20
GATHERED_BYTES_MAX = 16 << 20  # of one stripe's records, which are counted before they are loaded


def _corrupt_frame_error(reader: FrameReader, frame: Frame, cause: CorruptError) -> CorruptError:
    return CorruptError(
        f"corrupt checkpoint file {reader.name}: {cause}, at offset {frame.offset:,}; "
        "use an earlier checkpoint or a backup"
    )


def _may_read_ahead(reader: FrameReader, size: int) -> bool:
    """Ctrl-C cannot interrupt a thread that waits for a pipe."""
    return size >= READ_AHEAD_BYTES_MIN and reader.is_file and os.path.isfile(reader.name)


class Loader:
    """Fills a new, empty cluster from a chain of files, starting with the newest."""

    def __init__(self, readers: list[FrameReader], base: int = 0) -> None:
        self._readers = readers
        self._source = base or readers[0].file  # a pending checkpoint counts as its base
        self.header = begin_of(readers[0])
        self._live: dict[int, LiveObjects] = {}
        self._parts: dict[int, list[bytes]] = {}
        self._fresh: dict[int, LiveObjects] = {}
        self._generations = bytearray()
        self._value = ValueParts()
        self._gathered: list[Frame] = []  # OBJECTS frames of one stripe
        self._gathered_bytes = 0
        self._replica_counts: list[int] = []  # by region
        self._reloader: Reloader | None = None
        self._losses: dict[int, int] = {}
        self._image = ImageRestorer()
        self._end: Any = None  # the newest file's last frame
        self._caches: dict[int, tuple[bool, bool, float]] = {}  # see `Reloader.add_cache`
        self._permits: dict[str, str] = {}  # see `resume_caches`
        self._doubtful: list[str] = []  # the caches whose values are in doubt
        self._shift = 0.0  # seconds to add to a saved time of the monotonic clock
        self._saved_at = 0.0
        if "monotonic" in self.header:
            taken_at, monotonic = (readers[0].field(self.header, key, float) for key in _CLOCKS)
            self._shift = (time.monotonic() - monotonic) - (time.time() - taken_at)
            self._saved_at = taken_at

    def fill(self, handle: Handle) -> None:
        """Load the complete checkpoint, or raise an exception."""
        with explaining_misfit(handle, self.header, [reader.name for reader in self._readers]):
            self._load_files(handle)

    def _load_files(self, handle: Handle) -> None:
        self._handle = handle
        record_source(handle, self._source)
        if self.header.get("name") == handle.name:  # under another name, it is a new cluster
            continue_numbering(handle, self._saved_at)
        arrays = ArrayLoader(handle, self.header["replicas"], self._readers[0])
        before = ""
        for index, reader in enumerate(self._readers):
            content = begin_of(reader) if index else self.header
            if (
                content["cluster"] != self.header["cluster"]
                or content["seed"] != self.header["seed"]
            ):
                raise reader.damaged("the file belongs to another cluster")
            if index and before != f"{reader.file:016x}":
                raise reader.damaged(f"the file is not {before!r}, on which a newer file is based")
            before = content["before"]
            if index:
                arrays.next_file(reader)
            for frame in reader.all():
                self._load_frame(reader, frame, index, arrays)
            self._live |= self._fresh
            self._fresh = {}
        if before:
            raise self._readers[-1].damaged(f"its base file {before!r} is missing")
        if self._reloader is None:
            raise self._readers[0].damaged("the table of regions is missing")
        self._reloader.raise_generations(self._generations)
        arrays.finish()
        if "monotonic" in self.header:  # else it holds no caches
            ready = self._caches.keys()
            resume_caches(handle, self._shift, self.header["format"], ready, self._permits)
            self._refuse_doubtful()
        if self.header["format"] >= 3:
            self._resume_work(self._readers[0])
        for stripe, unnamed in self._losses.items():  # or lost keys would appear to be absent
            self._reloader.mark_losses(stripe, unnamed)

    def _resume_work(self, newest: FrameReader) -> None:
        self._image.finish(self._handle, newest, self._end)
        if has_residents(self._handle):
            from dsm_native._tasks.residents.restoring import resume_tasks

            resume_tasks(self._handle, newest.field(self._end, "excused", dict), self._shift)

    def _load_frame(
        self, reader: FrameReader, frame: Frame, index: int, arrays: ArrayLoader
    ) -> None:
        kind = frame.kind
        if self._gathered and (
            kind not in (OBJECTS, VALUE)
            or frame.subject != self._gathered[0].subject
            or self._gathered_bytes > GATHERED_BYTES_MAX
        ):
            self._load_gathered(reader)
        if kind in (OBJECTS, VALUE, LIVE, GONE):
            if self._reloader is None:
                raise reader.damaged("an object precedes the table of regions")
            try:
                self._load_objects(reader, self._reloader, frame)
            except CorruptError as error:
                raise _corrupt_frame_error(reader, frame, error) from None
        elif kind == REGIONS and index == 0:
            self._create_regions(reader, frame)
        elif kind == GENS and index == 0:
            self._generations += frame.payload
        elif kind == END and index == 0:
            self._losses = read_losses(reader, frame, self.header["stripes"])
            self._end = reader.text(frame)
        elif kind == IMAGE:
            self._image.take_frame(frame, index)
        elif kind == ARRAY:
            arrays.take_array(frame)
        elif kind == TILE:
            arrays.take_tile(frame)
        elif kind not in (REGIONS, GENS, TILES, SUMMARY, END):
            raise reader.damaged(f"unknown frame kind {kind}")

    def _load_gathered(self, reader: FrameReader) -> None:
        assert self._reloader is not None
        frames, self._gathered, self._gathered_bytes = self._gathered, [], 0
        stripe, payloads = frames[0].subject, [frame.payload for frame in frames]
        records = b"".join(payloads) if len(payloads) > 1 else payloads[0]
        try:
            self._reloader.put(stripe, records, self._live.get(stripe))
        except CorruptError as error:
            raise _corrupt_frame_error(reader, frames[0], error) from None

    def _load_value(self, reader: FrameReader, reloader: Reloader, frame: Frame) -> None:
        live = self._live.get(frame.subject)
        record = record_at(frame.payload, 0, False)
        if record and frame.first == 0 and record[-1] >= STREAMED_BYTES_MIN:
            start, size = record[-2:]
            if _may_read_ahead(reader, size):
                parts = read_ahead(reader.value_parts(frame, start, size, HELD_PARTS))
            else:
                parts = reader.value_parts(frame, start, size)
            with closing(parts):
                reloader.put_parts(frame.subject, frame.payload, parts, live)
                for _ in parts:  # of a value that a newer file has replaced
                    pass
        elif value := self._value.add(frame):
            reloader.put_value(frame.subject, *value, live)

    def _load_objects(self, reader: FrameReader, reloader: Reloader, frame: Frame) -> None:
        stripe = frame.subject
        if frame.kind == OBJECTS:
            self._gathered.append(frame)
            self._gathered_bytes += len(frame.payload)
        elif frame.kind == VALUE:
            self._load_value(reader, reloader, frame)
        else:
            self._parts.setdefault(stripe, []).append(bytes(frame.payload))
            if frame.first:
                newer = self._live.get(stripe) or LiveObjects()
                self._fresh[stripe] = newer.with_older(frame.kind, self._parts.pop(stripe))

    def _create_regions(self, reader: FrameReader, frame: Frame) -> None:
        table = reader.text(frame)
        if type(table) is not list or not table:
            raise reader.damaged("invalid table of regions")
        for number, entry in enumerate(table, len(self._replica_counts)):
            name = reader.field(entry, "name", str)
            saved = reader.field(entry, "replicas", int, 1, 5)
            pickles = reader.field(entry, "allow_pickle", bool)
            replicas = replicas_of(saved, self.header["replicas"], self._handle.replicas)
            if "level" in entry:
                index = self._create_replicated(reader, entry, name, replicas, pickles)
            else:
                index, _, _ = self._handle.open_region(name, replicas, pickles, True)
            if index != number:
                raise reader.damaged(f"two regions are named {name!r}")
            self._replica_counts.append(replicas if self._admit_region(reader, entry) else SKIPPED)
            if "shift" in entry:
                shift = reader.field(entry, "shift", float) + self._shift
                backed = reader.field(entry, "backed", bool)
                self._caches[number] = bool(entry.get("evictable")), backed, shift
        if not self._caches:
            allow_eviction(self._handle, [one["name"] for one in table if one.get("evictable")])
        self._reloader = Reloader(self._handle, self._replica_counts)
        for number, settings in self._caches.items():
            self._reloader.add_cache(number, *settings)

    def _admit_region(self, reader: FrameReader, entry: Any) -> bool:
        """Return False for a write-back cache whose backing store has its values, or newer ones."""
        if "flushed" not in entry:
            return True
        cache = entry["name"].removeprefix(ENTRIES)
        permit = self._permits[cache] = name_permit(str(reader.name), reader.file, cache)
        if entry["flushed"] or is_obsolete(permit):
            return False
        if is_in_doubt(permit):
            self._doubtful.append(cache)
        return True

    def _refuse_doubtful(self) -> None:
        """A cache that has missed its flush may still have no unsaved value."""
        counts = {name: Entries(self._handle, name)._dirty_count() for name in self._doubtful}
        if counts := {name: count for name, count in counts.items() if count}:
            raise describe_doubt(str(self._readers[0].name), counts)

    def _create_replicated(
        self, reader: FrameReader, entry: Any, name: str, replicas: int, pickles: bool
    ) -> int:
        """Create a replicated region. Its first replica is loaded, and the others copy it."""
        level = reader.field(entry, "level", int, 1, len(LEVELS) - 1)
        choice = reader.field(entry, "conflict", str)
        protocol = reader.field(entry, "protocol", int, 0, 255) if "protocol" in entry else 0
        copies = choose_nodes(self._handle, reader.field(entry, "copies", int, 1, GROUP_SIZE_MAX))
        learners = reader.field({"learners": 0} | entry, "learners", int, 0, len(copies) - 1)
        resolves = int(bool(choice) and not protocol)
        group = open_group(
            self._handle,
            name,
            replicas,
            pickles,
            level,
            copies,
            resolves,
            choice,
            protocol,
            learners,
        )
        entry = {"anti_entropy_us": DEFAULT_INTERVAL_US} | entry
        replica = ReplicaReader(self._handle, name, group[0], replicas, pickles)
        replica._join_group(group[0], 0)
        set_interval(replica, reader.field(entry, "anti_entropy_us", int, 0, 1 << 63) or None)
        remake_copies(self._handle, group[0], reader.field(entry, "clock", int, 0, 1 << 63))
        return group[0]


def restore(
    source: Any,
    nodes: Count | None = None,
    replication_factor: Count | None = None,
    name: str | None = None,
    *,
    allow_previous: bool = False,
    virtual_nodes: Count | None = None,
    segment_bytes: Size | None = None,
    lock_timeout: Duration | None = None,
    detach: bool | None = None,
    recovery: str | None = None,
    detection: str | Detection | None = None,
    faults: bool | None = None,
    scrub_bytes_per_s: Size | None = None,
    rebalance_bytes_per_s: Size | None = None,
    checkpoint_interval: Duration | None = None,
    checkpoint_path: AnyPath | None = None,
    recover_from: AnyPath | None = None,
    threads_per_node: Count | None = None,
    stripes: None = None,
) -> Cluster:
    """Start a new cluster with the contents of a checkpoint, including versions.

    The call takes about as long as reading the files. If it fails, no cluster remains. The keywords
    that are not described here have the same meaning and default as in `Cluster`.

    Args:
        source: A checkpoint directory, a checkpoint file, or an object with `read(size)`, which
            need not be seekable.
        nodes: The number of nodes. Defaults to that of the saved cluster.
        replication_factor: Defaults to that of the saved cluster. Regions and arrays that had the
            saved factor get this one. Others keep their own, up to this one.
        name: The new cluster's name. Defaults to a random name.
        allow_previous: If a directory's newest checkpoint is unreadable, use the newest one that
            can be restored.
        virtual_nodes: Defaults to that of the saved cluster.
        stripes: Not accepted, because the saved number of stripes must be used.

    Returns:
        The new `Cluster`, which the caller owns.

    Raises:
        CorruptError: If the checkpoint is corrupt. The message names the file and the offset.
        NewerFormatError: If a newer release wrote the checkpoint.
        StoreFullError: If the data does not fit. The message gives its size and the limit.
        UsageError: If a setting is invalid, or the directory holds no checkpoint. Also if it has
            values of a write-back cache that may be outdated. `dsm unsaved` decides about those.
    """
    keywords = {
        "virtual_nodes": virtual_nodes,
        "segment_bytes": segment_bytes,
        "lock_timeout": lock_timeout,
        "detach": detach,
        "recovery": recovery,
        "detection": detection,
        "faults": faults,
        "scrub_bytes_per_s": scrub_bytes_per_s,
        "rebalance_bytes_per_s": rebalance_bytes_per_s,
        "checkpoint_interval": checkpoint_interval,
        "checkpoint_path": checkpoint_path,
        "recover_from": recover_from,
        "threads_per_node": threads_per_node,
    }
    if stripes is not None:
        raise UsageError(
            "cannot restore with stripes=: versions are valid only with the saved number of "
            "stripes; omit the setting"
        )

    options = {key: value for key, value in keywords.items() if value is not None}
    load = partial(_restore_one, nodes=nodes, factor=replication_factor, name=name, options=options)
    if hasattr(source, "read"):
        return load(source, 0)
    return _restore_newest(path_of(source), allow_previous, load)


def _restore_newest(path: str, allow_previous: bool, load: Callable[..., Cluster]) -> Cluster:
    def report(error: Exception) -> None:
        warn("restoring an older checkpoint of %s, so later writes are missing: %s", path, error)

    if pending := find_pending(path):
        try:
            return load(pending, 0, base=identify_base(path))
        except (CorruptError, OSError, UsageError) as error:
            if find_pending(path):  # otherwise, a save to the directory has just removed it
                if not allow_previous or isinstance(error, UsageError):
                    raise
                report(error)
    older = max(len(numbers_of(path)) - 1, 0) if allow_previous else 0
    for skip in range(older):
        try:
            return load(path, skip)
        except (CorruptError, OSError) as error:
            report(error)
    return load(path, older)


def _restore_one(
    source: Any,
    skip: int,
    nodes: Count | None,
    factor: Count | None,
    name: str | None,
    options: dict[str, Any],
    base: int = 0,
) -> Cluster:
    """Restore the newest checkpoint after skipping `skip` of them."""
    with opened(source, skip) as readers:
        loader = Loader(readers, base)
        header = loader.header
        count = header["nodes"] if nodes is None else nodes
        if factor is None and as_integer(count):
            factor = min(header["replicas"], parse_count("nodes", count))
        options = {"virtual_nodes": header["virtual_nodes"], **options}
        cluster = Cluster(
            count,
            factor,
            name,
            stripes=header["stripes"],
            _seed=header["seed"],
            _fill=loader.fill,
            **options,
        )
    resume_if_held(cluster._handle)  # its nodes have their variables already
    return cluster


@dataclass(frozen=True)
class VerifyReport:
    """The result of `verify`.

    Attributes:
        files: The number of files that were read.
        frames: The number of frames that were read.
        bytes: The number of bytes that were read.
        problems: One message for each problem.
        newer: The problems that are not corruption: a newer release wrote these files.
    """

    files: int
    frames: int
    bytes: int
    problems: tuple[str, ...]
    newer: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether verification found no problems."""
        return not self.problems


def verify(source: Any, on_file: Callable[[str], object] | None = None) -> VerifyReport:
    """Check every byte of a checkpoint without starting a cluster.

    Args:
        source: As for `restore`. In a directory, all retained checkpoints are checked.
        on_file: Called with the name of each file before it is read.

    Returns:
        A `VerifyReport`. Problems are listed in it instead of being raised.
    """
    problems: list[str] = []
    errors: list[Exception] = []
    totals = [0, 0, 0]
    seen: set[str] = set()
    try:
        with each_opened(source) as chains:
            if not chains:
                problems.append(f"{path_of(source)}: the directory holds no checkpoint")
            for readers in chains:
                if isinstance(readers, Exception):
                    errors.append(readers)
                    continue
                try:
                    _verify_chain(readers, seen, totals, problems, on_file)
                except TimeoutError:
                    raise
                except (DSMError, OSError) as error:
                    errors.append(error)
    except TimeoutError:  # raised by a signal handler, not by the checkpoint
        raise
    except OSError as error:
        problems.append(str(error))
    problems += map(str, errors)
    newer = tuple(str(error) for error in errors if isinstance(error, NewerFormatError))
    return VerifyReport(totals[0], totals[1], totals[2], tuple(dict.fromkeys(problems)), newer)


def _verify_chain(
    readers: list[FrameReader],
    seen: set[str],
    totals: list[int],
    problems: list[str],
    on_file: Callable[[str], object] | None,
) -> None:
    before: str | None = None
    for reader in readers:
        header = begin_of(reader)
        if before is not None and before != f"{reader.file:016x}":
            problems.append(
                f"{reader.name}: this is not file {before!r}, on which a newer file is based"
            )
        before = header["before"]
        if reader.name in seen:
            continue
        seen.add(reader.name)
        if on_file is not None:
            on_file(reader.name)
        totals[0] += 1
        totals[1] += 1
        try:
            for frame in reader.all():
                totals[1] += 1
                if frame.kind == OBJECTS:
                    at: int = 0
                    while (record := record_at(frame.payload, at, True)) is not None:
                        at = record[0]
        except CorruptError as error:
            problems.append(str(error))
        totals[2] += reader.offset
    if before:
        problems.append(f"{readers[-1].name}: its base file {before!r} is missing")
