"""Processes on two hosts see only what each level allows while etcd's leader is killed.

DSM_LEVEL_CALLS lengthens the load before and after the kill.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from etcd_client import KEYS, LEVELS
from etcd_members import etcd
from processes import await_removal, environment, eventually, fresh_name

import dsm_native as dsm
from dsm_native.testing import (
    check_causal,
    check_eventual,
    check_linearizable,
    check_sequential,
    merge,
)

CALLS = int(os.environ.get("DSM_LEVEL_CALLS", "400"))
CLIENT = Path(__file__).with_name("etcd_client.py")
SLOW_ELECTION = "the replica of etcd application 'shop' is not updated: no member of etcd"


def test_histories_while_the_leader_is_killed(tmp_path):
    hosts = [fresh_name(), fresh_name()]
    (tmp_path / "go on").touch()
    with etcd() as members:
        url = f"{members.address}/shop"

        def client(seed):
            words = [sys.executable, CLIENT, url, hosts[seed % 2], tmp_path, str(seed)]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            return subprocess.Popen(words, env=environment(), text=True, **pipes)

        clients = [client(seed) for seed in range(4)]
        for each in clients:
            assert each.stdout.readline() == "ready\n", each.communicate()[1]
        work(tmp_path)
        while (leader := members.leader(0)) is None:  # they are choosing one
            work(tmp_path)
        members.kill(leader)
        clients[0].kill()  # which may be the one that its host's copy is fed by
        clients[0].communicate()
        clients[0] = client(4)
        other = members.living()[0]
        eventually(lambda: members.leader(other) not in (None, leader), "another one leads")
        work(tmp_path)
        members.start(leader)
        (tmp_path / "go on").unlink()
        for each in clients:
            lines = each.communicate(timeout=60)[1].splitlines()
            assert [line for line in lines if not line.startswith(SLOW_ELECTION)] == []
            assert each.returncode == 0
        # The restarted member may cause an election, which would leave a write in doubt.
        eventually(lambda: members.leader(leader) is not None, "the member has rejoined", 60)
        check_history(url, hosts, tmp_path)
    for host in hosts:
        await_removal(host)


def work(folder):
    """Wait until the clients have made that many more calls."""

    def calls():
        return sum(path.read_bytes().count(b"returned") for path in folder.glob("*/*/*"))

    before = calls()
    eventually(lambda: calls() > before + CALLS, f"{CALLS} calls are made", timeout_s=60)


def check_history(url, hosts, folder):
    copies = {}
    for host in hosts:
        with dsm.open(url, host=host) as application:
            for level in LEVELS:
                near = application.region(level, consistency="sequential")
                near.add("quiet")  # so that this process has seen all
                assert dict(near) == dict(application.region(level))
                copies[host, level] = dict(near)
    checks = {"sequential": check_sequential, "causal": check_causal, "strong": check_linearizable}
    for level in LEVELS:
        count = opened = 0
        for path in sorted((folder / level).glob("*")):
            operations = merge(path)
            count += len(operations)
            opened += sum(each.is_open for each in operations)
            held = {
                host: {key: copies[host, level].get(f"{path.name} {key}") for key in KEYS}
                for host in hosts
            }
            if level == "eventual":
                verdict = check_eventual(operations, held)
            else:
                verdict = checks[level](operations)
            assert verdict.ok, f"{level}: {verdict}"
        print(f"{level}: {count:,} operations, {opened} without an answer")
        assert count > CALLS / 10


@pytest.mark.parametrize("level", LEVELS)
def test_a_process_sees_its_own_changes(application, level):
    region = application.region(f"own {level}", consistency=level)
    for number in range(20):
        version = region.put("a", number)
        assert region.get_versioned("a") == (number, version)
