# Part of record_codec.pyx: writes built-in types, and preserves shared references and cycles.
#
# Each `write_` function returns False if the value needs pickle, or does not fit a fixed buffer.
# The writer holds borrowed references, which is safe because it runs no Python code. For the same
# reason, an object with one reference cannot occur twice and needs no entry in the memo.
# Without the GIL it locks each mutable container while it writes the items. A wait for a further
# lock releases that one, so whatever the writer needs after such a wait is retained.
#
# Most short records repeat no object. The first pass therefore omits MEMOIZE, and gives up at the
# first repetition or when the record outgrows its buffer. It tracks a short string only as a key
# of an inner dict, where repetitions are common, and otherwise writes the string again.
#
# A pipe must know whether a record may be longer than the value's pickle. So each form that can be
# longer adds its extra bytes to `excess`, and the common shorter forms subtract what they save.

cdef enum:
    MEMO_STACK_ENTRIES = 64
    PLANS = 8  # classes whose plans a writer remembers
    REPEATED_LENGTH_MAX = 64  # of a string that the first pass may write again
    MESSAGE_NESTING_MAX = 100  # for a deeper message, pickle applies Python's recursion limit
    UNSEEN = 0  # states of a memo entry; a larger state is MEMOIZED plus the object's index
    UNFINISHED = 1  # the object does not exist yet at this point of the record
    MEMOIZED = 2

cdef struct MemoEntry:
    PyObject *value
    size_t state

cdef enum Form:  # how the instances of a class are written
    UNSUPPORTED
    ATTRIBUTES
    NAMED_TUPLE
    FROZEN_SLOTS
    MEMBER_BY_VALUE
    MEMBER_BY_NAME
    UUID
    COUNTER
    BUILTIN
    METHOD
    PARTIAL
    NUMPY_SCALAR
    NUMPY_DTYPE
    NUMPY_ARRAY
    DATE
    REDUCED
    REDUCED_WITH_FOLD
    TIMEZONE
    ZONE_INFO

cdef struct Plan:
    Class *kind
    Form form
    PyObject *names  # the list of slot names, the dict of a dataclass's fields, or the reducer

cdef struct Options:  # all zero for a stored value without arrays
    PyObject *classes  # the list of classes that are written as their indexes, or NULL for names
    PyObject *named  # if not NULL, collects the classes that have names; `classes` gets the others
    PyObject *reducers  # the dict of `ForkingPickler`'s reducers if they apply, or NULL
    PyObject *arrays  # NULL refuses arrays. None accepts them, and a list also collects them.
    PyObject *buffers  # the list of objects whose bytes are out of band, or NULL
    Py_ssize_t buffer_bytes_min  # from this size on, an array is out of band, or refused
    bint lists_offsets  # whether `buffers` has the offset of NEXT_BUFFER before each object
    Py_ssize_t *excess  # receives the writer's, unless NULL
    bint indexes_constants  # whether `classes` may also hold constants
    int protocol  # that of `multiprocessing` for a message, else 0

cdef struct Writer:
    const Options *options
    unsigned char *start
    unsigned char *at
    unsigned char *end
    PyObject *grown  # the bytes object that has replaced the caller's buffer, or NULL
    PyObject *scalar_function  # numpy's, once it is written
    bint can_grow
    bint memoizes  # whether this pass writes MEMOIZE
    bint needs_second_pass
    bint is_plain  # only scalars, dicts, lists and tuples so far
    bint paused_collector
    bint has_global
    Py_ssize_t excess
    MemoEntry *memo  # open addressing; NULL until it is needed
    size_t memo_mask, memoized_count, plan_count
    size_t memo_capacity_left  # entries that may be added before the memo grows
    Plan plans[PLANS]
    MemoEntry memo_stack[MEMO_STACK_ENTRIES]


cdef inline void start_writer(Writer *writer, unsigned char *buffer, bint can_grow,
                              bint memoizes) noexcept:
    memcpy(buffer, PyBytes_AS_STRING(<PyObject *>HEADER), 4)
    writer.start = buffer
    writer.at = buffer + 4
    writer.end = buffer + RECORD_BYTES_MAX
    writer.grown = writer.scalar_function = NULL
    writer.can_grow = can_grow
    writer.memoizes = memoizes
    writer.needs_second_pass = False
    writer.is_plain = True
    writer.paused_collector = writer.has_global = False
    writer.excess = 0
    writer.memo = NULL
    writer.memo_mask = writer.memo_capacity_left = writer.memoized_count = writer.plan_count = 0


