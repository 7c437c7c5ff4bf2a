"""Restoring a cluster from a checkpoint, and verifying one without a cluster.

A restored cluster has the hashes and stripes of the saved one, so objects keep their stripes and
their versions, and no version is given twice; how many nodes and copies there are is chosen anew.
Every frame is verified before anything in it is used; nothing is unpickled here at all. Nobody can
attach before all is there, and a restoration that fails leaves nothing behind.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dsm_native._base.aliases.names import public, with_aliases
from dsm_native._native.anti_entropy import DEFAULT_INTERVAL_US, set_interval
from dsm_native._native.frames import record_at, sorted_marks
from dsm_native._native.groups import SEATS_MAX, open_group, remake_copies
from dsm_native._native.handle import Handle
from dsm_native._native.parsing import as_integer, parse_count
from dsm_native._native.reader import LEVELS
from dsm_native._native.reload import Reloader
from dsm_native._native.replica_reader import ReplicaReader
from dsm_native.cache.restoring import resume_caches
from dsm_native.checkpoints.chain import each_opened, numbers_of, opened
from dsm_native.checkpoints.directory import path_of
from dsm_native.checkpoints.frames import (
    ARRAY,
    END,
    GENS,
    LIVE,
    OBJECTS,
    REGIONS,
    TILE,
    TILES,
    VALUE,
    Frame,
    FrameReader,
    ValueParts,
    begin_of,
)
from dsm_native.checkpoints.restore_arrays import ArrayLoader, replicas_of
from dsm_native.cluster import Cluster
from dsm_native.exceptions import CorruptError, DSMError, NewerFormatError, UsageError
from dsm_native.regions.kinds import seats_for

_CLOCKS = ("taken_at", "monotonic")


class Loader:
    """Fills a new, empty cluster from the files of a chain, the newest first."""

    def __init__(self, readers: list[FrameReader]) -> None:
        self._readers = readers
        self.began = begin_of(readers[0])
        self._marks: dict[int, bytearray] = {}
        self._parts: dict[int, list[bytes]] = {}
        self._fresh: dict[int, bytearray] = {}
        self._gens = bytearray()
        self._value = ValueParts()
        self._counts: list[int] = []  # copies of each region's objects
        self._reloader: Reloader | None = None

    def fill(self, handle: Handle) -> None:
        """All of it, or an error."""
        self._handle = handle
        arrays = ArrayLoader(handle, self.began["replicas"], self._readers[0])
        before = ""
        for index, reader in enumerate(self._readers):
            content = begin_of(reader) if index else self.began
            if content["cluster"] != self.began["cluster"] or content["seed"] != self.began["seed"]:
                raise reader.damaged("a file of another cluster, before the one")
            if index and before != f"{reader.file:016x}":
                raise reader.damaged(f"not the file {before!r} that a newer one builds on, before")
            before = content["before"]
            if index:
                arrays.next_file(reader)
            for frame in reader.all():
                self._take(reader, frame, index, arrays)
            for stripe, marks in self._fresh.items():
                self._marks.setdefault(stripe, marks)
            self._fresh = {}
        if before:
            raise self._readers[-1].damaged(f"file {before!r}, on which this builds, is not given")
        if self._reloader is None:
            raise self._readers[0].damaged("no table of regions; the file ends")
        self._reloader.raise_generations(self._gens)
        arrays.finish()
        if "monotonic" in self.began:  # else it holds no caches
            field = self._readers[0].field
            taken_at, monotonic = (field(self.began, key, float) for key in _CLOCKS)
            resume_caches(handle, taken_at, monotonic, self.began["format"])

    def _take(self, reader: FrameReader, frame: Frame, index: int, arrays: ArrayLoader) -> None:
        kind = frame.kind
        if kind in (OBJECTS, VALUE, LIVE):
            if self._reloader is None:
                raise reader.damaged("an object before the table of regions, before the one")
            try:
                self._take_objects(self._reloader, frame)
            except CorruptError as error:
                raise CorruptError(f"{reader.name}: {error}, at offset {frame.offset:,}") from None
        elif kind == REGIONS and index == 0:
            self._make_regions(reader, frame)
        elif kind == GENS and index == 0:
            self._gens += frame.payload
        elif kind == ARRAY:
            arrays.take_array(frame)
        elif kind == TILE:
            arrays.take_tile(frame)
        elif kind not in (REGIONS, GENS, TILES, END):
            raise reader.damaged(f"a frame of kind {kind}, before the one")

    def _take_objects(self, reloader: Reloader, frame: Frame) -> None:
        stripe = frame.subject
        if frame.kind == OBJECTS:
            reloader.put(stripe, frame.payload, self._marks.get(stripe))
        elif frame.kind == VALUE:
            if whole := self._value.add(frame):
                reloader.put_value(stripe, *whole, self._marks.get(stripe))
        else:
            self._parts.setdefault(stripe, []).append(bytes(frame.payload))
            if frame.first:
                marks = sorted_marks(self._parts.pop(stripe))
                if marks is None:
                    raise CorruptError("a mark is cut")
                self._fresh[stripe] = marks

    def _make_regions(self, reader: FrameReader, frame: Frame) -> None:
        table = reader.text(frame)
        if type(table) is not list or not table:
            raise reader.damaged("the table of regions makes no sense, before the one")
        for number, entry in enumerate(table, len(self._counts)):
            name = reader.field(entry, "name", str)
            saved = reader.field(entry, "replicas", int, 1, 5)
            pickles = reader.field(entry, "allow_pickle", bool)
            replicas = replicas_of(saved, self.began["replicas"], self._handle.replicas)
            if "level" in entry:
                index = self._make_copies(reader, entry, name, replicas, pickles)
            else:
                index, _, _ = self._handle.open_region(name, replicas, pickles, True)
            if index != number:
                raise reader.damaged(f"two regions {name!r}, before the one")
            self._counts.append(replicas)
        self._reloader = Reloader(self._handle, self._counts)

    def _make_copies(
        self, reader: FrameReader, entry: Any, name: str, replicas: int, pickles: bool
    ) -> int:
        """A replicated region: its first copy is filled, and the others are made from that one."""
        level = reader.field(entry, "level", int, 1, len(LEVELS) - 1)
        choice = reader.field(entry, "conflict", str)
        protocol = reader.field(entry, "protocol", int, 0, 255) if "protocol" in entry else 0
        copies = seats_for(self._handle, reader.field(entry, "copies", int, 1, SEATS_MAX))
        learners = reader.field({"learners": 0} | entry, "learners", int, 0, len(copies) - 1)
        resolves = int(bool(choice) and not protocol)
        made = open_group(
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
        replica = ReplicaReader(self._handle, name, made[0], replicas, pickles)
        replica.join(made[0], 0)
        set_interval(replica, reader.field(entry, "anti_entropy_us", int, 0, 1 << 63) or None)
        remake_copies(self._handle, made[0], reader.field(entry, "clock", int, 0, 1 << 63))
        return made[0]


def restore(
    source: Any,
    nodes: int | None = None,
    replication_factor: int | None = None,
    name: str | None = None,
    *,
    allow_previous: bool = False,
    **options: Any,
) -> Cluster:
    """Starts a cluster that holds what a checkpoint holds, versions included.

    source: a directory of `Cluster.checkpoint`, or a file or anything with read(size) that holds a
    stream; it need not be seekable. nodes, replication_factor: any; default: as saved. Regions and
    arrays that had the saved factor get the new one, others keep theirs, at most the new one.
    options: as for `Cluster`, but for `stripes`, which are the saved ones. `virtual_nodes`
    defaults to the saved value.

    CorruptError, which names file and offset, if anything does not verify: then no cluster is
    left. allow_previous: of a directory, the newest checkpoint before that restores is taken then.
    Blocks; about as long as reading the files takes.
    """
    if "stripes" in options:
        raise UsageError("stripes are those of the saved cluster, so that versions stay true")

    def restored(skip: int) -> Cluster:
        with opened(source, skip) as readers:
            loader = Loader(readers)
            began = loader.began
            count = began["nodes"] if nodes is None else nodes
            factor = replication_factor
            if factor is None:
                factor = (
                    min(began["replicas"], parse_count("nodes", count))
                    if as_integer(count)
                    else None
                )
            return Cluster(
                count, factor, name, stripes=began["stripes"], _seed=began["seed"],
                _fill=loader.fill, **{"virtual_nodes": began["virtual_nodes"], **options},
            )  # fmt: skip

    older = 0
    if allow_previous and not hasattr(source, "read"):
        older = max(len(numbers_of(path_of(source))) - 1, 0)
    for skip in range(older):
        with contextlib.suppress(CorruptError, OSError):
            return restored(skip)
    return restored(older)


@public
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
        """Whether everything verified."""
        return not self.problems


@with_aliases
def verify(source: Any, on_file: Callable[[str], object] | None = None) -> VerifyReport:
    """Reads a whole checkpoint and checks every byte of it, without a cluster.

    source: as for `restore`; of a directory, both generations. on_file: is called with the name of
    each file before it is read. Problems are collected, not raised.
    """
    problems: list[str] = []
    errors: list[Exception] = []
    totals = [0, 0, 0]
    seen: set[str] = set()
    try:
        with each_opened(source) as chains:
            if not chains:
                problems.append(f"{path_of(source)}: no checkpoint is in it")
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
    except TimeoutError:  # a signal's handler has raised it: it says nothing of the checkpoint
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
        began = begin_of(reader)
        if before is not None and before != f"{reader.file:016x}":
            problems.append(f"{reader.name}: not the file {before!r} on which a newer one builds")
        before = began["before"]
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
        problems.append(f"{readers[-1].name}: builds on file {before!r}, which is not there")
