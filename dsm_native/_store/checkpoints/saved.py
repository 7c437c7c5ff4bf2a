"""Reads single objects from a checkpoint, and puts saved objects back into a running cluster.

Opening a checkpoint reads only the frame headers. A lookup then reads and verifies the frames of
one stripe. Only the requested value is unpickled.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import IO, Any, NamedTuple, Protocol

from dsm_native._base.validation import OWN_REGIONS, check_count
from dsm_native._native.checkpoints.frames import (
    FRAME_HEAD_BYTES,
    frame_bytes_padded,
    frame_head,
    record_at,
)
from dsm_native._native.checkpoints.reload import (
    SKIPPED,
    Reloader,
    key_of,
    place_of,
    seed_of,
    value_of,
)
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import AnyPath, Count
from dsm_native._native.replication.groups import FIRST_COPY
from dsm_native._native.values.codec import without_stamp
from dsm_native._store.checkpoints.chain import numbers_of, open_latest, open_numbered, reader_of
from dsm_native._store.checkpoints.directory import ChainFile, path_of
from dsm_native._store.checkpoints.frames import (
    END,
    GONE,
    LIVE,
    OBJECTS,
    REGIONS,
    VALUE,
    Frame,
    FrameReader,
    ValueParts,
    begin_of,
)
from dsm_native._store.checkpoints.live_objects import LiveObjects
from dsm_native._store.checkpoints.losses import read_lost_stripes
from dsm_native._store.checkpoints.pending import find_pending
from dsm_native.exceptions import CorruptError, KeyNotFoundError, UsageError


class HasHandle(Protocol):
    """The part of a `Cluster` that this module needs."""

    _handle: Handle


class SavedObject(NamedTuple):
    """One object in a checkpoint.

    Attributes:
        region: The name of its region.
        key: Its key.
        version: Its version.
        codec: The number of the value's encoding.
        data: The encoded value.
    """

    region: str
    key: Any
    version: int
    codec: int
    data: bytes

    @property
    def value(self) -> Any:
        """The decoded value. Reading this may unpickle it."""
        return value_of(self.codec, bytearray(self.data))


def _read_regions(reader: FrameReader, frame: Frame) -> list[dict[str, Any]]:
    table = reader.text(frame)
    if type(table) is not list:
        raise CorruptError(f"{reader.name}: invalid table of regions at offset {frame.offset:,}")
    for entry in table:
        reader.field(entry, "name", str)
    return table


class _File:
    """One file of a chain, with the offsets of each stripe's frames."""

    def __init__(self, file: IO[bytes], name: str, entry: ChainFile | None) -> None:
        self.file, self.name = file, name
        self.offsets: dict[int, list[int]] = {}
        reader = reader_of(file, name, entry)
        self.header = begin_of(reader)
        reader.field(self.header, "number", int)
        reader.field(self.header, "taken_at", float)
        self.number = reader.file
        self.regions: list[dict[str, Any]] = []
        self.lost = 0
        offset = reader.offset
        while True:
            file.seek(offset)
            head = frame_head(file.read(FRAME_HEAD_BYTES), offset, self.number)
            if head is None:
                raise CorruptError(
                    f"corrupt checkpoint file {name}: invalid frame header at offset {offset:,}; "
                    "use an earlier checkpoint or a backup"
                )
            kind, size, subject = head[:3]
            if kind in (OBJECTS, VALUE, LIVE, GONE):
                self.offsets.setdefault(subject, []).append(offset)
            elif kind == REGIONS:
                self.regions += _read_regions(reader, self.frame(offset))
            elif kind == END:
                self.lost = read_lost_stripes(reader, self.frame(offset))
                return
            offset += frame_bytes_padded(size)

    def frame(self, offset: int) -> Frame:
        """Read and verify the frame at an offset."""
        self.file.seek(offset)
        return FrameReader(self.file.read, self.name, offset, self.number).next()


def _open_files(
    stack: ExitStack, path: str, number: int | None
) -> list[tuple[IO[bytes], str, ChainFile | None]]:
    """Open a checkpoint. The pending ones of a directory count as its newest."""

    def open_in(source: str) -> list[tuple[IO[bytes], str, ChainFile | None]]:
        if number is None:
            return open_latest(stack, source)
        return open_numbered(stack, source, number)

    if (pending := find_pending(path)) and number not in numbers_of(path):
        try:
            return open_in(pending)
        except (CorruptError, OSError, UsageError):
            if find_pending(path):  # otherwise, a save to the directory has just removed it
                raise
    return open_in(path)