cdef inline void finish_writer(Writer *writer) noexcept:
    if writer.memo_mask >= MEMO_STACK_ENTRIES:
        PyMem_Free(writer.memo)
    if writer.paused_collector:
        PyGC_Enable()


cdef inline void allow_allocations(Writer *writer) noexcept:
    # Sets and instances need temporary objects. A collection would run finalizers.
    if writer.is_plain:
        writer.is_plain = False
        writer.paused_collector = ALLOCATION_COLLECTS and PyGC_Disable()


# ---- bytes ------------------------------------------------------------------------------------

cdef bint grow_buffer(Writer *writer, size_t length) except -1:
    cdef size_t used = writer.at - writer.start
    cdef size_t capacity = 2 * used + length + 4 * RECORD_BYTES_MAX
    if not writer.can_grow or not writer.memoizes:
        writer.needs_second_pass = not writer.memoizes
        return False
    if writer.grown == NULL:
        writer.grown = PyBytes_FromStringAndSize(NULL, capacity)
        memcpy(PyBytes_AS_STRING(writer.grown), writer.start, used)
    else:
        resize_bytes(&writer.grown, capacity)
    writer.start = <unsigned char *>PyBytes_AS_STRING(writer.grown)
    writer.at = writer.start + used
    writer.end = writer.start + capacity
    return True


cdef inline bint reserve(Writer *writer, size_t length) except -1:
    return <size_t>(writer.end - writer.at) >= length or grow_buffer(writer, length)


cdef inline bint write_number(Writer *writer, unsigned char opcode, uint64_t word,
                              size_t length) except -1:
    if not reserve(writer, 1 + length):
        return False
    cdef unsigned char *at = writer.at
    at[0] = opcode
    memcpy(at + 1, &word, length)
    writer.at = at + 1 + length
    return True


cdef inline bint write_opcode(Writer *writer, unsigned char opcode) except -1:
    return write_number(writer, opcode, 0, 0)


cdef inline bint write_raw(Writer *writer, const void *data, size_t length) except -1:
    if not reserve(writer, length):
        return False
    copy_bytes(writer.at, <const unsigned char *>data, length)
    writer.at += length
    return True


cdef inline bint write_sized(Writer *writer, unsigned char short_opcode, unsigned char opcode,
                             const void *data, size_t length) except -1:
    if length < 256:
        return write_number(writer, short_opcode, length, 1) and write_raw(writer, data, length)
    return (length >> 32 == 0 and write_number(writer, opcode, length, 4)
            and write_raw(writer, data, length))


cdef bint write_buffer(Writer *writer, PyObject *owner) except -1:
    if writer.options.lists_offsets:
        (<list>writer.options.buffers).append(writer.at - writer.start)
    PyList_Append(writer.options.buffers, owner)
    return write_opcode(writer, NEXT_BUFFER)


# ---- the memo ---------------------------------------------------------------------------------

cdef inline MemoEntry *probe(MemoEntry *memo, size_t mask, PyObject *value) noexcept:
    cdef size_t at = <uintptr_t>value * <uint64_t>0x9E3779B97F4A7C15ULL >> 32
    while memo[at & mask].value != value and memo[at & mask].value != NULL:
        at += 1
    return &memo[at & mask]


cdef int grow_memo(Writer *writer) except -1:
    cdef size_t mask = 4 * writer.memo_mask + 3, i
    # For a constant size, gcc emits `rep stos`, which is slower than libc's vector stores.
    cdef volatile size_t stack_bytes = sizeof(writer.memo_stack)
    if writer.memo == NULL:
        memset(writer.memo_stack, 0, stack_bytes)
        writer.memo, writer.memo_mask = writer.memo_stack, MEMO_STACK_ENTRIES - 1
        writer.memo_capacity_left = MEMO_STACK_ENTRIES * 5 // 8
        return 0
    cdef MemoEntry *larger = <MemoEntry *>PyMem_Calloc(mask + 1, sizeof(MemoEntry))
    if larger == NULL:
        raise MemoryError()
    for i in range(writer.memo_mask + 1):
        if writer.memo[i].value != NULL:
            probe(larger, mask, writer.memo[i].value)[0] = writer.memo[i]
    if writer.memo != writer.memo_stack:
        PyMem_Free(writer.memo)
    writer.memo, writer.memo_mask = larger, mask
    writer.memo_capacity_left = (mask + 1) * 3 // 8  # so that it grows when it is about half full
    return 0


