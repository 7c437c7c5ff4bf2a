"""What killed clusters left in /dev/shm: finding it and removing it.

A segment is ours if its name begins with "dsm-<uid>-". Whether a cluster is of use to anybody is
told by its control segment (csrc/node/lifetime.h); it goes with all others of the cluster. What has
none is dead if nobody holds its presence lock, which the kernel drops with the last process that
maps it. The names of arrays carry the cluster's identity, so that a later cluster of the same name
does not keep them. What this process cannot tell, for
want of a descriptor or of permission, is SystemCallError and never "dead".
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator

from dsm_native._native.members import (
    LAYOUT_VERSION,
    clear,
    segment_alone,
    segment_sweep,
    user_number,
)

FOLDER = "/dev/shm"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
IDENTITY_OFFSET = 16  # of cluster_id in the control segment, docs/segment-format.md
DETACHED_OFFSET, DETACHED = 188, 0x58E1934D
CONTROL_MAGIC = int.from_bytes(b"\0DSMCTRL", "little")
LAYOUT_OFFSET = 8
NODE = re.compile(r"(?P<control>dsm-\d+-.+)-n\d+")
ARRAY = re.compile(r"(?P<control>dsm-\d+-[^-]+)-a(?P<identity>[0-9a-f]{16})[0-9a-f]+-[0-9]+")


def control_of(name: str) -> str:
    """Return the file name of a cluster's control segment, which prefixes its other files.

    A hyphen of the name becomes "+", so that it cannot start a suffix (csrc/mem/file_name.h).
    """
    return f"dsm-{user_number()}-{name.replace('-', '+')}"


def segment_of(name: str, node: int) -> str:
    """Name of the segment of a cluster's node, without the folder."""
    return f"{control_of(name)}-n{node}"


def segments() -> list[str]:
    """Names of all segments of this user, without the folder."""
    prefix = control_of("")
    return sorted(name for name in os.listdir(FOLDER) if name.startswith(prefix))


def _semaphores() -> list[str]:
    """Return the file names of this user's notifiers (csrc/array/array_notifier.h)."""
    prefix = "sem." + control_of("")
    return sorted(name for name in os.listdir(FOLDER) if name.startswith(prefix))


def _clusters(found: list[str]) -> list[str]:
    """Names of the clusters whose control segments are among these."""
    tails = (segment.removeprefix(control_of("")) for segment in found)
    names = (tail.replace("+", "-") for tail in tails if "-" not in tail)
    return [name for name in names if NAME.fullmatch(name)]


def clean() -> list[str]:
    """Removes the segments of clusters that nobody is attached to; returns their names.

    Those that wait for the next to `open` them go too, with their data.
    """
    return _clean(expired=False)


def clean_expired() -> list[str]:
    """The same, but spares what an ownerless cluster's next participant may take up again."""
    return _clean(expired=True)


def _clean(expired: bool) -> list[str]:
    found = segments()
    names = _clusters(found)
    if expired:  # the linger time of another layout cannot be read, so its data is kept
        names = [name for name in names if not (other_layout(name) and detached(name))]
    ended = [name for name in names if clear(name, expired=expired)]
    removed = [segment for segment in found if belongs(segment, ended)]
    for segment in removed:  # `clear` cannot find the arrays of another layout
        if re.fullmatch(ARRAY, segment) and not kept(segment):
            segment_sweep("/" + segment)
    others = [segment for segment in found if segment not in removed and not _clusters([segment])]
    others += _semaphores()  # the process that opened a notifier holds its presence lock
    return removed + [one for one in others if not kept(one) and segment_sweep("/" + one)]


def kept(segment: str) -> bool:
    """Whether it is a node's or an array's segment of a cluster that there is."""
    found = re.fullmatch(NODE, segment) or re.fullmatch(ARRAY, segment)
    if found is None or segment_alone("/" + found["control"]) is None:
        return False
    if found.re is NODE:
        return True
    return _read(found["control"], IDENTITY_OFFSET, 8) == int(found["identity"], 16)


def _read(control: str, offset: int, count: int) -> int:
    try:
        with open(f"{FOLDER}/{control}", "rb") as file:
            file.seek(offset)
            return int.from_bytes(file.read(count), "little")
    except FileNotFoundError:
        return 0


def belongs(segment: str, clusters: Iterable[str]) -> bool:
    """Whether it is a segment of one of these clusters."""
    return any(f"{segment}-".startswith(f"{control_of(name)}-") for name in clusters)


def taken_bytes(name: str) -> int:
    """What a cluster takes of /dev/shm: objects, arrays, queues, tables, and room for reuse."""
    blocks = 0
    for segment in segments():
        if belongs(segment, [name]):
            with contextlib.suppress(FileNotFoundError):
                blocks += os.stat(f"{FOLDER}/{segment}").st_blocks
    return blocks * 512


def ownerless() -> list[str]:
    """Segments that `clean` would remove."""
    return [name for name in segments() if _unused(name)]


def _unused(segment: str) -> bool:
    found = re.fullmatch(NODE, segment) or re.fullmatch(ARRAY, segment)
    if kept(segment) and found is not None:
        return segment_alone("/" + found["control"]) is True
    return segment_alone("/" + segment) is True


def left() -> list[str]:
    """Names of clusters that nobody is attached to, and that the next to come may take up."""
    names = _clusters(segments())
    return [name for name in names if segment_alone("/" + control_of(name)) and detached(name)]


def detached(name: str) -> bool:
    """Whether the cluster of that name outlives who made it."""
    return _read(control_of(name), DETACHED_OFFSET, 4) == DETACHED


def other_layout(name: str) -> int | None:
    """Return the cluster's layout version if it differs from that of this release, else None."""
    control = control_of(name)
    if _read(control, 0, 8) != CONTROL_MAGIC:
        return None
    version = _read(control, LAYOUT_OFFSET, 4)
    return None if version in (0, LAYOUT_VERSION) else version


def running() -> Iterator[str]:
    """Names of the clusters that somebody is attached to."""
    for name in _clusters(segments()):
        if segment_alone("/" + control_of(name)) is False:
            yield name
