"""The package under freezegun and `unittest.mock`. Each test makes its first use in a patch."""

from __future__ import annotations

import pytest
from processes import run

PRELUDE = """
import datetime, sys, time
from unittest import mock
import dsm_native as dsm

def double(number):
    return 2 * number

def use_cluster():
    with dsm.Cluster(1, stripes=16) as cluster:
        assert list(cluster.map(double, [1, 2])) == [2, 4]
        assert isinstance(cluster.cache("pages", ttl=60), dsm.Cache)
        try:
            cluster.queue("empty").get(timeout=0.01)
        except dsm.QueueEmptyError:
            pass

def use_pools():
    import dsm_native.mp
    with dsm.mp.get_context("fork").Pool(1) as pool:
        assert pool.map(double, [1, 2]) == [2, 4]
    with dsm.Cluster(1, stripes=16) as cluster, dsm.Pool(cluster=cluster) as pool:
        assert pool.map(double, [1, 2]) == [2, 4]
"""


def check(source: str) -> None:
    result = run(PRELUDE + source)
    assert (result.returncode, result.stderr) == (0, "")


def test_mocked_clocks_files_and_processes_are_never_called():
    check("""
names = "time.monotonic time.perf_counter time.sleep builtins.open os.listdir subprocess.Popen"
mocks = {name: mock.patch(name).start() for name in names.split()}
use_cluster()
use_pools()
mock.patch.stopall()
for name in ("time.sleep", "builtins.open", "subprocess.Popen"):
    mocks[name].assert_not_called()
""")


def test_pools_work_with_mocked_file_status_random_bytes_and_sockets():
    check("""
mock.patch("os.stat").start()
mock.patch("os.urandom", side_effect=bytes).start()
mock.patch("socket.socket", side_effect=RuntimeError("no network")).start()
use_cluster()
use_pools()
mock.patch.stopall()
""")


def test_modules_of_a_patched_sys_modules_are_not_loaded_twice():
    check("""
with mock.patch.dict(sys.modules, billing=mock.Mock()):
    use_cluster()
    use_pools()
    first = sys.modules["dsm_native._tasks.scheduling.executor"]
assert "dsm_native._tasks.scheduling.executor" not in sys.modules
use_pools()
use_cluster()
assert sys.modules["dsm_native._tasks.scheduling.executor"] is first
assert "billing" not in sys.modules
""")


def test_executor_from_a_patched_sys_modules_keeps_working():
    check("""
with dsm.open(f"patched{time.time_ns()}", nodes=1, stripes=16) as cluster:
    with mock.patch.dict(sys.modules):
        executor = cluster.executor()
        assert executor.submit(double, 1).result() == 2
    assert executor.submit(lambda: 3).result() == 3
    assert cluster.actor(dict).get("a", 4).result() == 4
""")


def test_frozen_clock_changes_no_timeout_and_no_date_key():
    pytest.importorskip("freezegun")
    check("""
import freezegun
day, moment = datetime.date(2020, 1, 1), datetime.datetime(2020, 1, 1)
with dsm.open(f"frozen{time.time_ns()}", nodes=1, stripes=16) as cluster:
    with freezegun.freeze_time(moment):
        assert list(cluster.map(double, [1])) == [2]
        future = cluster.submit(cluster.event("go").wait)
        try:
            future.result(0.05)
        except TimeoutError:
            cluster.event("go").set()
        else:
            sys.exit("no timeout")
        cluster[datetime.date.today()] = cluster[datetime.datetime.now()] = datetime.datetime.now()
        assert cluster[day] == cluster[moment] == moment
        assert sorted(cluster.default, key=str) == [day, moment]
    assert {type(key) for key in cluster.default} == {datetime.date, datetime.datetime}
    assert cluster[day] == cluster[moment] == moment
""")
