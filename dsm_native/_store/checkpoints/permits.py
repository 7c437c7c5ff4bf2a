"""The files that tell a restore what to do with the unsaved values of a write-back cache.

They are beside the checkpoint's newest file. Their names depend on that file's identity, so they
never apply to another checkpoint.

    FILE.HASH.unsaved   A *permit* to load the values. It records its own path, inode and time of
                        creation, because a copy would outlast its withdrawal.
    FILE.HASH.obsolete  The values must be skipped. That stays true, so a copy is valid too.

With neither, the values are *in doubt*: a restore raises until `dsm unsaved` has created one. Any
process may withdraw a permit or mark values as obsolete, without the directory's lock.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from _io import open  # noqa: A004 - tests replace the built-in name

from dsm_native._native.arrays.files import read_birth_time
from dsm_native._native.checkpoints.frames import hash64
from dsm_native.exceptions import UsageError

PERMIT = re.compile(r"(.+)\.[0-9a-f]{16}\.(?:unsaved|obsolete)")  # the group is the checkpoint file


def name_permit(file: str, identity: int, cache: str) -> str:
    """Return the absolute path of a cache's permit for a checkpoint file."""
    key = f"{identity:016x}{cache}".encode(errors="surrogatepass")
    return f"{os.path.realpath(file)}.{hash64(key):016x}.unsaved"


def _name_mark(permit: str) -> str:
    return permit.removesuffix("unsaved") + "obsolete"


def name_file(permit: str) -> str:
    """Return the checkpoint file to which a permit belongs."""
    return permit.rsplit(".", 2)[0]


def _identify(permit: str) -> bytes:
    return os.fsencode(f"{os.stat(permit).st_ino} {read_birth_time(permit)} {permit}")


def _sync_folder(permit: str) -> None:
    with contextlib.suppress(OSError):  # not every file system supports it
        folder = os.open(os.path.dirname(permit), os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def create_permit(permit: str) -> None:
    """Create a permit. The commit of its checkpoint syncs the directory."""
    with open(permit, "xb", buffering=0) as file:
        os.fchmod(file.fileno(), 0o644)  # root may write the checkpoint of another user
        file.write(_identify(permit))
        os.fsync(file.fileno())


def renew_permit(permit: str) -> None:
    """Replace a permit that is missing or invalid."""
    withdraw_permit(permit)
    create_permit(permit)
    _sync_folder(permit)


def withdraw_permit(permit: str) -> None:
    """Remove a permit durably, if it exists. That needs no free space."""
    with contextlib.suppress(OSError):
        os.unlink(permit)
        _sync_folder(permit)


def mark_obsolete(permit: str) -> None:
    """Have restores skip the values. The file is empty, so most full disks accept it."""
    os.close(os.open(_name_mark(permit), os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644))
    _sync_folder(permit)


def is_obsolete(permit: str) -> bool:
    """Return whether restores must skip the values."""
    return os.path.exists(_name_mark(permit))


def is_in_doubt(permit: str) -> bool:
    """Return whether the values are not obsolete, and their permit is missing or is a copy."""
    with contextlib.suppress(OSError), open(permit, "rb") as file:
        if file.read() == _identify(permit):
            return False
    return not is_obsolete(permit)


def describe_doubt(file: str, counts: dict[str, int]) -> UsageError:
    """Return the error for the numbers of values in doubt, by the names of their caches."""
    values = " and ".join(f"{count} of write-back cache {name!r}" for name, count in counts.items())
    path, step = shlex.quote(os.path.abspath(file)), ""
    if not os.path.isfile(file):
        path, step = "FILE", "Write the stream to a FILE, and restore that. "
    return UsageError(
        f"cannot restore {file}: it has unsaved values ({values}), and their backing store may "
        "have newer ones. The checkpoint was copied or moved, or the cache has tried to save "
        f"since. Nothing was changed. {step}To write the values to the backing store, run "
        f"`dsm unsaved {path} --apply`. To drop them, run `dsm unsaved {path} --discard`. Then "
        "start again"
    )
