"""Lets loky and cloudpickle pass shared and frozen values to another process by reference.

numpy has no hook for one array, and a reducer for all arrays would change every pickle of the
program. These libraries therefore learn of such values only where the receiver is a process:

- loky, which is joblib's default backend, gets the pickler of loky_pickler.py.
- cloudpickle gets a further dispatch table while a thread pickles a process or a call of loky.
  Libraries call it there, from the pickling methods of a wrapper.

Any thread may call these functions.
"""

from __future__ import annotations

import contextlib
import copyreg
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from dsm_native._native import upstream
from dsm_native._native.hooks import resolve
from dsm_native._values.arrays.memory_files import reducers
from dsm_native._values.arrays.subclasses import has_own_pickling

# A `reducer_override`, which returns NotImplemented for the objects that it leaves alone.
Reducer = Callable[[Any], Any]

LOKY_PACKAGES = "joblib.externals.loky", "loky"
OLD_CLOUDPICKLE = "joblib.externals.cloudpickle"  # before joblib 1.6
_LOKY_PICKLER = f"{__package__}.loky_pickler"
_PROTOCOL = 4  # a reducer does not learn the pickler's, and only 5 has objects that others refuse
_WITHOUT_WRAPPERS = sys.stdlib_module_names | {"dsm_native", "numpy"}


def reduce_with_definitions(reduce: Reducer, value: Any) -> Any:
    """Apply a reducer for a receiver that may lack the script's classes, as cloudpickle's does."""
    if type(value) in reducers:
        return resolve("frozen_images").refer_with_definitions(value)
    return reduce(value)


# ---- loky ----------------------------------------------------------------------------------------


def select_loky_pickler() -> None:
    """Replace the default pickler of each imported loky. The program's own choice stays."""
    for package in LOKY_PACKAGES:
        loky = upstream.find_imported(f"{package}.backend.reduction")
        if loky is not None and loky.get_loky_pickler_name() == "cloudpickle":
            loky.set_loky_pickler(_LOKY_PICKLER)


def watch_for_loky() -> None:
    """Call `select_loky_pickler` now, and for each new process, since loky may be imported later.

    loky pickles the key of each worker that it starts, before it pickles the worker's first call.
    """
    from multiprocessing.process import AuthenticationString  # type: ignore[attr-defined]

    if AuthenticationString not in copyreg.dispatch_table:
        copyreg.pickle(AuthenticationString, _reduce_key)
    select_loky_pickler()


def _reduce_key(key: Any) -> Any:
    select_loky_pickler()
    return key.__reduce__()


# ---- wrappers that call cloudpickle --------------------------------------------------------------


class _Sending(threading.local):
    wrappers: Wrappers | None = None


_sending = _Sending()


class _Table(dict[type, Any]):
    """The last dispatch table of cloudpickle. It is empty for a thread that is not sending."""

    def __missing__(self, kind: type) -> Any:
        if (wrappers := _sending.wrappers) is None or issubclass(kind, type):
            raise KeyError(kind)
        return wrappers.reduce_part


_TABLE = _Table()


class Wrappers:
    """Applies a reducer within the cloudpickles that are part of one pickle."""

    def __init__(self, reduce: Reducer) -> None:
        self._reduce = reduce
        self._kinds: set[type] = set()
        self._chains: list[list[Any]] = []  # the lists of tables to which `_TABLE` was added

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Surround the outer pickler's work, whose reducer must call `expect`."""
        outer, _sending.wrappers = _sending.wrappers, self
        try:
            yield
        finally:
            _sending.wrappers = outer
            for chain in self._chains:
                chain.remove(_TABLE)  # each thread adds the same object, so none can miss it

    def reduce_part(self, value: Any) -> Any:
        """Reduce an object for cloudpickle."""
        reduction = reduce_with_definitions(self._reduce, value)
        return value.__reduce_ex__(_PROTOCOL) if reduction is NotImplemented else reduction

    def expect(self, kind: type) -> None:
        """Prepare cloudpickle if a class may be a wrapper. Other programs do not import it."""
        if self._chains or kind in self._kinds:
            return
        self._kinds.add(kind)
        package = str(kind.__module__).partition(".")[0]
        if package not in _WITHOUT_WRAPPERS and has_own_pickling(kind):
            import cloudpickle  # type: ignore[import-untyped]

            for module in filter(None, (cloudpickle, upstream.find_imported(OLD_CLOUDPICKLE))):
                self._chains.append(chain := getattr(module.Pickler.dispatch_table, "maps", []))
                chain.append(_TABLE)


def expect_wrapper(value: Any) -> None:
    """Note an object that the outer pickler is about to reduce."""
    if (wrappers := _sending.wrappers) is not None:
        wrappers.expect(type(value))