cdef inline MemoEntry *memo_entry(Writer *writer, PyObject *value) except NULL:
    # Finds or adds the object's entry, which is valid until the next call.
    if writer.memo_capacity_left == 0:
        grow_memo(writer)
    cdef MemoEntry *entry = probe(writer.memo, writer.memo_mask, value)
    if entry.value == NULL:
        entry.value = retain(value)  # another object must not get its address
        writer.memo_capacity_left -= 1
    return entry


cdef inline bint write_memoize(Writer *writer, MemoEntry *entry) except -1:
    entry.state = MEMOIZED + writer.memoized_count
    writer.memoized_count += 1
    return not writer.memoizes or write_opcode(writer, MEMOIZE)


cdef inline bint write_created(Writer *writer, unsigned char opcode, PyObject *shared) except -1:
    # Writes the opcode that creates an object. `shared` is the object if it may recur, else NULL.
    writer.excess -= shared == NULL  # pickle memoizes every object
    return write_opcode(writer, opcode) and (
        shared == NULL or write_memoize(writer, memo_entry(writer, shared)))


cdef inline bint write_reference(Writer *writer, size_t state) except -1:
    if not writer.memoizes:
        writer.needs_second_pass = True
        return False
    if state == UNFINISHED:  # such as a tuple that contains itself
        return False
    state -= MEMOIZED
    if state < 256:
        return write_number(writer, BINGET, state, 1)
    return state >> 32 == 0 and write_number(writer, LONG_BINGET, state, 4)


# ---- values -----------------------------------------------------------------------------------

cdef inline bint write_text(Writer *writer, PyObject *text) except -1:
    cdef Py_ssize_t length = PyUnicode_GET_LENGTH(text)
    cdef const void *data
    if PyUnicode_IS_COMPACT_ASCII(text):
        data = PyUnicode_DATA(text)
    else:
        data = PyUnicode_AsUTF8AndSize(retain(text), &length)  # this locks the string
        if data == NULL:  # a lone surrogate
            PyErr_Clear()
            return False
    return write_sized(writer, SHORT_BINUNICODE, BINUNICODE, data, length)


cdef bint write_long(Writer *writer, PyObject *value) except -1:
    cdef size_t length = count_bits(value) // 8 + 1
    if length > 255 or not write_number(writer, LONG1, length, 1) or not reserve(writer, length):
        return False
    long_to_bytes(value, writer.at, length)
    writer.excess += writer.at[length - 1] == 0xFF
    writer.at += length
    return True


cdef inline bint write_integer(Writer *writer, PyObject *value) except -1:
    cdef int overflow = 0
    cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)
    if overflow:
        return write_long(writer, value)
    if 0 <= number < 256:
        return write_number(writer, BININT1, <uint64_t>number, 1)
    if 0 <= number < 65536:
        return write_number(writer, BININT2, <uint64_t>number, 2)
    if number == <int32_t>number:
        return write_number(writer, BININT, <uint64_t>number, 4)
    writer.excess += count_redundant_bits(number) >> 3
    return write_opcode(writer, LONG1) and write_number(writer, 8, <uint64_t>number, 8)


