"""Each row of the table in `_native/lifetime/rules.py` holds for real processes."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import time

import pytest
from processes import ROOT, await_removal, eventually, segments_of
from units import unit_fixture  # noqa: F401

import dsm_native as dsm
from dsm_native._base.lifetime.stale_segments import FOLDER, clean_expired, control_of, read_state
from dsm_native._base.lifetime.unit import is_locked
from dsm_native._cluster.expiry import end_if_expired
from dsm_native._native.lifetime import header, rules
from dsm_native._store.checkpoints import latest, schedule
from dsm_native._store.checkpoints.visits import attach_reader
from dsm_native.cli import main

SERVICE = """
import os, sys, time, dsm_native as dsm
cluster = dsm.open(sys.argv[1], stripes=16, data_dir=sys.argv[2], **eval(sys.argv[3]))
cluster["order"] = 1
print("ready", flush=True)
while not os.path.exists(sys.argv[2] + "/leave"):
    time.sleep(0.01)
"""


class Service:
    """A process with one write. Each method that is named after an event causes that event."""

    def __init__(self, unit, name, folder, fails):
        self.unit, self.name, self.folder, self.fails = unit, name, folder, fails

    def start(self, **settings):
        settings = {"checkpoint_interval": 3600, "linger": 3600} | settings
        self.child = self.unit.start("-c", SERVICE, self.name, str(self.folder), repr(settings))
        self.unit.expect("ready")
        eventually(lambda: self.read(is_locked, header.IN_CHARGE), "the guard is in charge")
        if self.fails:
            (self.folder / self.name).rename(self.folder / "away")
            (self.folder / self.name).touch()

    def read(self, function, *arguments):
        with open(f"{FOLDER}/{control_of(self.name)}", "rb") as file:
            return function(file.fileno(), *arguments)

    def is_saved(self):
        with (
            contextlib.suppress(dsm.DSMError, OSError),
            dsm.SavedCheckpoint(self.folder / self.name) as saved,
        ):
            return saved.find("default", "order") is not None
        return False

    def await_guard(self):
        """Wait until the guard has saved, or has attached for an attempt and left."""
        if self.fails:
            visits = self.read(header.count_visits)
            eventually(lambda: self.read(header.count_visits) > visits, "the guard tries")
            eventually(lambda: len(self.unit.find()) == 1, "its attempt ends")
        else:
            eventually(self.is_saved, "the guard saves")

    def abandon(self, **settings):
        self.start(**settings)
        self.unit.kill()

    def interval(self):
        self.start()
        self.child.kill()
        with open(f"{FOLDER}/{control_of(self.name)}", "r+b") as file:
            header.write(file.fileno(), "schedule", 10)
        self.await_guard()

    def sigterm(self):
        self.start()
        self.child.terminate()
        assert self.child.wait() == -signal.SIGTERM

    def leave(self, **settings):
        self.start(**settings)
        (self.folder / "leave").touch()
        assert self.child.wait() == self.fails
        if self.fails:
            self.unit.expect(f"dsm stop {self.name} --no-checkpoint")

    def last_leave(self):
        self.leave(linger=0)
        self.unit.terminate()
        self.unit.await_end()

    def expiry(self):
        self.leave(linger=0.1)
        if self.fails:
            self.await_guard()
        else:
            await_removal(self.name)

    def sweep(self):
        self.leave(linger=1)
        self.unit.terminate()
        self.unit.await_end()
        with contextlib.suppress(FileNotFoundError):
            ends = self.read(header.read_seconds, "ends")
            eventually(lambda: time.monotonic() > ends, "the cluster expires")
        clean_expired()

    def reopen(self):
        self.abandon(linger=0)
        with open(f"{FOLDER}/{control_of(self.name)}", "rb") as file:
            eventually(lambda: not is_locked(file.fileno(), header.KEEPING), "the lock is free")
        with contextlib.closing(attach_reader(self.name)) as handle:
            del schedule._open_region(handle)[schedule._SCHEDULE]  # as without `restore=True`
        end_if_expired(self.name, rules.REOPEN)

    def stop(self):
        self.abandon()
        assert main(["stop", self.name]) == self.fails

    def discard(self):
        self.abandon()
        assert main(["stop", self.name, "--no-checkpoint"]) == 0


@pytest.mark.sampled(6)
@pytest.mark.parametrize("state", [rules.SAVED, rules.FAILED])
@pytest.mark.parametrize("event", rules.TABLE)
def test_event_has_the_result_in_the_table(unit, name, tmp_path, event, state):
    service = Service(unit, name, tmp_path, fails=state == rules.FAILED)
    getattr(service, event.replace(" ", "_"))()
    assert bool(segments_of(name)) == (rules.decide(event, state) == rules.KEEP)
    if service.fails:
        unit.kill()
        (tmp_path / name).unlink()
        main(["stop", name])
    assert service.is_saved() == (event != rules.DISCARD)


def test_unused_cluster_counts_as_saved_until_a_process_attaches(unit, name, tmp_path):
    Service(unit, name, tmp_path, fails=False).interval()
    eventually(lambda: read_state(name) == rules.SAVED, "the guard has nothing more to do")
    with dsm.attach(name):
        assert read_state(name) == rules.UNSAVED


def test_offsets_match_the_core():
    slot = "dsm_participant_shm"
    values = {f"sizeof({slot})": header.SLOT.size, "DSM_PAGE_BYTES": header.SLOTS_OFFSET}
    fields = dict(header.FIELDS)
    core = (ROOT / "csrc/node/lifetime.c").read_text()
    for field in "held", "used_at":
        assert f"#define {field.upper()}_OFFSET {fields.pop(field)[0]}u" in core
    assert sum(header.FIELDS["used_at"]) == latest.OFFSET
    for field in "has_failed", "former_ends", "refused_ends", "resumed_at":
        values[f"(sizeof(dsm_control_shm) <= {fields.pop(field)[0]})"] = 1
    for field, (offset, size) in fields.items():
        values[f"offsetof(dsm_control_shm, {field})"] = offset
        values[f"sizeof(((dsm_control_shm *)0)->{field})"] = size
    offsets = header.SLOT.unpack(bytes(range(header.SLOT.size)))
    for field, offset in zip(("kind", "incarnation", "pid", "start_ticks"), offsets, strict=True):
        values[f"offsetof({slot}, {field})"] = offset % 256
    for constant in ("CONTROL_MAGIC", "DETACHED", "STATE_STOPPING"):
        values[f"DSM_{constant}"] = getattr(header, constant)
    for lock in ("KEEPING", "STARTING", "IN_CHARGE", "GUARDED"):
        values[f"DSM_FILE_LOCK_{lock}"] = getattr(header, lock)
    source = '#include "mem/layout.h"\n#include "node/file_locks.h"\n'
    source += "".join(f'_Static_assert({key} == {values[key]}u, "{key}");\n' for key in values)
    command = ["gcc", "-std=gnu11", "-fsyntax-only", f"-I{ROOT}/csrc", "-x", "c", "-"]
    subprocess.run(command, input=source, text=True, check=True)
