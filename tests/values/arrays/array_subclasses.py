"""Subclasses of `ndarray` with their own pickling methods, for test_subclasses.py."""

import threading
import weakref

import numpy as np

from dsm_native._values.arrays.memory_files import find_extent


class Column(np.ndarray):
    """Omits a weak reference from its pickle, and creates a new lock when it is unpickled."""

    def __reduce__(self):
        create, arguments, state = super().__reduce__()
        return create, arguments, (state, self.unit)

    def __setstate__(self, state):
        super().__setstate__(state[0])
        self.unit, self.table, self.lock = state[1], None, threading.Lock()


class Summed(Column):
    """Computes an attribute from its elements when it is unpickled."""

    def __setstate__(self, state):
        super().__setstate__(state)
        self.total = float(np.asarray(self).sum())


class Constructed(np.ndarray):
    """Passes its elements to a function, which computes an attribute from them."""

    def __reduce__(self):
        return construct, (np.asarray(self), self.unit)


def construct(elements, unit):
    array = elements.view(Constructed)
    array.unit, array.table, array.total = unit, None, float(elements.sum())
    return array


def create(kind, elements):
    array = elements.view(kind)
    array.unit, array.table = "pc", weakref.ref(kind)
    return array


def describe(array):
    attributes = array.unit, array.table, getattr(array, "total", None)
    return type(array), np.asarray(array).tolist(), *attributes


def is_shared(array):
    return find_extent(array.ctypes.data) is not None


def inspect_columns(table):
    return repr(table), [is_shared(table[name]) for name in ("distance", "flux", "masked")]