cdef bint write_value(Writer *writer, PyObject *value, int depth) except -1:
    cdef MemoEntry *entry
    cdef double real
    cdef uint64_t word
    if PyLong_CheckExact(value):
        return write_integer(writer, value)
    if PyFloat_CheckExact(value):
        real = PyFloat_AS_DOUBLE(value)
        memcpy(&word, &real, 8)
        return write_number(writer, BINFLOAT, swap_bytes(word), 8)
    if value == Py_None:
        return write_opcode(writer, NONE)
    if value == Py_True or value == Py_False:
        return write_opcode(writer, NEWTRUE if value == Py_True else NEWFALSE)
    if Py_REFCNT(value) == 1:
        if PyUnicode_CheckExact(value):
            writer.excess -= 1
            return write_text(writer, value)
        return write_compound(writer, value, NULL, depth + 1)
    if PyTuple_CheckExact(value) and Py_SIZE(value) == 0 and writer.options.excess != NULL:
        return write_opcode(writer, EMPTY_TUPLE)  # shorter than a reference
    entry = memo_entry(writer, value)
    if entry.state != UNSEEN:
        return write_reference(writer, entry.state)
    if writer.options.indexes_constants and find_index(writer, value) >= 0:
        return write_class_index(writer, value)
    if PyUnicode_CheckExact(value):
        return write_text(writer, value) and write_memoize(writer, entry)
    entry.state = UNFINISHED
    return write_compound(writer, value, value, depth + 1)


cdef inline bint write_item(Writer *writer, PyObject *value, int depth,
                            bint is_inner_key) except -1:
    # As write_value, with a short path for the commonest item: a short ASCII string.
    cdef unsigned char *at = writer.at
    cdef MemoEntry *entry
    cdef size_t length
    if not PyUnicode_CheckExact(value) or not PyUnicode_IS_COMPACT_ASCII(value):
        return write_value(writer, value, depth)
    length = PyUnicode_GET_LENGTH(value)
    if length > 255 or <size_t>(writer.end - at) < length + 3:
        return write_value(writer, value, depth)
    if not (writer.memoizes or is_inner_key or length > REPEATED_LENGTH_MAX) or (
            Py_REFCNT(value) == 1):
        writer.at = at + 2 + length
        writer.excess -= 1
    elif writer.options.indexes_constants:
        return write_value(writer, value, depth)
    else:
        entry = memo_entry(writer, value)
        if entry.state != UNSEEN:
            return write_reference(writer, entry.state)
        entry.state = MEMOIZED + writer.memoized_count
        writer.memoized_count += 1
        writer.at = at + 2 + length + writer.memoizes
        at[2 + length] = MEMOIZE
    at[0], at[1] = SHORT_BINUNICODE, <unsigned char>length
    copy_bytes(at + 2, <const unsigned char *>PyUnicode_DATA(value), length)
    return True


cdef inline bint write_owned(Writer *writer, PyObject *value, int depth) except -1:
    # Releases a new reference to an object that has another owner, and then writes the object.
    Py_DECREF(value)
    return write_value(writer, value, depth)


cdef bint write_items(Writer *writer, PyObject *sequence, Py_ssize_t first, Py_ssize_t end,
                      int depth) except -1:
    cdef PyObject **items = PySequence_Fast_ITEMS(sequence)
    cdef Py_ssize_t i
    if not reserve(writer, 1 + end - first) or not write_opcode(writer, MARK):
        return False
    for i in range(first, end):
        if not HAS_GIL:
            if i >= Py_SIZE(sequence):
                break
            items = PySequence_Fast_ITEMS(sequence)
        if not write_item(writer, items[i], depth, False):
            return False
    return True


cdef inline bint write_tuple(Writer *writer, PyObject *items, PyObject *shared,
                             int depth) except -1:
    writer.excess += Py_SIZE(items) <= 3  # pickle needs no MARK
    if Py_SIZE(items) == 0:
        return write_created(writer, EMPTY_TUPLE, shared)
    return (write_items(writer, items, 0, Py_SIZE(items), depth)
            and write_created(writer, TUPLE, shared))


cdef inline bint write_list(Writer *writer, PyObject *items, PyObject *shared, int depth) except -1:
    cdef Py_ssize_t first = 0, end, count = Py_SIZE(items)
    if shared == NULL:
        writer.excess -= min(count, 2)
        return write_items(writer, items, 0, count, depth) and write_opcode(writer, LIST)
    writer.excess += count == 1
    if not write_created(writer, EMPTY_LIST, shared):
        return False
    while first < count:
        end = min(count, first + <Py_ssize_t>BATCH_ITEMS)
        if not (write_items(writer, items, first, end, depth) and write_opcode(writer, APPENDS)):
            return False
        first = end
    return True


