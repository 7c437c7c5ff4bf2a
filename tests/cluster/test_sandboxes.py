"""Containers and sandboxes: cgroup limits, hidden processes, missing system calls, odd disks."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest
from children import Child
from processes import environment, eventually, run

import dsm_native as dsm
from dsm_native._base import cgroups
from dsm_native._base.lifetime import stale_segments

MIB = 1 << 20
MEMORY_FILES = {
    "0::/pod/app": ("", "memory.max", "memory.current", ""),
    "4:memory:/pod/app": ("/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}


def run_with_own_mounts(shell, source, *arguments):
    """Run a script after `shell`, which ends in the words that start the interpreter."""
    if subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode:
        pytest.skip("needs a mount namespace")
    isolated = ["unshare", "-m", "sh", "-ec", f'{shell} "$@"', "sh"]
    result = subprocess.run(
        [*isolated, sys.executable, "-c", source, *arguments],
        env=environment(), capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.split()


@pytest.mark.parametrize("level", ["", "/pod", "/pod/app"])
@pytest.mark.parametrize("membership", MEMORY_FILES)
def test_page_cache_is_free_and_other_memory_is_not(name, tmp_path, membership, level):
    mount, limit, usage, prefix = MEMORY_FILES[membership]
    folder = tmp_path / f"cgroup{mount}{level}"
    folder.mkdir(parents=True)
    (folder / limit).write_text(f"{1000 * MIB}\n")
    (folder / usage).write_text(f"{995 * MIB}\n")
    (folder / "memory.stat").write_text(
        f"{prefix}inactive_file {50 * MIB}\n{prefix}active_file {40 * MIB}\nshmem {900 * MIB}\n"
    )
    (tmp_path / "membership").write_text(f"{membership}\n")
    shell = f"mount --bind {tmp_path}/cgroup /sys/fs/cgroup;"
    shell += f"mount --bind {tmp_path}/membership /proc/$$/cgroup; exec"
    source = """
import sys, dsm_native as dsm
with dsm.open(sys.argv[1], replication_factor=1, stripes=16) as cluster:
    for mebibytes in (20, 40):  # 5 MiB unused and 90 MiB of cache, less the margin of 64 MiB
        try:
            cluster[mebibytes] = bytes(mebibytes << 20)
            print("stored")
        except dsm.StoreFullError:
            print("full")
"""
    assert run_with_own_mounts(shell, source, name) == ["stored", "full"]


@pytest.mark.parametrize(
    ("membership", "files", "cpus"),
    [
        ("0::/", {"cpu.max": "250000 100000"}, 3),
        ("0::/a/b", {"a/cpu.max": "100000 100000", "a/b/cpu.max": "400000 100000"}, 1),
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, None),
        ("2:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": "200", "cpu/cpu.cfs_period_us": "100"}, 2),
        ("2:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, None),
    ],
)
def test_the_cpu_quota_is_found_at_any_level(monkeypatch, tmp_path, membership, files, cpus):
    for path, text in {**files, "membership": f"3:cpuset:/\n{membership}"}.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"{text}\n")
    monkeypatch.setattr(cgroups, "MOUNT", str(tmp_path))
    monkeypatch.setattr(cgroups, "MEMBERSHIP", str(tmp_path / "membership"))
    assert cgroups.cpu_quota() == cpus


def test_a_hidden_holder_keeps_its_lock_until_it_exits(name):
    shell = "mount -t proc -o hidepid=2 proc /proc;"
    shell += "exec setpriv --regid=65534 --clear-groups --bounding-set=-all --inh-caps=-all"
    source = """
import ctypes, os, signal, sys, dsm_native as dsm
with dsm.open(sys.argv[1], stripes=16) as cluster:
    lock, (readable, writable) = cluster.lock("jobs"), os.pipe()
    if (holder := os.fork()) == 0:
        lock.acquire()
        ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)  # PR_SET_DUMPABLE 0, as setuid() does
        os.write(writable, b".")
        signal.pause()
    os.read(readable, 1)
    print(os.path.exists(f"/proc/{holder}"), lock.acquire(timeout=0.5))
    os.kill(holder, signal.SIGKILL)
    print(lock.acquire(timeout=20))  # the holder is a zombie, and still hidden
