# Part of frozen.pyx: thaws the views within the samples of a data loader (dsm_native/torch).
#
# Samples often hold long lists of numbers. Those cost one comparison per item, and their reference
# counts stay untouched, so a forked worker copies none of their pages.

cdef enum:
    REMEMBERED_ITEMS_MIN = 32  # scanning a shorter sequence again is cheaper than remembering it

cdef tuple COPIED_TYPES = (dict, list, UserDict)  # `copy.copy` gives them their own items


cdef inline bint is_scalar(PyObject *value) noexcept:
    cdef void *kind = Py_TYPE(value)
    return (kind == <void *>int or kind == <void *>float or kind == <void *>str
            or kind == <void *>bool or kind == <void *>bytes or value == <PyObject *>None)


cdef inline bint has_only_scalars(object items) noexcept:
    # Takes a list or tuple. False is always a safe answer.
    if not HAS_GIL and type(items) is list:
        return False
    cdef PyObject **first = PySequence_Fast_ITEMS(items)
    cdef Py_ssize_t index
    for index in range(PySequence_Fast_GET_SIZE(items)):
        if not is_scalar(first[index]):
            return False
    return True


@cython.final
@cython.internal
cdef class SampleThawer:
    cdef dict seen  # the result for each container, by its address
    cdef list retained  # the copied containers, so that no other object gets their addresses
    cdef object array_type  # whose read-only instances are copied, or None
    cdef object opaque_type  # of the last object that was no container

    cdef object thaw(self, object value):
        kind = type(value)
        if kind is self.opaque_type:
            return value
        cdef bint is_sequence = kind is list or kind is tuple
        if is_sequence:
            if len(value) < REMEMBERED_ITEMS_MIN and has_only_scalars(value):
                return value
        elif isinstance(value, View):
            return decode_view(value, False)
        elif self.array_type is not None and isinstance(value, self.array_type):
            return value if value.flags.writeable else value.copy("K")
        elif not (kind is dict or PyObject_IsInstance(value, COPIED_TYPES)
                  or isinstance(value, tuple) and hasattr(value, "_make")):
            self.opaque_type = kind
            return value
        key = <size_t><PyObject *>value
        result = self.seen.get(key)
        if result is None:
            self.seen[key] = result = value  # the answer for a cycle
            if not (is_sequence and has_only_scalars(value)):
                Py_EnterRecursiveCall(" while thawing a sample")
                try:
                    self.seen[key] = result = self.thaw_items(value)
                finally:
                    Py_LeaveRecursiveCall()
                if result is not value:
                    self.retained.append(value)
        return result

    cdef object thaw_items(self, object items):
        cdef Py_ssize_t index = 0
        result = items
        if type(items) is not dict and PyObject_IsInstance(items, (list, tuple)):
            for item in items:
                if not is_scalar(<PyObject *>item):
                    thawed = self.thaw(item)
                    if thawed is not item:
                        if result is items:
                            result = list(items) if isinstance(items, tuple) else copy(items)
                        result[index] = thawed
                index += 1
            if result is not items and isinstance(items, tuple):
                return getattr(items, "_make", tuple)(result)
            return result
        for key, item in items.items():
            if not is_scalar(<PyObject *>item):
                thawed = self.thaw(item)
                if thawed is not item:
                    if result is items:
                        result = copy(items)
                    result[key] = thawed
        return result


def thaw_samples(samples, array_type=None):
    """Return the samples without frozen containers. A container that has none is not copied.

    Read-only instances of `array_type` are copied too.
    """
    cdef SampleThawer thawer = SampleThawer.__new__(SampleThawer)
    thawer.seen, thawer.retained, thawer.array_type = {}, [], array_type
    return thawer.thaw(samples)
