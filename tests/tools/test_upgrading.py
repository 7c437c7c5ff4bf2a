"""Upgrading a running installation: clusters of another layout, and checkpoints of a newer one."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys

import pytest
from processes import await_removal, environment, eventually, node_pids, segments_of, stop

import dsm_native as dsm
from dsm_native._base.lifetime import stale_segments
from dsm_native._native.checkpoints.frames import hash64
from dsm_native._native.lifetime.header import DETACHED
from dsm_native._store.checkpoints import directory, frames
from dsm_native._tools.cli import service

# Stands in for a node of another release. It uses only the parts that all layouts share.
OTHER_NODE = """
import fcntl, mmap, sys, time
file = open(sys.argv[1], "r+b")
fcntl.flock(file, fcntl.LOCK_SH)
header = mmap.mmap(file.fileno(), 0)
print("ready", flush=True)
while header[184:188] != (0x74C70E9B).to_bytes(4, "little"):
    time.sleep(0.01)
"""


def command(*words):
    return subprocess.run(
        [sys.executable, "-m", "dsm_native", *map(str, words)],
        env=environment(), capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip


def create_other_layout(name, version):
    """Create the files of a detached cluster with one node and one array."""
    control = f"{stale_segments.FOLDER}/{stale_segments.control_of(name)}"
    header = bytearray(1 << 16)
    header[:24] = b"\0DSMCTRL" + bytes([version, 0, 0, 0, 8, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0])
    header[184:192] = (0x6B38A54D | DETACHED << 32).to_bytes(8, "little")
    draft = f"{stale_segments.FOLDER}/draft.{name}"  # another test's sweep removes an empty segment
    for suffix in ("", "-n0", f"-a{7:016x}1-0"):
        with open(draft, "wb", opener=lambda *how: os.open(*how, 0o600)) as file:
            file.write(header)
        os.rename(draft, control + suffix)
    return control


@pytest.fixture(params=[3, 9, 200])
def other_node(request, name):
    control = create_other_layout(name, request.param)
    words = [sys.executable, "-c", OTHER_NODE, control, "dsm_native.node", name]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as node:
        assert node.stdout.readline() == b"ready\n"
        node.layout = request.param
        yield node
        node.kill()


@pytest.mark.sweep
def test_a_cluster_of_another_layout_is_listed_and_stopped_in_order(name, other_node):
    with pytest.raises(dsm.LayoutError, match=f"checkpoint.*dsm stop {name}.*dsm restore") as error:
        dsm.open(name)
    assert not isinstance(error.value, dsm.CorruptError)
    assert not [segment for segment in dsm.clean() if name in segment]
    clusters = json.loads(command("ls", "--json").stdout)["clusters"]
    (entry,) = (entry for entry in clusters if entry["name"] == name)
    assert (entry["layout"], entry["alive"]) == (other_node.layout, 1)
    assert command("stop", name).stdout == f"{name} stopped\n"
    assert other_node.wait() == 0
    assert segments_of(name) == []
    dsm.open(name).close()


def test_nodes_of_another_layout_that_hang_are_killed(name, other_node, monkeypatch):
    monkeypatch.setattr(service, "END_TIMEOUT_S", 0.1)
    stop(other_node.pid)
    eventually(lambda: service.stop(name) == [], "the node is killed")
    assert other_node.wait() == -9
    assert segments_of(name) == []


@pytest.mark.sweep
def test_only_stop_removes_an_unattended_cluster_of_another_layout(name):
    create_other_layout(name, 9)
    stale_segments.clean_expired()  # runs whenever a cluster is created
    with pytest.raises(dsm.LayoutError, match=f"dsm stop {name}"):
        dsm.Cluster(nodes=1, name=name).close()
    assert "another release (segment layout 9)" in command("ls").stdout
    dsm.clean()
    assert len(segments_of(name)) == 3
    service.stop(name)
    assert segments_of(name) == []


def test_stop_finds_nodes_whose_control_segment_was_unlinked(name):
    assert command("start", name, "--nodes", 2).returncode == 0
    os.unlink(f"{stale_segments.FOLDER}/{stale_segments.control_of(name)}")
    assert len(node_pids(name)) == 2
    assert command("stop", name).returncode == 0
    await_removal(name)


def test_checkpoint_stop_and_restore(name, tmp_path):
    assert command("start", name).returncode == 0
    try:
        with dsm.open(name) as cluster:
            cluster.region("prices")["acme"] = 41.5
        assert "full checkpoint" in command("checkpoint", name, tmp_path).stdout
        assert json.loads(command("checkpoint", name, tmp_path, "--json").stdout)["incremental"]
        refused = command("restore", tmp_path, name)
        assert (refused.returncode, "dsm stop" in refused.stderr) == (1, True)
        assert command("stop", name).returncode == 0
        assert command("restore", tmp_path, name, "--nodes", 2).returncode == 0
        dsm.open(name).close()  # the restored cluster outlives its users
        assert command("get", name, "acme", "-r", "prices").stdout == "41.5\n"
    finally:
        command("stop", name)


def test_a_newer_checkpoint_is_refused_as_newer_and_kept(cluster, tmp_path, monkeypatch):
    cluster.checkpoint(tmp_path)
    stream = io.BytesIO()
    with monkeypatch.context() as patch:
        patch.setattr(frames, "FORMAT", frames.FORMAT + 1)
        cluster.checkpoint(stream)
        cluster.checkpoint(tmp_path, full=True)
    body = json.dumps({"format": frames.FORMAT + 1, "unknown": []}).encode()
    with open(directory.manifests(str(tmp_path))[0][1], "wb") as manifest:
        manifest.write(body + f"\n{hash64(body):016x}\n".encode())
    files = sorted(os.listdir(tmp_path))
    for call in (
        lambda: dsm.restore(tmp_path),
        lambda: dsm.restore(tmp_path, allow_previous=True),
        lambda: dsm.restore(io.BytesIO(stream.getvalue())),
        lambda: dsm.SavedCheckpoint(tmp_path),
        lambda: cluster.checkpoint(tmp_path, full=True),
    ):
        with pytest.raises(dsm.NewerFormatError, match="newer release") as error:
            call()
        assert not isinstance(error.value, dsm.CorruptError)
    assert sorted(os.listdir(tmp_path)) == files
    report = dsm.verify(tmp_path)
    assert report.newer == report.problems != ()
    verified = command("verify", tmp_path)
    assert (verified.returncode, "damaged" in verified.stdout) == (1, False)
