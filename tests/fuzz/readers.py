"""The readers of stored bytes as fuzz targets, for fuzz.py and the seeded property tests.

Each target takes any bytes. It returns, or raises a DSMError. Any other outcome is a bug.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime
import decimal
import enum
import io
import os
import pickle
import struct
import tempfile
import uuid

import frozen_file_inputs
import frozen_images
import numpy as np

import dsm_native as dsm
from dsm_native._cluster.restore import Loader
from dsm_native._native.checkpoints.frames import FRAME_PAYLOAD_MAX, FrameBuffer, frame_bytes_padded
from dsm_native._native.checkpoints.reload import key_of
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.regions.mirror import encoded_key
from dsm_native._native.values.record_codec import dumps, loads
from dsm_native._store.checkpoints.frames import FrameReader
from dsm_native._store.checkpoints.saved import SavedCheckpoint
from dsm_native._store.health.detection import check_detection, packed

# A checkpoint is given to its target as frames without checksums, which the target then seals.
# Otherwise nearly every mutation would be refused at the checksum and test nothing behind it.
HEAD = struct.Struct("<BQQQI")  # kind, subject, first, second, payload bytes
KEYS = ["é", b"\0", -(1 << 70), 0.5, None, (1, ("a", 2.0)), uuid.UUID(int=7), datetime.date.max]
RECORDS = [{"a": [1, 2.5, None], "b": (b"x", True)}, ["é" * 300, 1 << 40, {}], ((), [()])]


@dataclasses.dataclass
class Row:
    a: object


@dataclasses.dataclass(slots=True)
class Slotted:
    a: object


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    a: object


class Color(enum.Enum):
    RED = 1


Point = collections.namedtuple("Point", "x y")
OBJECTS = [Row(1), Slotted("é"), Frozen([]), Color.RED, Point(1, 2), uuid.UUID(int=7 << 99)]
OBJECTS += [datetime.date.max, decimal.Decimal("1.5"), datetime.timedelta(1)]
CLASSES = {(type(each).__module__, type(each).__name__): type(each) for each in OBJECTS}


def sample_records():
    pickle.dumps(OBJECTS)  # the codec learns their slots from pickle
    cycle = [{1, frozenset([2])}, bytearray(b"x"), 1 << 90, *RECORDS, *RECORDS]
    cycle.append(cycle)
    return [dumps(value) for value in [*RECORDS, *OBJECTS, OBJECTS * 2, cycle]]


def read_key(data):
    key = key_of(data[0], data[1:]) if data else None
    hash(key)


def read_record(data):
    named = []

    def find_class(module, name):
        if (module, name) not in CLASSES:  # other names could run any code
            raise dsm.CorruptError(f"unknown class {module}.{name}")
        named.append(name)
        return CLASSES[module, name]

    try:
        value = loads(data, find_class)
    except (AttributeError, TypeError, ValueError, LookupError, ArithmeticError, RecursionError):
        if named:  # a class has refused its arguments or its state
            return
        raise
    # Records may nest deeper than repr can. Sets and instances may show their addresses.
    with contextlib.suppress(RecursionError):
        if not named and b"\x8f" not in data and b"\x91" not in data:
            assert repr(value) == repr(pickle.loads(data))


def read_checkpoint(data):
    """Verify, list and restore. An error in one reader does not skip the others."""
    stream = seal(split_frames(data))
    dsm.verify(io.BytesIO(stream))
    with contextlib.suppress(dsm.DSMError):
        _list_objects(stream)
    loader = Loader([FrameReader(io.BytesIO(stream).read, "stream")])
    watching = packed(check_detection("default"), "takeover", False)
    stripes, seed = loader.header["stripes"], loader.header["seed"]
    handle = Handle.create(f"fuzz{os.getpid()}", 1, 1, stripes, 64 << 20, watching, seed)
    try:
        loader.fill(handle)
    finally:
        handle.unlink()
        handle.close()


def _list_objects(stream):
    with tempfile.NamedTemporaryFile() as file:
        file.write(stream)
        file.flush()
        with SavedCheckpoint(file.name) as saved:
            assert isinstance(saved.number, int)
            assert isinstance(saved.taken_at, float)
            for stripe in range(min(saved.stripes, 8)):
                saved.lacks(stripe)
                list(saved.objects(stripe))  # values are not decoded, since pickles can run code
            for region in saved.regions:
                with contextlib.suppress(dsm.KeyNotFoundError):
                    saved.find(region, "é")


def split_frames(data):
    frames, at = [], 0
    while at + HEAD.size <= len(data):
        *head, size = HEAD.unpack_from(data, at)
        at += HEAD.size
        frames.append([*head, data[at : at + min(size, FRAME_PAYLOAD_MAX)]])
        at += size
    return frames


def join_frames(frames):
    return b"".join(HEAD.pack(*head, len(payload)) + payload for *head, payload in frames)


def seal(frames):
    buffer = FrameBuffer(sum(frame_bytes_padded(len(frame[-1])) for frame in frames) + 4096, 1)
    for kind, subject, first, second, payload in frames:
        assert buffer.add(kind, payload, subject, first, second)
    return bytes(buffer)


def sample_checkpoints():
    """Return a small checkpoint with most kinds of frames, and one with a value in parts."""
    with dsm.Cluster(nodes=1, stripes=2) as cluster:
        cluster.default.update(dict.fromkeys(KEYS, RECORDS[0]))
        cluster.region("copies", consistency="eventual")["é"] = 1
        cluster.array("grid", (3, 2), np.dtype([("a", "i2"), ("b", "f4")]), tile_rows=2)
        small = _frames_of(cluster)
        cluster["large"] = b"l" * 70_000
        return [small, _frames_of(cluster)]


def _frames_of(cluster):
    stream = io.BytesIO()
    cluster.checkpoint(stream)
    stream.seek(0)
    frames = FrameReader(stream.read, "sample").all()
    return join_frames([*frame[:4], bytes(frame.payload)] for frame in frames)


TARGETS = {  # name: (reader, a function that returns valid inputs)
    "key": (read_key, lambda: [encoded_key(key) for key in [*KEYS, tuple(KEYS)]]),
    "record": (read_record, sample_records),
    "frozen": (frozen_images.read_nodes, frozen_images.list_samples),
    "file": (frozen_file_inputs.read_file, frozen_file_inputs.list_samples),
    "checkpoint": (read_checkpoint, sample_checkpoints),
}
