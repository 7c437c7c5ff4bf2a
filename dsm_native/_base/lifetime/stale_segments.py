"""Finds and removes the segments that killed clusters left in /dev/shm.

This user's segments have names that start with "dsm-<uid>-", or with "dsm-0-" if root has given
them to this user (csrc/mem/user.h). A cluster's control segment determines whether the cluster is
in use (csrc/node/lifetime.h), and all its segments are removed together. A segment without a
control segment is stale if no process holds its presence lock. The kernel releases that lock when
the last process that maps the segment exits.

The names of array segments include the cluster's identity, so a later cluster of the same name does
not retain them. If a segment cannot be checked, for lack of a descriptor or of permission,
SystemCallError is raised. Such a segment never counts as stale.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import posix
import re
from _io import open  # noqa: A004 - tests replace the built-in name
from collections.abc import Iterable, Iterator

from dsm_native._base.lifetime.unit import F_OFD_SETLK, GUARD, UNITS, file_lock, is_locked
from dsm_native._base.threads import sleep
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import find_user
from dsm_native._native.cluster.members import (
    LAYOUT_VERSION,
    clear,
    segment_alone,
    segment_sweep,
    user_number,
)
from dsm_native._native.lifetime import header, rules

FOLDER = "/dev/shm"
POLL_S = 0.002
MP_PRIVATE = ".mp.private"  # the name suffix of the cluster that `mp.Manager` creates
MP_STORE_FILE = ".memfd" + MP_PRIVATE  # if its data is outside /dev/shm (csrc/mem/store_file.h)
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
# Few programs use these two patterns, so they are not compiled during the import.
NODE = r"(?P<control>dsm-\d+-.+)-n\d+(-next)?"  # or its handover file, see releases.py
ARRAY = r"(?P<control>dsm-\d+-[^-]+)-a(?P<identity>[0-9a-f]{16})[0-9a-f]+-[0-9]+"


def control_of(name: str) -> str:
    """Return the name of a cluster's control segment, which is the prefix of its other segments."""
    return f"dsm-{find_user(name)}-{name.replace('-', '+')}"


def segment_of(name: str, node: int) -> str:
    """Return the name of a node's segment, without the directory."""
    return f"{control_of(name)}-n{node}"


def segments() -> list[str]:
    """Return the names of all of this user's segments, without the directory."""
    return _list_files("dsm-")


def _semaphores() -> list[str]:
    """Return the file names of this user's notifiers (csrc/array/array_notifier.h)."""
    return _list_files("sem.dsm-")


def _list_files(prefix: str) -> list[str]:
    user = user_number()
    own, of_root = f"{prefix}{user}-", f"{prefix}0-"
    return sorted(
        name
        for name in os.listdir(FOLDER)
        if name.startswith(own) or (name.startswith(of_root) and _owner(name) == user)
    )


def _owner(file: str) -> int | None:
    try:
        return os.lstat(f"{FOLDER}/{file}").st_uid
    except FileNotFoundError:
        return None


def _clusters(found: list[str]) -> list[str]:
    """Return the names of the clusters whose control segments are in the list."""
    tails = (segment.split("-", 2)[-1] for segment in found)
    names = (tail.replace("+", "-") for tail in tails if "-" not in tail)
    return [name for name in names if NAME.fullmatch(name)]


def list_clusters() -> list[str]:
    """Return the names of all of this user's clusters."""
    return _clusters(segments())


def is_used(control: int) -> bool:
    """Return whether a cluster has an owner or a client, which may be the caller."""
    # Unlike F_OFD_GETLK, this command also reports the lock of the descriptor itself.
    lock = file_lock(control, fcntl.F_GETLK, fcntl.F_WRLCK, header.KEEPING)
    return lock == fcntl.F_RDLCK or header.has_owner(control)


@contextlib.contextmanager
def excluding_clients(control: int, wait_s: float) -> Iterator[bool]:
    """Keep clients from attaching. Yield False instead if the cluster is in use or stays locked."""
    deadline = time.monotonic() + wait_s
    while not is_used(control):
        try:
            file_lock(control, F_OFD_SETLK, fcntl.F_WRLCK, header.KEEPING)
        except (BlockingIOError, PermissionError):
            if time.monotonic() >= deadline:
                break
            sleep(POLL_S)
            continue
        try:
            yield True
        finally:  # a forked child shares the descriptor
            file_lock(control, F_OFD_SETLK, fcntl.F_UNLCK, header.KEEPING)
        return
    yield False


def clean_expired() -> list[str]:
    """Remove stale segments, except those of ownerless clusters that may still be reopened."""
    found = segments()
    # `clear` would spare those of another layout too, but it locks their files.
    names = [name for name in _clusters(found) if not (other_layout(name) and detached(name))]
    cleared = list(filter(clear_expired, names))
    removed = [segment for segment in found if belongs(segment, cleared)]
    for segment in removed:  # `clear` cannot find the arrays of another layout
        if re.fullmatch(ARRAY, segment) and not is_retained(segment):
            segment_sweep("/" + segment)
    others = [segment for segment in found if segment not in removed and not _clusters([segment])]
    others += _semaphores()  # the process that opened a notifier holds its presence lock
    return removed + [one for one in others if not is_retained(one) and segment_sweep("/" + one)]