"""
    assert run_with_own_mounts(shell, source, name) == ["False", "False", "True"]


WITHOUT_NEW_CALLS = """
import ctypes, errno, os, struct, sys, time, dsm_native as dsm
LOAD_NUMBER, JUMP_IF_AT_LEAST, RETURN, FIRST_CALL_OF_LINUX_5_1 = 0x20, 0x35, 6, 424
program = [(LOAD_NUMBER, 0, 0, 0), (JUMP_IF_AT_LEAST, 0, 1, FIRST_CALL_OF_LINUX_5_1),
           (RETURN, 0, 0, 0x50000 | errno.ENOSYS), (RETURN, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
prctl = ctypes.CDLL(None).prctl
prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS, then PR_SET_SECCOMP with the filter
assert prctl(22, 2, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0) == 0
"""


def test_the_standby_saves_without_pidfd(name, tmp_path):
    source = """
cluster = dsm.Cluster(nodes=1, name=sys.argv[1], stripes=16)
store = dsm.stores.SQLite(sys.argv[2])
cluster.cache("orders", store=store, write="back", flush_delay=3600)["order"] = 1
os.kill(os.getpid(), 9)
"""
    path = str(tmp_path / "orders.db")
    result = run(WITHOUT_NEW_CALLS + source, name, path)  # the standby holds the output pipes
    assert (result.stderr, dict(dsm.stores.SQLite(path))) == ("", {"order": 1})


def test_background_processes_inherit_no_descriptor_without_close_range(name):
    source = """
reader, writer = os.pipe()
os.dup2(writer, 200)  # inheritable, like the listening socket of a server
with dsm.open(sys.argv[1], stripes=16):
    os.close(writer)
    os.close(200)
    print(os.read(reader, 1))
"""
    assert run(WITHOUT_NEW_CALLS + source, name).stdout == "b''\n"


def test_a_task_timeout_ends_the_task_without_pidfd(name):
    source = """
with dsm.Cluster(nodes=1, name=sys.argv[1], stripes=16) as cluster:
    error = cluster.executor(task_timeout=0.2, retries=0).submit(time.sleep, 3600).exception(30)
    print(isinstance(error, dsm.DSMError), cluster.submit(abs, -1).result(30))
"""
    result = run(WITHOUT_NEW_CALLS + source, name)
    assert result.stdout == "True 1\n", result.stderr


def test_forked_jobs_reuse_the_slots_of_jobs_that_have_exited(name):
    source = """
import os, sys, dsm_native as dsm
with dsm.open(sys.argv[1], stripes=16) as cluster:
    for _ in range(300):
        if os.fork() == 0:
            try:
                cluster.default.add("jobs")
            finally:
                os._exit(0)
        os.wait()
    print(cluster["jobs"])
"""
    result = run(source, name)
    assert result.stdout == "300\n", result.stderr


def test_each_process_logs_unlinked_segments_once(name, caplog):
    def await_error(use, send):
        used = use()
        send(used["token"])
        eventually(lambda: "RemoveIPC" in caplog.text, "the child logs the loss of the name")
        send(caplog.text.count("RemoveIPC"))

    with dsm.open(name, stripes=16) as cluster, ExitStack() as stack:
        cluster["token"] = 1
        uses = lambda: cluster, lambda: dsm.attach(name)
        children = [stack.enter_context(Child(partial(await_error, use))) for use in uses]
        assert [child.receive() for child in children] == [1, 1]
        for segment in stale_segments.segments():
            if stale_segments.belongs(segment, [name]):
                os.unlink(f"{stale_segments.FOLDER}/{segment}")
        eventually(lambda: "RemoveIPC" in caplog.text, "the loss of the name is logged")
        assert [child.receive() for child in children] == [1, 1]
        assert cluster["token"] == 1
    assert caplog.text.count("RemoveIPC") == 1


def test_a_checkpoint_syncs_new_parents_and_tolerates_a_refusal(cluster, tmp_path, monkeypatch):
    folders, fsync = set(), os.fsync

    def refuse_directories(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            folders.add(os.readlink(f"/proc/self/fd/{descriptor}"))
            raise OSError(errno.EINVAL, "cannot sync a directory")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", refuse_directories)
    cluster.checkpoint(tmp_path / "a/b")
    assert folders == {str(tmp_path), str(tmp_path / "a"), str(tmp_path / "a/b")}
    assert dsm.verify(tmp_path / "a/b").ok
