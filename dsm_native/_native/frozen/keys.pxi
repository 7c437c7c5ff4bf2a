# Part of frozen.pyx: the hash of keys, and lookups in a key table.
#
# Keys that are equal in a dict have the same hash in every process. Python's `==` then decides.
# The hashes are part of the stored format.


cdef inline uint64_t hash_word(uint64_t word, uint64_t seed) noexcept:
    return dsm_hash64(&word, 8, seed)


cdef inline uint64_t hash_key(object key, uint64_t seed, int depth) except? 0:
    if type(key) is str and PyUnicode_IS_COMPACT_ASCII(key):
        return dsm_hash64(PyUnicode_DATA(key), PyUnicode_GET_LENGTH(key), seed)
    if type(key) is int:  # the language defines the hash of numbers
        return hash_word(hash(key), seed)
    return hash_other_key(key, seed, depth)


cdef uint64_t hash_other_key(object key, uint64_t seed, int depth) except? 0:
    cdef uint64_t total = seed
    cdef unsigned char scratch[8]
    cdef dsm_key encoded
    kind = type(key)
    if depth > NESTING_MAX:
        raise NestingTooDeepError(f"a key is nested more than {NESTING_MAX:,} levels deep; "
                                  "flatten it")
    if kind is tuple or isinstance(key, tuple) and kind.__eq__ is tuple.__eq__:
        for item in key:
            total = hash_word(hash_key(item, seed, depth + 1), total)
        return total
    if kind is frozenset or kind is FrozenSet:
        for item in key:
            total += hash_key(item, seed, depth + 1)
        return hash_word(total, seed)
    if key is None:
        return dsm_hash64(b"None", 4, seed)
    if kind is not str and kind is not bytes and is_number(key) and key == key:
        return hash_word(hash(key), seed)
    if not isinstance(key, (str, bytes, int, float, tuple)) and isinstance(key, Enum):
        # The class is left out, because an old pickle still finds one that has moved.
        return hash_key(key._value_ if isinstance(key, Flag) else key._name_, seed, depth)
    _keep = fill_key(key, scratch, &encoded)
    if kind is str or kind is bytes or encoded.kind == DSM_KEY_OTHER:
        return dsm_hash64(encoded.bytes, encoded.length, seed)
    return hash_key(decode_key(encoded.kind, <const uint8_t *>encoded.bytes, encoded.length), seed,
                    depth)


cdef object find_plain_key(object key, int depth):
    # A key that cannot be stored may still equal a stored one. Returns a key with that one's hash.
    if isinstance(key, (tuple, frozenset)) and depth < NESTING_MAX:
        items = [find_plain_key(item, depth + 1) for item in key]
        return tuple(items) if isinstance(key, tuple) else frozenset(items)
    if isinstance(key, (str, UserString)):
        return str.__str__(key if isinstance(key, str) else key.data)
    if isinstance(key, (bytes, memoryview)):
        return memoryview(key).tobytes()
    try:
        hash_key(key, 0, depth)
    except KeyTypeError:
        return hash(key)  # for the numbers of other libraries
    return key


cdef dict number_types = {float: True, bool: True}


cdef inline bint is_number(object key) except -1:
    kind = type(key)
    known = number_types.get(kind)
    if known is None:
        known = (isinstance(key, Number) and kind.__name__ != "timedelta64"
                 and kind.__module__ in ("builtins", "decimal", "fractions", "numpy"))
        if len(number_types) < 256:
            number_types[kind] = known
    return known


cdef enum:
    UNDECIDED = 2


cdef inline int compare_in_place(Image image, uint64_t word, object value) except -1:
    # Returns whether they are equal, or UNDECIDED if that needs the stored object.
    cdef uint64_t length
    cdef const char *text
    cdef int overflow = 0
    if word & TAG_MASK == TEXT and type(value) is str and PyUnicode_IS_COMPACT_ASCII(value):
        text = read_string(image, word, &length)
        return (length == PyUnicode_GET_LENGTH(value)
                and not memcmp(text, PyUnicode_DATA(value), length))
    if word & TAG_MASK == INTEGER and type(value) is int:
        return (PyLong_AsLongLongAndOverflow(value, &overflow) == <int64_t>word >> TAG_BITS
                and not overflow)
    return UNDECIDED


cdef inline bint matches(Image image, uint64_t word, object key) except -1:
    cdef int is_equal = compare_in_place(image, word, key)
    if is_equal != UNDECIDED:
        return is_equal
    stored = read(image, word)
    if type(stored) is type(key) and (type(key) is int or type(key) is str):
        return stored == key
    # A slot has only some bits of the hash, and numpy's scalars equal keys with another hash.
    try:
        stored_hash = hash(stored)
    except TypeError:
        return fail("a key is not hashable")
    return stored_hash == hash(key) and stored == key


cdef inline uint64_t count_slots(uint64_t count) noexcept:
    return count + (count >> 1) + 1


cdef inline uint64_t home_slot(uint64_t code, uint64_t slots) noexcept:
    return (code >> 32) * slots >> 32


cdef inline uint32_t index_mask(uint64_t count) noexcept:
    # These bits of a slot hold the key's index plus one. The others are bits of its hash.
    return <uint32_t>(<uint64_t>-1 >> count_leading_zeros(count | 1))


cdef inline int64_t find_key(View view, object key) except -2:
    # Returns the index, or -1.
    cdef PyObject *indexes = NULL
    if HAS_GIL and type(key) is str and 0 < view.length <= CACHED_KEYS_MAX:
        indexes = peek_template(view.image, &view.table)
    if indexes == NULL:
        return probe_table(view, key)
    index = dict_item(indexes, key)  # compares only strings, so no other thread can run
    return -1 if index is None else <Py_ssize_t>index


cdef int64_t probe_table(View view, object key) except -2:
    cdef uint64_t code, slots = count_slots(view.length), place
    cdef uint32_t slot, mask = index_mask(view.length), index
    if view.length == 0:
        hash(key)
        return -1
    if type(key) is str or type(key) is int:
        code = hash_key(key, view.image.seed, 0)
    else:
        hash(key)  # raises as a dict does
        try:
            code = hash_other_key(key, view.image.seed, 0)
        except KeyTypeError:
            code = hash_key(find_plain_key(key, 0), view.image.seed, 0)
    place = home_slot(code, slots)
    for _ in range(slots):
        memcpy(&slot, span(view.image, row_end(&view.table) + 4 * place, 4), 4)
        if slot == 0:
            return -1
        if (slot ^ <uint32_t>code) & ~mask == 0:
            index = (slot & mask) - 1
            if index >= view.length:
                break
            prefetch(view.image.base + view.row.first + <uint64_t>index * view.row.width)
            if matches(view.image, row_word(view.image, &view.table, index), key):
                return index
        place = place + 1 if place + 1 < slots else 0
    return fail("a hash table is corrupt")
