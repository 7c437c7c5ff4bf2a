"""The record of lost objects in a checkpoint's last frame.

A checkpoint cannot hold an object that the cluster has lost. It records the loss instead, so that a
restored cluster raises for the same keys. A loss whose key is known is saved as an object. The
others are counted by stripe.
"""

from __future__ import annotations

from typing import Any

from dsm_native._native.cluster.check import lost_stripes, unknown_losses
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.checkpoints.frames import Frame, FrameReader

COUNTS_BYTES_MAX = 200_000  # leaves space in a frame for the other fields
COUNT_DIGITS_MAX = 9


def find_losses(handle: Handle) -> dict[int, int]:
    """Map each stripe with losses to the number of objects that were lost with their keys."""
    return dict.fromkeys(lost_stripes(handle), 0) | unknown_losses(handle)


def describe_losses(before: dict[int, int], after: dict[int, int]) -> dict[str, Any]:
    """Return the fields of the last frame, given the losses before and after the scan."""
    stripes = sorted(before | after)
    fields: dict[str, Any] = {"lost": f"{sum(1 << stripe for stripe in stripes):x}"}
    if stripes:
        most = 10 ** min(COUNT_DIGITS_MAX, COUNTS_BYTES_MAX // len(stripes) - 1) - 1
        fields["unnamed"] = [
            min(most, max(before.get(stripe, 0), after.get(stripe, 0))) for stripe in stripes
        ]
    return fields


def read_lost_stripes(reader: FrameReader, frame: Frame) -> int:
    """Return a bit for each stripe with losses."""
    try:
        return int(reader.text(frame).get("lost", "0"), 16)
    except (AttributeError, TypeError, ValueError):
        raise reader.damaged("invalid last frame") from None


def read_losses(reader: FrameReader, frame: Frame, stripe_count: int) -> dict[int, int]:
    """Return what `find_losses` returned in the saved cluster."""
    bits = read_lost_stripes(reader, frame)
    stripes = [stripe for stripe in range(stripe_count) if bits >> stripe & 1]
    counts = reader.text(frame).get("unnamed", [0] * len(stripes))
    if (
        type(counts) is not list
        or len(counts) != len(stripes)
        or not all(type(count) is int and 0 <= count < 10**COUNT_DIGITS_MAX for count in counts)
    ):
        raise reader.damaged("invalid counts of lost objects")
    return dict(zip(stripes, counts, strict=True))
