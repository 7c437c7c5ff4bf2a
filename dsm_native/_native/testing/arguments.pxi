# Argument validation for the protocol bindings. Included by raft.pyx, paxos.pyx and two_phase.pyx.
#
# A wrong type raises TypeError. A value out of range raises UsageError, which names the range.

from dsm_native.exceptions import UsageError

cdef extern from "Python.h":
    object PyNumber_Index(object number)  # rejects floats instead of truncating them
    unsigned long long PyLong_AsUnsignedLongLong(object number) except? 0xFFFFFFFFFFFFFFFF

cdef enum:
    U64_MAX = 0xFFFFFFFFFFFFFFFF
    U32_MAX = 0xFFFFFFFF
    NOW_MAX = 0x7FFFFFFFFFFFFFFF  # leaves space to add any timeout without overflow
    TIMEOUT_MAX = 0x100000000000000  # 2,000 years in microseconds; backoff may double it six times


cdef uint64_t number(object value, str what, uint64_t most) except? U64_MAX:
    """Return `value` as an integer from 0 to `most`. `what` names it in errors."""
    cdef uint64_t got
    try:
        got = PyLong_AsUnsignedLongLong(value if type(value) is int else PyNumber_Index(value))
    except OverflowError:
        raise UsageError(f"{what} must be from 0 to {most}, not {value}") from None
    if got > most:
        raise UsageError(f"{what} must be from 0 to {most}, not {value}")
    return got


cdef uint64_t now_of(object value) except? U64_MAX:
    return number(value, "now", NOW_MAX)


cdef int named(tuple names, object name, str what) except -1:
    """Return the index of `name` in `names`."""
    if type(name) is not str:
        raise TypeError(f"{what} must be a str, not {type(name).__name__}")
    for i, known in enumerate(names):
        if name == known:
            return i
    raise UsageError(f"{what} must be one of {', '.join(filter(None, names))}, not {name!r}")


cdef tuple parts(object value, int count, str what):
    """Return `value` as a tuple of exactly `count` items."""
    if not isinstance(value, (tuple, list)):
        raise TypeError(f"{what} must be a tuple, not {type(value).__name__}")
    if len(value) != count:
        raise UsageError(f"{what} must have {count} items, not {len(value)}")
    return tuple(value)


cdef int of_type(object value, object wanted, str what) except -1:
    if not isinstance(value, wanted):
        raise TypeError(f"{what} must be a {wanted.__name__}, not {type(value).__name__}")
    return 0
