"""The pickler that other_picklers.py selects for loky. loky's workers import it by this name.

Calls and starting workers get shared and frozen values by reference. Everything else, such as a
result, is pickled as cloudpickle does it.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from functools import cache, partial
from multiprocessing.context import get_spawning_popen
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

from dsm_native._values.arrays import shared_views
from dsm_native._values.arrays.other_picklers import (
    OLD_CLOUDPICKLE,
    Reducer,
    Wrappers,
    expect_wrapper,
    reduce_with_definitions,
)
from dsm_native._values.arrays.references import Inheritance
from dsm_native._values.arrays.subclasses import has_own_pickling

_Base: Any = sys.modules.get(OLD_CLOUDPICKLE, cloudpickle).Pickler


def _is_call(value: Any) -> bool:
    return str(type(value).__module__).endswith("loky.process_executor") and hasattr(value, "fn")


def _may_hold_memory(kind: type) -> bool:
    """Return False for a class whose instances are pickled as their attributes."""
    packages = {str(base.__module__).partition(".")[0] for base in kind.__mro__}
    return not packages.isdisjoint(("numpy", "dsm_native")) or has_own_pickling(kind)


class Pickler(_Base):  # type: ignore[misc]
    _reduce: Reducer | None = None
    _may_hold_memory: Callable[[type], bool]

    def dump(self, value: Any) -> None:
        held: list[Any] = []
        if (popen := get_spawning_popen()) is not None:
            self._reduce = partial(shared_views.reduce_for_child, Inheritance.find(popen))
        elif _is_call(value) and shared_views.are_present():
            self._reduce = partial(shared_views.refer_for_loky, held)
        else:
            super().dump(value)
            return
        self._may_hold_memory = cache(_may_hold_memory)
        with Wrappers(self._reduce).watching():
            super().dump(value)
        # loky retains a call's arguments until it ends, but the function's globals may be rebound.
        if held and str(type(value.fn).__module__).startswith("joblib."):  # one object per batch
            weakref.finalize(value.fn, held.clear)

    def reducer_override(self, value: Any) -> Any:
        if self._reduce is not None and self._may_hold_memory(type(value)):
            if (reduction := reduce_with_definitions(self._reduce, value)) is not NotImplemented:
                return reduction
            expect_wrapper(value)
        return _Base.reducer_override(self, value)
