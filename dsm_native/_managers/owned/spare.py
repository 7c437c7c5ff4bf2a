"""Space that is set aside for removals, which must write to a full store before they free any.

A removal that the store refuses frees a piece of the spare and tries again. A list or table that
grows first restores the spare, so it cannot use that space up. It proceeds with a part of the
spare, because a store may have many small gaps and none for a piece. All share one spare.
"""

from contextlib import suppress

from dsm_native._store.regions.region import DirectRegion
from dsm_native.exceptions import (
    KeyNotFoundError,
    LockTimeoutError,
    StoreFullError,
    VersionConflictError,
)

KEYS = [f"spare{index}" for index in range(16)]
PIECE_BYTES = 128 << 10
PIECES_MIN = 6
REFUSALS_MAX = 2 * len(KEYS)


def require_spare(region: DirectRegion) -> None:
    """Store the absent pieces. Raises StoreFullError if too few fit."""
    if KEYS[-1] in region:
        return
    for index, key in enumerate(KEYS):
        if key not in region:
            try:
                with suppress(LockTimeoutError, VersionConflictError):
                    region.put(key, bytes(PIECE_BYTES), if_version=0, timeout=0)
            except StoreFullError:
                if index < PIECES_MIN:
                    raise
                return


def free_spare(region: DirectRegion, refusals: int) -> bool:
    """Free space after a removal's latest refusal, and return whether it should try again."""
    present = [key for key in reversed(KEYS) if key in region]
    for key in present[:refusals]:  # more each time, since other writers restore them
        with suppress(KeyNotFoundError):
            region.delete(key)
    return refusals == 1 or (bool(present) and refusals <= REFUSALS_MAX)
