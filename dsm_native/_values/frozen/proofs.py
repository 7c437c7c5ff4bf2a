"""Remembers which files have been checked, in a hidden file that belongs to a frozen one.

A *proof* is a hash of a fact that stays true, such as that a file with some inode and times has
some content. Its file therefore needs no lock. A kill or a race can only lose proofs.

If the frozen file's directory is read-only, its hidden files are in the user's cache directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from dsm_native._native.frozen.frozen import hash_bytes
from dsm_native._values.frozen.file_format import open_regular

_NAME_BYTES_MAX = 240
_PROOF_BYTES = 8
_HIDDEN_BYTES_MAX = 1 << 28
_OTHER_PROOFS_MIN = 256  # retained for other copies of the files


def hash_fields(*fields: object, seed: int = 0) -> int:
    """Return the hash of the texts of some fields."""
    return hash_bytes(os.fsencode("\0".join(map(str, fields))), seed)


def locate_beside(location: str, suffix: str) -> str:
    """Return the path of a hidden file that belongs to a frozen one."""
    folder, _, name = location.rpartition("/")
    return f"{folder}/.{os.fsdecode(os.fsencode(name)[:_NAME_BYTES_MAX])}{suffix}"


def _list_places(location: str, suffix: str) -> Iterator[str]:
    yield locate_beside(location, suffix)
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    if os.path.isabs(cache):
        yield f"{cache}/dsm_native/.{hash_fields(os.path.normpath(location)):016x}.frozen{suffix}"


def read_hidden(location: str, suffix: str) -> Iterator[bytes]:
    """Yield the content of a hidden file from each of its places."""
    for path in _list_places(location, suffix):
        with suppress(OSError):
            if (file := open_regular(path)) is not None:
                yield os.read(file.number, min(os.fstat(file.number).st_size, _HIDDEN_BYTES_MAX))


def write_hidden(location: str, suffix: str, data: bytes, mode: int = 0o666) -> None:
    """Replace a hidden file in the first place that is writable, if there is one."""
    for is_cached, path in enumerate(_list_places(location, suffix)):
        with suppress(OSError):
            if is_cached:
                os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
            with suppress(FileNotFoundError):
                os.unlink(path)  # it may be a link, or belong to another user
            with suppress(FileExistsError):  # another process has just written it
                descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
                try:
                    os.write(descriptor, data)
                finally:
                    os.close(descriptor)
            return


class Proofs:
    """The proofs in `.NAME.stamps`, for one thread. That file is read only when one is needed."""

    def __init__(self, location: str) -> None:
        self._location = location
        self._unread: Iterator[bytes] | None = None
        self._stored: dict[bytes, None] = {}  # from the newest to the oldest
        self._used: dict[bytes, None] = {}

    def has(self, proof: int) -> bool:
        """Return whether a proof is stored."""
        self._unread = self._unread or read_hidden(self._location, ".stamps")
        while (key := proof.to_bytes(_PROOF_BYTES, "little")) not in self._stored:
            if (data := next(self._unread, None)) is None:
                return False
            ends = range(_PROOF_BYTES, len(data) + 1, _PROOF_BYTES)
            self._stored |= dict.fromkeys(data[end - _PROOF_BYTES : end] for end in ends)
        self._used[key] = None
        return True

    def add(self, proof: int) -> None:
        """Add a proof, which `save` stores."""
        if not self.has(proof):
            self._used[proof.to_bytes(_PROOF_BYTES, "little")] = None

    def save(self, source_count: int) -> None:
        """Store the new proofs, if there are any."""
        if not self._used.keys() <= self._stored.keys():
            self._stored = self._used | self._stored
            proofs = [*self._stored][: 4 * source_count + _OTHER_PROOFS_MIN]
            write_hidden(self._location, ".stamps", b"".join(proofs))
