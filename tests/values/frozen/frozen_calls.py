"""The functions that the tests of frozen values run in workers."""

from __future__ import annotations

from dsm_native._native.arrays.files import find_address
from dsm_native._native.frozen.frozen import locate_view
from dsm_native._values.arrays.memory_files import find_extent

remembered = []


def identify(view):
    """Return the place of a container's bytes, which is the same in each process."""
    extent = find_extent(find_address(locate_view(view)[0][0]))
    return extent.file.path, extent.index, len(view)


def remember(view):
    remembered.append(view)


def identify_remembered():
    return identify(remembered[-1])


class Holder:
    def __init__(self, view):
        self.view = view

    def identify(self, other):
        return identify(self.view), identify(other)


def identify_array(array):
    """Return the file of an array's elements, and their offset."""
    extent = find_extent(address := find_address(array))
    return extent.file.path, address - extent.address


def send_identities(pipe, *views):
    pipe.send([identify(view) for view in views])
