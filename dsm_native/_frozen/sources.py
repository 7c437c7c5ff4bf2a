"""Decides whether the source files of a frozen file have changed.

A record has a source's name, its length, the hash of its content, and a *stamp* of its inode and
times. An equal stamp saves reading the source, and any other proves nothing. The content is read
only after the clock has left the stamp's tick, so every later write changes the stamp.
"""

from __future__ import annotations

import os

from dsm_native._frozen.file_format import hash_file, open_regular
from dsm_native._native import steady_time as time
from dsm_native.exceptions import UsageError

# The hash and the stamp are None if the content is unknown.
Record = tuple[str, int, int | None, tuple[int, ...] | None]

_TICK_S = 0.025  # Linux takes the times of files from a clock with a tick of up to 10 ms
_COARSE_TICK_S = 2.025  # of file systems that store whole seconds
_SKEW_S = 60.0  # between our clock and that of a file server


def sort_sources(paths: list[str]) -> list[str]:
    """Return the paths in an order that stays the same if their directories move."""
    return sorted(set(paths), key=lambda path: (os.path.basename(path), path))


def _get_stamp(status: os.stat_result) -> tuple[int, ...]:
    # Tools such as `cp -p` restore the time of modification, but not that of the last change.
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns


def _hash_source(path: str) -> int:
    if (descriptor := open_regular(path)) is None:
        raise UsageError(
            f"cannot use {path!r} as a source: it is not a regular file; list the files of a "
            "directory, or pass `version`"
        )
    return hash_file(descriptor.number)


def _matches(path: str, record: Record) -> bool:
    _, length, code, stamp = record
    status = os.stat(path)
    if status.st_size != length or code is None:
        return False
    return _get_stamp(status) == stamp or _hash_source(path) == code


def find_change(paths: list[str], records: list[Record], is_complete: bool) -> str | None:
    """Describe a difference from the records. Unless `is_complete`, these may list more sources."""
    if len(paths) == len(records):
        candidates = [[record] for record in records]
    elif is_complete:
        return f"it was built from {len(records)} sources instead of {len(paths)}"
    else:
        candidates = [[it for it in records if it[0] == os.path.basename(path)] for path in paths]
    for path, found in zip(paths, candidates, strict=True):
        if is_complete and found[0][0] != os.path.basename(path):  # `build` may use the names
            return f"it was not built from {path!r}"
        if not any(_matches(path, record) for record in found):
            return f"it was not built from the current content of {path!r}"
    return None


def record_sources(paths: list[str]) -> list[Record]:
    """Return the records of the sources, before a build reads them."""
    statuses = [os.stat(path) for path in paths]
    now = time.time()
    ticks = [
        _TICK_S if status.st_ctime_ns % 10**9 else _COARSE_TICK_S
        for status in statuses
        if status.st_ctime_ns % 10**9 or now - status.st_ctime < _SKEW_S
    ]
    time.sleep(max(ticks, default=0.0))
    return [
        (os.path.basename(path), status.st_size, _hash_source(path), _get_stamp(status))
        for path, status in zip(paths, statuses, strict=True)
    ]


def discard_changed(paths: list[str], records: list[Record]) -> list[str]:
    """After a build, make the records of changed sources match nothing. Return those sources.

    A source that has its old content again counts too, because the build may have read another.
    """
    changed = []
    for index, (path, (name, length, _, stamp)) in enumerate(zip(paths, records, strict=True)):
        try:
            status = os.stat(path)
        except FileNotFoundError:
            status = None
        if status is None or (status.st_size, _get_stamp(status)) != (length, stamp):
            records[index] = name, length, None, None
            changed.append(path)
    return changed
