"""Saves the names of channels, so that a restarted cluster knows which channels are new.

sync/channel_sign.py describes the steps.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from dsm_native._lifetime import header
from dsm_native._native.cluster.handle import Handle
from dsm_native.checkpoints.directory import manifests
from dsm_native.checkpoints.replacement import is_in_place
from dsm_native.exceptions import DSMError
from dsm_native.sync import channel_numbers
from dsm_native.sync.channel_sign import IDENTITY_BYTES, LISTED, OUTDATED, read_line, write_line


def _identify_newest(path: str) -> bytes:
    number, file = max(manifests(path), default=(0, path))
    return b"%016x%016x" % (number, os.stat(file).st_ctime_ns)


def are_names_saved(path: str) -> bool:
    """Return whether the directory's newest checkpoint has the names of all channels."""
    with contextlib.suppress(OSError):
        return read_line(path)[1] == LISTED + _identify_newest(path)
    return False


@contextlib.contextmanager
def saving_names(handle: Handle, path: str, is_final: bool) -> Iterator[bool]:
    """Inside `writing`, store the names for the block's checkpoint. Yield whether they changed."""
    has_changed, is_complete = True, False
    with contextlib.suppress(DSMError, OSError):  # the next start then trusts no name
        offset, line = read_line(path)
        is_due = bool(is_final and offset and header.read_directory(handle.descriptor) == path)
        is_due = is_due and not channel_numbers.lacks_names(handle, line.startswith(OUTDATED))
        if is_due and not line.startswith(LISTED):
            write_line(path, offset, LISTED + b"0" * IDENTITY_BYTES + b"\n")
        has_changed, is_complete = channel_numbers.store_names(handle), is_due
    yield has_changed
    with contextlib.suppress(OSError):
        if is_complete and not are_names_saved(path) and is_in_place(handle.descriptor, path):
            write_line(path, offset + 1, _identify_newest(path))
