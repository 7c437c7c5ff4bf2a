"""Each copy of a frozen file is verified once, and a corrupt one gives no wrong value."""

from __future__ import annotations

import os
import pickle
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
from small_shm import run_in_small_shm

import dsm_native as dsm
from dsm_native._values.frozen import file_checks
from dsm_native._values.frozen.file_format import FrozenFile

WEIGHTS = np.arange(80_000.0)  # too large to be verified by each process


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def count_checks(monkeypatch):
    def count(path, **options):
        checks.clear()
        file_checks._known.clear()  # as in a new process
        dsm.open_frozen(path, **options)
        return len(checks)

    checks, verify = [], FrozenFile.verify
    monkeypatch.setattr(FrozenFile, "verify", lambda file: checks.append(verify(file)))
    return count


def corrupt(data, dice):
    start = dice.randrange(len(data))
    part = data[start : start + dice.choice([1, 8, 4096, 100_000])]
    flipped = bytes([part[0] ^ 1 << dice.randrange(8)]) + part[1:]
    new = dice.choice([flipped, bytes(len(part)), dice.randbytes(len(part))])
    return data[:start] + new + data[start + len(part) :] if dice.random() < 0.9 else data[:start]


def test_none_of_1000_corrupt_copies_gives_a_value():
    dice, originals = random.Random(1), []
    for value in {"weights": WEIGHTS}, WEIGHTS[:9000], (WEIGHTS[:9000], [*map(str, range(999))]):
        dsm.save_frozen("original", value)
        originals.append(Path("original").read_bytes())
    for number in range(1000):
        data = original = originals[min(number % 10, 1 + number % 2)]
        while data == original:
            data = corrupt(original, dice)
        Path("copy").write_bytes(data)
        with pytest.raises((dsm.CorruptError, dsm.UsageError), match="'copy'"):
            dsm.open_frozen("copy")


def test_writer_needs_no_check_and_each_copy_one(count_checks):
    dsm.save_frozen("saved", WEIGHTS)
    assert [count_checks("built", build=lambda: WEIGHTS) for _ in range(2)] == [0, 0]
    assert [count_checks("saved"), count_checks("saved", verify=True)] == [0, 1]
    shutil.copy2("saved", "copy")
    shutil.copy2(".saved.stamps", ".copy.stamps")
    assert [count_checks("copy", verify=it) for it in (False, None, None)] == [0, 1, 0]


@pytest.mark.parametrize("length", [9000, len(WEIGHTS)])
def test_write_in_place_with_restored_times_is_noticed_and_repaired(length):
    def open_weights(**options):
        return dsm.open_frozen("t", **options)["weights"]

    def build():
        return {"weights": WEIGHTS[:length]}

    open_weights(build=build)
    view, status = pickle.dumps(dsm.open_frozen("t", by_path=True)), os.stat("t")
    os.chmod("t", 0o600)
    with open("t", "r+b") as file:
        os.pwrite(file.fileno(), bytes(8), 40_000)
    os.utime("t", ns=(status.st_atime_ns, status.st_mtime_ns))
    for read in open_weights, lambda: pickle.loads(view):
        with pytest.raises(dsm.CorruptError):
            read()
    assert np.array_equal(open_weights(build=build), WEIGHTS[:length])


def test_proof_for_a_read_only_directory_is_in_the_cache_of_the_user(tmp_path):
    os.mkdir("image")
    dsm.save_frozen("original", WEIGHTS)
    shutil.copy("original", "image/t")
    script = f"""
import os, dsm_native as dsm
from dsm_native._values.frozen import file_checks, file_format
os.environ["XDG_CACHE_HOME"] = "{tmp_path}/cache"
dsm.open_frozen("image/t")
file_checks._known.clear()
del file_format.hash_file
print(dsm.open_frozen("image/t")[7], len(os.listdir("cache/dsm_native")), os.listdir("image"))
"""
    assert run_in_small_shm(script, prelude="mount --bind -o ro image image &&") == "7.0 1 ['t']\n"


def test_proof_of_a_frozen_source_is_no_source():
    os.mkdir("shards")
    dsm.save_frozen("shards/0.bin", WEIGHTS)
    os.unlink("shards/.0.bin.stamps")
    builds = []
    for _ in range(2):
        dsm.open_frozen("t", build=lambda: [builds.append(1)], sources="shards")
        dsm.open_frozen("shards/0.bin")
        file_checks._known.clear()
    assert (builds, len(os.listdir("shards"))) == ([1], 2)
