"""The base class of managed objects, and the region that stores them.

All managed objects of a cluster share one hidden region. A proxy consists of that region and a
number. It can be pickled, and refers to the same object in every process. The objects exist until
the cluster stops, and checkpoints do not include them.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from posix import urandom
from typing import TYPE_CHECKING, Any, TypeVar

from dsm_native._base.per_process import PerProcess
from dsm_native._base.validation import OWN_REGIONS
from dsm_native._store.attached import keep, reattach
from dsm_native._store.regions.region import DirectRegion
from dsm_native._store.regions.transaction import Transaction, transact
from dsm_native._stored import stably_named

if TYPE_CHECKING:
    from dsm_native._native.cluster.handle import Handle

REGION = OWN_REGIONS + "managed"
NUMBER_MIN = 1 << 62
MISSING: Any = object()

Result = TypeVar("Result")


# Each process starts at one of 2**60 numbers, so two ranges practically never overlap.
_numbers = PerProcess(lambda: itertools.count(NUMBER_MIN + (int.from_bytes(urandom(8)) >> 4)))


def new_number() -> int:
    """Return a number, at least NUMBER_MIN, that no other object has."""
    return next(_numbers.get())


def new_numbers(count: int) -> list[int]:
    """Return `count` results of `new_number`."""
    return [*itertools.islice(_numbers.get(), count)] if count else []


def _begin_trusted(region: DirectRegion, timeout: float | None) -> Transaction:
    """Start a transaction that does not search for dropped changes, which would slow inserts."""
    transaction = Transaction(region, timeout)
    transaction._core.trusts_caller = True
    return transaction


def managed_region(handle: Handle) -> DirectRegion:
    """Open or create the region of the cluster's managed objects."""
    return DirectRegion(handle, REGION, *handle.open_region(REGION, handle.replicas, True, False))


class Proxy:
    """A reference to a managed object."""

    _region: DirectRegion
    _number: int
    _getvalue: Callable[[], Any]  # returns a plain copy; the name is from `multiprocessing`

    @classmethod
    def _at(cls, region: DirectRegion, number: int) -> Any:
        proxy = cls.__new__(cls)
        proxy.__dict__.update(_region=region, _number=number)
        return proxy

    def _transact(self, change: Callable[[Transaction], Result]) -> Result:
        """Run `change` as one transaction, and repeat it after every conflict."""
        return transact(self._region, change, 1 << 30, None, _begin_trusted)

    def __copy__(self) -> Any:
        rebuild, arguments = self.__reduce__()
        return rebuild(*arguments)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self._getvalue(), memo)

    def __str__(self) -> str:
        return repr(self._getvalue())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of cluster {self._region._handle.name!r}: {self}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _reattach_proxy, (type(self), self._region._handle.name, self._number)


@stably_named
def _reattach_proxy(kind: type[Proxy], cluster: str, number: int) -> Any:
    return kind._at(managed_region(keep(reattach(cluster))._handle), number)
