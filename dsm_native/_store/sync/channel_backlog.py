"""Keeps new names out of a channel log while a backup reads the directory that holds it.

Those names go to a second log next to the directory, which a start also reads. The next name or
save after the backup moves them. If the parent cannot be written, the log grows during the backup.
A name is appended to the log before it leaves the backlog, so a kill can only repeat it.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator

from dsm_native._base.files.beside import can_write_beside, name_beside
from dsm_native._base.files.directory_lock import run_unless_backup
from dsm_native._base.threads import sleep
from dsm_native._store.sync.channel_log import ChannelLog
from dsm_native.exceptions import DSMError

_PAUSES_S = [0.0001 * 2**step for step in range(10)]  # until a busy lock counts as a backup


class InnerLog(ChannelLog):
    """A log among the checkpoints, which does not change while a backup holds their lock."""

    def __init__(self, directory: str, token: int) -> None:
        super().__init__(directory, token)
        self._has_met_backup = False
        self._beside = self._open_beside()

    def _open_beside(self) -> ChannelLog:
        return ChannelLog(self._directory, self.token, name_beside(self._directory, "backlog"))

    def read_names(self, saved_size: int) -> Iterator[int] | None:
        """Return the hashes of all names, including those that a crash has left in the backlog."""
        names = super().read_names(saved_size)
        if names is not None and self._beside.read_size():
            self._beside.remove_if_stale()
            if self._beside.read_size():
                later = self._beside.read_names(0)
                return None if later is None else itertools.chain(names, later)
        return names

    def record(self, number: int) -> None:
        """Append a name's hash to the log, or to the backlog during a backup."""

        def append() -> None:
            ChannelLog.record(self, number)
            if self._has_met_backup:
                self._move_backlog()

        for pause_s in [0.0] if self._has_met_backup else _PAUSES_S:
            if run_unless_backup(self._directory, append):
                return
            sleep(pause_s)
        self._has_met_backup = True
        if not self._postpone(number):  # a failed backup is noticed, and a lost name is not
            super().record(number)
        run_unless_backup(self._directory, append)  # a save may have just emptied the backlog

    def _postpone(self, number: int) -> bool:
        with contextlib.suppress(DSMError, OSError):
            if can_write_beside(self._directory):
                if not self._beside.read_size():
                    self._beside = self._open_beside()
                self._beside.record(number)
                return True
        return False

    def _move_backlog(self) -> None:
        self._has_met_backup = False
        if self._beside.read_size():
            with contextlib.suppress(OSError):
                if (numbers := self._beside.read_names(0)) is not None:  # or a start checks it
                    for number in numbers:
                        super().record(number)
                    os.unlink(self._beside.path)

    def seal(self) -> None:
        """Flush all names. The caller holds the directory's lock."""
        self._move_backlog()
        super().seal()
