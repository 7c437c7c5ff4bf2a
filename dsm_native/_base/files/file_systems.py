"""What the file system of a path promises when several hosts use it.

NFS caches names and attributes for up to a minute, so `stat` can miss another host's change.
Lustre and GPFS do not, but their locks may fail, or hold only within one host.
"""

from __future__ import annotations

import os
from _io import open  # noqa: A004 - tests replace the built-in name
from contextlib import suppress

from dsm_native._base.files.locked_files import close_unlocked, retain_if_locked
from dsm_native._native.arrays.files import OwnedDescriptor, fetch_status, read_file_system_type

_OVERLAY = 0x794C7630
# Any other type counts as shared, because the rules for those are safe everywhere.
_LOCAL_TYPES = {
    0xEF53,  # ext2 to ext4
    0x58465342,  # XFS
    0x9123683E,  # Btrfs
    0x2FC12FC1,  # ZFS
    0xF2F52010,  # F2FS
    0xCA451A4E,  # bcachefs
    0x01021994,  # tmpfs
    0x858458F6,  # ramfs
    _OVERLAY,
    0x4D44,  # FAT
    0x2011BAB0,  # exFAT
}


def is_local(path: str) -> bool:
    """Return whether a file is on a disk of this host."""
    return read_file_system_type(path, os.stat(path).st_dev) in _LOCAL_TYPES


def is_on_overlay(path: str) -> bool:
    """Return whether a file is on OverlayFS, as those of a container's image are."""
    return read_file_system_type(path, os.stat(path).st_dev) == _OVERLAY


def _read_mount(device: int) -> tuple[bytes, list[bytes]]:
    """Return the type and the options of a device's file system. Both are empty if unknown."""
    number = b"%d:%d" % (os.major(device), os.minor(device))
    with suppress(OSError), open("/proc/self/mountinfo", "rb") as lines:
        for line in lines:
            if line.split()[2] == number:
                kind, *_, options = line.partition(b" - ")[2].split()
                return kind, options.split(b",")
    return b"", []


def has_global_locks(path: str) -> bool:
    """Return whether the mount of a shared file is known to send `fcntl` locks to its server."""
    kind, options = _read_mount(os.stat(path).st_dev)
    return (b"flock" if kind == b"lustre" else b"local_lock=none") in options


def has_listings_with_status(device: int) -> bool:
    """Return whether an NFS mount is known to fetch the status of the files that it lists."""
    options = _read_mount(device)[1]
    return bool(options) and b"nordirplus" not in options


def drop_listing(folder: str) -> bool:
    """Make the next listing of a directory on NFS come from the server. Return False on failure.

    One request then renews the status of many files, which is much faster than one for each. Linux
    asks for it throughout a long listing only if `stat` is called on the entries as they arrive.
    """
    try:
        listing = OwnedDescriptor(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
        os.posix_fadvise(listing.number, 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError:
        return False
    return True


def refresh_path(path: str, folders: set[str] | None = None) -> None:
    """Make the next `stat` or `open` of an absolute path see the changes of other hosts.

    A directory with a new status drops its cached names, so this goes from the root down. `folders`
    lists the directories that the current operation has already refreshed.
    """
    folders = set() if folders is None else folders
    if (folder := os.path.dirname(path)) not in folders and folder != path:
        folders.add(folder)
        refresh_path(folder, folders)
    if os.path.islink(path) and path + "/" not in folders:
        folders.add(path + "/")  # links may form a cycle
        with suppress(OSError):
            refresh_path(os.path.join(folder, os.readlink(path)), folders)
    refresh_status(path)


def refresh_status(path: str) -> None:
    """Make the next `stat` of a file current, given that its name is."""
    try:
        fetch_status(path)
    except FileNotFoundError:
        pass
    except OSError:  # a sandbox may refuse `statx`, and `open` also asks the server
        if os.path.isfile(path) or os.path.isdir(path):
            with suppress(OSError):
                retain_if_locked(OwnedDescriptor(os.open(path, os.O_RDONLY | os.O_NONBLOCK)))
                close_unlocked()
