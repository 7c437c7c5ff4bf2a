"""Writes and restores the data of a checkpoint that is neither in a region nor in an array.

Counters, atomic arrays and queues form an image (csrc/sync/sync_image.h). A file has the chunks of
its tables that differ from the base's, and the queue items that were put since. Its summary lets
the next checkpoint find those, and recognize an unchanged cluster.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from typing import Any

from dsm_native._base.threads import importing
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._native import steady_time as time
from dsm_native._native.checkpoints.checkpoint import (
    Cut,
    Extents,
    History,
    Image,
    ImageLoader,
    read_name_salt,
)
from dsm_native._native.checkpoints.frames import FRAME_PAYLOAD_MAX, hash64
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.hooks import resolve
from dsm_native._store.checkpoints.frames import IMAGE, SUMMARY, Frame, FrameReader, FrameWriter
from dsm_native._store.checkpoints.scope import DETACHED_TASKS
from dsm_native._store.regions.hidden import hidden_region
from dsm_native.exceptions import CorruptError

TABLES = range(3)  # the parts of an image; in a summary, the hashes of their chunks
ITEMS = 3  # the last part; in a summary, the cursors
COUNTS, SETTINGS = 4, 5  # only in a summary: the objects per stripe, and a hash of all else
INDEX = 6  # optional in a summary: the file's extents (csrc/checkpoint/base_marks.h)
CHUNK_BYTES = 16 << 10
LARGE_ITEMS = OWN_REGIONS + "queues"  # starts the names of their regions (sync/queues.py)
_CLOCKS = "wall_ns", "monotonic_ns"
_CLOCK_NS_MAX = 1 << 70

Summary = dict[int, bytes]


def is_valid_summary(summary: Summary, stripes: int) -> bool:
    """Return whether a file's summary is complete, so that the file can be a base."""
    is_complete = summary.keys() >= {*TABLES, ITEMS, COUNTS, SETTINGS}
    return is_complete and len(summary[COUNTS]) == 8 * stripes and len(summary[ITEMS]) % 24 == 0


def _read_chunks(image: Image, part: int, size: int = CHUNK_BYTES) -> Iterator[bytes]:
    return itertools.takewhile(len, (image.read(part, at, size) for at in itertools.count(0, size)))


def _hash(data: bytes) -> bytes:
    return hash64(data).to_bytes(8, "little")


def _list_excused(handle: Handle, is_final: bool) -> dict[str, int]:
    if DETACHED_TASKS not in handle.region_numbers():
        return {}
    with importing:
        tasks = resolve("saved tasks")
    return dict(tasks.list_excused(handle, is_final))


def _hash_settings(settings: object, excused: dict[str, int]) -> bytes:
    return _hash(json.dumps([settings, excused], sort_keys=True).encode())


def matches_summary(handle: Handle, summary: Summary, settings: object, is_final: bool) -> bool:
    """Return whether the image and the settings are still those of a summary."""
    if summary[SETTINGS] != _hash_settings(settings, _list_excused(handle, is_final)):
        return False
    image = Image(handle, None)
    image.capture()
    return all(b"".join(map(_hash, _read_chunks(image, part))) == summary[part] for part in TABLES)


