"""Lists and accepts the losses of a cluster.

An object without any replica remains as a key without a value, and reading it raises
NoReplicasAvailableError. Objects whose keys are lost too are counted per stripe. Any absent key of
such a stripe may be one of them. Both states last until the loss is accepted or the key is written.
An array without any replica raises the same error until the loss is accepted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from dsm_native._native.arrays.array_directory import array_is_lost, array_names, give_up_array
from dsm_native._native.cluster.check import accept_losses, counters, unknown_losses
from dsm_native._native.cluster.handle import Handle
from dsm_native._store.regions.region import Region
from dsm_native._store.regions.replicated import ReplicatedRegion
from dsm_native.exceptions import DSMError, KeyNotFoundError, NoReplicasAvailableError


@dataclass(frozen=True)
class LossReport:
    """The losses of a cluster. It is true if anything is lost.

    Attributes:
        keys: The region name and key of each lost object whose key is known.
        unknown: By stripe, the number of objects that were lost together with their keys.
        arrays: The names of the arrays that have no replica left.
    """

    keys: list[tuple[str, Any]]
    unknown: dict[int, int]
    arrays: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        """Whether anything is lost."""
        return bool(self.keys or self.unknown or self.arrays)


def find_lost(handle: Handle, regions: Iterable[Region]) -> LossReport:
    """List the losses. Checks every array, and every key if an object was ever lost."""
    keys: list[tuple[str, Any]] = []
    if counters(handle)["objects_lost"]:
        for region in regions:
            keys += [(region.name, key) for key in region if _is_lost(region, key)]
    arrays = [name for name in array_names(handle) if array_is_lost(handle, name)]
    return LossReport(keys, unknown_losses(handle), arrays)


def accept_lost(handle: Handle, regions: Iterable[Region]) -> LossReport:
    """Delete the lost keys and arrays, and reset the counts of unknown losses."""
    regions = list(regions)
    report = find_lost(handle, regions)
    by_name = {region.name: region for region in regions}
    for name, key in report.keys:
        with contextlib.suppress(KeyNotFoundError):
            if _is_lost(by_name[name], key):
                _delete_lost(by_name[name], key)
    for stripe in report.unknown:
        accept_losses(handle, stripe)
    for name in report.arrays:
        give_up_array(handle, name)
    return report


def _delete_lost(region: Region, key: Any) -> None:
    try:
        region.delete(key)
    except KeyNotFoundError:  # the replicas lost it but the log did not; delete it in each
        for replica in region._replica_regions() if isinstance(region, ReplicatedRegion) else ():
            with contextlib.suppress(KeyNotFoundError):
                replica.delete(key)


def _is_lost(region: Region, key: Any) -> bool:
    try:
        region.get_versioned(key)
    except NoReplicasAvailableError:
        return True
    except Exception as error:  # the key is absent, or its value cannot be unpickled here
        read_failed = isinstance(error, DSMError | MemoryError | OSError)
        if read_failed and not isinstance(error, KeyNotFoundError):
            raise
    return False
