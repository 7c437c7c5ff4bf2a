"""Frozen files and memoized results with a release's fingerprints and stamps: fingerprints.py DIR.

Never change the program that is written here; add new contents under a new name.
"""

from __future__ import annotations

import contextlib
import gzip
import importlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from unittest import mock

import numpy as np
import pytest

import dsm_native as dsm

NAME = "released_fingerprints"
PROGRAM = """
FACTOR = 3
FEES = {"letter": 1}
runs = []

class Scale:
    def weigh(self, grams):
        return grams * FACTOR

def postage(grams):
    runs.append(grams)
    return Scale().weigh(grams)

def list_postage():
    return [postage(10)]

def list_fees():
    return [postage(10) + FEES["letter"]]
"""
# A text of PROGRAM, its replacement, and the postage of 10 grams after that edit.
EDITS = ("", "", 30), ("class", "# a comment\nclass", 30), ("= 3", "= 4", 40), (" * ", " + ", 13)
LARGE_COUNT = 80_000  # numbers, so that the file gets stamps


@contextlib.contextmanager
def enter_project(files: Path, source: str = PROGRAM) -> Iterator[ModuleType]:
    """Import the program in a copy of a directory, which becomes the working directory."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        shutil.copytree(files, folder, dirs_exist_ok=True)
        Path("post.py").write_text(source)
        with mock.patch("sys.path", [folder, *sys.path]):
            sys.modules.pop("post", None)
            yield importlib.import_module("post")


def open_files(post: ModuleType) -> list[int]:
    return [
        dsm.open_frozen("built.frozen", build=post.list_postage, sources=["tariff.txt"])[0],
        dsm.open_frozen("adopted.frozen", build=post.list_postage)[0],
        dsm.open_frozen("fees.frozen", build=post.list_fees)[0],
    ]


def call_memoized(post: ModuleType, version: str | None) -> int:
    return dsm.memoize(f"postage {version}", version=version)(post.postage)(10)


def save(directory: Path) -> None:
    (files := directory / "files").mkdir(parents=True)
    (files / "tariff.txt").write_text("by weight\n")
    with (
        dsm.open(NAME, data_dir=directory / "data", nodes=1, stripes=2) as cluster,
        enter_project(files) as post,
    ):
        cluster["python"] = sys.implementation.cache_tag
        assert call_memoized(post, None) == call_memoized(post, "1") == 30
        dsm.save_frozen("adopted.frozen", [30])
        assert open_files(post) == [30, 30, 31]
        dsm.save_frozen("large.frozen", np.full(LARGE_COUNT, 0.5))
        (files / "large.gz").write_bytes(gzip.compress(Path("large.frozen").read_bytes()))
        Path("large.frozen").unlink()
        for file in *Path().glob("*.frozen"), *Path().glob(".*.stamps"):
            shutil.copyfile(file, files / file.name)


def check_stamps(files: Path) -> None:
    """The stamps of the saved file vouch for no other copy."""
    assert (files / ".large.frozen.stamps").exists()
    data = bytearray(gzip.decompress((files / "large.gz").read_bytes()))
    with enter_project(files):
        Path("large.frozen").write_bytes(data)
        assert dsm.open_frozen("large.frozen").tolist() == [0.5] * LARGE_COUNT
    data[len(data) // 2] ^= 1
    with enter_project(files):
        Path("large.frozen").write_bytes(data)
        with pytest.raises(dsm.CorruptError):
            dsm.open_frozen("large.frozen")


def check(directory: Path) -> None:
    check_stamps(files := directory / "files")
    with dsm.open(NAME, data_dir=directory / "data"):
        for old, new, postage in EDITS:
            with enter_project(files, PROGRAM.replace(old, new)) as post:
                assert (call_memoized(post, "1"), post.runs) == (30, []), new
                assert open_files(post) == [postage, postage, postage + 1], new
                # The fingerprint of an earlier release causes one build.
                assert len(post.runs) in ((0, 3) if postage == 30 else (3,)), new
                assert call_memoized(post, None) == postage, new
                count = len(post.runs)
                assert open_files(post) == [postage, postage, postage + 1], new
                assert (call_memoized(post, None), len(post.runs)) == (postage, count), new


if __name__ == "__main__":
    save(Path(sys.argv[1]).absolute())
