"""Decides whether the contents of the sources of a frozen file have changed.

A record has a source's name, its length, the hash of its content, and a *stamp* of its inode and
times. An equal stamp saves reading the source, and any other proves nothing. The content is read
only after the clock has left the stamp's tick, so every later write changes the stamp.

A copy has another stamp. Once it is hashed, a proof (proofs.py) links that stamp to the content.
Sources that are quick to hash get none.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from dsm_native._base.files.locked_files import close_unlocked, retain_if_locked
from dsm_native._native import steady_time as time
from dsm_native._values.frozen.file_format import hash_file, open_regular, read_status
from dsm_native._values.frozen.proofs import Proofs, hash_fields
from dsm_native.exceptions import UsageError

# The hash and the stamp are None if the content is unknown.
Record = tuple[str, int, int | None, tuple[int, ...] | None]
_File = tuple[str, str, os.stat_result]
_Entry = tuple[str, str, os.stat_result, int]

_TICK_S = 0.025  # Linux takes the times of files from a clock with a tick of up to 10 ms
_COARSE_TICK_S = 2.025  # of file systems that store whole seconds
_SKEW_S = 60.0  # between our clock and that of a file server
UNPROVEN_BYTES_MAX = 1 << 19  # hashing these takes less than a millisecond
_PAGE_BYTES_MIN = 512  # the length of an SQLite database is a multiple of it
_OPEN_BYTES = 1 << 14  # the cost of opening a file, in hashed bytes


def _get_stamp(status: os.stat_result) -> tuple[int, ...]:
    # Tools such as `cp -p` restore the time of modification, but not that of the last change.
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns


def _hash_source(path: str) -> int:
    if (descriptor := open_regular(path)) is None:
        raise UsageError(
            f"cannot use {path!r} as a source: it is neither a regular file nor a directory; pass "
            "`version` instead"
        )
    try:
        return hash_file(descriptor.number)
    finally:
        retain_if_locked(descriptor)


def _is_database_scratch(path: str, length: int) -> bool:
    """Return whether SQLite has a file only while a connection is open, and no data in it."""
    is_similar = path.endswith("-shm") or (path.endswith("-wal") and not length)
    return is_similar and os.path.isfile(path[:-4])


def _find_log(path: str, length: int) -> str | None:
    """SQLite commits to a log beside the target of a link, and changes the database later."""
    if not length or length % _PAGE_BYTES_MIN:
        return None
    return f"{os.path.realpath(path) if os.path.islink(path) else path}-wal"


class Source:
    """The state of a file at one moment."""

    layout: int | None = None  # of a directory: the hash of the paths in it
    file_count = 1

    def __init__(self, path: str, status: os.stat_result) -> None:
        self.path, self.name = path, path.rpartition("/")[2]
        self.length, self.stamp = status.st_size, _get_stamp(status)
        self.changed_ns = status.st_ctime_ns

    def list_files(self) -> list[str]:
        """Return the paths of the regular files."""
        return [self.path]

    def hash_content(self) -> int:
        """Read the source."""
        return _hash_source(self.path)

    def get_tick_s(self) -> float:
        """Return for how long a write could still leave the stamp as it is."""
        if time.time() - self.changed_ns / 1e9 >= _SKEW_S:
            return 0.0
        return _TICK_S if self.changed_ns % 10**9 else _COARSE_TICK_S

    def settle(self, may_wait: bool) -> bool:
        """Return whether every write from now on changes the stamp. This waits a tick at most."""
        if (tick_s := self.get_tick_s()) != _TICK_S:
            return not tick_s
        from dsm_native._base.files.file_systems import is_local

        deadline, has_our_clock = time.monotonic() + tick_s, False
        with suppress(OSError):  # another process has replaced it
            has_our_clock = is_local(self.path)
        while not (has_our_clock and time.read_file_date_ns() > self.changed_ns):
            if not may_wait or time.monotonic() > deadline:
                return may_wait
            time.sleep(0.001)
        return True


def _add_logs(root: str, files: Iterable[_File]) -> Iterator[_File]:
    """Also yield the log of each linked database, with its absolute folder."""
    for folder, name, status in files:
        path = f"{root}/{folder}{name}"
        if (log := _find_log(path, status.st_size)) and log != f"{path}-wal":
            with suppress(FileNotFoundError):
                if (log_status := read_status(log)).st_size:
                    yield f"{os.path.dirname(log)}/", os.path.basename(log), log_status
            with suppress(FileNotFoundError):
                status = read_status(path)  # the log may have been written back meanwhile
        yield folder, name, status


def _list_inputs(root: str, location: str, records: Sequence[Record]) -> Iterator[_Entry]:
    """Yield the files below a directory with their hashes, and leave out the outputs.

    Reading many frozen files is slow. If a record has the stamp of all files, none is an output.
    """
    from dsm_native._values.frozen.source_outputs import Outputs
    from dsm_native._values.frozen.source_trees import walk_files

    outputs, stamp, frozen = Outputs(location), 0, []
    for folder, name, status in _add_logs(root, walk_files(root, outputs)):
        if name[-4:-3] == "-" and _is_database_scratch(f"{root}/{folder}{name}", status.st_size):
            continue
        stamp ^= (code := hash_fields(folder + name, status.st_size, *_get_stamp(status)))
        if name.endswith(".frozen"):
            frozen.append((folder, name, status, code))
        else:
            yield folder, name, status, code
    is_recorded = bool(frozen) and any(record[3] == (stamp,) for record in records)
    for entry in frozen:
        if is_recorded or not outputs.is_derived(os.path.join(root, *entry[:2]), root):
            yield entry


class _Directory(Source):
    """The state of all files below a directory. They have one record."""

    def __init__(self, path: str, location: str, records: Sequence[Record]) -> None:
        self.path, self.name, self.length, self.changed_ns = path, ".", 0, 0
        files, stamp = [], 0
        for folder, name, status, code in _list_inputs(path, location, records):
            files.append((name, folder))
            stamp ^= code
            self.length += status.st_size
            self.changed_ns = max(self.changed_ns, status.st_ctime_ns)
        self._files = [folder + name for name, folder in sorted(files)]
        self.file_count = len(files)
        self.stamp, self.layout = (stamp,), hash_fields(*self._files)

    def list_files(self) -> list[str]:
        return [os.path.join(self.path, file) for file in self._files]

    def hash_content(self) -> int:
        code = 0
        for file in self._files:
            try:
                content = _hash_source(os.path.join(self.path, file))
            except FileNotFoundError:  # so the stamp has changed too
                continue
            code = hash_fields(os.path.basename(file), content, seed=code)
        return code


def _inspect_source(
    path: str, location: str, refreshed: set[str], records: Sequence[Record] = ()
) -> Source:
    if stat.S_ISDIR((status := read_status(path, refreshed)).st_mode):
        return _Directory(path, location, records)
    return Source(path, status)


def inspect_sources(
    paths: Iterable[str], location: str, manifest: dict[str, Any] | None = None
) -> list[Source]:
    """Return the sources of a frozen file, in an order that stays the same if they all move.

    What the file's `manifest` lists is known to be no output.
    """
    places, records = (manifest["places"], manifest["sources"]) if manifest else ((), ())
    inputs, refreshed = {*paths}, set[str]()
    if unknown := inputs.difference(dict(places)):
        inputs -= _find_outputs(unknown, location)
    sources: dict[str, Source] = {}

    def add_source(path: str) -> Source | None:
        try:
            source = _inspect_source(path, location, refreshed, records)
        except FileNotFoundError:
            if _is_database_scratch(path, 0):  # its last connection has just been closed
                return None
            raise
        if not _is_database_scratch(path, source.length):
            sources[path] = source
        return source

    for path in inputs:
        source = add_source(path)
        if type(source) is Source and (log := _find_log(path, source.length)):
            if os.access(log, os.F_OK):
                add_source(log)
            add_source(path)  # the log may have been written back meanwhile
    return sorted(sources.values(), key=lambda it: (it.name, it.layout or 0, it.path))


def _find_outputs(paths: set[str], location: str) -> set[str]:
    """A glob may list what a build has written. Most names show at once that it has not."""
    name = location.rpartition("/")[2]
    endings = ".frozen", ".draft", ".stamps", ".spare", os.path.splitext(name)[1] or name
    similar = [it for it in paths if it.endswith(endings) or "/.nfs" in it or "/.frozen-" in it]
    if not similar:
        return set()
    from dsm_native._values.frozen.source_outputs import Outputs

    return {*filter(Outputs(location).has_path, similar)}


def find_change(sources: list[Source], records: list[Record], proofs: Proofs) -> str | None:
    """Describe a difference in content. If there are more records, they are chosen by name."""
    if len(sources) == len(records):
        candidates = [[record] for record in records]
    else:
        candidates = [[it for it in records if it[0] == source.name] for source in sources]
    unknown = [
        (source, found)
        for source, found in zip(sources, candidates, strict=True)
        if not found or found[0][3] != source.stamp or found[0][1] != source.length
    ]
    if not unknown:
        return None
    cost = sum(source.length + _OPEN_BYTES * source.file_count for source, _ in unknown)
    newest = max((source for source, _ in unknown), key=lambda source: source.changed_ns)
    can_prove = cache(lambda: cost > UNPROVEN_BYTES_MAX and newest.settle(may_wait=True))
    close_unlocked()
    for source, found in unknown:
        if not _matches(source, found, proofs, can_prove):
            return f"it was not built from the current content of {source.path!r}"
    return None


def _matches(
    source: Source, records: list[Record], proofs: Proofs, can_prove: Callable[[], bool]
) -> bool:
    wanted = {}
    for _, length, code, stamp in records:
        if length == source.length and code is not None:
            if stamp == source.stamp:
                return True
            wanted[code] = hash_fields(code, *source.stamp)
    if not wanted or any(map(proofs.has, wanted.values())):
        return bool(wanted)
    is_settled = can_prove() and source.get_tick_s() <= _TICK_S
    if (code := source.hash_content()) in wanted and is_settled:
        proofs.add(wanted[code])
    return code in wanted


def record_sources(sources: list[Source]) -> list[Record]:
    """Return the records of the sources, before a build reads them."""
    close_unlocked()
    if sources:
        time.sleep(max(_TICK_S, *map(Source.get_tick_s, sources)))
    return [(it.name, it.length, it.hash_content(), it.stamp) for it in sources]


def discard_changed(sources: list[Source], records: list[Record], location: str) -> list[str]:
    """After a build, make the records of changed sources match nothing. Return their paths.

    A source that has its old content again counts too, because the build may have read another.
    """
    changed: list[str] = []
    refreshed: set[str] = set()
    for index, old in enumerate(sources):
        try:
            new = _inspect_source(old.path, location, refreshed)
        except FileNotFoundError:
            new = None
        if new is None or (new.length, new.stamp) != (old.length, old.stamp):
            records[index] = old.name, old.length, None, None
            changed.append(old.path)
    return changed
