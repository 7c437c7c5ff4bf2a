"""Checks the arguments that all maps have in common. tests/conformance/test_maps.py has the rules.

The errors are those of the standard library, or their subclasses with the same words.
"""

from __future__ import annotations

from dsm_native._base.threads import importing
from dsm_native.exceptions import ArgumentTypeError, UsageError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

COUNT_MAX = 1 << 30  # a larger chunk or buffer holds every input as well


def _parse_count(name: str, value: Any) -> int | None:
    if type(value) is int:
        return value
    with importing:
        from dsm_native._native.parsing import as_count  # too slow for the start of `mp.Pool`

    return as_count(name, value)


def check_chunksize(chunksize: Any, default: int = 1, *, is_of_imap: bool = False) -> int:
    """Return the number of items in a chunk.

    A map that chooses a size itself has the `default` 0. It also accepts 0, which a program gets by
    dividing few items among its workers.
    """
    if chunksize is None:
        return default
    if (size := _parse_count("chunksize", chunksize)) is None:
        raise ArgumentTypeError(f"chunksize must be an int, not {chunksize!r}")
    if size < default:
        text = f"Chunksize must be 1+, not {size}" if is_of_imap else "chunksize must be >= 1."
        raise ValueError(text)
    return min(size, COUNT_MAX)


def check_buffersize(buffersize: Any) -> int:
    """Return the most chunks that may be sent and unread, or 0 for None."""
    if buffersize is None:
        return 0
    if (size := _parse_count("buffersize", buffersize)) is None:
        raise ArgumentTypeError(f"buffersize must be an integer or None, not {buffersize!r}")
    if size < 1:
        raise UsageError(f"buffersize must be None or > 0, not {size}")
    return min(size, COUNT_MAX)
