"""Assigns the space of a temporary file (spill.py) on a network file system.

Such a file system may lack locks and holes. The ledger is therefore a local file in memory, which
the submitter holds, and a new record takes the space of freed ones.

Each slot of the ledger describes one record. Its serial number grows with each reuse, so a key
never refers to a later record. Each change is one small write, which a kill cannot tear. Freeing
takes no lock, because it may run in a finalizer.
"""

from __future__ import annotations

import fcntl
import os
import struct
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import Any

from dsm_native._base.files.descriptors import reopen_descriptor
from dsm_native._base.lifetime.unit import F_OFD_SETLK, F_OFD_SETLKW, file_lock

_SLOT = struct.Struct("<QQQQ")  # start, end, serial number, and the last one that was freed
_FREED_AT = 24
_OFFSETS, _SLOTS = 1 << 52, 1 << 24  # a key consists of a serial number, a slot and an offset


def name_ledger(inode: int) -> str:
    """Return the name of the ledger for the temporary file with this inode."""
    return f"dsm-ledger-{inode}"


def extract_offset(key: int) -> int:
    """Return the offset of a record. In a file without a ledger, that is its key."""
    return key % _OFFSETS


def _split(key: int) -> tuple[int, int]:
    serial, slot = divmod(key // _OFFSETS, _SLOTS)
    return serial, slot * _SLOT.size


class Ledger:
    """The ledger behind a link in /proc. All methods raise OSError once it is closed."""

    def __init__(self, link: str, inode: int) -> None:
        self._link, self._target = link, f"/memfd:{name_ledger(inode)} (deleted)"

    def _is_expected(self, link: str) -> bool:
        return os.readlink(link) == self._target

    def is_open(self) -> bool:
        """Return whether the link still leads to this ledger."""
        return self._is_expected(self._link)

    def _open(self) -> Any:
        if (number := reopen_descriptor(self._link, os.O_RDWR, self._is_expected)) is None:
            raise FileNotFoundError(f"the temporary file of {self._link} is closed")
        return open(number, "r+b", buffering=0)

    def reserve(self, size: int) -> int:
        """Return the key of a new record, in the first gap that is large enough."""
        with self._open() as file:
            file_lock(file.fileno(), F_OFD_SETLKW, fcntl.F_WRLCK)
            try:
                slots = [*_SLOT.iter_unpack(file.read()), (0, 0, 0, 0)]
                offset = 0
                for start, end in sorted(one[:2] for one in slots if one[2] != one[3]):
                    if start - offset >= size:
                        break
                    offset = max(offset, end)
                slot = next(index for index, one in enumerate(slots) if one[2] == one[3])
                freed = slots[slot][3]
                entry = _SLOT.pack(offset, offset + size, freed + 1, freed)
                os.pwrite(file.fileno(), entry, slot * _SLOT.size)
            finally:  # a forked child shares the descriptor
                file_lock(file.fileno(), F_OFD_SETLK, fcntl.F_UNLCK)
        return int(((freed + 1) * _SLOTS + slot) * _OFFSETS + offset)

    def holds(self, key: int) -> bool:
        """Return whether a record has not been freed."""
        serial, position = _split(key)
        with self._open() as file:
            _, _, current, freed = _SLOT.unpack(os.pread(file.fileno(), _SLOT.size, position))
        return bool(serial == current != freed)

    def free(self, key: int) -> None:
        """Make a record's space available. Doing so twice is harmless."""
        if self.holds(key):
            serial, position = _split(key)
            with self._open() as file:
                os.pwrite(file.fileno(), serial.to_bytes(8, "little"), position + _FREED_AT)
