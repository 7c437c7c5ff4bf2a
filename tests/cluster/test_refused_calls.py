"""The fallbacks for the calls that gVisor lacks, and the errors for calls that have none."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
from seccomp import ALL_BITS, Rule
from small_shm import MIB, run_in_small_shm

IMPORTS = """
import os, sys, warnings, dsm_native as dsm
from seccomp import *
warnings.simplefilter("ignore", DeprecationWarning)  # about forks beside threads
"""


@pytest.mark.parametrize("system", ["GVISOR", "LINUX_4_18"])
def test_every_part_works_with_the_calls_of(system):
    words = ["-Wignore", str(Path(__file__).with_name("sandbox_tour.py"))]
    source = f"refuse(*{system}); os.execv(sys.executable, [sys.executable, *{words}])"
    output = run_in_small_shm(IMPORTS + source, 256 * MIB)
    assert output.split() == ["data", "tasks", "standby", "pools", "queue", "manager", "frozen"]


def test_the_temporary_name_of_a_killed_creator_is_swept():
    source = """
import resource
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
refuse(NO_TMPFILE)
if os.fork() == 0:
    refuse(Rule("renameat2", None))
    dsm.open("first")
os.wait()
print(len(os.listdir("/dev/shm")))
dsm.open("second", stripes=16).close()
"""
    assert run_in_small_shm(IMPORTS + source) == "1\n"


def test_a_full_store_without_holes_admits_processes_and_reuses_its_memory():
    source = """
import contextlib, itertools
refuse(*GVISOR)
os.sched_getaffinity = lambda pid: {0}

def fill():
    for count in itertools.count():
        try:
            cluster[count] = bytes(60_000)
        except dsm.StoreFullError:
            return count

with dsm.open("full", stripes=16, segment_bytes=64 << 20) as cluster:
    first = fill()
    with open("/dev/shm/other", "wb", 0) as other, contextlib.suppress(OSError):
        while True:
            other.write(bytes(4096))
    reader = "import dsm_native as dsm; print(len(dsm.attach('full')[0]))"
    os.spawnv(os.P_WAIT, sys.executable, [sys.executable, "-c", reader])
    os.unlink(other.name)
    cluster.default.clear()
    with contextlib.suppress(dsm.StoreFullError):  # it asks the arenas for their memory
        cluster.array("grid", (4 << 20,), "u1")
    print(fill() >= 0.9 * first > 50)
"""
    assert run_in_small_shm(IMPORTS + source, 8 * MIB).split() == ["60000", "True"]


def test_a_queue_without_holes_frees_a_backlog_that_exceeded_its_slots():
    source = """
import glob
from dsm_native import mp
refuse(*GVISOR)
queue = mp.Queue()
for count in (150, 1, 1):
    for number in range(count):
        queue.put(bytes([number]) * 2**20)
    assert all(queue.get() == bytes([number]) * 2**20 for number in range(count))
files = [path for path in glob.glob("/proc/self/fd/*") if "memfd:" in os.path.realpath(path)]
print(max(os.stat(path).st_blocks for path in files) >> 11)
"""
    assert run_in_small_shm(IMPORTS + source) == "128\n"


CREATE = "dsm.Cluster(nodes=1, stripes=16)"
FAILURES = [
    *((CREATE, call, Rule(call, errno.ENOSYS)) for call in (
        "flock", "ftruncate", "fallocate", "pwrite", "linkat", "eventfd", "epoll_create1")),
    (CREATE, "fcntl(F_OFD_SETLK)", Rule("fcntl", errno.EINVAL, 1, ALL_BITS, 37)),
    (CREATE, "mmap", Rule("mmap", errno.ENODEV, 3, 1, 1)),
    (CREATE, "pthread_create", Rule("clone", errno.EAGAIN)),
    ("dsm.open('a', nodes=1, stripes=16)", "posix_spawn", Rule("execve", errno.EACCES)),
    ("dsm.zeros(3)", "memfd_create", Rule("memfd_create", errno.ENOSYS)),
    ("dsm.zeros(3)", "ftruncate", Rule("ftruncate", errno.EFBIG)),
]  # fmt: skip


@pytest.mark.parametrize(("action", "call", "rule"), FAILURES, ids=[row[1] for row in FAILURES])
def test_the_error_names_the_refused_call(action, call, rule):
    source = f"""
refuse({rule}, Rule("clone3", errno.ENOSYS))
try:
    {action}
except dsm.SystemCallError as error:
    print(error)
"""
    (message,) = run_in_small_shm(IMPORTS + source).splitlines()
    assert message.startswith(f"[Errno {rule.error}] ")
    assert f" {call} failed: " in message
