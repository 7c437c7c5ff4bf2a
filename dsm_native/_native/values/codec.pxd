# The codec tags, and the functions of codec.pyx that encode and decode keys and values.
from dsm_native._native.core cimport (
    DSM_KEY_TEXT, dsm_key, dsm_key_hash, dsm_part, dsm_space, uint8_t, uint16_t, uint32_t,
    uint64_t,
)
from dsm_native._native.cluster.handle cimport Handle

cdef enum:
    CODEC_INT64 = 1
    CODEC_NONE = 2
    CODEC_BOOL = 3
    CODEC_FLOAT = 4
    CODEC_TEXT = 5
    CODEC_BYTES = 6
    CODEC_INTEGER = 7
    CODEC_ARRAY = 8
    CODEC_PICKLE = 9
    CODEC_PICKLE_BUFFERS = 10
    CODEC_SIBLINGS = 251  # as in csrc/replica/merge.h
    CODEC_COUNTED = 252

# An encoded value: parts that borrow memory from the objects in `keep`, or from `scratch`.
cdef struct Encoded:
    dsm_part parts[2]
    uint8_t codec
    uint64_t length
    unsigned char scratch[8]

cdef extern from "Python.h":
    bint PyUnicode_CheckExact(object text)
    bint PyUnicode_IS_COMPACT_ASCII(object text)
    Py_ssize_t PyUnicode_GET_LENGTH(object text)
    void *PyUnicode_DATA(object text)

# The fast path for keys, which needs no object to be kept alive. True if the key is an ASCII str.
cdef inline bint encode_ascii_key(object key, const dsm_space *space, uint16_t region,
                                  dsm_key *out) noexcept:
    if not PyUnicode_CheckExact(key) or not PyUnicode_IS_COMPACT_ASCII(key):
        return False
    out.bytes = PyUnicode_DATA(key)
    out.length = <uint32_t>PyUnicode_GET_LENGTH(key)
    out.kind = DSM_KEY_TEXT
    out.region = region
    out.hash = dsm_key_hash(space, out.bytes, out.length, DSM_KEY_TEXT, region)
    return True

# Sets the key's kind and bytes. Keep the result alive as long as they are used.
cdef object fill_key(object key, unsigned char *scratch, dsm_key *out)
# Also sets the region and the hash. If the handle was ready before the call, it still is.
cdef object encode_key(object key, unsigned char *scratch, Handle handle, uint16_t region,
                       dsm_key *out)
# As encode_key, for lookups: an unsupported key is absent, but an unhashable one raises.
cdef object encode_sought_key(object key, unsigned char *scratch, Handle handle, uint16_t region,
                              dsm_key *out)
# A hashable value that is equal for two keys exactly if they are stored as the same key.
cdef object plain_key(const dsm_key *key)
cdef object decode_key(uint8_t kind, const unsigned char *text, uint64_t length)

# Encodes numbers, strings and bytes in place. Returns the object to keep alive, or NotImplemented
# if the value needs encode_object.
cdef object encode_plain(object value, Encoded *out)
# Encodes any other value. Returns a list of buffers and the codec.
cdef tuple encode_object(object value, bint allow_pickle)

# Removes the trailer that a replica appends to a value. Returns the codec of the value itself, sets
# its length, and sets the version to the write's timestamp.
cdef uint8_t strip_stamp(uint8_t codec, const unsigned char *text, uint64_t *length,
                         uint64_t *version) except? 0

# Decodes scalars and strings. Returns NotImplemented if the value needs decode_object.
cdef object decode_plain(uint8_t codec, const unsigned char *text, uint64_t length)
# Decodes from a writable buffer that has no other references.
cdef object decode_object(uint8_t codec, object buffer)
# Calls whichever of the two decoders the codec needs.
cdef object decode_value(uint8_t codec, bytearray copy)

# Decodes a value as a read-only view of a buffer that never changes.
cdef inline bint has_view(uint8_t codec) noexcept:
    return codec == CODEC_BYTES or codec == CODEC_ARRAY or codec == CODEC_PICKLE_BUFFERS
