# The items of a tuple key, each of which is a kind, a length and the bytes.
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy


cdef extern from *:
    int count_leading_zeros "__builtin_clzll"(unsigned long long word)

cdef enum:
    ITEM_HEADER_BYTES = 5  # kind (1) and length (4)


cdef inline size_t write_item(unsigned char *out, uint8_t kind, const void *data,
                              size_t length) noexcept:
    # Returns the number of bytes written.
    cdef uint32_t stored_length = <uint32_t>length
    out[0] = kind
    memcpy(out + 1, &stored_length, 4)
    memcpy(out + ITEM_HEADER_BYTES, data, length)
    return ITEM_HEADER_BYTES + length


cdef inline size_t measure_integer(object item, int64_t *number) except? 0:
    # Stores an int in `number`. Returns how many of its bytes the item has, or 0 if it has more.
    cdef int overflow = 0
    number[0] = PyLong_AsLongLongAndOverflow(item, &overflow)
    cdef uint64_t magnitude = -<uint64_t>number[0] if number[0] < 0 else <uint64_t>number[0]
    if overflow or magnitude >> 63:
        return 0
    return ((64 - count_leading_zeros(magnitude | 1)) >> 3) + 1
