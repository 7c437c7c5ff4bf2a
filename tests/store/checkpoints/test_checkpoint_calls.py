"""Checkpoint calls: concurrency, unusual arguments, failing files and forks."""

from __future__ import annotations

import errno
import io
import math
import os
import resource
import signal
import threading
import warnings

import pytest
from children import Child, forever
from processes import eventually

import dsm_native as dsm
from dsm_native._cluster.restore import verify
from dsm_native._store.checkpoints import directory, timer


def test_concurrent_checkpoints_to_one_directory_wait_for_each_other(path):
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        for i in range(200):
            cluster[i] = os.urandom(20_000)
        start = threading.Barrier(4)
        ended = []

        def take():
            start.wait()
            try:
                ended.append(cluster.checkpoint(path).number)
            except dsm.DSMError as error:
                ended.append(error)

        threads = [threading.Thread(target=take) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(ended, key=repr) == [1, 2, 3, 4]


def test_two_clusters_to_one_directory_wait_for_each_other(path):
    with dsm.Cluster(nodes=1, stripes=16) as one, dsm.Cluster(nodes=1, stripes=16) as other:
        one.checkpoint(path)
        with (
            directory.locked(path, math.inf),
            pytest.raises(dsm.LockTimeoutError, match="being written"),
        ):
            other.checkpoint(path, timeout=0.05)
        assert other.checkpoint(path, timeout=0.05).number == 2


def test_child_forked_during_a_checkpoint_does_not_lock_the_directory(shared, tmp_path):
    with directory.locked(str(tmp_path), math.inf):
        child = Child(forever)
    with child:
        assert shared.checkpoint(tmp_path, timeout=0).number == 1


def test_temporarily_unreadable_checkpoint_is_not_removed(shared, path, monkeypatch):
    def refuse(_):
        raise OSError(errno.EMFILE, "Too many open files")

    shared.checkpoint(path)
    with monkeypatch.context() as patch:
        patch.setattr(directory, "read_manifest", refuse)
        assert shared.checkpoint(path).number == 2
    assert [number for number, _ in directory.manifests(path)] == [2, 1]
    assert verify(path).ok


@pytest.mark.parametrize(
    ("place", "options", "text"),
    [
        (5, {}, "path"),
        (None, {}, "path"),
        ("x", {"timeout": "1"}, "timeout"),
        ("x", {"timeout": -1}, "timeout"),
        ("x", {"timeout": math.nan}, "timeout"),
        ("x", {"full": 1}, "full"),
    ],
)
def test_arguments_are_checked(tmp_path, place, options, text):
    with (
        dsm.Cluster(nodes=1, stripes=16) as cluster,
        pytest.raises(dsm.UsageError, match=text),
    ):
        cluster.checkpoint(str(tmp_path / place) if place == "x" else place, **options)
    assert os.listdir(tmp_path) == []


def test_paths_are_text_bytes_or_path_objects(tmp_path):
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        cluster["key"] = 1
        cluster.checkpoint(os.fsencode(tmp_path / "x"))
        assert cluster.checkpoint(tmp_path / "x").number == 2
    with dsm.restore(os.fsencode(tmp_path / "x"), allow_previous=True) as cluster:
        assert cluster["key"] == 1
    with pytest.raises(dsm.UsageError, match="path"):
        dsm.restore(5)
    with pytest.raises(dsm.UsageError, match="checkpoint_path"):
        dsm.Cluster(nodes=1, checkpoint_interval=1, checkpoint_path=5)


def test_timeout_from_a_signal_handler_is_not_a_file_error(shared, tmp_path):
    def late(_):  # as if a signal had come
        raise TimeoutError("late")

    with open(tmp_path / "file", "wb") as file:
        shared.checkpoint(file)
    with pytest.raises(TimeoutError, match="late"):
        verify(str(tmp_path / "file"), late)


def test_file_with_trailing_bytes_does_not_verify(tmp_path):
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        cluster["key"] = 1
        with open(tmp_path / "file", "wb") as file:
            cluster.checkpoint(file)
    assert verify(str(tmp_path / "file")).ok
    with open(tmp_path / "file", "ab") as file:
        file.write(b"\0")
    (problem,) = verify(str(tmp_path / "file")).problems
    assert "after the last frame" in problem
    with pytest.raises(dsm.CorruptError, match="after the last frame"):
        dsm.restore(tmp_path / "file")
    with open(tmp_path / "file", "rb") as file, dsm.restore(file) as cluster:
        assert file.read() == b"\0"  # a stream may be a part of something longer
        assert cluster["key"] == 1


def test_timer_continues_after_any_failed_checkpoint(path, monkeypatch):
    with dsm.Cluster(1, checkpoint_interval=0.02, checkpoint_path=path) as cluster:
        failing = [MemoryError("m"), RuntimeError("can't start new thread"), ValueError("v")]
        real, succeeded = timer.save, []

        def save(*arguments, **keywords):
            if failing:
                raise failing.pop()
            succeeded.append(real(*arguments, **keywords))

        warned = []  # a free-threaded Python's catch_warnings does not see other threads
        monkeypatch.setattr(warnings, "warn", lambda message, *_, **__: warned.append(message))
        monkeypatch.setattr(timer, "save", save)
        eventually(lambda: succeeded and cluster._timer.taken, "the last one succeeds")
        assert {message.split(";")[0][-1] for message in warned} >= {"m", "d", "v"}


def test_full_disk_leaves_no_partial_file(path):
    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        cluster["key"] = os.urandom(9_000_000)
        cluster.checkpoint(path)
        before = sorted(os.listdir(path))
        # Python ignores SIGXFSZ, so that beyond the limit a write fails with EFBIG.
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (5_000_000, limits[1]))
        try:
            with pytest.raises(OSError, match="File too large"):
                cluster.checkpoint(path, full=True)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert sorted(os.listdir(path)) == before
        assert verify(path).ok
        assert cluster.checkpoint(path, full=True).number == 2


