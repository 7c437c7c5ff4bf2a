"""A default container: the program is PID 1, sees all CPUs of its host, and has little space."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from processes import environment
from small_shm import MIB, run_in_small_shm

import dsm_native as dsm


def run_as_pid_1(source: str, *words: str) -> str:
    container = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    container += ["--map-root-user"] if os.geteuid() else []
    if subprocess.run([*container, "true"], capture_output=True).returncode:
        pytest.skip("needs a PID namespace")
    container += ["sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh"]
    result = subprocess.run(
        [*container, sys.executable, "-c", source, *words],
        env=environment(), capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_a_nearly_empty_cluster_on_64_cpus_takes_at_most_8_mib():
    source = """
import os, shutil, dsm_native as dsm
os.sched_getaffinity = lambda pid: set(range(64))
dsm._base.cgroups.MEMBERSHIP = os.devnull
with dsm.open("small") as cluster:
    cache = cluster.cache("numbers")
    cache.update({number: number for number in range(1000)})
    assert not cluster.check().problems and len(cluster.stats()["nodes"]) == 63
    assert sorted(cache.values()) == list(range(1000))
    print(shutil.disk_usage("/dev/shm").used)
"""
    assert int(run_in_small_shm("import dsm_native._base.cgroups" + source)) <= 8 * MIB


def test_an_emptied_cluster_on_64_cpus_returns_to_8_mib():
    source = """
import os, shutil, dsm_native as dsm, dsm_native._base.cgroups
from processes import eventually
os.sched_getaffinity = lambda pid: set(range(64))
dsm._base.cgroups.MEMBERSHIP = os.devnull
with dsm.open("small") as cluster:
    cluster.default.update(dict.fromkeys(range(150), bytes(100_000)))
    print(shutil.disk_usage("/dev/shm").used)
    cluster.default.clear()
    eventually(lambda: shutil.disk_usage("/dev/shm").used <= 8 << 20, "the memory is returned")
"""
    assert int(run_in_small_shm(source)) > 30 * MIB


def test_many_nodes_keep_their_data_while_nodes_come_and_go():
    with dsm.Cluster(nodes=17) as cluster:
        expected = {number: bytes(number) for number in range(2000)}
        cluster.default.update(expected)
        views = [cluster.default.view(number) for number in range(1900, 2000)]
        cluster.remove_node(3)
        cluster.add_node()
        cluster.rebalance()
        assert dict(cluster.default) == expected
        assert [bytes(view) for view in views] == [*expected.values()][1900:]
        assert not cluster.check().problems


@pytest.mark.parametrize("refused", ["", "*GVISOR"])
def test_pid_1_reaps_the_orphans_of_the_library_and_no_others(name, refused):
    source = f"""
import os, subprocess, sys, dsm_native as dsm
from processes import eventually
from seccomp import *
refuse({refused})
words = [sys.executable, "-S", "-c", "raise SystemExit(7)"]
own = [subprocess.Popen(words, start_new_session=leads) for leads in (False, True)]
orphan = int(subprocess.check_output(
    [sys.executable, "-S", "-c", "import os; print(os.posix_spawnp('false', ['false'], {{}}))"],
    start_new_session=True))
with dsm.open(sys.argv[1], nodes=1, stripes=16) as cluster:
    os.kill(cluster.submit(os.getpid).result(), 9)
    cluster.submit(os.system, "sleep 3600 &" if {not refused} else "").result()
expected = {{1, orphan, *(child.pid for child in own)}}
eventually(lambda: {{int(pid) for pid in os.listdir("/proc") if pid.isdigit()}} <= expected,
           "all processes of the library are reaped")
print(*(child.wait() for child in own), os.waitpid(orphan, 0)[1] >> 8)
"""
    assert run_as_pid_1(source, name) == "7 7 1\n"


def test_the_reaper_is_not_listed_as_a_thread_and_examines_a_foreign_zombie_once():
    source = """
import os, threading, dsm_native as dsm
from dsm_native._tasks.nodes import orphans
from processes import eventually
examined, is_ours = [], orphans._is_ours
orphans._is_ours = lambda pid: examined.append(pid) or is_ours(pid)
dsm.open("reaper", stripes=16).close()
eventually(lambda: threading.active_count() == 1, "the cluster's threads exit")
children = []
for _ in range(3):
    children.append(os.posix_spawnp("true", ["true"], {}))
    eventually(lambda: children[-1] in examined, "the zombie is examined")
print(*map(examined.count, children))
"""
    assert run_as_pid_1(source) == "1 1 1\n"


def test_pid_1_reaps_a_guard_whose_mark_it_may_not_read():
    source = """
import os, dsm_native as dsm
from dsm_native._tasks.nodes import orphans
from processes import eventually

def refuse(pid):
    raise PermissionError

def count_processes():
    return sum(map(str.isdigit, os.listdir("/proc")))

orphans.read_tag = refuse
with dsm.open("reaper", stripes=16):
    eventually(lambda: count_processes() > 1, "the guard starts")
eventually(lambda: count_processes() == 1, "the guard is reaped")
"""
    assert run_as_pid_1(source) == ""
