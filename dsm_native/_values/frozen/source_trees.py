"""Lists the files for which a directory stands as the source of a frozen file."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator

from dsm_native._base.files.file_systems import drop_listing, has_listings_with_status
from dsm_native._base.files.work_folders import WORK_FOLDER
from dsm_native._native.arrays.files import is_on_nfs
from dsm_native._values.frozen.file_format import read_status
from dsm_native._values.frozen.source_outputs import Outputs, identify

# A broken link, a removed entry, or a directory such as `lost+found`. No build can read them.
_SKIPPED_ERRORS = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES, errno.ESTALE
_SKIPPED_FOLDERS = "__pycache__", WORK_FOLDER


def walk_files(root: str, outputs: Outputs) -> Iterator[tuple[str, str, os.stat_result]]:
    """Yield the relative folder with its slash, the name and the status of each regular file.

    Symbolic links are followed. The outputs beside the frozen file are left out.
    """
    refreshed: set[str] = set()
    lists_status: dict[int, bool] = {}  # by device
    pending = [("", [identify(os.stat(root))])]
    while pending:
        folder, ancestors = pending.pop()
        path, device = os.path.join(root, folder), ancestors[-1][0]
        if device not in lists_status:
            lists_status[device] = is_on_nfs(path, device) and has_listings_with_status(device)
        renewed = device if lists_status[device] and drop_listing(path) else None
        for entry, status in _list_entries(path, not folder, renewed, refreshed):
            if stat.S_ISDIR(status.st_mode):
                if entry.name not in _SKIPPED_FOLDERS and identify(status) not in ancestors:
                    pending.append((f"{folder}{entry.name}/", [*ancestors, identify(status)]))
            elif stat.S_ISREG(status.st_mode) and not outputs.has_entry(
                entry.path, entry.name, ancestors[-1], root
            ):
                yield folder, entry.name, status


def _list_entries(
    folder: str, is_required: bool, renewed: int | None, refreshed: set[str]
) -> Iterator[tuple[os.DirEntry[str], os.stat_result]]:
    """`renewed` is the directory's device if the listing itself makes each status current."""
    try:
        entries = os.scandir(folder)
    except OSError as error:
        if is_required or error.errno not in _SKIPPED_ERRORS:
            raise
        return
    with entries:
        for entry in entries:
            try:
                is_current = (status := entry.stat()).st_dev == renewed and not entry.is_symlink()
                if not is_current and is_on_nfs(entry.path, status.st_dev):
                    status = read_status(entry.path, refreshed)
                yield entry, status
            except OSError as error:
                if error.errno not in _SKIPPED_ERRORS:
                    raise
