"""Where managed objects are, and how a reference to one travels.

All of a cluster's lie in one hidden region, each under keys that begin with its number. A proxy is
the region and that number: it can be pickled, and means the same object everywhere. They stay until
the cluster ends.
"""

from __future__ import annotations

import copy
import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from dsm_native._base.validation import OWN_REGIONS
from dsm_native.attached import keep, reattach
from dsm_native.regions.region import DirectRegion
from dsm_native.regions.transaction import Transaction, transact

if TYPE_CHECKING:
    from dsm_native._native.handle import Handle

REGION = OWN_REGIONS + "managed"
NUMBER_BITS = 62  # drawn at random: two objects never meet
MISSING: Any = object()

Result = TypeVar("Result")


def new_number() -> int:
    """A number that nothing else has."""
    return secrets.randbits(NUMBER_BITS)


def managed_region(handle: Handle) -> DirectRegion:
    """The region of the cluster's managed objects."""
    return DirectRegion(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))


class Proxy:
    """A reference to a managed object."""

    _region: DirectRegion
    _number: int
    _getvalue: Callable[[], Any]  # a copy of what it refers to, as `multiprocessing` names it

    @classmethod
    def _at(cls, region: DirectRegion, number: int) -> Any:
        proxy = cls.__new__(cls)
        proxy.__dict__.update(_region=region, _number=number)
        return proxy

    def _transact(self, change: Callable[[Transaction], Result]) -> Result:
        """Runs it as one change, again for as long as others are faster."""
        return transact(self._region, change, 1 << 30, None)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self._getvalue(), memo)

    def __str__(self) -> str:
        return repr(self._getvalue())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of cluster {self._region.handle.name!r}: {self}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _arrive, (type(self), self._region.handle.name, self._number)


def _arrive(kind: type[Proxy], cluster: str, number: int) -> Any:
    return kind._at(managed_region(keep(reattach(cluster))._handle), number)
