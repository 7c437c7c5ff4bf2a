"""Reads frozen files (docs/formats.md). file_writer.py writes them.

A file is complete before it gets its name, and never changes afterward. Opening one reads its
header and its manifest, and maps the rest. Every program that opens a file imports this module, so
it imports little.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from typing import Any

from dsm_native._base.files.locked_files import find_retained, retain_if_locked
from dsm_native._base.standard_streams import move_above_streams
from dsm_native._native.arrays.files import OwnedDescriptor, is_on_nfs
from dsm_native._native.frozen import frozen
from dsm_native._native.hooks import resolve
from dsm_native._native.values.script_names import frozen_names
from dsm_native._values.arrays.memory_files import DiskFile, reducers
from dsm_native.exceptions import CorruptError, NewerFormatError, SystemCallError, UsageError

MAGIC = b"\x89DSMFRZ\n"
FORMAT = 1
# The magic, the format, the file's length, the manifest's offset, and the hash of all later bytes.
HEADER = struct.Struct("<8sQQQQ16x")
HEADER_BYTES = HEADER.size + 8  # with its own hash
CHUNK_BYTES = 1 << 18  # of `hash_file`
_MANIFEST_BYTES_MAX = 1 << 30
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"

_FIELDS = {
    "image": tuple,
    "pickle": tuple | None,
    "arrays": list,
    "buffers": list,
    "needs_pickle": str | None,
    "main_names": list,
    "version": str | None,
    "attributes": bool,
    "exclude": tuple,
    "sources": list,
    "directory": str,
    "places": list,
    "modules": list,
    "environments": list,
    "is_suspect": bool,
    "code_changed_ns": int | None,
    "fingerprint": tuple | None,
    "labels": str | None,
    "paths": list | None,
}
# For the keys that `save_frozen` and earlier versions omit.
_DEFAULTS: dict[str, Any] = {"directory": "", "places": [], "modules": [], "environments": []}
_DEFAULTS |= {"is_suspect": False, "code_changed_ns": None, "fingerprint": None, "paths": None}
_DEFAULTS["labels"] = None
_SOURCE_FIELDS = str, int, int | None, tuple | None
_PLACE_FIELDS, _FINGERPRINT_FIELDS = (str, int | None), (int, int | None)
_RECENT_MAX, _RECENT_BYTES_MAX = 32, 1 << 15

_manifests: dict[bytes, dict[str, Any]] = {}  # the recent ones by their bytes, never changed


class _MissingFileError(SystemCallError, FileNotFoundError):
    """A file or a directory does not exist."""


class _DeniedFileError(SystemCallError, PermissionError):
    """A file cannot be read, or a directory cannot be written."""


class ExplainingErrors:
    """Adds the operation to the errors of system calls in a block."""

    def __init__(self, action: str, path: str) -> None:
        self._action, self._path = action, path

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if not isinstance(error, OSError) or isinstance(error, SystemCallError) or not error.errno:
            return
        kind = SystemCallError
        if error.errno == errno.ENOENT:
            kind = _MissingFileError
        elif error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            kind = _DeniedFileError
        message = f"cannot {self._action} the frozen file {self._path!r}: {error.strerror}"
        raise kind(error.errno, message, error.filename) from None


def hash_file(descriptor: int, offset: int = 0) -> int:
    """Return the hash of a file from an offset on. The hash of each chunk is the next seed."""
    chunk, code, count = memoryview(bytearray(CHUNK_BYTES)), 0, CHUNK_BYTES
    while count == CHUNK_BYTES:
        count = 0
        while count < CHUNK_BYTES and (more := os.preadv(descriptor, [chunk[count:]], offset)):
            count, offset = count + more, offset + more
        code = frozen.hash_bytes(chunk[:count], code)
    return code


def read_status(path: str, refreshed: set[str] | None = None) -> os.stat_result:
    """Return the current status of an absolute path. `refreshed` is passed to `refresh_path`."""
    try:
        status = os.stat(path)
        if not is_on_nfs(path, status.st_dev):
            return status
    except OSError as error:  # NFS also caches that a name is missing
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
    from dsm_native._base.files.file_systems import refresh_path

    refresh_path(path, refreshed)
    return os.stat(path)


def open_regular(path: str) -> OwnedDescriptor | None:
    """Open a file for reading. Return None for a directory, a pipe or a device."""
    if not stat.S_ISREG((status := os.stat(path)).st_mode):
        return None
    return find_retained(status) or _open_for_reading(path)


def _open_for_reading(path: str) -> OwnedDescriptor:
    return OwnedDescriptor(move_above_streams(os.open(path, os.O_RDONLY | os.O_NONBLOCK)))


def _open_current(location: str) -> tuple[OwnedDescriptor | None, Any]:
    """Return the result of `open_regular`, and on NFS a hold on the file."""
    try:
        if not stat.S_ISREG((status := os.stat(location)).st_mode):
            return None, None
        if not is_on_nfs(location, status.st_dev):
            return _open_for_reading(location), None
    except FileNotFoundError:  # NFS caches that a name is missing, and a writer may have moved it
        from dsm_native._base.files.work_folders import has_locks

        folder = os.path.realpath(location)
        while not os.path.exists(folder):
            folder = os.path.dirname(folder)
        is_shared = has_locks(os.path.dirname(os.path.realpath(location)))
        if not is_shared and not is_on_nfs(folder, os.stat(folder).st_dev):
            raise
    from dsm_native._values.frozen.nfs_files import open_held

    return open_held(location)


class FrozenFile:
    """An open file with a valid header and manifest. Messages call it `path`.

    Args:
        location: The absolute path.
        path: The path as the user has given it.
        is_read: False if only the manifest is needed. It may then come from the cache of NFS.

    Raises:
        UsageError: If it is another kind of file.
        CorruptError: If it is a frozen file, but truncated or corrupt.
        NewerFormatError: If a later release is needed.
    """

    _hold: Any  # keeps the file's name on an NFS server

    def __init__(self, location: str, path: str, is_read: bool = True) -> None:
        self.location, self.path = location, path
        descriptor, self._hold = (
            _open_current(location) if is_read else (open_regular(location), None)
        )
        if descriptor is None or not stat.S_ISREG((status := os.fstat(descriptor.number)).st_mode):
            raise self._refuse_foreign()
        self._descriptor, self._length, self.status = descriptor, status.st_size, status
        try:
            start, self.code = self._read_header()
        except (UsageError, CorruptError):  # it may be a database of the program
            retain_if_locked(descriptor)
            raise
        data = os.pread(descriptor.number, min(self._length - start, _MANIFEST_BYTES_MAX), start)
        self.manifest = _manifests.get(data) or self._parse_manifest(data)

    def _fail(self, cause: str) -> CorruptError:
        return CorruptError(
            f"cannot read the frozen file {self.path!r}: {cause}; build or copy it again"
        )

    def _refuse_foreign(self) -> UsageError:
        return UsageError(
            f"cannot open {self.path!r}: it is not a frozen file; pass another path for the "
            "frozen file, and read this one in `build`"
        )

    def _read_header(self) -> tuple[int, int]:
        """Return the offset of the manifest, and the hash of the file."""
        header = os.pread(self._descriptor.number, HEADER_BYTES, 0)
        expected = frozen.hash_bytes(MAGIC + header[len(MAGIC) : HEADER.size]).to_bytes(8, "little")
        is_intact = header[HEADER.size :] == expected
        if header.startswith(_LFS_POINTER):
            raise UsageError(
                f"cannot open {self.path!r}: it is a Git LFS pointer, and not a frozen file; run "
                "`git lfs pull` to download its content"
            )
        if not MAGIC.startswith(header[: len(MAGIC)]) and not is_intact:
            raise self._refuse_foreign()
        if len(header) < HEADER_BYTES:
            raise self._fail(f"it is truncated to {len(header)} bytes")
        magic, version, length, start, code = HEADER.unpack_from(header)
        if magic != MAGIC or not is_intact or version == 0:
            raise self._fail("the header is corrupt")
        if version > FORMAT:
            raise NewerFormatError(
                f"cannot read the frozen file {self.path!r}: it has format {version}, and this "
                f"version reads format {FORMAT}; upgrade dsm_native, or use another path"
            )
        if length != self._length:
            raise self._fail(f"it has {self._length:,} bytes instead of {length:,}")
        if not HEADER_BYTES <= start < length:
            raise self._fail("the header is corrupt")
        return start, code

    def _parse_manifest(self, data: bytes) -> dict[str, Any]:
        image = frozen.open_image(data, False, self.path)
        if not image.is_plain:
            raise self._fail("the manifest is malformed")
        manifest: dict[str, Any] = frozen.thaw_view(frozen.read_root(image))
        if type(manifest) is dict:
            manifest = _DEFAULTS | manifest
        if type(manifest) is not dict or not _is_well_formed(manifest):
            raise self._fail("the manifest is malformed")
        if len(_manifests) >= _RECENT_MAX:
            _manifests.clear()
        if len(data) <= _RECENT_BYTES_MAX:
            _manifests[data] = manifest
        return manifest

    def count_sources(self) -> int:
        """Return the number of sources, including the modules."""
        return len(self.manifest["sources"]) + len(self.manifest["modules"])

    def has_items(self) -> bool:
        """Return whether the value is an object, or a container that is not empty."""
        if self.manifest["pickle"] is not None:
            return True
        section = self._cut(self.map(readahead=False), self.manifest["image"])
        return bool(frozen.read_root(frozen.open_image(section, False, self.path)))

    def update_status(self, location: str) -> None:
        """Follow a draft that has been renamed."""
        self.location, self.status = location, os.fstat(self._descriptor.number)

    def verify(self) -> None:
        """Raise CorruptError unless all bytes are as they were written."""
        if hash_file(self._descriptor.number, HEADER_BYTES) != self.code:
            raise self._fail("it does not match its checksum")

    def map(self, readahead: bool) -> memoryview:
        """Return the bytes of the file in a new mapping, whose writes are private."""
        self._has_readahead = readahead
        file = DiskFile(self._descriptor, self._length, None, self._hold, readahead)
        return memoryview(file.map_extent(0)).toreadonly()

    def open_image(self, memory: memoryview, allow_pickle: bool) -> frozen.Image:
        """Return the image in a result of `map`."""
        manifest = self.manifest
        if not allow_pickle and (part := manifest["needs_pickle"]) is not None:
            raise resolve("frozen_pickles").refuse_pickle(self.path, part)
        section = self._cut(memory, manifest["image"])
        image = frozen.open_image(section, False, self.path, self._has_readahead)
        if not allow_pickle and not image.is_plain:
            raise resolve("frozen_pickles").refuse_pickle(self.path, "its objects")
        if allow_pickle:
            frozen_names.update(manifest["main_names"])
        return image

    def load(self, memory: memoryview, image: frozen.Image, allow_pickle: bool) -> Any:
        """Return the value, given the results of `map` and `open_image`."""
        manifest = self.manifest
        root = frozen.read_root(image)
        if manifest["pickle"] is None and "numpy" not in sys.modules:
            return root  # `refer_for_child` passes views to a new process without a patch
        from dsm_native._values.arrays.shared_views import extend_process_start

        extend_process_start()
        return root if manifest["pickle"] is None else self._load_object(memory, root, allow_pickle)

    def _load_object(self, memory: memoryview, views: Any, allow_pickle: bool) -> Any:
        from dsm_native._values.frozen.file_objects import join_object

        manifest = self.manifest
        stream = self._cut(memory, manifest["pickle"]).tobytes()
        arrays = [self._cut(memory, section) for section in manifest["arrays"]]
        buffers = [self._cut(memory, section) for section in manifest["buffers"]]
        is_plain = not allow_pickle or manifest["needs_pickle"] is None
        try:
            return join_object(stream, views, arrays, buffers, is_plain=is_plain, path=self.path)
        except Exception as error:
            resolve("frozen_pickles").name_file(error, self.path)
            raise

    def _cut(self, memory: memoryview, section: Any) -> memoryview:
        """Return the bytes of a section, and check them if it has a hash."""
        if not _has_types(section, (int, int, int | None)):
            raise self._fail("the manifest is malformed")
        start, length, code = section
        if not HEADER_BYTES <= start <= start + length <= len(memory):
            raise self._fail("a section is outside the file")
        part = memory[start : start + length]
        if code is not None and not self._has_readahead:
            frozen.fetch_buffer(part)
        if code is not None and frozen.hash_bytes(part) != code:
            raise self._fail(f"the section at {start:,} does not match its checksum")
        return part


def _is_well_formed(manifest: dict[str, Any]) -> bool:
    if not manifest.keys() >= _FIELDS.keys():
        return False
    if not all(map(isinstance, map(manifest.get, _FIELDS), _FIELDS.values())):
        return False
    sources, modules, paths = manifest["sources"], manifest["modules"], manifest["paths"]
    for items, kinds in (
        (sources, _SOURCE_FIELDS),
        (manifest["places"], _PLACE_FIELDS),
        (modules, (str, str, tuple)),
        ((module[2] for module in modules), _SOURCE_FIELDS),
        ([manifest["fingerprint"] or (0, 0)], _FINGERPRINT_FIELDS),
    ):
        for item in items:
            if not _has_types(item, kinds):
                return False
    return (
        {*map(type, (*manifest["main_names"], *manifest["exclude"]))} <= {str}
        and len(manifest["places"]) in (0, len(sources))
        and (paths is None or len(paths) == len(sources))
    )


def _has_types(items: Any, kinds: tuple[Any, ...]) -> bool:
    return type(items) is tuple and len(items) == len(kinds) and all(map(isinstance, items, kinds))


def _refer(value: Any) -> Any:
    """Stand in for the reducers of images.py, whose import is slow."""
    resolve("frozen_images")
    return reducers[type(value)](value)


for _kind in frozen.FrozenDict, frozen.FrozenList, frozen.FrozenSet:
    reducers.setdefault(_kind, _refer)
