"""A process's own errors, such as a lack of descriptors, never mark other processes as dead.

tests/c/test_sim_own_errors.c makes each fallible system call fail once.
"""

from __future__ import annotations

import os
import signal
import time

import pytest
from processes import expect_line, run, started

import dsm_native as dsm

POOR = """
import errno, os, resource, sys
import dsm_native as dsm

resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
cluster, held = dsm.attach(sys.argv[1]), []
# Modules are imported on first use, which takes a descriptor too.
import dsm_native._store.arrays.opening, dsm_native._store.health.checking
import dsm_native._store.health.detection, dsm_native._store.health.losses

def spend(spare):
    try:
        while True:
            held.append(os.open("/dev/null", os.O_RDONLY))
    except OSError:
        for descriptor in held[len(held) - spare :]:
            os.close(descriptor)
        del held[len(held) - spare :]

def number_of(call):
    try:
        call()
    except dsm.SystemCallError as error:
        return errno.errorcode[error.errno]
    return "works"
"""


def test_an_array_that_cannot_be_opened_is_not_lost(cluster):
    cluster.array("x", (1000,))
    source = (
        POOR
        + """
for spare in (0, 1):
    spend(spare)
    print(number_of(lambda: cluster.array("x")), number_of(cluster.accept_loss))
"""
    )
    assert run(source, cluster.name).stdout.split() == ["EMFILE"] * 4
    assert cluster.arrays == ["x"]
    assert not cluster.lost()


def test_a_node_that_cannot_be_mapped_is_not_lost(cluster):
    region = cluster.region("r")
    region.put_many((number, number) for number in range(500))
    source = (
        POOR
        + """
region = cluster.region("r")
spend(0)
seen = {number_of(lambda: region.put(0, 0))}
print("ready")
while "EMFILE" not in seen:  # until something has moved there
    seen |= {number_of(lambda: region.put(number, number)) for number in range(500)}
print(*sorted(seen), number_of(cluster.check), bool(cluster.accept_loss()))
for descriptor in held:
    os.close(descriptor)
print(sum(region[number] == number for number in range(500)))
"""
    )
    with started(source, cluster.name) as poor:
        expect_line(poor, "ready")
        cluster.add_node()
        expect_line(poor, "EMFILE works EMFILE False")
        expect_line(poor, "500")
    assert sum(region[number] == number for number in range(500)) == 500
    assert cluster.check().clean
    assert not cluster.lost()


def test_process_that_cannot_identify_itself_does_not_join(cluster):
    source = (
        POOR
        + """
name = cluster.name
for spare in range(12):  # until it suffices
    spend(spare)
    found = number_of(lambda: dsm.attach(name).close())
    print(found)
"""
    )
    outcomes = run(source, cluster.name).stdout.split()
    assert set(outcomes) == {"EMFILE", "works"}
    assert outcomes == sorted(outcomes)
    assert all(entry["alive"] for entry in cluster.stats()["participants"])


def test_a_bounded_address_space_is_named():
    found = run(
        "import dsm_native as dsm, psutil, resource\n"
        "limit = psutil.Process().memory_info().vms + (1 << 28)\n"
        "resource.setrlimit(resource.RLIMIT_AS, (limit, limit))\n"
        "dsm.Cluster(nodes=1)"
    )
    assert "ulimit -v" in found.stderr.splitlines()[-1]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("joined", [dsm.attach, dsm._store.attached.find])
def test_error_fails_only_the_current_tasks_of_a_process(name, joined):
    def fail(_wanted):
        raise OSError("no memory")

    with dsm.Cluster(nodes=2, name=name, stripes=64) as owner:
        cluster = joined(name)
        assert cluster.submit(abs, -8).result(20) == 8
        waiting = cluster.submit(time.sleep, 3)  # a later call would get a new scheduler
        cluster._scheduler.processes.check_processes, before = fail, cluster._scheduler
        with pytest.raises(dsm.ClosedError, match="no memory"):
            waiting.result(20)
        del before.processes.check_processes
        assert cluster.submit(abs, -8).result(20) == 8
        os.kill(cluster.submit(os.getpid).result(20), signal.SIGKILL)
        assert cluster.map(abs, range(100)) == owner.map(abs, range(100))
