"""Checkpoints, etcd data and stores that earlier releases wrote are read completely."""

from __future__ import annotations

import base64
import shutil
import subprocess
import sys
from pathlib import Path

import data_directory
import fingerprints
import frozen_files
import memoized_results
import pytest
import saved_objects
import saved_tasks
import services
import stored
from etcd_members import etcd
from processes import await_removal, environment, run

import dsm_native as dsm

HERE = Path(__file__).parent


def each_release(file: str):
    paths = sorted(HERE.glob(f"*/{file}"))
    assert paths, file
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.parent.name)


def name_release(path: Path | None) -> str:
    return path.parent.name if path else "checkout"


def check_in_new_process(fixture, saved: Path | None, directory: Path) -> None:
    """Check a copy of a release's directory, or else one that this version saves."""
    if saved is None:
        subprocess.run([sys.executable, fixture.__file__, directory], check=True)
    else:
        shutil.copytree(saved, directory)
    source = f"import pathlib, sys, {fixture.__name__} as it; it.check(pathlib.Path(sys.argv[1]))"
    result = run(source, str(directory), timeout=100, cwd=HERE)
    assert result.returncode == 0, result.stderr
    await_removal(fixture.NAME)


def assert_complete(open_mapping) -> None:
    for label, items in (services.contents() | {"records": services.records()}).items():
        assert list(stored.differences(open_mapping(label), items)) == [], label


def test_checkpoints_restore_completely(tmp_path):
    pytest.importorskip("pandas")
    copies = [shutil.copytree(p, tmp_path / p.parent.name) for p in HERE.glob("*/checkpoint")]
    command = [sys.executable, HERE / "stored.py", "check", *copies]
    result = subprocess.run(command, capture_output=True, text=True, env=environment())
    assert result.returncode == 0, result.stdout + result.stderr


def test_data_directories_of_this_version_and_each_release(tmp_path):
    subprocess.run([sys.executable, data_directory.__file__, tmp_path / "new"], check=True)
    copies = [shutil.copytree(p, tmp_path / p.parent.name) for p in HERE.glob("*/data")]
    for directory in tmp_path / "new", *copies:
        data_directory.check(directory)
        await_removal(data_directory.NAME)


@pytest.mark.parametrize("path", [None, *HERE.glob("*/objects")], ids=name_release)
def test_saved_records_errors_and_handles_work(path, tmp_path):
    check_in_new_process(saved_objects, path, tmp_path / "data")


@pytest.mark.parametrize("path", [None, *HERE.glob("*/tasks")], ids=name_release)
def test_saved_tasks_of_a_script_resume(path, tmp_path):
    if path and not saved_tasks.can_run(path):
        pytest.skip("the tasks hold the bytecode of another Python version")
    check_in_new_process(saved_tasks, path, tmp_path / "data")


@pytest.mark.parametrize("path", [None, *HERE.glob("*/memoized")], ids=name_release)
def test_memoized_results_serve_unless_they_may_be_stale(path, tmp_path):
    check_in_new_process(memoized_results, path, tmp_path / "data")


@pytest.mark.parametrize("path", [None, *HERE.glob("*/fingerprints")], ids=name_release)
def test_fingerprinted_results_serve_until_an_edit(path, tmp_path):
    check_in_new_process(fingerprints, path, tmp_path / "data")


def test_frozen_files_of_this_version_and_each_release(tmp_path):
    frozen_files.save(tmp_path / "new")
    frozen_files.check(tmp_path / "new")
    for directory in HERE.parent / "values/frozen/file_format_1", *HERE.glob("*/frozen"):
        frozen_files.check(shutil.copytree(directory, tmp_path / directory.parent.name))


@each_release("frozen")
def test_upgrade_rebuilds_no_frozen_file_and_a_later_edit_does(path, tmp_path):
    def build():
        raise AssertionError("the file is current")

    folder = shutil.copytree(path, tmp_path / "frozen")
    for _ in range(2):
        options = {"sources": [folder / "source.txt"], "version": "1"}
        assert dsm.open_frozen(folder / "table.frozen", build=build, **options)["counter"]["s"] == 4
        assert dsm.open_frozen(folder / "tuple.frozen", build=build)[2] == "b"
    assert dsm.open_frozen(folder / "tuple.frozen", build=lambda: ["edited"]) == ["edited"]


@each_release("store.sqlite")
def test_sqlite_store(path, tmp_path):
    copy = shutil.copy(path, tmp_path)
    assert_complete(lambda table: dsm.stores.SQLite(copy, table))


@each_release("redis.txt")
def test_redis_store(path):
    redis = pytest.importorskip("redis")
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    with services.redis_server() as url, redis.from_url(url) as client:
        client.mset(dict(map(base64.b64decode, pair) for pair in services.load_pairs(path)))
        assert_complete(lambda label: dsm.stores.Redis(url, f"{services.PREFIX}{label}:"))


@each_release("etcd.txt")
def test_etcd_application(path, name):
    with etcd(1) as members:
        for key, value in services.load_pairs(path):
            members._ask(0, "/v3/kv/put", {"key": key, "value": value})
        with dsm.open(f"{members.address}/{services.APPLICATION}", host=name) as application:
            assert_complete(lambda label: application.region(label, allow_pickle=True))
            assert_complete(
                lambda label: application.region(label, consistency="sequential", allow_pickle=True)
            )
            assert application.region("é/…").add("counter") == 8


@each_release("etcd-objects.txt")
def test_etcd_counters_and_queues(path, name):
    with etcd(1) as members:
        for key, value in services.load_pairs(path):
            members._ask(0, "/v3/kv/put", {"key": key, "value": value})
        url = f"{members.address}/{services.APPLICATION}?allow_pickle=true"
        with dsm.open(url, host=name) as shop:
            assert {key: shop.counter(key).get() for key in services.COUNTERS} == services.COUNTERS
            assert shop.counter("orders").add() == 8
            items, expected = shop.queue("items"), dict(enumerate(services.queue_items()))
            assert (items.qsize(), items.unfinished_tasks) == (len(expected), len(expected) + 1)
            found = {number: items.get_nowait() for number in expected}
            assert list(stored.differences(found, expected)) == []
            jobs = shop.queue("jobs é/…")
            assert (jobs.maxsize, jobs.qsize()) == (9, 4)
            jobs.put("new")
            for job in ("held", 2), ("requeued", 2), ("also held", 2), ("waiting", 1), ("new", 1):
                delivery = jobs.take(timeout=60)
                assert (delivery.item, delivery.delivery_count) == job
                delivery.ack()
            assert jobs.unfinished_tasks == 0
