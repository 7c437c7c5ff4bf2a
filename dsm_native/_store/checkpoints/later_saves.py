"""The empty files that record that a cache was flushed after a checkpoint with its unsaved values.

A *receipt* is beside the checkpoint's newest file. Its name depends on that file's identity, so it
never applies to another checkpoint. Any process may create one, without the directory's lock.
"""

from __future__ import annotations

import contextlib
import os
import re

from dsm_native._native.checkpoints.frames import hash64

RECEIPT = re.compile(r"(.+)\.[0-9a-f]{16}\.saved")  # the group is the checkpoint file


def name_receipt(file: str, identity: int, cache: str) -> str:
    """Return the path of a cache's receipt for a checkpoint file."""
    key = f"{identity:016x}{cache}".encode(errors="surrogatepass")
    return f"{file}.{hash64(key):016x}.saved"


def has_checkpoint(receipt: str) -> bool:
    """Return whether the checkpoint file of a receipt exists."""
    return os.path.exists(receipt.rsplit(".", 2)[0])


def create_receipt(receipt: str) -> None:
    """Create a receipt durably, unless its checkpoint is gone or the directory refuses it."""
    if has_checkpoint(receipt):
        with contextlib.suppress(OSError):
            os.close(os.open(receipt, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
            folder = os.open(os.path.dirname(receipt), os.O_DIRECTORY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)
