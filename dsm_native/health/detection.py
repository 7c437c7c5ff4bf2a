"""How a cluster watches its nodes, and what follows a death: settings, checked before use. Pure.

A killed process is reported by the kernel at once, whatever stands here. These settings are for
those that live and do nothing: stopped, or starved for good.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from dsm_native._base.aliases.names import current_value, public
from dsm_native._base.validation import check_count
from dsm_native.exceptions import UsageError

RECOVERIES = {"takeover": 1, "rebuild": 2, "none": 3}  # dsm_on_node_death in csrc/mem/layout.h
_MS_MAX = 3_600_000


@public
@dataclass(frozen=True)
class Detection:
    """When a silent node counts as hung. All times in milliseconds.

    heartbeat_ms: between two beats of a node, and between two looks at all others; 1 to 60,000.
    suspect_ms: silence after which a node is suspected (and cleared by its next beat); at least two
    beats. timeout_ms: silence after which it counts as hung: it is killed, its end awaited, and it
    is replaced; at least one beat more.

    An observer that was away itself forgives as much silence to all others.
    """

    heartbeat_ms: int = 100
    suspect_ms: int = 1_000
    timeout_ms: int = 3_000

    def __post_init__(self) -> None:
        beat = check_count("heartbeat_ms", self.heartbeat_ms, 1, 60_000)
        suspect = check_count("suspect_ms", self.suspect_ms, 2 * beat, _MS_MAX)
        check_count("timeout_ms", self.timeout_ms, suspect + beat, _MS_MAX)


PRESETS = {
    "default": Detection(),
    "fast": Detection(heartbeat_ms=20, suspect_ms=100, timeout_ms=400),
    "relaxed": Detection(heartbeat_ms=500, suspect_ms=5_000, timeout_ms=20_000),
}


def check_detection(value: Any) -> Detection:
    """The settings that a preset's name or a Detection stands for."""
    if isinstance(value, Detection):
        return value
    if isinstance(value, str) and value in PRESETS:
        return PRESETS[value]
    names = ", ".join(map(repr, PRESETS))
    raise UsageError(f"detection must be {names} or a dsm.Detection, not {value!r}")


def check_recovery(value: Any) -> str:
    """The name of a recovery strategy."""
    value = current_value(value)
    if isinstance(value, str) and value in RECOVERIES:
        return value
    raise UsageError(f"recovery must be {', '.join(map(repr, RECOVERIES))}, not {value!r}")


def packed(detection: Detection, recovery: str, faults: bool) -> tuple[int, ...]:
    """As the core stores them: the numbers of dsm_detection_shm, in order."""
    return (
        detection.heartbeat_ms,
        detection.suspect_ms,
        detection.timeout_ms,
        RECOVERIES[recovery],
        int(faults),
    )


def unpacked(numbers: tuple[int, ...]) -> tuple[Detection, str, bool]:
    """What `packed` was given; how any process learns what the cluster was made with."""
    beat, suspect, timeout, recovery, faults = numbers
    detection = Detection(beat, suspect, timeout)
    names = {number: name for name, number in RECOVERIES.items()}
    return detection, current_value(names[recovery]), bool(faults)
