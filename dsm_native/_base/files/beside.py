"""Names the hidden files next to a checkpoint directory, which may change during its backup.

The directory itself must not change while a backup holds its lock, or `tar` reports an error.
"""

from __future__ import annotations

import os


def name_beside(path: str, suffix: str) -> str:
    """Return `DIR/.NAME.suffix` for the directory `DIR/NAME`."""
    parent, name = os.path.split(os.path.realpath(path))
    return os.path.join(parent, f".{name}.{suffix}")


def can_write_beside(path: str) -> bool:
    """Return whether the parent is writable, and on the same volume as the directory."""
    parent = os.path.join(path, os.pardir)
    return os.stat(parent).st_dev == os.stat(path).st_dev and os.access(parent, os.W_OK)