def test_child_forked_within_a_checkpoint_does_not_end_it(path):
    class Forking(io.BytesIO):
        def write(self, data):
            child = os.fork()
            if child == 0:
                raise InterruptedError
            assert os.waitpid(child, 0)[1] == 0
            return super().write(data)

    with dsm.Cluster(nodes=1, stripes=16) as cluster:
        cluster["key"] = 1
        file = Forking()
        try:
            cluster.checkpoint(file)
        except InterruptedError:
            os._exit(0)
        file.seek(0)
        with dsm.restore(file) as restored:
            assert restored["key"] == 1


class Stops(io.BytesIO):
    """Much is replaced while the first buffer is written; then the disk fails, or a kill comes."""

    def __init__(self, region, killed):
        super().__init__()
        self.region, self.killed = region, killed

    def write(self, data):
        for i in range(500):
            self.region[i] = 0
        if self.killed:
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(errno.ENOSPC, "no room")


@pytest.mark.parametrize("killed", [False, True])
def test_failed_checkpoint_frees_its_memory(name, killed):
    def control_bytes():
        return os.stat(f"/dev/shm/dsm-{os.getuid()}-{name}").st_blocks * 512

    with dsm.Cluster(nodes=1, name=name, stripes=16) as cluster:
        for i in range(500):
            cluster[i] = os.urandom(30_000)  # 15 MB, all of them to be kept
        cluster.checkpoint(io.BytesIO())
        before = control_bytes()
        child = os.fork()
        if child == 0:
            try:
                cluster.checkpoint(Stops(cluster.default, killed))
            finally:
                os._exit(0)
        status = os.waitpid(child, 0)[1]
        assert os.WIFSIGNALED(status) == killed
        assert cluster[7] == 0
        eventually(lambda: control_bytes() < before + 2_000_000, "what was kept is freed")
        assert cluster.check().clean


class Taker:
    """A stream that retains its buffers. `answer` decides how much of each it accepts."""

    def __init__(self, answer):
        self.kept, self._answer = [], answer

    def write(self, data):
        self.kept.append(data)
        return self._answer(len(data))


def test_stream_may_retain_the_buffers_that_it_receives():
    with dsm.Cluster(nodes=1, stripes=2) as cluster:
        for number in range(12):
            cluster[number] = os.urandom(1 << 20)
        stream = Taker(lambda size: None)
        cluster.checkpoint(stream)
        assert len(stream.kept) > 2
        assert {type(part) for part in stream.kept} == {bytes}
    assert verify(io.BytesIO(b"".join(stream.kept))).ok


@pytest.mark.parametrize(
    ("answer", "kind"),
    [(0, OSError), (-1, OSError), (1 << 40, OSError), (True, TypeError), ("all", TypeError)],
)
def test_a_stream_that_makes_no_progress_is_an_error(answer, kind):
    with dsm.Cluster(nodes=1, stripes=2) as cluster:
        cluster["a"] = 1
        stream = Taker(lambda size: answer)
        with pytest.raises(kind, match="reported writing|returned|interpreted"):
            cluster.checkpoint(stream)
        assert len(stream.kept) == 1
        cluster.checkpoint(io.BytesIO())


def test_a_stream_that_would_block_is_an_error():
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with dsm.Cluster(nodes=1, stripes=2) as cluster, open(reading, "rb"):
        cluster["a"] = b"a" * (1 << 20)
        with open(writing, "wb", buffering=0) as stream, pytest.raises(BlockingIOError):
            cluster.checkpoint(stream)


def test_relative_path_of_the_timer_is_resolved_at_the_start(tmp_path, monkeypatch):
    (tmp_path / "one").mkdir()
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path / "one")
    with dsm.Cluster(
        nodes=1, stripes=2, checkpoint_interval=1000, checkpoint_path="saved"
    ) as cluster:
        cluster["a"] = 1
        monkeypatch.chdir(tmp_path / "other")
    assert os.listdir(tmp_path / "other") == []
    assert verify(tmp_path / "one" / "saved").ok
