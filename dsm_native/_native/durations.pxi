# Converts a timeout argument to seconds. Floats and ints never leave C.

from dsm_native._native.parsing import parse_seconds


cdef inline double timeout_seconds(object timeout) except? -1:
    if type(timeout) is float or type(timeout) is int:
        return timeout
    return parse_seconds("timeout", timeout)
