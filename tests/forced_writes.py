"""Writes to a read-only array, as PyTorch and older versions of `np.add.at` do."""

from types import SimpleNamespace

import numpy as np


def add_at(array, indices, value):
    """Do what `np.add.at` does, without a check that the array is writable."""
    interface = array.__array_interface__ | {"data": (array.ctypes.data, False)}
    np.add.at(np.asarray(SimpleNamespace(__array_interface__=interface)), indices, value)
