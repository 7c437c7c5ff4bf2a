"""Recognizes the files that `open_frozen` has written among the sources of a frozen file.

They would otherwise make that file out of date after each build.
"""

from __future__ import annotations

import os

from dsm_native._base.files.work_folders import WORK_FOLDER
from dsm_native._values.frozen.file_format import FrozenFile
from dsm_native.exceptions import DSMError

_NFS_NAME_LENGTH = 28  # of the name that an NFS client gives to a deleted file that it has open


def identify(status: os.stat_result) -> tuple[int, int]:
    """Return a key that is equal for all paths of a file."""
    return status.st_dev, status.st_ino


class Outputs:
    """The frozen file at a location, its hidden files, and the frozen files derived from it."""

    def __init__(self, location: str) -> None:
        self._locations = os.path.normpath(location), os.path.realpath(location)
        self._names: dict[tuple[int, int], set[str]] = {}  # of the file, by directory
        for home, name in map(os.path.split, (location, self._locations[1])):
            self._names.setdefault(identify(os.stat(home)), set()).add(name)

    def has_path(self, path: str) -> bool:
        """Return whether a source that a program has listed, as by a glob, is an output."""
        folder, name = os.path.split(path)
        if WORK_FOLDER in folder.split("/"):
            return True
        if self.has_entry(path, name, identify(os.stat(folder)), None):
            return True
        return name.endswith(".frozen") and self.is_derived(path, None)

    def has_entry(self, path: str, name: str, folder: tuple[int, int], root: str | None) -> bool:
        """Return whether an entry of a directory is an output. `root` is the source above it.

        This reads no frozen file in another directory. Ask `is_derived` about those.
        """
        own_names = self._names.get(folder, ())
        if name in own_names or (name[:1] == "." and _is_hidden_output(path, bool(own_names))):
            return True
        if not own_names:
            return False
        endings = ".frozen", *(os.path.splitext(it)[1] for it in own_names)
        return os.path.splitext(name)[1] in endings and self.is_derived(path, root, is_beside=True)

    def is_derived(self, path: str, root: str | None, is_beside: bool = False) -> bool:
        """Return whether a file is a frozen one, and has ours among its sources."""
        try:
            manifest = FrozenFile(path, path, is_read=False).manifest
        except (DSMError, OSError):
            return False
        for place, _ in manifest["places"]:  # the project may have moved since that build
            relative = os.path.relpath(place, manifest["directory"])
            source = os.path.normpath(os.path.join(os.path.dirname(path), relative))
            if is_beside and root and _is_below(manifest["directory"], place):
                return True
            if self._is_shared_source(source, root):
                return True
        return False

    def _is_shared_source(self, source: str, root: str | None) -> bool:
        """Return whether another file's source is our file, or a directory with both files."""
        if source in self._locations:
            return True
        if root is None or not _is_below(source, os.path.normpath(root)):
            return False
        return _is_below(self._locations[1], os.path.realpath(source))


def _is_below(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")


def _is_hidden_output(path: str, is_beside: bool) -> bool:
    folder, name = os.path.split(path)
    owner = name[1:].removesuffix(".stamps").removesuffix(".origin")
    if name.endswith(".stamps") and os.path.isfile(os.path.join(folder, owner)):
        return True
    if name == WORK_FOLDER or (name.startswith(".nfs") and len(name) == _NFS_NAME_LENGTH):
        return True
    return name.endswith((".draft", ".stamps", ".spare")) and (is_beside or ".frozen." in name)
