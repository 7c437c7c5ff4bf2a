"""Decides when a host's nodes must compare their modules with the files again.

A node does that once for each submitting process, and restarts on a difference (nodes/releases.py).
A worker of Dask or Ray outlives many versions of a program. It therefore counts as a new submitter
for each new executor, and after Dask's `upload_file`. That also discards the worker's own reload of
an unchanged upload, which must not restart the nodes. The caller holds a lock.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import sys
from _io import open  # noqa: A004 - tests replace the built-in name
from typing import NamedTuple

from dsm_native._tasks.nodes.preparation import forget_submitter

EXECUTORS_MAX = 1024  # a forgotten executor only causes another comparison
CODE_SUFFIXES = (".py", ".zip", ".egg", ".pyz")  # of the files that `upload_file` imports


class _Upload(NamedTuple):
    digest: bytes
    modified_ns: int  # of the first upload with this content
    signature: tuple[int, int]  # changes with each write


_executors: dict[bytes, None] = {}  # the oldest is first
_uploads: dict[str, _Upload] = {}


def follow_code_changes(executor: bytes) -> None:
    """Before a batch of this executor runs, request a comparison if one is due."""
    is_due = executor not in _executors
    _executors[executor] = None
    if len(_executors) > EXECUTORS_MAX:
        del _executors[next(iter(_executors))]
    for path in _list_uploads():
        with contextlib.suppress(OSError):  # the file was deleted
            is_due |= _record_upload(path)
    if is_due:
        forget_submitter()


def _list_uploads() -> list[str]:
    try:
        folder = sys.modules["distributed"].get_worker().local_directory
        return [f"{folder}/{name}" for name in os.listdir(folder) if name.endswith(CODE_SUFFIXES)]
    except (KeyError, ValueError, OSError):  # this is no Dask worker, or its directory is gone
        return []


def _record_upload(path: str) -> bool:
    """Return whether the file has been uploaded since the last call."""
    known, info = _uploads.get(path), os.stat(path)
    signature = info.st_ctime_ns, info.st_size
    if known is not None and known.signature == signature:
        return False
    with open(path, "rb") as file:
        digest = hashlib.file_digest(file, "blake2b").digest()
    if known is None or known.digest != digest:
        _uploads[path] = _Upload(digest, info.st_mtime_ns, signature)
    else:  # a program uploads its modules in each run, and the nodes would take that for an edit
        if info.st_mtime_ns != known.modified_ns:
            os.utime(path, ns=(info.st_atime_ns, known.modified_ns))
        _uploads[path] = known._replace(signature=signature)
    return True
