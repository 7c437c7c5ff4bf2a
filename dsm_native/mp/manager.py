"""The manager of `dsm_native.mp`."""

from __future__ import annotations

import weakref
from multiprocessing.context import BaseContext
from multiprocessing.pool import Pool
from typing import Any

from dsm_native.attached import MP_PRIVATE
from dsm_native.managed import manager


class Manager(manager.Manager):
    """A `dsm_native.Manager` whose pools come from a context."""

    _suffix = MP_PRIVATE

    def __init__(self, context: BaseContext) -> None:
        super().__init__()
        self._context = context
        self._pools: weakref.WeakSet[Pool] = weakref.WeakSet()

    def Pool(self, *args: Any, **kwargs: Any) -> Pool:  # type: ignore[override]  # noqa: N802
        """Create a pool with the arguments of `dsm_native.mp.Pool`.

        Raises:
            RemoteError: If the pool cannot be created, as the standard manager does.
        """
        try:
            pool = self._context.Pool(*args, **kwargs)
        except Exception as error:
            from multiprocessing.managers import RemoteError

            raise RemoteError(repr(error)) from error
        self._pools.add(pool)
        return pool

    def shutdown(self) -> None:
        """Terminate the manager's pools and leave its cluster."""
        for pool in list(self._pools):
            pool.terminate()
        super().shutdown()
