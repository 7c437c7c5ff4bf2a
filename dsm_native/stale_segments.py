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

from dsm_native._native.members import clear, segment_alone, segment_sweep, user_number

FOLDER = "/dev/shm"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.]{0,62}")
IDENTITY_OFFSET = 16  # of cluster_id in the control segment, docs/segment-format.md
DETACHED_OFFSET, DETACHED = 188, 0x58E1934D
NODE = re.compile(r"(?P<control>dsm-\d+-.+)-n\d+")
ARRAY = re.compile(r"(?P<control>dsm-\d+-[^-]+)-a(?P<identity>[0-9a-f]{16})[0-9a-f]+-[0-9]+")


def segments() -> list[str]:
    """Names of all segments of this user, without the folder."""
    prefix = f"dsm-{user_number()}-"
    return sorted(name for name in os.listdir(FOLDER) if name.startswith(prefix))


def segment_of(name: str, node: int) -> str:
    """Name of the segment of a cluster's node, without the folder."""
    return f"dsm-{user_number()}-{name}-n{node}"


def clean() -> list[str]:
    """Removes the segments of clusters that nobody is attached to; returns their names.

    Those that wait for the next to `open` them go too, with their data.
    """
    return _clean(expired=False)


def clean_expired() -> list[str]:
    """The same, but spares what an ownerless cluster's next participant may take up again."""
    return _clean(expired=True)


def _clean(expired: bool) -> list[str]:
    prefix, found = f"dsm-{user_number()}-", segments()
    ended = [
        name
        for segment in found
        if re.fullmatch(NAME, name := segment[len(prefix) :]) and clear(name, expired=expired)
    ]
    removed = [segment for segment in found if segment[len(prefix) :].split("-")[0] in ended]
    others = [segment for segment in found if segment not in removed]
    return removed + [
        segment
        for segment in others
        if not kept(segment)
        and re.fullmatch(NAME, segment[len(prefix) :]) is None
        and segment_sweep("/" + segment)
    ]


def kept(segment: str) -> bool:
    """Whether it is a node's or an array's segment of a cluster that there is."""
    found = re.fullmatch(NODE, segment) or re.fullmatch(ARRAY, segment)
    if found is None or segment_alone("/" + found["control"]) is None:
        return False
    return found.re is NODE or identity(found["control"]) == int(found["identity"], 16)


def identity(control: str) -> int:
    """The random number of the cluster whose control segment that is; 0 if it has none."""
    return _read(control, IDENTITY_OFFSET, 8)


def _read(control: str, offset: int, count: int) -> int:
    try:
        with open(f"{FOLDER}/{control}", "rb") as file:
            file.seek(offset)
            return int.from_bytes(file.read(count), "little")
    except FileNotFoundError:
        return 0


def belongs(segment: str, clusters: Iterable[str]) -> bool:
    """Whether it is a segment of one of these clusters."""
    begin = f"dsm-{user_number()}-"
    return any(re.fullmatch(rf"{begin}{re.escape(name)}(-.+)?", segment) for name in clusters)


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
    prefix = f"dsm-{user_number()}-"
    names = [segment[len(prefix) :] for segment in segments()]
    return [name for name in names if re.fullmatch(NAME, name) and _detached(prefix + name)]


def _detached(control: str) -> bool:
    return segment_alone("/" + control) is True and _outlives(control)


def _outlives(control: str) -> bool:
    return _read(control, DETACHED_OFFSET, 4) == DETACHED


def detached(name: str) -> bool:
    """Whether the running cluster of that name outlives who made it."""
    return _outlives(f"dsm-{user_number()}-{name}")


def running() -> Iterator[str]:
    """Names of the clusters that somebody is attached to."""
    prefix = f"dsm-{user_number()}-"
    for segment in segments():
        name = segment[len(prefix) :]
        if re.fullmatch(NAME, name) and segment_alone("/" + segment) is False:
            yield name
