"""Opens the files of another process through /proc."""

from __future__ import annotations

import os
from collections.abc import Callable

from dsm_native._base.standard_streams import move_above_streams


def reopen_descriptor(link: str, flags: int, is_expected: Callable[[str], bool]) -> int | None:
    """Return a new descriptor for a link in /proc/PID/fd, or None if it is not the expected file.

    The owner may reuse the number at any time. So `is_expected` first gets the link, because
    opening a foreign file can block or have effects, and then the link of the new descriptor.

    Raises:
        OSError: If the link is gone, or this process may not open it.
    """
    if not is_expected(link):
        return None
    number, is_verified = move_above_streams(os.open(link, flags)), False
    try:
        is_verified = is_expected(f"/proc/self/fd/{number}")
    finally:
        if not is_verified:
            os.close(number)
    return number if is_verified else None
