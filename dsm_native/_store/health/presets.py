"""The named detection settings and recovery strategies, as the numbers that a cluster stores.

Creating a cluster with a preset needs only this module. It therefore avoids `detection`, whose
import of `dataclasses` is slow.
"""

from dsm_native._native.parsing import as_choice
from dsm_native.exceptions import UsageError

RECOVERIES = {"takeover": 1, "rebuild": 2, "none": 3}  # dsm_on_node_death in csrc/mem/layout.h
# The fields of `Detection` in order, with each phi in thousandths.
DETECTIONS = {
    "default": (100, 1_000, 3_000, 0, 3_000, 8_000, 500),
    "fast": (20, 100, 400, 0, 3_000, 8_000, 100),
    "relaxed": (500, 5_000, 20_000, 0, 3_000, 8_000, 2_500),
}


def check_recovery(value: object) -> str:
    """Return a recovery strategy, or raise UsageError."""
    value = as_choice(value, RECOVERIES)
    if isinstance(value, str) and value in RECOVERIES:
        return value
    raise UsageError(f"recovery must be {', '.join(map(repr, RECOVERIES))}, not {value!r}")


def pack_settings(detection: tuple[int, ...], recovery: str, faults: bool) -> tuple[int, ...]:
    """Return the numbers that `Handle.create` stores in dsm_detection_shm."""
    return (*detection, RECOVERIES[recovery], int(faults))


def unpack_settings(numbers: tuple[int, ...]) -> tuple[tuple[int, ...], str, bool]:
    """Reverse `pack_settings`."""
    *detection, recovery, faults = numbers
    names = {number: name for name, number in RECOVERIES.items()}
    return tuple(detection), names[recovery], bool(faults)
