"""Lists the files for which a directory stands as the source of a frozen file."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator

from dsm_native._frozen.file_format import FrozenFile, is_auxiliary
from dsm_native.exceptions import DSMError

# A broken link, a removed entry, or a directory such as `lost+found`. No build can read them.
_SKIPPED_ERRORS = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES


def walk_files(root: str, location: str) -> Iterator[tuple[str, str, os.stat_result]]:
    """Yield the relative folder with its slash, the name and the status of each regular file.

    Symbolic links are followed. `location` is the frozen file.
    """
    own_names: dict[tuple[int, int], set[str]] = {}  # by directory
    for home, name in map(os.path.split, (location, os.path.realpath(location))):
        own_names.setdefault(_identify(os.stat(home)), set()).add(name)
    pending = [("", [_identify(os.stat(root))])]
    while pending:
        folder, ancestors = pending.pop()
        names = own_names.get(ancestors[-1])
        for entry, status in _list_entries(os.path.join(root, folder), is_required=not folder):
            if stat.S_ISDIR(status.st_mode):
                if entry.name != "__pycache__" and _identify(status) not in ancestors:
                    pending.append((f"{folder}{entry.name}/", [*ancestors, _identify(status)]))
            elif stat.S_ISREG(status.st_mode) and not (names and _is_output(entry, names)):
                yield folder, entry.name, status


def _identify(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


def _list_entries(
    folder: str, is_required: bool
) -> Iterator[tuple[os.DirEntry[str], os.stat_result]]:
    try:
        entries = os.scandir(folder)
    except OSError as error:
        if is_required or error.errno not in _SKIPPED_ERRORS:
            raise
        return
    with entries:
        for entry in entries:
            try:
                yield entry, entry.stat()
            except OSError as error:
                if error.errno not in _SKIPPED_ERRORS:
                    raise


def _is_output(entry: os.DirEntry[str], own_names: set[str]) -> bool:
    """Return whether `open_frozen` has derived a file beside the frozen one from this directory.

    Two such frozen files would otherwise make each other out of date forever.
    """
    suffix = os.path.splitext(entry.name)[1]
    if entry.name in own_names or is_auxiliary(entry.name):
        return True
    if all(suffix != os.path.splitext(name)[1] for name in own_names):
        return False
    try:
        manifest = FrozenFile(entry.path, entry.path).manifest
    except (DSMError, OSError):
        return False
    home = manifest["directory"]
    return any(f"{home}/".startswith(f"{path}/") for path, _ in manifest["places"])