def clear_expired(name: str) -> bool:
    """Remove an expired cluster. One that this process cannot map is left to another process."""
    if name.endswith(MP_PRIVATE) and _has_guard(name):  # it waits for a child that is starting
        return False
    try:
        return clear(name, expired=True) or (_may_sweep_saved(name) and clear(name))
    except OSError as error:
        if error.errno != errno.ENOMEM:  # it exceeds this process's limit on address space
            raise
        return False


def _has_guard(name: str) -> bool:
    with contextlib.suppress(FileNotFoundError), open(f"{FOLDER}/{control_of(name)}", "rb") as file:
        return is_locked(file.fileno(), GUARD, UNITS)
    return False


def _may_sweep_saved(name: str) -> bool:
    """The core spares every cluster with a schedule, because it cannot tell whether it is saved."""
    with contextlib.suppress(FileNotFoundError), open(f"{FOLDER}/{control_of(name)}", "rb") as file:
        control = file.fileno()
        return (
            header.read(control, "layout_version") == LAYOUT_VERSION
            and header.read(control, "schedule") != 0
            and not header.read(control, "held")
            and header.read_seconds(control, "linger") <= header.LINGER_MAX_S
            and 0 < header.read_seconds(control, "ends") <= time.monotonic()
            and not is_locked(control, header.GUARDED)
            and rules.decide(rules.SWEEP, read_state(name)) == rules.REMOVE
        )
    return False


def read_state(name: str) -> str:
    """Return `rules.UNSAVED` if the cluster may need a checkpoint, or else `rules.SAVED`."""
    with contextlib.suppress(FileNotFoundError), open(f"{FOLDER}/{control_of(name)}", "rb") as file:
        control = file.fileno()
        is_own = header.read(control, "layout_version") == LAYOUT_VERSION
        if (is_own or header.read_directory(control)) and header.is_unsaved(control):
            return rules.UNSAVED
    return rules.SAVED


def is_retained(segment: str) -> bool:
    """Return whether this is a node or array segment of an existing cluster."""
    found = re.fullmatch(NODE, segment) or re.fullmatch(ARRAY, segment)
    if found is None or segment_alone("/" + found["control"]) is None:
        return False
    if found.re.pattern == NODE:
        return True
    control, identity = found["control"], int(found["identity"], 16)
    if _read(control, "config.cluster_id") == identity:
        return True
    # The node headers repeat the identity, so one corrupt header cannot make an array look stale.
    nodes = (other for other in segments() if other.startswith(f"{control}-n"))
    return any(_read(node, "config.cluster_id") == identity for node in nodes)


def _read(segment: str, field: str) -> int:
    try:
        with open(f"{FOLDER}/{segment}", "rb") as file:
            return header.read(file.fileno(), field)
    except FileNotFoundError:
        return 0


def belongs(segment: str, clusters: Iterable[str]) -> bool:
    """Return whether the segment belongs to one of the clusters."""
    return any(f"{segment}-".startswith(f"{control_of(name)}-") for name in clusters)


def taken_bytes(name: str) -> int:
    """Return the bytes that a cluster uses in /dev/shm, including free space in its segments."""
    return sum(measure_files(name).values())


def measure_files(name: str) -> dict[str, int]:
    """Return the bytes that each segment of a cluster uses in /dev/shm."""
    sizes = {}
    for segment in segments():
        if belongs(segment, [name]):
            with contextlib.suppress(FileNotFoundError):
                sizes[segment] = posix.stat(f"{FOLDER}/{segment}").st_blocks * 512
    return sizes


def list_unused_files() -> list[str]:
    """Return the segments and notifiers that no process has open."""
    return ownerless() + [name for name in _semaphores() if _unused(name)]


def ownerless() -> list[str]:
    """Return the segments that no process has open."""
    return [name for name in segments() if _unused(name)]


def _unused(segment: str) -> bool:
    found = re.fullmatch(NODE, segment) or re.fullmatch(ARRAY, segment)
    if is_retained(segment) and found is not None:
        return segment_alone("/" + found["control"]) is True
    return segment_alone("/" + segment) is True


def left() -> list[str]:
    """Return the names of the clusters that have no attached process and can be reopened."""
    names = _clusters(segments())
    return [name for name in names if segment_alone("/" + control_of(name)) and detached(name)]


def detached(name: str) -> bool:
    """Return whether the cluster outlives its creator."""
    return _read(control_of(name), "detached") == header.DETACHED


def read_identity(name: str) -> int:
    """Return the random number that identifies this machine's cluster, or 0 if it has none."""
    return _read(control_of(name), "config.cluster_id")


def other_layout(name: str) -> int | None:
    """Return the cluster's layout version if it differs from that of this release, else None."""
    control = control_of(name)
    if _read(control, "magic") != header.CONTROL_MAGIC:
        return None
    version = _read(control, "layout_version")
    return None if version in (0, LAYOUT_VERSION) else version


def running() -> Iterator[str]:
    """Yield the names of the clusters that have an attached process."""
    for name in _clusters(segments()):
        if segment_alone("/" + control_of(name)) is False:
            yield name
