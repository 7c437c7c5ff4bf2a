"""Validated settings for how a cluster detects hung nodes and responds to a node's death.

The kernel reports a killed process at once, whatever these settings are. They apply to nodes that
are alive but unresponsive, such as stopped or starved processes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dsm_native._base.validation import check_count, check_flag
from dsm_native._native.parsing import Count, Duration, as_choice, as_milliseconds
from dsm_native._store.health.presets import DETECTIONS, pack_settings, unpack_settings
from dsm_native.exceptions import UsageError

_MS_MAX = 3_600_000


@dataclass(frozen=True, eq=False)
class Detection:
    """When an unresponsive node counts as hung. All times are in milliseconds.

    An observer that was paused itself does not count that time against other nodes.

    Args:
        heartbeat_ms: The interval between a node's heartbeats and between checks, 1 to 60,000.
        suspect_ms: The time without a heartbeat after which a node is suspected, at least two
            intervals. The next heartbeat clears the suspicion.
        timeout_ms: The time after which a node counts as hung and is killed and replaced, at
            least one interval more than `suspect_ms`.
        accrual: Also use a phi accrual detector, which learns how regular each node's heartbeats
            are. It can act earlier than `suspect_ms` and `timeout_ms`, but never later.
        phi_suspect: With `accrual`, the phi at which a node is suspected.
        phi_dead: With `accrual`, the phi at which a node counts as hung. A phi of 8 means that a
            healthy node is this late once in 10^8 intervals.
        pause_ms: With `accrual`, the delay beyond the mean interval that is tolerated.

    Raises:
        UsageError: If a setting is out of range.
    """

    heartbeat_ms: int = 100
    suspect_ms: int = 1_000
    timeout_ms: int = 3_000
    accrual: bool = False
    phi_suspect: float = 3.0
    phi_dead: float = 8.0
    pause_ms: int = 500

    if TYPE_CHECKING:  # the arguments have more forms than the attributes

        def __init__(
            self,
            heartbeat_ms: Count | Duration = 100,
            suspect_ms: Count | Duration = 1_000,
            timeout_ms: Count | Duration = 3_000,
            accrual: bool = False,
            phi_suspect: float = 3.0,
            phi_dead: float = 8.0,
            pause_ms: Count | Duration = 500,
        ) -> None: ...

    def __post_init__(self) -> None:
        heartbeat = self._set_milliseconds("heartbeat_ms", 1, 60_000)
        suspect = self._set_milliseconds("suspect_ms", 2 * heartbeat, _MS_MAX)
        self._set_milliseconds("timeout_ms", suspect + heartbeat, _MS_MAX)
        self._set_milliseconds("pause_ms", 0, _MS_MAX)
        check_flag("accrual", self.accrual)
        _check_phi("phi_suspect", self.phi_suspect, 100)
        _check_phi("phi_dead", self.phi_dead, _thousandths(self.phi_suspect) + 100)

    def _set_milliseconds(self, name: str, low: int, high: int) -> int:
        milliseconds = check_count(name, as_milliseconds(name, getattr(self, name)), low, high)
        object.__setattr__(self, name, milliseconds)
        return milliseconds

    def _effective(self) -> tuple[float, ...]:
        """The settings that have an effect, which decide equality."""
        accrual = (self.phi_suspect, self.phi_dead, self.pause_ms) if self.accrual else ()
        return (self.heartbeat_ms, self.suspect_ms, self.timeout_ms, *accrual)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Detection):
            return NotImplemented
        return self._effective() == other._effective()

    def __hash__(self) -> int:
        return hash(self._effective())


def _thousandths(phi: float) -> int:
    """Return a phi as the core stores it."""
    return round(phi * 1000)


def _check_phi(name: str, value: Any, lowest: int) -> None:
    number = isinstance(value, int | float) and not isinstance(value, bool)
    if not number or not 0 <= value <= 1000 or _thousandths(value) < lowest:
        raise UsageError(f"{name} must be a number from {lowest / 1000:g} to 1000, not {value!r}")


def to_numbers(detection: Detection) -> tuple[int, ...]:
    """Return the fields as the core stores them."""
    return (
        detection.heartbeat_ms,
        detection.suspect_ms,
        detection.timeout_ms,
        int(detection.accrual),
        _thousandths(detection.phi_suspect),
        _thousandths(detection.phi_dead),
        detection.pause_ms,
    )


def from_numbers(numbers: tuple[int, ...]) -> Detection:
    """Reverse `to_numbers`."""
    heartbeat, suspect, timeout, accrual, phi_suspect, phi_dead, pause = numbers
    return Detection(
        heartbeat, suspect, timeout, bool(accrual), phi_suspect / 1000, phi_dead / 1000, pause
    )


PRESETS = {name: from_numbers(numbers) for name, numbers in DETECTIONS.items()}


def check_detection(value: Any) -> Detection:
    """Return the settings for a preset's name or a Detection, or raise UsageError."""
    if isinstance(value, Detection):
        return value
    value = as_choice(value, PRESETS)
    if isinstance(value, str) and value in PRESETS:
        return PRESETS[value]
    names = ", ".join(map(repr, PRESETS))
    raise UsageError(f"detection must be {names} or a dsm.Detection, not {value!r}")


def packed(detection: Detection, recovery: str, faults: bool) -> tuple[int, ...]:
    """Return the settings as the numbers that `Handle.create` stores in dsm_detection_shm."""
    return pack_settings(to_numbers(detection), recovery, faults)


def unpacked(numbers: tuple[int, ...]) -> tuple[Detection, str, bool]:
    """Reverse `packed`, so that any attached process can read the cluster's settings."""
    detection, recovery, faults = unpack_settings(numbers)
    return from_numbers(detection), recovery, faults