class ImageSaver:
    """Adds the image to one file. Create it before the snapshot point is set."""

    def __init__(
        self,
        handle: Handle,
        cut: Cut,
        base: Summary,
        history: History,
        extents: Extents | None,
        is_final: bool,
    ) -> None:
        self._handle, self._cut, self._base, self._is_final = handle, cut, base, is_final
        self._image = Image(handle, base.get(ITEMS, b""))
        self._counts = bytearray(base.get(COUNTS, 8 * handle.stripes))
        self._summary: Summary = {}
        self._sizes = [0 for _ in TABLES]
        self._excused: dict[str, int] = {}
        cut.include_everything(self._image, history, memoryview(self._counts).cast("Q"), extents)
        self._image.capture()  # so that little is left to copy during the pause

    def write_image(self, writer: FrameWriter) -> None:
        """Write the changed chunks and the new items, after the snapshot point is set."""
        self._excused = _list_excused(self._handle, self._is_final)
        for part in TABLES:
            hashes, known = bytearray(), self._base.get(part, b"")
            for chunk in _read_chunks(self._image, part):
                if not known.startswith(hashed := _hash(chunk), len(hashes)):
                    writer.add(IMAGE, chunk, part, self._sizes[part])
                hashes += hashed
                self._sizes[part] += len(chunk)
            self._summary[part] = bytes(hashes)
        for number, chunk in enumerate(_read_chunks(self._image, ITEMS, FRAME_PAYLOAD_MAX)):
            writer.add(IMAGE, chunk, ITEMS, number * FRAME_PAYLOAD_MAX)

    def write_summary(self, writer: FrameWriter, settings: object) -> dict[str, Any]:
        """Write the summary, after the stripes are scanned. Return the fields for the END frame."""
        self._summary[ITEMS] = self._image.pack_cursors()
        self._summary[COUNTS] = bytes(self._counts)
        self._summary[SETTINGS] = _hash_settings(settings, self._excused)
        if index := self._cut.index:
            self._summary[INDEX] = index
        for subject, words in self._summary.items():
            writer.add_words(SUMMARY, words, subject)
        salt = read_name_salt(self._handle)
        return {
            "tables": self._sizes,
            "name_salt": salt,
            "excused": self._excused,
            "wall_ns": _read_date_ns(),  # these two follow every put that the image holds
            "monotonic_ns": time.monotonic_ns(),
        }


def _read_date_ns() -> int:
    return int(time.time() * 1e9)


def _measure_shift(newest: FrameReader, end: Any) -> int:
    """Return the nanoseconds to add to a saved due time. An item that was due stays due."""
    if "wall_ns" not in end:
        return 0
    wall, monotonic = (
        newest.field(end, key, int, -_CLOCK_NS_MAX, _CLOCK_NS_MAX) for key in _CLOCKS
    )
    return int(time.monotonic_ns() - monotonic - max(0, _read_date_ns() - wall))


class ImageRestorer:
    """Collects the image from a chain, starting with the newest file, and then recreates it."""

    def __init__(self) -> None:
        self._chunks: dict[tuple[int, int], memoryview] = {}  # by table and offset
        self._items: dict[int, bytearray] = {}  # by file

    def take_frame(self, frame: Frame, file: int) -> None:
        """Process an IMAGE frame."""
        if frame.subject == ITEMS:
            self._items.setdefault(file, bytearray()).extend(frame.payload)
        else:
            self._chunks.setdefault((frame.subject, frame.first), frame.payload)

    def _join_table(self, part: int, size: Any) -> bytearray:
        table = bytearray()
        while len(table) != size:
            if not (chunk := self._chunks.pop((part, len(table)), None)):
                raise CorruptError("a table of counters, atomic arrays or queues is incomplete")
            table += chunk
        return table

    def finish(self, handle: Handle, newest: FrameReader, end: Any) -> None:
        """Create the objects, after the regions are loaded. `end` is the newest END frame."""
        sizes = dict(enumerate(newest.field(end, "tables", list)))
        names = [name for name in handle.region_names() if name.startswith(LARGE_ITEMS)]
        regions: list[Any] = [hidden_region(handle, name) for name in names]
        large = {key: region for region in regions for key in region}
        orphans = set(large)
        loader = ImageLoader(handle, newest.field(end, "name_salt", int, 0, (1 << 64) - 1), orphans)
        shift_ns = _measure_shift(newest, end)
        try:
            atomics, counters, queues = (self._join_table(part, sizes.get(part)) for part in TABLES)
            loader.load_atomics(atomics)
            loader.load_counters(counters)
            loader.load_queues(queues, reversed(self._items.values()), shift_ns)
        except CorruptError as error:
            raise newest.damaged(str(error)) from None
        for key in orphans:  # of actors, of deleted queues, and of puts that had not finished
            del large[key][key]
