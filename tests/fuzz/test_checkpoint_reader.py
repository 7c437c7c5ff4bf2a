"""Checkpoints with valid checksums give a result or a typed error, in bounded time and memory."""

from __future__ import annotations

import collections
import json
import os
import random
import time
import tracemalloc

import pytest
from campaigns import length
from readers import join_frames, read_checkpoint, sample_checkpoints, split_frames

import dsm_native as dsm
from dsm_native._native.checkpoints.frames import hash64
from dsm_native._store.checkpoints.directory import read_manifest

SEED = int(os.environ.get("DSM_SEED", "27"))
CPU_SECONDS_MAX, BYTES_MAX = 5, 32 << 20  # for one input
DEEP = "[" * 30_000
ODD_JSON = ["null", "true", "-1", "0", "1e999", "0.5", str(1 << 64), '""', '"\\udc80"', "[]", "{}"]
ODD_JSON += ["[1e999]", "[[]]", f'"{DEEP}"', f'"{"-" * 30_000}1"', DEEP]


@pytest.fixture(scope="module")
def samples():
    return sample_checkpoints()


def outcome_of(frames):
    started = time.process_time()
    tracemalloc.start()
    try:
        read_checkpoint(join_frames(frames))
        return "read"
    except dsm.DSMError:
        return "refused"
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < BYTES_MAX
        assert time.process_time() - started < CPU_SECONDS_MAX


def with_holes(value):
    """Yield copies of a JSON value in which one part is "?" or missing."""
    yield "?"
    if isinstance(value, dict):
        for key in value:
            yield {name: part for name, part in value.items() if name != key}
            yield from (value | {key: part} for part in with_holes(value[key]))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield from ([*value[:at], part, *value[at + 1 :]] for part in with_holes(item))


def odd_texts(payload):
    texts = (json.dumps(value) for value in with_holes(json.loads(payload)))
    return sorted({text.replace('"?"', odd).encode() for text in texts for odd in ODD_JSON})


def test_the_samples_are_read(samples):
    assert [outcome_of(split_frames(sample)) for sample in samples] == ["read", "read"]


@pytest.mark.long
def test_odd_values_in_json_frames(samples):
    print("seed", SEED)
    frames = split_frames(samples[0])
    changes = [
        (at, text)
        for at, frame in enumerate(frames)
        if frame[-1].startswith((b'{"', b'[{"'))
        for text in odd_texts(frame[-1])
    ]
    outcomes = collections.Counter(
        outcome_of([*frames[:at], [*frames[at][:-1], text], *frames[at + 1 :]])
        for at, text in random.Random(SEED).sample(changes, length(120, len(changes)))
    )
    assert outcomes["refused"] > outcomes["read"] > 0


@pytest.mark.long
def test_mutated_frames(samples):
    print("seed", SEED)
    draw, outcomes = random.Random(SEED), collections.Counter()
    for _ in range(length(150, 5000)):
        frames = split_frames(draw.choice(samples))
        frame, change = draw.choice(frames), draw.randrange(8)
        if change == 0:
            frame[0] = draw.randrange(12)
        elif change == 1:
            frame[draw.randrange(1, 4)] = max(0, (1 << draw.randrange(65)) - 1)
        elif change == 2:
            frames.insert(draw.randrange(len(frames)), frame)
        elif change == 3:
            frames.remove(frame)
        else:
            payload = bytearray(frame[-1])
            at = draw.randrange(min(len(payload), 400) + 1)
            payload[at : at + draw.choice([1, 1, 1, 9, 1 << 20])] = draw.randbytes(1)
            frame[-1] = bytes(payload)
        outcomes[outcome_of(frames)] += 1
    assert min(outcomes["read"], outcomes["refused"]) > 10


def test_odd_values_in_a_manifest(shared, tmp_path):
    shared.checkpoint(tmp_path)
    path = tmp_path / "00000001.json"
    outcomes = collections.Counter()
    for body in odd_texts(path.read_bytes().partition(b"\n")[0]):
        path.write_bytes(body + f"\n{hash64(body):016x}\n".encode())
        try:
            read_manifest(str(path))
        except dsm.DSMError:
            outcomes["refused"] += 1
        outcomes[dsm.verify(tmp_path).ok] += 1
    assert outcomes[False] >= outcomes["refused"] > 100
