# The format of a bundle, which both ends of a mailbox include.
#
# A bundle is one task that runs consecutive items of a map. Its record has a BundleHead, followed
# by the items in one of two forms:
#
#   stream  The classes that its pickles refer to, then (codec, length, bytes) for each item.
#   chunk   One ordinary payload with a list of items, of which the bundle runs a range.
#
# Besides its attempt, the slot of a bundle has a progress word and the measured time per item.
#
#   progress word = 1 (2 bits) | tag (22 bits of the serial) | started (20) | end (20)
#
#   I  the node increments `started` before each item, and only while it is less than `end`
#   I  either side may lower `end`, but not below `started` and not to 0. The sender then requeues
#      the items from `end` on. One compare-and-swap thus decides where an item runs
#   I  the node publishes one reply per item, in order, before it starts the next. After a kill, at
#      most one item has started without a reply. The exception is a whole bundle whose sender has
#      stopped reading. Its replies wait in the node, so that it holds up no other sender
#   I  the node lowers `end` only before a reply, so the sender sees the change when it reads that
from cpython.dict cimport PyDict_Next
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.ref cimport PyObject
from dsm_native._native.values.codec cimport CODEC_INT64, Encoded, decode_plain, encode_plain
from dsm_native._native.core cimport int64_t, uint16_t
from dsm_native._native.tasks.item_pickles cimport ItemPickler, ItemUnpickler
from dsm_native._native.tasks.mailbox cimport (
    TASK_KILLABLE, TASK_MOVABLE, TASK_ONCE, RECORD_DECLINED, RECORD_LOST, dsm_bundle_shm,
    PAYLOAD_BUNDLE, PAYLOAD_ITEM_PICKLE, PAYLOAD_PLAIN_MAX,
    PAYLOAD_RECORD, RECORD_DEFINITIONS, dsm_atomic_u32, dsm_atomic_u64, dsm_mailbox_ring_append,
)
from dsm_native._native.values.record_codec cimport RECORD_BYTES_MAX, decode_record, encode_record
from libc.string cimport memcpy

from dsm_native._native.tasks.mailbox import SEEN as _SEEN


cdef extern from "mem/space.h" nogil:
    enum:
        DSM_MAILBOX_RING_BYTES
    bint dsm_cas_acq_rel_u64(dsm_atomic_u64 *word, uint64_t *expected, uint64_t value) noexcept
    uint64_t dsm_os_recent_ns() noexcept
    void dsm_os_word_wait(const dsm_atomic_u32 *word, uint32_t expected, uint32_t wait_us) noexcept
    void dsm_os_word_wake(const dsm_atomic_u32 *word, uint32_t waiters) noexcept

cdef extern from "mem/mailbox_words.h" nogil:
    enum:
        DSM_MAILBOX_WORD_RECORD_BYTES
    bint dsm_mailbox_ring_send_word(void *ring, const dsm_record_shm *like, int64_t word) noexcept
    uint32_t dsm_mailbox_ring_read_words(const void *ring, uint64_t at, const dsm_record_shm *like,
                                         int64_t *words, uint32_t most) noexcept

cdef extern from "Python.h":
    bint is_exact_dict "PyDict_CheckExact"(PyObject *value)
    bint is_exact_list "PyList_CheckExact"(PyObject *value)
    bint is_exact_tuple "PyTuple_CheckExact"(PyObject *value)
    PyObject **PySequence_Fast_ITEMS(PyObject *sequence)
    Py_ssize_t PyDict_GET_SIZE(object mapping)
    Py_ssize_t Py_SIZE(PyObject *value)

cdef enum:
    BUNDLE_ITEMS_MAX = (1 << 20) - 1
    BUNDLE_NS = 8000000  # how long a bundle should run
    REDO_SHARE = 20     # a chunk runs for this many times the cost of unpickling it, if it can
    ENTRY_HEAD_BYTES = 3
    SCALAR_LENGTH_MAX = 4000  # of a string, whose characters take up to four bytes
    BUILTIN_DEPTH_MAX = 16

cdef enum:  # the flags of a bundle
    FLAG_STAR = 1      # each item holds the arguments of a call
    FLAG_WRAPPED = 2   # the task's function takes the BundleRun, not an item
    FLAG_PROMPT = 4    # the caller uses each result as it arrives
    FLAG_STOPS = 8     # the bundle ends at its first failure
    FLAG_WHOLE = 16    # the bundle is split only by a failure or a kill
    FLAG_TIMED = 32    # the items have a timeout

cdef struct BundleHead:
    uint64_t map                # the same for all bundles of a map
    uint32_t count
    uint32_t skip               # items of the chunk that precede the bundle
    uint16_t definitions_bytes  # of a stream
    uint16_t codec              # of the chunk, or 0 for a stream
    uint32_t flags

cdef object seen_key = _SEEN


cdef inline uint64_t progress_word(uint64_t serial, uint64_t started, uint64_t end) noexcept:
    return <uint64_t>1 << 62 | (serial & 0x3FFFFF) << 40 | started << 20 | end


cdef inline bint belongs_to(uint64_t word, uint64_t serial) noexcept:
    return word >> 40 == progress_word(serial, 0, 0) >> 40


