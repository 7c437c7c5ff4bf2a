"""A thread reads a large value during its restore, and ends with that restore."""

from __future__ import annotations

import itertools
import random
import subprocess
import threading

import pytest
from processes import eventually

import dsm_native as dsm
from dsm_native._cluster.restore import READ_AHEAD_BYTES_MIN
from dsm_native._store.checkpoints.read_ahead import HELD_PARTS, read_ahead


@pytest.mark.needs(shm_mib=100)
def test_large_value_is_restored_unless_it_is_corrupt(tmp_path):
    value = random.Random(0).randbytes(READ_AHEAD_BYTES_MIN + 1)
    with dsm.Cluster(1) as cluster:
        cluster["large"] = value
        cluster.checkpoint(tmp_path)
    with dsm.restore(tmp_path) as cluster:
        assert hash(cluster["large"]) == hash(value)
    with open(tmp_path / "00000001.full", "r+b") as file:
        file.seek(len(value) // 2)
        file.write(bytes(8))
    with pytest.raises(dsm.CorruptError, match="checksum mismatch"):
        dsm.restore(tmp_path)


@pytest.mark.needs(shm_mib=100)
def test_pipe_is_read_by_the_caller_which_ctrl_c_can_interrupt(tmp_path, monkeypatch):
    with dsm.Cluster(1) as cluster:
        cluster["large"] = bytes(READ_AHEAD_BYTES_MIN)
        cluster.checkpoint(tmp_path)
    monkeypatch.delattr("dsm_native._store.checkpoints.read_ahead.Thread")
    with (
        subprocess.Popen(["cat", tmp_path / "00000001.full"], stdout=subprocess.PIPE) as writer,
        dsm.restore(f"/proc/self/fd/{writer.stdout.fileno()}") as cluster,
    ):
        assert len(cluster["large"]) == READ_AHEAD_BYTES_MIN


def test_error_of_the_thread_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        list(read_ahead(1 / number for number in range(-20, 1)))


def test_closing_early_ends_the_thread():
    readers = read_ahead(threading.current_thread() for _ in itertools.count())
    thread = next(readers)
    readers.close()
    assert not thread.is_alive()


def test_thread_reads_no_more_parts_than_have_a_buffer():
    read = []
    for part in read_ahead(read.append(number) or number for number in range(3 * HELD_PARTS)):
        eventually(lambda: len(read) >= HELD_PARTS, "the thread has read ahead")
        assert len(read) <= part + HELD_PARTS
