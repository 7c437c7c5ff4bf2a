"""Keeps a start that fails on a refused setting from extending the cluster's `linger`.

A supervisor restarts such a program, and each attempt would keep the refusing cluster alive.
These fields of the control header (_native/lifetime/header.py) therefore let it end on time:

    former_ends   The end time that the cluster had when `open` last resumed it, or 0
    resumed_at    The time of that call
    refused_ends  The value of `ends` that a refused client has caused
    has_failed    Whether such a client has failed since that call. Its exit may come late.

`former_ends` applies after a failure, and only while `ends` equals `refused_ends`. A client that
calls `attach`, or leaves without a refusal, clears it. A kill records nothing.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

from dsm_native._base.lifetime.stale_segments import FOLDER, control_of, is_used
from dsm_native._base.per_process import HandleSlot
from dsm_native._native import steady_time as time
from dsm_native._native.cluster.handle import Handle
from dsm_native._native.cluster.members import LAYOUT_VERSION, write_at_failed_exit
from dsm_native._native.lifetime import header
from dsm_native.exceptions import UsageError

LAST_USE_LAG_S = 2.0  # how much older than the last client's death the record of a use can be
START_S = 60.0  # a later refusal belongs to no start
FAILURE_S = 10.0  # a process that stays longer after a refusal has handled it
REMEDY = "pass that setting, or use another name"

_refused_at: HandleSlot[float] = HandleSlot()


def _was_refused_last(control: int) -> bool:
    is_last = header.read(control, "refused_ends") == header.read(control, "ends")
    return is_last and header.read(control, "former_ends") != 0


def is_cut_short(control: int) -> bool:
    """Return whether only failed starts have used the cluster since it began to linger."""
    return _was_refused_last(control) and header.read(control, "has_failed") != 0


def read_end(control: int) -> float:
    """Return the monotonic time at which a cluster without a client is due to end."""
    if is_cut_short(control):
        return header.read_seconds(control, "former_ends")
    linger, ends = header.read_seconds(control, "linger"), header.read_seconds(control, "ends")
    if linger and not ends:  # all its processes were killed
        used_at = header.read_seconds(control, "used_at")
        return used_at + linger + LAST_USE_LAG_S if used_at else float("inf")
    return ends


@contextlib.contextmanager
def _opening(path: str) -> Iterator[int]:
    control = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    try:
        yield control
    finally:
        os.close(control)


def _lingers(control: int) -> bool:
    return (
        header.read(control, "layout_version") == LAYOUT_VERSION
        and 0 < header.read_seconds(control, "linger") <= header.LINGER_MAX_S
        and not is_used(control)
    )


def record_resumption(name: str) -> None:
    """Record the end time of a lingering cluster, which the caller's attachment will clear."""
    with contextlib.suppress(OSError), _opening(f"{FOLDER}/{control_of(name)}") as control:
        if not _lingers(control):
            return
        ends, now = read_end(control), time.monotonic()
        left_at = ends - header.read_seconds(control, "linger")
        if not (_was_refused_last(control) and now < left_at + FAILURE_S):  # it may be exiting
            header.write(control, "former_ends", int(ends * 1000) if ends < float("inf") else 0)
        header.write(control, "has_failed", 0)
        header.write(control, "resumed_at", int(now * 1000))


def record_acceptance(handle: Handle) -> None:
    """Record that a client needs the full `linger`, whatever becomes of the others."""
    header.write(handle.descriptor, "former_ends", 0)


def refuse_setting(handle: Handle | None, problem: str, remedy: str = REMEDY) -> UsageError:
    """Record that an object has other settings than the caller needs, and return the error."""
    if handle is not None:  # an object in etcd has none
        _refused_at.set(handle, time.monotonic())
    return UsageError(f"{problem}; {remedy}")


def _may_have_failed(handle: Handle) -> bool:
    if (refused_at := _refused_at.peek(handle)) is None:
        return False
    resumed_at = header.read_seconds(handle.descriptor, "resumed_at")
    return refused_at < resumed_at + START_S and time.monotonic() < refused_at + FAILURE_S


def close_client(handle: Handle) -> None:
    """Close the handle of a client, and record whether its start has failed.

    After a refusal, it has failed if an exception is passing, or if the exit status is not 0.
    """
    may_have_failed = not (handle.closed or handle.forked) and _may_have_failed(handle)
    if not (may_have_failed or handle.closed or handle.forked):
        record_acceptance(handle)
    handle.close()
    if not may_have_failed:
        return
    path, error = f"{FOLDER}/{control_of(handle.name)}", sys.exception()
    with contextlib.suppress(OSError), _opening(path) as control:
        if _lingers(control) and header.read_seconds(control, "ends"):  # no other client remains
            header.write(control, "refused_ends", header.read(control, "ends"))
            if isinstance(error, Exception):
                header.write(control, "has_failed", 1)
            else:
                write_at_failed_exit(os.fsencode(path), header.FIELDS["has_failed"][0], 1)
