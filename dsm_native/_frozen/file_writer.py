"""Writes a value in the format of frozen files (docs/frozen-format.md)."""

from __future__ import annotations

import os
from typing import Any

from dsm_native._frozen.api import freeze
from dsm_native._frozen.definitions import find_definitions
from dsm_native._frozen.file_format import FORMAT, HEADER, HEADER_BYTES, MAGIC, hash_file
from dsm_native._frozen.file_objects import join_object, split_object
from dsm_native._frozen.unpickling import check_complete
from dsm_native._native.frozen import frozen
from dsm_native._native.values.script_names import frozen_names, published
from dsm_native.exceptions import CorruptError, ValueTypeError

_IMAGE_OFFSET = 4096  # so that a block of the image needs only one page
_ALIGNMENT = 64
_HASHED_BYTES_MAX = 1 << 16  # opening does not read a larger array
_VIEWED_TYPES = frozen.NATIVE_TYPES - {tuple, str, bytes, int, float, bool, type(None)}


class Contents:
    """The sections of a file for one value. They no longer refer to the original."""

    def __init__(self, value: Any, attributes: bool, exclude: tuple[str, ...]) -> None:
        self._options = {"attributes": attributes, "exclude": exclude}
        self._pickle: bytes | None = None
        self._arrays: list[memoryview] = []
        self._buffers: list[memoryview] = []
        if attributes or type(value) not in _VIEWED_TYPES:  # a container is written directly
            value = freeze(value, attributes=attributes, exclude=exclude)
            if not isinstance(value, frozen.View):
                split = split_object(value, keeps_writable=bool(exclude))
                self._pickle, value, self._arrays, self._buffers = split
        self._image = frozen.encode_image(value)
        self._needs_pickle = self._find_instance()

    def _find_instance(self) -> str | None:
        """Name a part that the restricted reader refuses. Without one, mark the image as plain."""
        try:
            frozen.mark_plain(self._image)
            if self._pickle is not None:
                views = frozen.read_root(frozen.open_image(self._image, True))
                parts = views, self._arrays, self._buffers
                check_complete(join_object(self._pickle, *parts, is_plain=True, path=None))
        except (ValueTypeError, CorruptError) as error:
            return str(getattr(error, "_part", "one of its objects"))
        return None

    def _list_main_names(self) -> list[str]:
        """Return the definitions of the script that tasks need to read the containers."""
        frozen_names.update(published)
        return [] if self._needs_pickle is None else list(find_definitions(self._image))

    def list_globals(self) -> set[tuple[str, str]]:
        """Return the module and the name of each global in the pickles, unless all are plain."""
        return frozen.list_globals(self._image, self._pickle) if self._needs_pickle else set()

    def is_empty(self) -> bool:
        """Return whether the value is a frozen container without items."""
        return self._pickle is None and not frozen.read_root(frozen.open_image(self._image, True))

    def write(self, descriptor: int, origin: dict[str, Any]) -> None:
        """Fill an empty file. `origin` has the keys of the manifest that describe the sources."""
        file = _Sections(descriptor)
        manifest = {
            "image": file.append(self._image, False),
            "pickle": None if self._pickle is None else file.append(self._pickle, True),
            "arrays": [file.append(it, len(it) <= _HASHED_BYTES_MAX) for it in self._arrays],
            "buffers": [file.append(it, len(it) <= _HASHED_BYTES_MAX) for it in self._buffers],
            "needs_pickle": self._needs_pickle,
            "main_names": self._list_main_names(),
            **origin,
            **self._options,
        }
        frozen.mark_plain(image := frozen.encode_image(manifest))
        start, length, _ = file.append(image, False)
        code = hash_file(descriptor, HEADER_BYTES)
        header = HEADER.pack(MAGIC, FORMAT, start + length, start, code)
        _write_all(descriptor, header + frozen.hash_bytes(header).to_bytes(8, "little"), 0)


class _Sections:
    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._end = descriptor, _IMAGE_OFFSET

    def append(self, data: bytes | memoryview, is_hashed: bool) -> tuple[int, int, int | None]:
        """Write a section, and return its entry in the manifest."""
        start = self._end + -self._end % _ALIGNMENT
        _write_all(self._descriptor, data, start)
        self._end = start + len(data)
        return start, len(data), frozen.hash_bytes(data) if is_hashed else None


def _write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    rest = memoryview(data)
    while rest:
        count = os.pwrite(descriptor, rest, offset)
        rest, offset = rest[count:], offset + count
