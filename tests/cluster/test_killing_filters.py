"""A seccomp filter that kills for an optional system call ends neither a program nor a worker."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from small_shm import MIB, run_in_small_shm

IMPORTS = """
import errno, os, resource, signal, sys, dsm_native as dsm
from seccomp import *
"""
PROBE = IMPORTS + "from dsm_native._native.arrays.files import may_chown\n"
# As with systemd's `SystemCallFilter=~@privileged @resources`
HARDENED = (
    "fchown fchownat ioprio_set pidfd_getfd sched_setaffinity sched_setattr sched_setscheduler "
    "setpriority setrlimit"
)
# An old list of allowed calls lacks these. Python's own `subprocess` may need them.
RECENT = "close_range pidfd_getfd pidfd_open pidfd_send_signal sched_getattr"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize(
    ("calls", "parts"),
    [(HARDENED, "data tasks pools manager frozen"), (RECENT, "data")],
    ids=["hardened", "recent"],
)
def test_parts_work_if_optional_calls_kill(calls, parts):
    words = ["-Wignore", str(Path(__file__).with_name("sandbox_tour.py")), *parts.split()]
    source = f"""
refuse(*(Rule(call, None) for call in {calls.split()}))
os.execv(sys.executable, [sys.executable, *{words}])
"""
    assert run_in_small_shm(IMPORTS + source, 256 * MIB).split() == parts.split()


def test_a_pipe_carries_a_large_array_under_a_filter():
    source = f"""
import threading, numpy as np, dsm_native.mp as mp
refuse(*(Rule(call, None) for call in {[*HARDENED.split(), *RECENT.split(), "mincore"]}))
refuse(Rule("pwritev2", errno.EOPNOTSUPP), Rule("madvise", errno.EINVAL))
reader, writer = mp.Pipe()
threading.Thread(target=writer.send, args=[np.ones(10**6, int)]).start()
print(reader.recv().sum())
"""
    assert run_in_small_shm(IMPORTS + source) == "1000000\n"


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
def test_a_node_on_the_cpu_of_its_sender_survives():
    source = """
# The probe and the core pass masks of these sizes. Python's own call stays allowed.
refuse(*(Rule("sched_setaffinity", None, 1, ALL_BITS, size) for size in (0, 128)))
allowed = os.sched_getaffinity(0)

def join_sender():
    os.sched_setaffinity(0, {min(allowed)})
    os.sched_setaffinity(0, allowed)
    return os.getpid()

with dsm.Cluster(nodes=1, stripes=16) as cluster:
    cluster.submit(int).result(60)
    os.sched_setaffinity(0, {min(allowed)})
    print(len({cluster.submit(join_sender).result(60) for _ in range(200)}))
"""
    assert run_in_small_shm(IMPORTS + source) == "1\n"


@needs_root
@pytest.mark.parametrize(("call", "group"), [("sched_setattr", 4321), ("fchown", os.getegid())])
def test_a_replaced_frozen_file_keeps_its_group_if_the_filter_allows_it(call, group, tmp_path):
    source = f"""
dsm.save_frozen(path := {str(tmp_path / "table")!r}, [1])
os.chown(path, -1, 4321)
refuse(Rule({call!r}, None))
dsm.save_frozen(path, [2])
print(dsm.open_frozen(path)[0], os.stat(path).st_gid)
"""
    assert run_in_small_shm(IMPORTS + source) == f"2 {group}\n"


@needs_root
def test_root_saves_to_the_directory_of_a_user_if_chown_kills(tmp_path):
    os.chown(tmp_path, 4321, 4321)
    source = f"""
refuse(Rule("fchown", None), Rule("fchownat", None))
for _ in range(2):
    with dsm.open("shop", data_dir={str(tmp_path)!r}, stripes=16) as cluster:
        print(len(cluster.default))
        cluster["order"] = 1
"""
    assert run_in_small_shm(IMPORTS + source).split() == ["0", "1"]


@pytest.mark.skipif(
    "Seccomp_filters" not in Path("/proc/self/status").read_text(), reason="needs Linux 5.9"
)
def test_a_result_holds_until_another_filter_is_added():
    source = """
for rule in Rule("ioprio_set", None), Rule("fchown", errno.EPERM), Rule("fchownat", None):
    refuse(rule)
    print(may_chown())
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    may_chown()
    assert resource.getrusage(resource.RUSAGE_CHILDREN) == usage
"""
    assert run_in_small_shm(PROBE + source).split() == ["True", "True", "False"]


# If it cannot set its limits, the probe is a copy of the process, as before Linux 5.16.
@pytest.mark.parametrize("refused", ["ioprio_set", "prlimit"], ids=["shared", "copied"])
def test_a_killed_probe_leaves_no_core_dump_signal_or_child(refused, tmp_path):
    source = f"""
import psutil
os.chdir({str(tmp_path)!r})
resource.setrlimit(resource.RLIMIT_CORE, resource.getrlimit(resource.RLIMIT_CORE)[1:] * 2)
signal.signal(signal.SIGCHLD, print)
refuse(Rule("sched_setattr", None), Rule({refused!r}, errno.EPERM))
print(may_chown(), os.listdir(), psutil.Process().children())
"""
    assert run_in_small_shm(PROBE + source) == "True [] []\n"


def test_a_call_is_skipped_if_no_probe_can_start():
    source = 'refuse(Rule("clone", errno.EAGAIN), Rule("fchown", None)); print(may_chown())'
    assert run_in_small_shm(PROBE + source) == "False\n"
