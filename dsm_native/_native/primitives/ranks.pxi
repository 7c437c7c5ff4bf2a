# Part of queue.pyx: converts the arguments `priority` and `delay`.
from libc.math cimport ceil, isinf

from dsm_native._native.parsing import as_integer, as_real, parse_seconds
from dsm_native.exceptions import ArgumentTypeError


cdef extern from "sync/sync_queue.h":
    const int64_t DSM_SYNC_DELAY_NS_MAX

cdef object NO_PRIORITY = 0
cdef double EXACT_MAX = 2.0 ** 53  # a float is exact for all smaller integers


cdef double rounding_error(object number, double rounded) except? -1:
    # Returns the part of the number that its float lacks.
    integer = as_integer(number)
    if integer is not None:
        return integer - int(rounded)
    if not hasattr(number, "as_integer_ratio"):
        return 0
    numerator, denominator = number.as_integer_ratio()
    top, bottom = (<object>rounded).as_integer_ratio()
    return (numerator * bottom - top * denominator) / (denominator * bottom)


cdef int parse_priority(object priority, dsm_sync_priority *out) except -1:
    real = priority if type(priority) is float else as_real(priority)
    if real is None:
        raise ArgumentTypeError(f"priority must be a real number, not {priority!r}; for a "
                                f"deadline, pass its timestamp")
    out.high, out.low = real, 0
    if out.high != out.high or (isinf(out.high) and priority != real):
        raise UsageError("priority must be a number within the range of a float, and not nan")
    if type(priority) is int and abs(out.high) < EXACT_MAX:
        return 0
    if type(priority) is not float and not isinf(out.high):
        out.low = rounding_error(priority, out.high)
    return 0


cdef int64_t parse_delay(object delay) except -1:
    # Returns nanoseconds.
    cdef double seconds = delay if type(delay) is float else parse_seconds("delay", delay)
    if not seconds >= 0 or isinf(seconds):
        raise UsageError(f"delay must be a finite number of seconds that is not negative, "
                         f"not {delay!r}")
    return <int64_t>min(ceil(seconds * 1e9), <double>DSM_SYNC_DELAY_NS_MAX)


cdef bint parse_rank(object priority, object delay, dsm_sync_rank *out) except -1:
    # Returns False if the arguments are those of a plain put.
    parse_priority(priority, &out.priority)
    out.delay_ns = 0 if delay is None else parse_delay(delay)
    return out.priority.high != 0 or out.delay_ns != 0
