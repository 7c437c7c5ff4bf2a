"""Writes a value in the format of frozen files (docs/formats.md)."""

from __future__ import annotations

import errno
import gc
import mmap
import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from typing import Any

from dsm_native._native.frozen import frozen
from dsm_native._native.values.script_names import frozen_names, pickled_names
from dsm_native._values.frozen.api import freeze_for
from dsm_native._values.frozen.build_files import BuildFile
from dsm_native._values.frozen.build_options import BuildOptions
from dsm_native._values.frozen.definitions import find_definitions
from dsm_native._values.frozen.drafts import Draft
from dsm_native._values.frozen.file_format import FORMAT, HEADER, HEADER_BYTES, MAGIC, hash_file
from dsm_native._values.frozen.file_objects import join_object, split_object
from dsm_native._values.frozen.streams import open_stream
from dsm_native._values.frozen.unpickling import check_complete
from dsm_native.exceptions import CorruptError, SystemCallError, ValueTypeError

_IMAGE_OFFSET = 4096  # so that a block of the image needs only one page
_ALIGNMENT = 64
_SPARE_FILES = 16  # a disk with space for fewer files of a size is nearly full
_HASHED_BYTES_MAX = 1 << 16  # opening does not read a larger array
_VIEWED_TYPES = frozen.NATIVE_TYPES - {tuple, str, bytes, int, float, bool, type(None)}


def write_draft(
    draft: Draft,
    explaining: AbstractContextManager[None],
    value: Any,
    options: BuildOptions,
    describe: Callable[[Contents], dict[str, Any]],
) -> None:
    """Write a complete file, whose manifest includes the result of `describe`.

    If the disk fills, the value is written again with its scratch files in memory. A stream cannot
    be read twice.
    """

    def write(scratch_folder: str | None) -> None:
        contents = Contents(BuildFile(scratch_folder, explaining, draft), value, options)
        with explaining:
            contents.finish(describe(contents))

    try:
        write(os.path.dirname(draft.path))
    except SystemCallError as error:
        if options.stream is not None or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
    else:
        return _release_scratch(draft)
    gc.collect()
    with explaining:
        os.ftruncate(draft.descriptor, 0)
    return write(None)


def _release_scratch(draft: Draft) -> None:
    """On a nearly full disk, free the scratch files that the copy of an object with cycles maps."""
    with suppress(OSError):
        disk, size = os.fstatvfs(draft.descriptor), os.fstat(draft.descriptor).st_size
        if disk.f_blocks and disk.f_bavail * disk.f_frsize < _SPARE_FILES * size:
            gc.collect()


class Contents:
    """Writes the image of a value into an empty draft, and holds the other sections."""

    def __init__(self, draft: BuildFile, value: Any, options: BuildOptions) -> None:
        self._draft, self._options = draft, options
        self._pickle: bytes | None = None
        self._arrays: list[memoryview] = []
        self._buffers: list[memoryview] = []
        if options.stream is not None:
            with open_stream(value, options.stream, options.progress) as (items, stream):
                self._write_image(items, stream, None)
            self._value: Any = frozen.read_root(frozen.open_image(self._image, True))
            return
        value = self._value = freeze_for(draft, value, options.attributes, options.exclude)
        if isinstance(value, frozen.View):
            self._write_image(value, None, _choose_base([value]))
        elif type(value) in _VIEWED_TYPES and not options.attributes:
            self._write_image(value, None, None)
        else:
            split = split_object(value, keeps_writable=bool(options.exclude))
            self._pickle, views, self._arrays, self._buffers = split
            self._write_image(views, None, _choose_base(views))

    def _write_image(self, value: Any, stream: type | None, base: frozen.Image | None) -> None:
        length, has_pickles = frozen.write_image(self._draft, _IMAGE_OFFSET, value, stream, base)
        self._image, self._end = self._draft.map(_IMAGE_OFFSET, length), _IMAGE_OFFSET + length
        is_plain = not has_pickles
        if base is not None and base.is_plain:
            frozen.check_plain(self._image, False)  # a false flag is an error
            is_plain = True
        self._needs_pickle = self._find_instance(is_plain, is_stream=stream is not None)

    def _find_instance(self, is_plain: bool, is_stream: bool) -> str | None:
        """Name a part that the restricted reader refuses. Without one, mark the image as plain."""
        try:
            if not is_plain:
                frozen.check_plain(self._image, is_stream)
            frozen.mark_plain(self._draft, _IMAGE_OFFSET, self._image)
            if self._pickle is not None:
                views = frozen.read_root(frozen.open_image(self._image, True))
                parts = views, self._arrays, self._buffers
                check_complete(join_object(self._pickle, *parts, is_plain=True, path=None))
        except (ValueTypeError, CorruptError) as error:
            return str(getattr(error, "_part", "one of its objects"))
        return None

    def _list_main_names(self) -> list[str]:
        """Return the definitions of the script that tasks need to read the containers."""
        frozen_names.update(pickled_names)
        return [] if self._needs_pickle is None else list(find_definitions(self._image))

    def list_globals(self) -> set[tuple[str, str]]:
        """Return the module and the name of each global in the pickles, unless all are plain."""
        return frozen.list_globals(self._image, self._pickle) if self._needs_pickle else set()

    def is_empty(self) -> bool:
        """Return whether the value is a container without items."""
        is_container = isinstance(self._value, frozen.View | Collection)
        with suppress(TypeError):  # an array without dimensions has no length
            return is_container and len(self._value) == 0
        return False

    def finish(self, origin: dict[str, Any]) -> None:
        """Write the other sections, a manifest that includes `origin`, and the header."""
        manifest = {
            "image": (_IMAGE_OFFSET, len(self._image), None),
            "pickle": None if self._pickle is None else self._append(self._pickle, True),
            "arrays": [self._append(it, len(it) <= _HASHED_BYTES_MAX) for it in self._arrays],
            "buffers": [self._append(it, len(it) <= _HASHED_BYTES_MAX) for it in self._buffers],
            "needs_pickle": self._needs_pickle,
            "main_names": self._list_main_names(),
            **origin,
            **self._options.describe(),
        }
        start, length, _ = self._append(image := frozen.encode_image(manifest), False)
        frozen.mark_plain(self._draft, start, image)
        code = hash_file(self._draft.descriptor, HEADER_BYTES)
        header = HEADER.pack(MAGIC, FORMAT, start + length, start, code)
        self._draft.write(header + frozen.hash_bytes(header).to_bytes(8, "little"), 0)

    def _append(self, data: bytes | memoryview, is_hashed: bool) -> tuple[int, int, int | None]:
        """Write a section, and return its entry in the manifest."""
        start = self._end + -self._end % _ALIGNMENT
        self._draft.write(data, start)
        self._end = start + len(data)
        return start, len(data), frozen.hash_bytes(data) if is_hashed else None


def _choose_base(views: list[frozen.View]) -> frozen.Image | None:
    """Return the largest image that the views need completely, so that its bytes can be copied."""
    images = []
    for view in views:
        (image, *_), is_root = frozen.locate_view(view)
        is_scratch = type(image.memory.obj) is mmap.mmap  # `freeze_for` has just written it
        # The pickles of a plain image are not trusted, so its copy must be plain too.
        if (is_root or is_scratch) and (len(views) == 1 or not image.is_plain):
            images.append(image)
    return max(images, key=lambda image: len(image.memory), default=None)