cdef inline bint write_dict(Writer *writer, PyObject *mapping, PyObject *shared,
                            int depth) except -1:
    cdef Py_ssize_t at = 0, left = PyDict_GET_SIZE(mapping), batch
    cdef PyObject *key
    cdef PyObject *item
    writer.excess += left == 1
    if not write_created(writer, EMPTY_DICT, shared):
        return False
    while left:
        batch = min(left, <Py_ssize_t>BATCH_ITEMS)
        left -= batch
        if not write_opcode(writer, MARK):
            return False
        while batch and PyDict_Next(mapping, &at, &key, &item):
            batch -= 1
            if not (HAS_GIL or is_ascii_text(key) or PyLong_CheckExact(key)):
                retain(item)
            if not (write_item(writer, key, depth, depth > 1)
                    and write_item(writer, item, depth, False)):
                return False
        if not write_opcode(writer, SETITEMS):
            return False
    return True


cdef bint write_set(Writer *writer, PyObject *items, PyObject *shared, int depth) except -1:
    cdef bint is_frozen = PyFrozenSet_CheckExact(items)
    cdef PyObject *item
    writer.excess += 0 if <object>items else 2
    if not ((is_frozen or write_created(writer, EMPTY_SET, shared)) and write_opcode(writer, MARK)):
        return False
    for element in <object>items:
        item = Py_NewRef(<PyObject *>element)
        element = None
        if not write_owned(writer, item, depth):
            return False
    return write_created(writer, FROZENSET, shared) if is_frozen else write_opcode(writer, ADDITEMS)


cdef inline bint write_compound(Writer *writer, PyObject *value, PyObject *shared,
                                int depth) except -1:
    if HAS_GIL:
        return write_contents(writer, value, shared, depth)
    held = <object>value
    if not (PyDict_CheckExact(value) or PyList_CheckExact(value) or PySet_CheckExact(value)
            or PyByteArray_CheckExact(value)):
        return write_contents(writer, value, shared, depth)
    with cython.critical_section(held):
        return write_contents(writer, value, shared, depth)


cdef bint write_contents(Writer *writer, PyObject *value, PyObject *shared, int depth) except -1:
    if PyBytes_CheckExact(value):
        if (writer.options.protocol or writer.options.named != NULL) and (
                Py_SIZE(value) >= writer.options.buffer_bytes_min):
            if writer.options.lists_offsets:
                return write_buffer(writer, value) and (
                    shared == NULL or write_memoize(writer, memo_entry(writer, shared)))
            return (write_value(writer, <PyObject *>bytes, depth) and write_opcode(writer, MARK)
                    and write_buffer(writer, value) and write_opcode(writer, TUPLE)
                    and write_created(writer, REDUCE, shared))
        return (write_sized(writer, SHORT_BINBYTES, BINBYTES, PyBytes_AS_STRING(value),
                            Py_SIZE(value))
                and (shared == NULL or write_memoize(writer, memo_entry(writer, shared))))
    if depth > MESSAGE_NESTING_MAX and writer.options.protocol:
        return False
    if depth > NESTING_MAX:
        writer.needs_second_pass = not writer.memoizes  # it may be a cycle through the root
        # For any other value, Python's recursion limit decides, which the program may have raised.
        if writer.memoizes and writer.is_plain and writer.grown == NULL:
            raise NestingTooDeepError()
        return False
    if PyDict_CheckExact(value):
        return write_dict(writer, value, shared, depth)
    if PyList_CheckExact(value):
        return write_list(writer, value, shared, depth)
    if PyTuple_CheckExact(value):
        return write_tuple(writer, value, shared, depth)
    allow_allocations(writer)
    if PySet_CheckExact(value) or PyFrozenSet_CheckExact(value):
        return write_set(writer, value, shared, depth)
    if PyByteArray_CheckExact(value):
        writer.excess += 1 if Py_SIZE(value) > 1 else 5
        return (write_number(writer, BYTEARRAY8, Py_SIZE(value), 8)
                and write_raw(writer, PyByteArray_AS_STRING(value), Py_SIZE(value))
                and (shared == NULL or write_memoize(writer, memo_entry(writer, shared))))
    if PyType_Check(value):
        return write_class(writer, value)
    if PyFunction_Check(value):
        return writer.options.classes == NULL and write_function(writer, value)
    return write_instance(writer, value, shared, depth)
