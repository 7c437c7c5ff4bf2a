"""Decides whether the contents of the sources of a frozen file have changed.

A record has a source's name, its length, the hash of its content, and a *stamp* of its inode and
times. An equal stamp saves reading the source, and any other proves nothing. The content is read
only after the clock has left the stamp's tick, so every later write changes the stamp.

A copy has another stamp. Once it is hashed, a *proof* in `.NAME.stamps` links that stamp to the
content. A proof is a hash of both and stays true, so that file needs no lock. A kill or a race can
only lose proofs. Sources that are quick to hash get none.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from typing import Any

from dsm_native._frozen.file_format import hash_file, open_regular, read_status
from dsm_native._native import steady_time as time
from dsm_native._native.frozen.frozen import hash_bytes
from dsm_native.exceptions import UsageError

# The hash and the stamp are None if the content is unknown.
Record = tuple[str, int, int | None, tuple[int, ...] | None]
_Entry = tuple[str, str, os.stat_result, int]

_TICK_S = 0.025  # Linux takes the times of files from a clock with a tick of up to 10 ms
_COARSE_TICK_S = 2.025  # of file systems that store whole seconds
_SKEW_S = 60.0  # between our clock and that of a file server
_NAME_BYTES_MAX = 240
_PROOF_BYTES = 8
_PROOF_FILE_BYTES_MAX = 1 << 28
_UNPROVEN_BYTES_MAX = 1 << 19  # hashing these takes less than a millisecond
_OPEN_BYTES = 1 << 14  # the cost of opening a file, in hashed bytes
_OTHER_PROOFS_MIN = 256  # retained for other copies of the sources


def _get_stamp(status: os.stat_result) -> tuple[int, ...]:
    # Tools such as `cp -p` restore the time of modification, but not that of the last change.
    return status.st_ino, status.st_mtime_ns, status.st_ctime_ns


def hash_fields(*fields: object, seed: int = 0) -> int:
    """Return the hash of the texts of some fields."""
    return hash_bytes(os.fsencode("\0".join(map(str, fields))), seed)


def _hash_source(path: str) -> int:
    if (descriptor := open_regular(path)) is None:
        raise UsageError(
            f"cannot use {path!r} as a source: it is neither a regular file nor a directory; pass "
            "`version` instead"
        )
    return hash_file(descriptor.number)


class Source:
    """The state of a file at one moment."""

    layout: int | None = None  # of a directory: the hash of the paths in it
    file_count = 1

    def __init__(self, path: str, status: os.stat_result) -> None:
        self.path, self.name = path, os.path.basename(path)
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


def _list_inputs(root: str, location: str, records: Sequence[Record]) -> Iterator[_Entry]:
    """Yield the files below a directory with their hashes, and leave out the outputs.

    Reading many frozen files is slow. If a record has the stamp of all files, none is an output.
    """
    from dsm_native._frozen.source_outputs import Outputs
    from dsm_native._frozen.source_trees import walk_files

    outputs, stamp, frozen = Outputs(location), 0, []
    for folder, name, status in walk_files(root, outputs):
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
    paths: list[str], location: str, manifest: dict[str, Any] | None = None
) -> list[Source]:
    """Return the sources of a frozen file, in an order that stays the same if they all move.

    What the file's `manifest` lists is known to be no output.
    """
    places, records = (manifest["places"], manifest["sources"]) if manifest else ((), ())
    inputs, refreshed = {*paths}, set[str]()
    if unknown := inputs.difference(dict(places)):
        inputs -= _find_outputs(unknown, location)
    sources = [_inspect_source(it, location, refreshed, records) for it in inputs]
    return sorted(sources, key=lambda it: (it.name, it.layout or 0, it.path))


def _find_outputs(paths: set[str], location: str) -> set[str]:
    """A glob may list what a build has written. Most names show at once that it has not."""
    name = location.rpartition("/")[2]
    endings = ".frozen", ".draft", ".stamps", ".spare", os.path.splitext(name)[1] or name
    similar = [it for it in paths if it.endswith(endings) or "/.nfs" in it or "/.frozen-" in it]
    if not similar:
        return set()
    from dsm_native._frozen.source_outputs import Outputs

    return {*filter(Outputs(location).has_path, similar)}


def locate_beside(location: str, suffix: str) -> str:
    """Return the path of a hidden file that belongs to a frozen one."""
    folder, name = os.path.split(location)
    return os.path.join(folder, f".{os.fsdecode(os.fsencode(name)[:_NAME_BYTES_MAX])}{suffix}")


class Comparison:
    """Compares sources with the records of one frozen file, and reads as few as possible."""

    def __init__(self, location: str) -> None:
        self._path = locate_beside(location, ".stamps")
        self._stored: dict[bytes, None] | None = None  # the proofs, from the newest to the oldest
        self._used: dict[bytes, None] = {}
        self._has_waited = self._needs_proofs = False

    def find_change(
        self, sources: list[Source], records: list[Record], is_complete: bool
    ) -> str | None:
        """Describe a difference. Unless `is_complete`, the records may list more sources."""
        if len(sources) == len(records):
            candidates = [[record] for record in records]
        elif is_complete:
            return f"it was built from {len(records)} sources instead of {len(sources)}"
        else:
            candidates = [[it for it in records if it[0] == source.name] for source in sources]
        cost = sum(
            source.length + _OPEN_BYTES * source.file_count
            for source, found in zip(sources, candidates, strict=True)
            if found and found[0][3] != source.stamp
        )
        self._has_waited, self._needs_proofs = False, cost > _UNPROVEN_BYTES_MAX
        for source, found in zip(sources, candidates, strict=True):
            if is_complete and found[0][0] != source.name:  # `build` may use the names
                return f"it was not built from {source.path!r}"
            if not self._matches(source, found):
                return f"it was not built from the current content of {source.path!r}"
        return None

    def _matches(self, source: Source, records: list[Record]) -> bool:
        proofs = {}
        for _, length, code, stamp in records:
            if length == source.length and code is not None:
                if stamp == source.stamp:
                    return True
                proofs[code] = hash_fields(code, *source.stamp).to_bytes(_PROOF_BYTES, "little")
        if not proofs:
            return False
        for proof in proofs.values():
            if proof in self._read_proofs():
                self._used[proof] = None
                return True
        can_prove = self._needs_proofs and self._wait_for_tick(source)
        if (code := source.hash_content()) in proofs and can_prove:
            self._used[proofs[code]] = None
        return code in proofs

    def _wait_for_tick(self, source: Source) -> bool:
        """Return False instead if the wait would be long or useless."""
        if (tick_s := source.get_tick_s()) > _TICK_S:
            return False
        if tick_s and not self._has_waited:
            if not os.access(os.path.dirname(self._path), os.W_OK, effective_ids=True):
                return False
            time.sleep(tick_s)
            self._has_waited = True
        return True

    def _read_proofs(self) -> dict[bytes, None]:
        if self._stored is None:
            data = b""
            try:
                if (file := open_regular(self._path)) is not None:
                    length = min(os.fstat(file.number).st_size, _PROOF_FILE_BYTES_MAX)
                    data = os.read(file.number, length)
            except OSError:
                pass
            ends = range(_PROOF_BYTES, len(data) + 1, _PROOF_BYTES)
            self._stored = dict.fromkeys(data[end - _PROOF_BYTES : end] for end in ends)
        return self._stored

    def save_proofs(self, source_count: int) -> None:
        """Store the new proofs, if there are any and the directory is writable."""
        if self._stored is None or self._used.keys() <= self._stored.keys():
            return
        from contextlib import suppress

        proofs = [*self._used | self._stored][: 4 * source_count + _OTHER_PROOFS_MIN]
        with suppress(OSError):
            os.unlink(self._path)  # it may be a link, or belong to another user
        with suppress(OSError):
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
            try:
                os.write(descriptor, b"".join(proofs))
            finally:
                os.close(descriptor)


def record_sources(sources: list[Source]) -> list[Record]:
    """Return the records of the sources, before a build reads them."""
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
