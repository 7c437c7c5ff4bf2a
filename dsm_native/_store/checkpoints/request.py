"""Validates the checkpoint settings of one `open`, and merges them into the cluster's schedule.

An opener can add to the saving of a cluster that is in use, but never reduce it.
"""

from __future__ import annotations

import contextlib
import errno
import os
from typing import Any, NamedTuple

from dsm_native._base.validation import check_name, check_saving
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.parsing import parse_path
from dsm_native._store.checkpoints import occupancy, ownership, schedule
from dsm_native._store.checkpoints.directory import check_locks, locked
from dsm_native._store.checkpoints.listing import is_empty
from dsm_native._store.checkpoints.scope import mark_data_dir
from dsm_native._store.checkpoints.set_aside import (
    find_strays,
    has_unrestored,
    is_from_same_data,
    set_strays_aside,
)
from dsm_native._store.checkpoints.sizing import IS_RESTORER
from dsm_native.exceptions import LockTimeoutError, UsageError

DATA_DIR_INTERVAL_S = 5.0


class SavingRequest(NamedTuple):
    """The checkpoint settings that a caller has passed for the cluster `name`."""

    name: str
    interval: float
    path: str
    restores: bool = False
    is_data_dir: bool = False

    def choose_directory(self) -> str:
        """Return `path`, or the substitute to which an earlier release has saved the cluster."""
        return ownership.choose_directory(self.name, self.path, self.restores)

    def choose_source(self, chosen: str) -> str:
        """Return the directory to restore from, given the result of `choose_directory`.

        `data_dir=DIR` and `checkpoint_path=DIR` name different directories. If the chosen one is
        empty, a service that has changed from one setting to the other gets its earlier data.
        """
        path, name = chosen, ownership.normalize_name(self.name)
        if name and is_empty(path):
            parent = os.path.dirname(self.path)
            former = [parent, os.path.join(parent, ownership.GUESTS, name)]
            for other in former if self.is_data_dir else [os.path.join(self.path, name)]:
                if (ownership.read_claim(other) or ownership.read_writer(other)) == name:
                    return path if is_empty(other) else other
        return path

    def check(self, handle: Handle) -> None:
        """Raise UsageError if a running cluster cannot be saved as requested."""
        path = self.choose_directory()
        stored = schedule.read_schedule(handle)
        if stored and not schedule.is_same_directory(stored[1], path):
            raise UsageError(
                f"cannot open cluster {self.name!r} with the directory {path}: it is running "
                f"with {stored[1]}; pass the same setting or none, or run "
                f"`dsm stop {self.name}` first"
            )
        if self._lacks_data(handle, path):
            setting = "data_dir" if self.is_data_dir else "restore=True"
            raise UsageError(
                f"cannot open cluster {self.name!r} with {setting}: it was created without that "
                f"setting, so it lacks the data in {path}; run `dsm stop {self.name}`, and pass "
                f"{setting} to every open() and adapter that can come first"
            )

    def _lacks_data(self, handle: Handle, path: str) -> bool:
        is_new = self.restores and not schedule.restores_from(handle, path)
        if not is_new or not has_unrestored(handle, source := self.choose_source(path)):
            return False
        return not is_from_same_data(handle, source)  # as after `dsm restore` of a backup

    def join(self, handle: Handle) -> str:
        """Apply the settings to a running cluster, and return the directory."""
        self.check(handle)
        path = self.choose_directory()
        self.store(handle, path)
        with contextlib.suppress(LockTimeoutError, OSError):  # each checkpoint tries again
            if self.restores and find_strays(path):
                with locked(path, time.monotonic() + handle.lock_timeout):
                    set_strays_aside(handle, path)
                    ownership.pass_to_user(handle, path)
        return path

    def store(self, handle: Handle, path: str) -> None:
        """Claim the chosen directory, and record the settings in the cluster."""
        is_new = self.restores and not schedule.restores_from(handle, path)
        if is_new or not schedule.has_schedule(handle):
            self._claim(path)
        self.occupy(handle, path)
        if self.restores:
            IS_RESTORER.set(handle, True)
        first = schedule.store_schedule(handle, (self.interval, path), self.restores)
        if not schedule.is_same_directory(first, path):
            self.check(handle)  # another opener has won just now, so this raises
        if self.is_data_dir:
            mark_data_dir(handle)

    def occupy(self, handle: Handle, path: str) -> None:
        """Keep other containers out of a data directory, or raise UsageError if one is using it."""
        if self.is_data_dir:
            occupancy.occupy(handle, path)

    def _claim(self, path: str) -> None:
        """Create the directory, or raise OSError if no checkpoint can ever be written to it."""
        try:
            ownership.claim(self.name if self.restores else "", path, self.is_data_dir)
            check_locks(path)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # space may become free
                error.add_note(f"cannot open cluster {self.name!r}: it could never be saved")
                raise


def parse_request(
    name: str, interval: Any, path: Any, restore: bool, data_dir: Any
) -> SavingRequest:
    """Validate the arguments of `open`, of which the caller has passed at least one."""
    if type(name) is str and "://" in name:
        raise UsageError(
            "cannot open an etcd URL with data_dir, checkpoint_interval or checkpoint_path: its "
            "data is in etcd; save it with `etcdctl snapshot save`"
        )
    name, is_data_dir = check_name(name), data_dir is not None
    if is_data_dir:
        if path is not None:
            raise UsageError("data_dir replaces checkpoint_path; pass only one of them")
        folder = parse_path("data_dir", data_dir)
        if not folder or (os.path.exists(folder) and not os.path.isdir(folder)):
            raise UsageError(f"data_dir must be a directory, not {folder!r}")
        path = os.path.join(folder, ownership.normalize_name(name) or name)
        interval = DATA_DIR_INTERVAL_S if interval is None else interval
    if (restore and path is None) or not (valid := check_saving(interval, path)):
        raise UsageError("restore=True needs checkpoint_path and checkpoint_interval; pass both")
    return SavingRequest(name, *valid, restore or is_data_dir, is_data_dir)
