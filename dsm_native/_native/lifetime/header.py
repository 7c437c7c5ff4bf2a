"""Reads and writes the header of a control segment through its descriptor, without attaching.

No other Python file has its offsets. A test compares them with csrc/mem/layout.h.
"""

import os
import struct

# The offset and size of members of dsm_control_shm. Node segments share the first three.
FIELDS = {
    "magic": (0, 8),
    "layout_version": (8, 4),
    "config.cluster_id": (16, 8),
    "config.pid_namespace": (32, 8),
    "config.created_ns": (40, 8),
    "state": (184, 4),
    "detached": (188, 4),
    "participants_high": (208, 4),
    "reserved": (212, 4),
    "linger": (232, 8),
    "ends": (240, 8),
    "schedule": (248, 8),
    "next_user": (448, 8),
    "next_group": (456, 8),
    "saved_at": (912, 8),
    "saved_visits": (920, 8),
    # These follow the struct. checkpoints/latest.py has the next bytes.
    "has_failed": (1976, 8),
    "former_ends": (1984, 8),
    "refused_ends": (1992, 8),
    "held": (2000, 8),
    "resumed_at": (2008, 8),
    "used_at": (2016, 8),
}
CONTROL_MAGIC = int.from_bytes(b"\0DSMCTRL", "little")
DETACHED, STATE_STOPPING = 0x58E1934D, 0x74C70E9B
KEEPING, STARTING, IN_CHARGE, GUARDED = 0, 1, 64, 67  # csrc/node/file_locks.h
SLOTS_OFFSET, SLOTS_MAX = 4096, 1289
SLOT = struct.Struct("III4xQ104x")
# The rest of the header's page: a checksum and the schedule's directory, padded with zeros.
DIRECTORY_OFFSET, DIRECTORY_BYTES_MAX = 2048, 2040
LINGER_MAX_S = 1e9  # more than thirty years counts as forever
_SEALED_BITS = 44


def read(descriptor: int, field: str) -> int:
    """Return the value of a field."""
    offset, size = FIELDS[field]
    return int.from_bytes(os.pread(descriptor, size, offset), "little")


def write(descriptor: int, field: str, value: int) -> None:
    """Set a field that has no checksum."""
    offset, size = FIELDS[field]
    os.pwrite(descriptor, value.to_bytes(size, "little"), offset)


def read_seconds(descriptor: int, field: str) -> float:
    """Read a field of milliseconds, ignoring any checksum. The value for "forever" is centuries."""
    return read(descriptor, field) % (1 << _SEALED_BITS) / 1000


def _checksum(data: bytes) -> bytes:
    return (int.from_bytes(data) % ((1 << 61) - 1)).to_bytes(8, "little")


def read_directory(descriptor: int) -> str:
    """Return the schedule's directory, or "" if there is no intact one."""
    data = os.pread(descriptor, 8 + DIRECTORY_BYTES_MAX, DIRECTORY_OFFSET)
    path = data[8:].partition(b"\0")[0]
    return os.fsdecode(path) if _checksum(path) == data[:8] else ""


def write_directory(descriptor: int, directory: str) -> bool:
    """Store the schedule's directory. Return False if it is too long."""
    path = os.fsencode(directory)
    if fits := len(path) < DIRECTORY_BYTES_MAX:
        os.pwrite(descriptor, _checksum(path) + path + b"\0", DIRECTORY_OFFSET)
    return fits


def record_use(descriptor: int, now: float) -> None:
    """Record a monotonic time at which the cluster has a client."""
    write(descriptor, "used_at", int(now * 1000))


def mark_held(descriptor: int) -> None:
    """Have the cluster's data checked before it ends (_cluster/expiry.py), from now on.

    Call this before any write that only the cluster has: to a write-back cache, or of a detached
    task.
    """
    write(descriptor, "held", 1)


def read_request(descriptor: int) -> tuple[int, int]:
    """Return the user and group that have requested the cluster's files, or zeros."""
    return read(descriptor, "next_user") % (1 << 32), read(descriptor, "next_group") % (1 << 32)


def read_slots(descriptor: int) -> list[tuple[int, int, int, int]]:
    """Return the kind, incarnation, pid and start time of each participant slot ever used."""
    count = min(read(descriptor, "participants_high"), SLOTS_MAX)
    data = os.pread(descriptor, count * SLOT.size, SLOTS_OFFSET)
    return list(SLOT.iter_unpack(data.ljust(count * SLOT.size, b"\0")))  # it may be truncated


def count_visits(descriptor: int, first_slot: int = 0) -> int:
    """Return a positive number that grows whenever any process attaches."""
    return 1 + sum(incarnation for _, incarnation, _, _ in read_slots(descriptor)[first_slot:])


def is_unsaved(descriptor: int) -> bool:
    """Return whether the cluster has a schedule, and may have changed since its last checkpoint."""
    has_schedule = read(descriptor, "schedule") != 0
    return has_schedule and read(descriptor, "saved_visits") != count_visits(descriptor)


def has_owner(descriptor: int) -> bool:
    """Return whether the cluster ends with the process that created it."""
    return read(descriptor, "detached") != DETACHED
