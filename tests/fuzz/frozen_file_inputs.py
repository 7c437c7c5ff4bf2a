"""Sample frozen files, and a reader that uses every part of a corrupted one without pickle."""

from __future__ import annotations

import datetime as dt
import itertools
import pickle
import struct
import tempfile
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import numpy as np
import xxhash
from frozen_images import has_huge_keys, seal

import dsm_native as dsm
from dsm_native._native.frozen.frozen import encode_image
from dsm_native._values.frozen.file_format import FrozenFile

PLAIN = 1
LEAVES = [dt.datetime(2024, 5, 6, tzinfo=dt.UTC), Decimal("1.5"), UUID(int=7), 1j, range(3)]
VALUES = [
    {"leaves": LEAVES, "numpy": [np.arange(3), np.datetime64("2024"), np.zeros((), "i2,f4")[()]]},
    ({"a": [1]}, np.eye(2), LEAVES[0], "text"),
]


def strip_image(image):
    """Return the seed, the root word and the nodes."""
    return bytes(image[24:40] + image[64 : int.from_bytes(image[16:24], "little")])


def list_samples():
    """Return inputs of `read_file`: an image, a pickle and a manifest, without any checksum."""
    samples = []
    with tempfile.TemporaryDirectory() as folder:
        for value in VALUES:
            dsm.save_frozen(path := f"{folder}/sample", value)
            data, manifest = Path(path).read_bytes(), FrozenFile(path, path).manifest
            image, stream = (
                data[start : start + length]
                for start, length, _ in (manifest["image"], manifest["pickle"] or (0, 0, None))
            )
            samples.append(join_input(strip_image(image), stream, manifest))
    return samples


def join_input(nodes, stream, manifest):
    """The manifest gets the sections of `build_file`. The one array is the start of the image."""
    length = len(seal(nodes))
    sections = {"image": (64, length, None), "arrays": [(64, 32, None)]}
    sections["pickle"] = (64 + length, len(stream), None) if stream else None
    last = strip_image(bytes(encode_image(manifest | sections)))
    return struct.pack("<HH", len(nodes), len(stream)) + nodes + stream + last


def build_file(data, version=1):
    """Add valid checksums, as docs/formats.md defines them. Both images claim to be plain."""
    first, second = struct.unpack_from("<HH", data.ljust(4, b"\0"))
    nodes, stream, last = data[4:][:first], data[4 + first :][:second], data[4 + first + second :]
    body = seal(nodes, flags=PLAIN) + stream
    start, body = 64 + len(body), body + seal(last, flags=PLAIN)
    code = xxhash.xxh3_64_intdigest(body)
    header = struct.pack("<8sQQQQ16x", b"\x89DSMFRZ\n", version, 64 + len(body), start, code)
    return header + struct.pack("<Q", xxhash.xxh3_64_intdigest(header)) + body


def read_file(data):
    """Return whether the file was refused."""
    with tempfile.NamedTemporaryFile() as file:
        file.write(build_file(data))
        file.flush()
        try:
            use_parts(dsm.open_frozen(file.name))
        except (dsm.CorruptError, dsm.NestingTooDeepError, dsm.ValueTypeError, dsm.KeyTypeError):
            return True
    return False


def use_parts(value):
    pending = [value]
    for part in itertools.islice(pending, 200):
        kind = type(part)
        if kind in (dsm.FrozenDict, dsm.FrozenSet) and has_huge_keys(part):
            return
        if kind in (tuple, dsm.FrozenDict, dsm.FrozenList, dsm.FrozenSet):
            pending += part.values() if kind is dsm.FrozenDict else part
        elif kind is np.ndarray and part.size < 10_000:
            part.tobytes()
    if isinstance(value, dsm.FrozenDict | dsm.FrozenList | dsm.FrozenSet):
        dsm.thaw(value)
        pickle.dumps([part for part in pending[:20] if isinstance(part, dsm.FrozenList)])
