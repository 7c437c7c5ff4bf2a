# The limits and the entry points of record_codec.pyx.
from dsm_native._native.core cimport uint64_t

cdef enum:
    RECORD_BYTES_MAX = 4096
    NESTING_MAX = 1000  # levels of containers in a record, and of tuples in a key

# Writes the value into a buffer of RECORD_BYTES_MAX and returns its length; the codec is
# CODEC_PICKLE. No Python code has run then. Returns 0 if the value is no record and needs pickle.
cdef Py_ssize_t encode_record(object value, unsigned char *buffer) except -1

# Whether bytes of CODEC_PICKLE come from encode_record. All other pickles have protocol 5.
cdef inline bint is_record(const unsigned char *data, uint64_t length) noexcept:
    return 2 < length <= RECORD_BYTES_MAX and data[0] == 0x80 and data[1] == 4 and data[2] != 0x95

# The value of a record, from private memory. Raises CorruptError for any other bytes.
cdef object decode_record(const unsigned char *data, uint64_t length)