class SavedCheckpoint:
    """A checkpoint opened for reading. Close it, or use it as a context manager.

    Args:
        path: A checkpoint directory or a seekable checkpoint file.
        number: The checkpoint of the directory to open. Defaults to the newest.

    Raises:
        CorruptError: If a frame fails verification, now or when it is read later. The message
            names the file and the offset.
        UsageError: If there is no such checkpoint.
    """

    def __init__(self, path: AnyPath, number: int | None = None) -> None:
        with ExitStack() as stack:
            files = _open_files(stack, path_of(path), number)
            self._files = [_File(file, name, entry) for file, name, entry in files]
            oldest = self._files[-1]
            if oldest.header["before"]:
                raise CorruptError(
                    f"cannot open {oldest.name} alone: it holds only the changes since file "
                    f"{oldest.header['before']!r}; open its directory"
                )
            self._stack = stack.pop_all()
        self._header = self._files[0].header
        table = self._files[0].regions
        self._names = [entry["name"] for entry in table]
        # A replicated region is saved through its first replica.
        self._replica_regions = {
            number + FIRST_COPY: number for number, entry in enumerate(table) if "level" in entry
        }

    @property
    def regions(self) -> list[str]:
        """The names of the saved regions."""
        return [name for name in self._names if not name.startswith(OWN_REGIONS)]

    @property
    def stripes(self) -> int:
        """The number of stripes."""
        return int(self._header["stripes"])

    @property
    def number(self) -> int:
        """The number of the checkpoint in its directory, or 0 for a stream."""
        return int(self._header["number"])

    @property
    def taken_at(self) -> float:
        """The time at which the checkpoint started, in seconds since the epoch."""
        return float(self._header["taken_at"])

    def lacks(self, stripe: int) -> bool:
        """Check whether a stripe had unaccepted losses when the checkpoint was taken.

        Args:
            stripe: The stripe's index.

        Returns:
            True if the checkpoint may be missing objects of that stripe.
        """
        return bool(self._files[0].lost >> stripe & 1)

    def find(self, region: str, key: Any) -> SavedObject:
        """Look up one saved object.

        Args:
            region: The name of the region.
            key: The key of the object.

        Returns:
            The object, with its value still encoded.

        Raises:
            KeyNotFoundError: If the key was absent when the checkpoint was taken.
        """
        if region not in self._names:
            raise KeyNotFoundError(key)
        index = self._names.index(region)
        index += FIRST_COPY * (index + FIRST_COPY in self._replica_regions)
        stripe, _, kind, encoded = place_of(key, index, self._header["seed"], self.stripes)
        record = next(self._records(stripe, (index, kind, encoded)), None)
        found = self._object(*record) if record else None
        if found is None:
            raise KeyNotFoundError(key)
        return found

    def _object(
        self, version: int, place: tuple[int, int, bytes], codec: int, data: bytes
    ) -> SavedObject | None:
        """Build a SavedObject, or return None for a replica's tombstone."""
        number = self._replica_regions.get(place[0], place[0])
        if place[0] in self._replica_regions:
            put = without_stamp(codec, data)
            if put is None:
                return None
            codec, data, version = put
        return SavedObject(self._names[number], key_of(place[1], place[2]), version, codec, data)

    def objects(self, stripe: int) -> Iterator[SavedObject]:
        """Iterate over the saved objects of one stripe.

        Args:
            stripe: The stripe's index.

        Yields:
            Each `SavedObject` once.
        """
        seen = set()
        for version, place, codec, data in self._records(stripe, None):
            if place not in seen:
                seen.add(place)
                found = self._object(version, place, codec, data)
                if found is not None and not found.region.startswith(OWN_REGIONS):
                    yield found

    def _sections(self, stripe: int) -> Iterator[tuple[list[Frame], LiveObjects | None]]:
        """Yield each file's object frames for a stripe, newest first, with their filter."""
        live: LiveObjects | None = None
        for file in self._files:
            frames = [file.frame(offset) for offset in file.offsets.get(stripe, [])]
            yield [frame for frame in frames if frame.kind in (OBJECTS, VALUE)], live
            for kind in (LIVE, GONE):
                if own := [bytes(frame.payload) for frame in frames if frame.kind == kind]:
                    live = (live or LiveObjects()).with_older(kind, own)

    def _records(
        self, stripe: int, wanted: tuple[int, int, bytes] | None
    ) -> Iterator[tuple[int, tuple[int, int, bytes], int, bytes]]:
        """Yield (version, (region, kind, key), codec, encoded value), newest first."""
        for frames, live in self._sections(stripe):
            parts = ValueParts()
            for frame in frames:
                at = 0
                while (found := record_at(frame.payload, at, frame.kind == OBJECTS)) is not None:
                    after, version, region, kind, codec, key, start, size = found
                    at = after if frame.kind == OBJECTS else len(frame.payload)
                    place = (region, kind, key)
                    if region >= len(self._names):
                        raise CorruptError(
                            f"corrupt checkpoint: unknown region {region} at offset "
                            f"{frame.offset:,}; use an earlier checkpoint or a backup"
                        )
                    if wanted not in (None, place) or not self._is_live(live, version, place):
                        continue
                    if frame.kind == OBJECTS:
                        yield version, place, codec, bytes(frame.payload[start : start + size])
                    elif value := parts.add(frame):
                        yield version, place, codec, bytes(value[1])

    def _is_live(
        self, live: LiveObjects | None, version: int, place: tuple[int, int, bytes]
    ) -> bool:
        if live is None:
            return True
        key = key_of(place[1], place[2])
        hashed = place_of(key, place[0], self._header["seed"], self.stripes)[1]
        return live.admits(version, hashed)

    def recover(self, cluster: HasHandle, stripes: Iterable[Count] | None = None) -> int:
        """Put each saved object back whose key is absent from the cluster.

        Keys that were deleted after the checkpoint come back too. Each object gets a new version,
        because other processes may have seen a later one. Caches, regions with `ttl`, and
        replicated and consensus regions are skipped.

        Args:
            cluster: The cluster that was saved, or one restored from this checkpoint.
            stripes: The stripes to recover. Defaults to all.

        Returns:
            The number of objects that were put back.

        Raises:
            UsageError: If the checkpoint belongs to another cluster, or a stripe does not exist.
        """
        given = range(self.stripes) if stripes is None else stripes
        chosen = [check_count("a stripe", stripe, 0, self.stripes - 1) for stripe in given]
        reloader = self.reloader(cluster._handle, lost_only=False)
        for stripe in chosen:
            self.put_back(reloader, stripe)
        return int(reloader.objects)

    def reloader(self, handle: Handle, *, lost_only: bool = True) -> Reloader:
        """Return a writer of lost, or else absent, objects. UsageError for another cluster."""
        names = handle.region_names()
        if names[: len(self._names)] != self._names or handle.stripes != self.stripes:
            raise UsageError(
                f"cannot recover into cluster {handle.name!r}: its regions or stripes differ from "
                "the checkpoint's; use a checkpoint of this cluster"
            )
        if seed_of(handle) != self._header["seed"]:
            raise UsageError(
                f"cannot recover into cluster {handle.name!r}: it is neither the saved cluster "
                "nor restored from it; use a checkpoint of this cluster"
            )
        replicas = [handle.open_region(name, 1, True, False)[1] for name in self._names]
        for number, name in enumerate(self._names):
            if name.startswith(OWN_REGIONS):  # saved cache entries, items and tasks may be stale
                replicas[number] = SKIPPED
        for replica in self._replica_regions:  # other replicas have the lost objects
            replicas[replica] = SKIPPED
        return Reloader(handle, replicas, lost_only=lost_only, absent_only=not lost_only)

    def put_back(self, reloader: Reloader, stripe: int) -> None:
        """Pass all objects of a stripe to the reloader, which decides which to write."""
        for frames, live in self._sections(stripe):
            parts = ValueParts()
            for frame in frames:
                if frame.kind == OBJECTS:
                    reloader.put(stripe, frame.payload, live)
                elif value := parts.add(frame):
                    reloader.put_value(stripe, *value, live)

    def close(self) -> None:
        """Close the files. Closing them again does nothing."""
        self._stack.close()

    def __enter__(self) -> SavedCheckpoint:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
