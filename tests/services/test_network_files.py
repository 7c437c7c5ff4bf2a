"""Files on a network file system, which may lack locks, holes and unnamed files."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path

import pytest
from processes import run

import dsm_native as dsm
from dsm_native._tasks.scheduling.spill import SpillFile

# /dev/shm needs its locks, so this refuses only the command that locks the temporary file.
WITHOUT_LOCKS = """
import errno, fcntl, os, sys, psutil, dsm_native as dsm
from seccomp import *
refuse(NO_TMPFILE, Rule("madvise", errno.EOPNOTSUPP, 2, ALL_BITS, 9))
refuse(Rule("flock", errno.ENOSYS, 1, ALL_BITS, fcntl.LOCK_EX))
os.environ["TMPDIR"] = sys.argv[1]
with dsm.Cluster(nodes=1, segment_bytes=16 << 20) as cluster:
    for letter in b"abcdefgh":
        data = bytes([letter]) * (17 << 20)
        assert cluster.submit(bytes.upper, data).result() == data.upper()
    descriptor = cluster._get_scheduler().payloads.spill.address[1]
    print(os.fstat(descriptor).st_size // len(data))
"""


def test_tasks_spill_without_locks_or_holes_and_reuse_the_space(tmp_path):
    done = run(WITHOUT_LOCKS, str(tmp_path))
    assert done.stderr == ""
    assert 2 <= int(done.stdout) <= 6


@pytest.fixture
def hidden(tmp_path):
    """A temporary file that retains a name, as an unlinked one does on NFS."""
    file = SpillFile._adopt(os.open(tmp_path / ".nfs01", os.O_CREAT | os.O_RDWR))
    yield file
    file.close()


def test_key_of_a_freed_record_does_not_reach_its_successor(hidden):
    node = SpillFile(*hidden.address)
    first = node.write([b"old"])
    opened = hidden.open_record(first)
    hidden.free(first)
    second = node.write([b"new"])
    hidden.free(first)
    node.write([b"third"])
    for read in opened.copy, lambda: node.read(first), node.open_record(first).map:
        with pytest.raises(dsm.CorruptError):
            read()
    unread = hidden.open_record(second)
    hidden.close()
    with pytest.raises(FileNotFoundError):
        node.write([b"late"])
    assert unread.copy() == b"new"


def test_records_of_any_size_never_overlap_and_the_file_stays_level(hidden, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", id)
    generator, live = random.Random(1), {}
    for _ in range(500):
        data = generator.randbytes(generator.randrange(1, 50_000))
        live[hidden.write([data])] = data
        if len(live) > 10:
            key = generator.choice(list(live))
            assert hidden.read(key) == live.pop(key)
            hidden.free(key)
    assert (tmp_path / ".nfs01").stat().st_size < 1_000_000


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS])
def test_open_refuses_a_directory_without_locks(name, tmp_path, monkeypatch, code):
    def refuse(descriptor, _command):
        if Path(f"/proc/self/fd/{descriptor}").resolve().is_relative_to(tmp_path):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", refuse)
    for saving in {"data_dir": tmp_path}, {"checkpoint_path": tmp_path / "other"}:
        with pytest.raises(OSError, match="local_lock=flock") as caught:
            dsm.open(name, stripes=16, checkpoint_interval=3600, **saving)
        assert caught.value.errno == code
