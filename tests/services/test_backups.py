"""While no process uses a cluster, its directory is the data."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shutil
import signal
import time
from functools import partial
from pathlib import Path

import pytest
from children import Child
from processes import eventually, node_pids, remove_segments, segments_of, stop
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import FOLDER, clear_expired, control_of, read_state
from dsm_native._cluster import leftovers
from dsm_native._native.cluster.members import LAYOUT_VERSION
from dsm_native._native.lifetime import rules
from dsm_native._store.checkpoints import checkpoint, directory, schedule
from dsm_native.cli import main

TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


class Service:
    """A lingering cluster whose checkpoints are in `path`."""

    def __init__(self, name, root, setting):
        self.name, self.path, self.backup = name, root / "data" / name, root / "backup"
        saving = {"data_dir": self.path.parent}
        if setting == "restore":
            saving = {"checkpoint_path": self.path, "restore": True}
        self.open = partial(
            dsm.open, name, stripes=16, linger=600, checkpoint_interval=3600, **saving
        )

    def order(self):
        with self.open() as cluster:
            return cluster.default.add("orders")

    def kill_after_order(self):
        with Child(lambda send: (send(self.open().default.add("orders")), time.sleep(600))) as one:
            one.receive()
            one.kill()

    def back_up(self):
        shutil.copytree(self.path, self.backup)

    def put_backup_in_place(self):
        shutil.rmtree(self.path)
        shutil.copytree(self.backup, self.path)

    def read_set_aside(self):
        return sorted(map(read_orders, self.path.glob("set-aside/*")))

    def write_header(self, offset, data, pattern=""):
        for segment in Path(FOLDER).glob(control_of(self.name) + pattern):
            with segment.open("r+b") as file:
                os.pwrite(file.fileno(), data, offset)

    def change_layout(self):
        self.write_header(8, (LAYOUT_VERSION + 1).to_bytes(4, "little"), "*")

    def reboot(self):
        remove_segments(self.name)


def read_orders(path):
    with dsm.SavedCheckpoint(path) as saved:
        return saved.find("default", "orders").value


def read_files(path):
    return {file.name: file.read_bytes() for file in path.glob("0*")}


@pytest.fixture(params=["data_dir", "restore"])
def service(request, unit, name, tmp_path):
    return Service(name, tmp_path, request.param)


@pytest.fixture
def backed_up(service):
    """The service has four orders, and its backup has one."""
    service.order()
    service.back_up()
    assert [service.order() for _ in range(3)] == [2, 3, 4]
    return service


@pytest.mark.parametrize("visit", ["none", "stat", "stop", "reboot before"])
def test_backup_in_place_is_restored_and_the_memory_is_set_aside(backed_up, name, visit, caplog):
    if visit == "reboot before":
        backed_up.reboot()
        backed_up.open().close()
    backed_up.put_backup_in_place()
    if visit in ("stat", "stop"):
        assert main([visit, name]) == 0
    assert backed_up.order() == 2
    assert backed_up.read_set_aside() == [4]
    assert visit == "stop" or re.search(f"was replaced.* state of {TIME}", caplog.text)
    caplog.clear()
    assert (backed_up.order(), caplog.text) == (3, "")


def test_clock_that_is_behind_after_a_reboot_moves_no_checkpoint(service, monkeypatch, caplog):
    build = checkpoint._build_header
    with monkeypatch.context() as patch:
        tomorrow = {"taken_at": time.time() + 86400}
        patch.setattr(checkpoint, "_build_header", lambda *given: build(*given) | tomorrow)
        service.order()
    service.reboot()
    assert service.order() == 2
    assert (service.read_set_aside(), caplog.text) == ([], "")


def test_workers_that_start_together_all_get_the_backup(backed_up):
    backed_up.put_backup_in_place()
    with (
        Child(lambda send: send(backed_up.order())) as first,
        Child(lambda send: send(backed_up.order())) as second,
        Child(lambda send: send(backed_up.order())) as third,
    ):
        assert sorted(one.receive() for one in (first, second, third)) == [2, 3, 4]


def test_workers_that_leave_together_leave_a_saved_cluster(service, name):
    def leave_with_the_other(send):
        def save(*arguments, **keywords):
            barrier.wait()
            original(*arguments, **keywords)
            barrier.wait()

        with service.open() as cluster:
            barrier = cluster.barrier("leaving", 2)
            original, schedule.save_if_scheduled = schedule.save_if_scheduled, save
        send("left")

    with Child(leave_with_the_other) as first, Child(leave_with_the_other) as second:
        assert first.receive() == second.receive() == "left"
    assert read_state(name) == rules.SAVED


def test_cluster_is_unsaved_while_another_client_may_write(service, name):
    with service.open(), Child(lambda send: send(service.order())) as child:
        child.receive()
        assert read_state(name) == rules.UNSAVED
    assert main(["put", name, "orders", "7"]) == 0
    assert read_state(name) == rules.UNSAVED


def test_unchanged_directory_leaves_the_memory_in_use(backed_up, caplog):
    with backed_up.open() as cluster:
        cluster.event("only in memory").set()
    with backed_up.open() as cluster:
        assert cluster.event("only in memory").is_set()
    assert caplog.text == ""


@pytest.mark.parametrize("choice", ["directory", "memory"])
def test_unsaved_writes_and_a_backup_are_both_kept_until_the_operator_chooses(backed_up, choice):
    backed_up.kill_after_order()
    backed_up.put_backup_in_place()
    with pytest.raises(dsm.UsageError, match="unsaved writes") as error:
        backed_up.order()
    assert read_files(backed_up.path) == read_files(backed_up.backup)
    command, move = (one.split() for one in re.findall("`(.*?)`", str(error.value)))
    if choice == "directory":
        assert main(command[1:]) == 0
        assert (backed_up.order(), backed_up.read_set_aside()) == (2, [5])
    else:
        os.rename(*move[1:])
        assert (backed_up.order(), read_orders(backed_up.path)) == (6, 6)


def test_guard_does_not_save_into_a_backup(backed_up, name):
    backed_up.kill_after_order()
    backed_up.put_backup_in_place()
    schedule.save_as_visitor(name)
    assert read_files(backed_up.path) == read_files(backed_up.backup)
    assert (backed_up.order(), backed_up.read_set_aside()) == (2, [5])


@pytest.mark.parametrize("is_latest", [False, True])
@pytest.mark.parametrize("sizes", [{"full": 0}, {"full": 600}, {"json": None, "full": 600}])
def test_guard_does_not_save_into_a_half_unpacked_backup(service, name, sizes, is_latest):
    service.order()
    service.back_up()
    if not is_latest:
        service.order()
    service.kill_after_order()
    shutil.rmtree(service.path)
    service.path.mkdir()
    for kind, size in sizes.items():
        file = service.backup / f"00000001.{kind}"
        (service.path / file.name).write_bytes(file.read_bytes()[:size])
    unpacked = read_files(service.path)
    schedule.save_as_visitor(name)
    assert read_files(service.path) == unpacked
    shutil.copytree(service.backup, service.path, dirs_exist_ok=True)
    assert (service.read_set_aside(), service.order()) == ([3 - is_latest], 2 + is_latest)


@pytest.mark.parametrize("corrupt", [os.remove, partial(os.truncate, length=600)])
def test_guard_repairs_its_own_corrupt_directory(service, name, corrupt, monkeypatch):
    service.order()
    service.kill_after_order()
    corrupt(service.path / "00000001.full")
    with monkeypatch.context() as patch:  # as if the process paused after it read the date
        patch.setattr(time, "time", lambda: time.time_ns() / 1e9 - 0.05)
        schedule.save_as_visitor(name)
    service.reboot()
    assert service.order() == 3


def test_backup_that_arrives_during_the_save_of_the_guard_stays(backed_up, name, monkeypatch):
    def unpack_and_write(*arguments):
        monkeypatch.setattr(directory, "write_checkpoint", checkpoint.write_checkpoint)
        shutil.copytree(backed_up.backup, backed_up.path, dirs_exist_ok=True)
        return checkpoint.write_checkpoint(*arguments)

    shutil.rmtree(backed_up.path)
    monkeypatch.setattr(directory, "write_checkpoint", unpack_and_write)
    schedule.save_as_visitor(name)
    assert read_files(backed_up.path) == read_files(backed_up.backup)
    assert (backed_up.order(), backed_up.read_set_aside()) == (2, [4])


def test_backup_wins_over_a_save_that_recreated_the_missing_directory(service, name):
    assert [service.order() for _ in range(6)][-1] == 6
    service.back_up()
    service.order()
    shutil.rmtree(service.path)
    schedule.save_as_visitor(name)
    shutil.copytree(service.backup, service.path, dirs_exist_ok=True)
    assert service.order() == 7
    assert 7 in service.read_set_aside()


def test_backup_is_restored_although_an_idle_node_is_left(backed_up, name):
    with backed_up.open() as cluster:
        for node in range(cluster.node_count):  # one that is still starting may hold a lock
            assert cluster.submit(abs, -1, node=node).result() == 1
        stop(*node_pids(name))  # so that they cannot leave
    backed_up.put_backup_in_place()
    nodes = node_pids(name)
    try:
        assert (backed_up.order(), backed_up.read_set_aside()) == (2, [4])
    finally:
        for pid in nodes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def test_saves_of_a_release_without_the_record_are_no_backup(backed_up, monkeypatch, caplog):
    monkeypatch.setattr(directory, "write_latest", lambda *_: None)
    assert [backed_up.order() for _ in range(5)] == [5, 6, 7, 8, 9]
    backed_up.kill_after_order()
    assert (backed_up.order(), backed_up.read_set_aside(), caplog.text) == (11, [], "")


def test_corrupt_backup_is_refused_and_the_memory_stays(backed_up):
    backed_up.put_backup_in_place()
    os.truncate(backed_up.path / "00000001.full", 500)
    with pytest.raises(dsm.CorruptError, match="no intact checkpoint"):
        backed_up.order()
    shutil.rmtree(backed_up.path)
    assert (backed_up.order(), read_orders(backed_up.path)) == (5, 5)


@pytest.mark.parametrize("is_explicit", [False, True])
def test_backup_under_a_running_service_is_set_aside(backed_up, is_explicit, caplog):
    with backed_up.open() as cluster:
        backed_up.put_backup_in_place()
        if is_explicit:
            cluster.checkpoint(backed_up.path)
    assert "was in use" in caplog.text
    assert [backed_up.order() for _ in range(4)] == [5, 6, 7, 8]
    assert backed_up.read_set_aside() == [1]


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_backup_on_top_of_the_directory_is_reported_and_retained(service, is_rebooted, caplog):
    assert [service.order(), service.order()] == [1, 2]
    service.back_up()
    assert [service.order() for _ in range(4)] == [3, 4, 5, 6]
    if is_rebooted:
        service.reboot()
    shutil.copytree(service.backup, service.path, dirs_exist_ok=True)
    assert service.order() == 7
    assert "replace the whole directory" in caplog.text
    assert service.read_set_aside() in ([1], [2])


def test_backup_one_level_too_high_is_reported(unit, name, tmp_path, caplog):
    service = Service(name, tmp_path, "data_dir")
    service.order()
    service.back_up()
    service.order()
    shutil.rmtree(service.path.parent)
    service.backup.rename(service.path.parent)
    assert service.order() == 3
    assert f"ignores the checkpoints in {service.path.parent}" in caplog.text


@pytest.mark.parametrize("is_reversed", [False, True])
def test_service_keeps_its_data_when_it_changes_the_setting(name, tmp_path, is_reversed, caplog):
    settings = [{"checkpoint_path": tmp_path, "restore": True}, {"data_dir": tmp_path}]
    first, second = settings[:: -1 if is_reversed else 1]
    for count, saving in enumerate([first, second, second], 1):
        with dsm.open(name, stripes=16, checkpoint_interval=3600, **saving) as cluster:
            assert cluster.default.add("orders") == count
    assert not caplog.records


def test_data_dir_ignores_the_checkpoints_of_another_cluster_beside_it(name, tmp_path):
    with dsm.Cluster(nodes=1, stripes=16) as other:
        other["orders"] = 5
        other.checkpoint(tmp_path)
    with dsm.open(name, stripes=16, data_dir=tmp_path) as cluster:
        assert "orders" not in cluster


@pytest.fixture
def chain(name, tmp_path):
    """A directory whose checkpoints 1 to 4 have that many orders, and build on each other."""
    with dsm.open(name, stripes=16) as cluster:
        cluster.region("stock").update(dict.fromkeys(range(200), bytes(5000)))
        for number in range(1, 5):
            cluster["orders"] = number
            cluster.checkpoint(tmp_path / name)
            shutil.copy(tmp_path / name / f"{number:08d}.json", tmp_path)
    return tmp_path / name


@pytest.mark.parametrize(
    ("missing", "old_manifest", "expected"),
    [
        ("*.json", None, 4),
        ("*.json", 1, 4),
        ("*.json *3.delta", None, 2),
        ("*.json *2.delta", 1, 1),
        ("*3.delta", None, 2),
        ("*.json *.delta", None, 1),
    ],
)
def test_incomplete_copy_opens_at_its_last_complete_state(
    chain, name, missing, old_manifest, expected, caplog
):
    for file in [file for pattern in missing.split() for file in chain.glob(pattern)]:
        file.unlink()
    if old_manifest:
        shutil.copy(chain.parent / f"{old_manifest:08d}.json", chain)
    start = partial(dsm.open, name, data_dir=chain.parent)
    with Child(lambda send: (send(start()["orders"]), time.sleep(600))) as child:
        assert child.receive() == expected
        assert (chain / f"{expected:08d}.json").exists()
        child.kill()
    assert main(["stop", name, "--no-checkpoint"]) == 0
    for orders in expected, expected + 1:
        with start() as cluster:
            assert (cluster.default.add("orders"), len(cluster.region("stock"))) == (
                orders + 1,
                200,
            )


def test_copy_without_manifests_is_verified_and_restored_with_its_time(chain, name, caplog):
    for file in chain.glob("*.json"):
        file.unlink()
    os.truncate(chain / "00000004.delta", 256)
    assert dsm.verify(chain).ok
    with dsm.restore(chain, nodes=1) as cluster:
        assert cluster["orders"] == 3
    assert re.search(f"lacks some files.* state of {TIME}", caplog.text)
    (chain / "00000001.full").unlink()
    with pytest.raises(dsm.CorruptError, match="none is complete"):
        dsm.open(name, data_dir=chain.parent)


def test_ordinary_start_logs_the_time_of_its_state_without_a_warning(chain, name, caplog):
    (chain / "00000004.json").unlink()  # as after a kill just before the commit
    shutil.copy(chain.parent / "00000002.json", chain)
    with caplog.at_level(logging.INFO), dsm.open(name, data_dir=chain.parent) as cluster:
        assert cluster["orders"] == 3
    assert re.search(f"starts with the state of {TIME}", caplog.text)
    assert {record.levelno for record in caplog.records} == {logging.INFO}


def test_saved_cluster_of_another_layout_is_replaced(backed_up, caplog):
    backed_up.change_layout()
    assert (backed_up.order(), caplog.text) == (5, "")


@pytest.mark.parametrize(
    "cause", ["still in use", "unsaved writes", "lacks its last checkpoint", "corrupt", "missing"]
)
def test_cluster_of_another_layout_stays_unless_the_directory_has_its_data(backed_up, name, cause):
    def wait(send):
        send(cause == "still in use" and backed_up.open().name)
        time.sleep(600)

    with Child(wait) as child:
        child.receive()
        if cause == "unsaved writes":
            backed_up.kill_after_order()
        elif cause == "lacks its last checkpoint":
            backed_up.put_backup_in_place()
        elif cause == "corrupt":
            os.truncate(max([*backed_up.path.glob("*.full"), *backed_up.path.glob("*.delta")]), 500)
        elif cause == "missing":
            shutil.rmtree(backed_up.path)
        backed_up.change_layout()
        files = read_files(backed_up.path)
        with pytest.raises(dsm.LayoutError, match=cause if " " in cause else "lacks its last"):
            backed_up.order()
        assert segments_of(name)
        assert read_files(backed_up.path) == files
        child.kill()


def test_other_layout_stays_if_its_checkpoints_hold_no_queues(backed_up, name, monkeypatch):
    backed_up.change_layout()
    state = leftovers.find_intact(str(backed_up.path)) | {"format": 2}
    monkeypatch.setattr(leftovers, "find_intact", lambda path: state)
    with pytest.raises(dsm.LayoutError, match="lack its queues"):
        backed_up.order()
    assert segments_of(name)
    assert main(["stop", name]) == 0


def test_sweep_spares_another_layout_that_appears_after_its_listing(backed_up, name):
    backed_up.kill_after_order()
    backed_up.change_layout()
    assert not clear_expired(name)
    assert read_state(name) == rules.UNSAVED


def test_stop_of_another_layout_discards_unsaved_writes_only_on_request(backed_up, name, capsys):
    backed_up.kill_after_order()
    backed_up.change_layout()
    assert main(["stop", name]) == 1
    assert "may have unsaved writes" in capsys.readouterr().err
    assert read_state(name) == rules.UNSAVED
    assert main(["stop", name, "--no-checkpoint"]) == 0
    assert backed_up.order() == 5


def test_upgrade_steps_in_the_error_stop_an_unsaved_cluster(backed_up, name):
    backed_up.kill_after_order()
    backed_up.change_layout()
    with pytest.raises(dsm.LayoutError) as error:
        dsm.attach(name)
    assert main(re.search(r"`dsm (stop .*?)`", str(error.value))[1].split()) == 0
    assert not segments_of(name)


def test_saved_cluster_of_another_layout_stops_without_an_option(backed_up, name):
    backed_up.change_layout()
    assert main(["stop", name]) == 0
    assert not segments_of(name)
    assert backed_up.order() == 5


def test_service_starts_on_a_cluster_that_dsm_restore_has_created(backed_up, name, caplog):
    assert main(["stop", name]) == 0
    assert main(["restore", str(backed_up.backup), name, "--nodes", "1"]) == 0
    assert backed_up.order() == 2
    assert main(["stop", name]) == 0
    eventually(lambda: not segments_of(name), "the cluster has ended")
    assert (backed_up.order(), backed_up.read_set_aside()) == (3, [4])