cdef inline uint32_t started_of(uint64_t word) noexcept:
    return word >> 20 & BUNDLE_ITEMS_MAX


cdef inline uint32_t end_of(uint64_t word) noexcept:
    return word & BUNDLE_ITEMS_MAX


cdef inline void lower_end(dsm_atomic_u64 *progress, uint64_t serial, uint32_t end) noexcept:
    # Lowers the end as far as the items that have started allow.
    cdef uint64_t word = dsm_load_acquire_u64(progress)
    while belongs_to(word, serial):
        end = max(end, started_of(word), <uint32_t>1)
        if end >= end_of(word) or dsm_cas_acq_rel_u64(
                progress, &word, progress_word(serial, started_of(word), end)):
            return


cdef inline bint has_session(Handle handle, Py_ssize_t *kept_count) except -1:
    # Whether payloads must carry the session (regions/sessions.py), which items cannot.
    # The lookup is repeated only when `kept` has changed its size.
    if PyDict_GET_SIZE(handle.kept) != kept_count[0]:
        if seen_key in handle.kept:
            return True
        kept_count[0] = PyDict_GET_SIZE(handle.kept)
    return False


cdef inline bint is_scalar(object value) noexcept:
    kind = type(value)
    return (kind is int or kind is str or kind is float or kind is bytes or value is None
            or kind is bool)


cdef Py_ssize_t count_builtins(PyObject *value, Py_ssize_t budget, int depth) noexcept:
    # Returns the budget less the number of elements, or -1 if it does not suffice or if the value
    # holds anything but scalars, lists, tuples and dicts. Decoding such a value runs no user code.
    if is_scalar(<object>value):
        return budget - 1
    if depth == BUILTIN_DEPTH_MAX:
        return -1
    with cython.critical_section(<object>value):
        return count_elements(value, budget - 1, depth)


cdef inline Py_ssize_t count_elements(PyObject *value, Py_ssize_t budget, int depth) noexcept:
    cdef Py_ssize_t at = 0
    cdef PyObject *key
    cdef PyObject *item
    if is_exact_dict(value):
        while budget >= 0 and PyDict_Next(<object>value, &at, &key, &item):
            if not HAS_GIL:  # a wait for the key's lock releases that of the dict
                _item = <object>item
            budget = count_builtins(item, count_builtins(key, budget, depth + 1), depth + 1)
    elif (is_exact_list(value) or is_exact_tuple(value)) and Py_SIZE(value) <= budget:
        while budget >= 0 and at < Py_SIZE(value):
            budget = count_builtins(PySequence_Fast_ITEMS(value)[at], budget, depth + 1)
            at += 1
    else:
        return -1
    return max(budget, -1)


cdef struct Item:
    const void *bytes
    Py_ssize_t length
    uint8_t codec  # 0 if the value is not encoded
    int64_t number
    Encoded plain
    unsigned char record[RECORD_BYTES_MAX]


cdef inline bint encode_integer(object value, Item *item) except -1:
    # The most common case of `encode_builtin`, without a call into another module.
    cdef int overflow = 0
    if type(value) is not int:
        return False
    item.number = PyLong_AsLongLongAndOverflow(value, &overflow)
    item.codec, item.bytes, item.length = CODEC_INT64, &item.number, sizeof(int64_t)
    return not overflow


cdef object encode_builtin(object value, Item *item, bint containers):
    # Encodes a small value of built-in types. Keep the result alive while the item is used.
    item.codec = 0
    if is_scalar(value):
        if (type(value) is str or type(value) is bytes) and len(value) > SCALAR_LENGTH_MAX:
            return None
        keep = encode_plain(value, &item.plain)
        if item.plain.length <= 4 * SCALAR_LENGTH_MAX:
            item.codec, item.length = item.plain.codec, item.plain.length
            item.bytes = item.plain.parts[0].bytes
        return keep
    if containers and count_builtins(<PyObject *>value, RECORD_BYTES_MAX // 2, 0) >= 0:
        item.length, item.bytes = encode_record(value, item.record), item.record
        if item.length:
            item.codec = PAYLOAD_RECORD
    return None


cdef inline bint encode_similar(object value, Item *item, ItemPickler pickler) except -1:
    # Most items are like the one before. If that needed the pickler, skip the other attempts.
    if pickler is None or not pickler.expects_record:
        return False
    item.length, item.bytes = pickler.write_similar(value, item.record), item.record
    item.codec = PAYLOAD_ITEM_PICKLE if item.length else 0
    return item.length > 0


cdef inline void refer_to(Item *item, uint8_t codec, bytes data) noexcept:
    item.codec, item.bytes, item.length = codec, <const char *>data, len(data)


cdef inline object decode_item(uint8_t codec, const uint8_t *data, uint32_t length):
    # Returns the value if it has built-in types only, and otherwise its bytes.
    cdef int64_t number
    if codec == CODEC_INT64 and length == sizeof(number):
        memcpy(&number, data, sizeof(number))
        return number
    if codec <= PAYLOAD_PLAIN_MAX:
        return decode_plain(codec, data, length)
    if codec == PAYLOAD_RECORD:
        return decode_record(data, length)
    return (<const char *>data)[:length]


cdef inline uint32_t entry_length(const uint8_t *entry) noexcept:
    return entry[1] | <uint32_t>entry[2] << 8
