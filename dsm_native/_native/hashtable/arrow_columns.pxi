# Reads a column through Arrow's C data interface, which polars offers without pyarrow.

cdef struct ArrowSchema:
    const char *format
    const char *name
    const char *metadata
    int64_t flags, child_count
    ArrowSchema **children
    ArrowSchema *dictionary
    void (*release)(ArrowSchema *) noexcept
    void *private_data

cdef struct ArrowArray:
    int64_t length, null_count, offset, buffer_count, child_count
    const uint8_t **buffers
    ArrowArray **children
    ArrowArray *dictionary
    void (*release)(ArrowArray *) noexcept
    void *private_data

cdef struct ArrowStream:
    int (*get_schema)(ArrowStream *, ArrowSchema *) noexcept nogil
    int (*get_next)(ArrowStream *, ArrowArray *) noexcept nogil
    const char *(*get_last_error)(ArrowStream *) noexcept
    void (*release)(ArrowStream *) noexcept
    void *private_data

# A string of at most 12 bytes starts at `prefix`.
cdef struct StringView:
    int32_t length, prefix, buffer, offset

# The dtype of each numeric format, which ends with its size. "d" is a whole decimal of 128 bits.
cdef dict NUMBER_FORMATS = {
    b"c": "i1", b"C": "u1", b"s": "i2", b"S": "u2", b"i": "i4", b"I": "u4", b"l": "i8", b"L": "u8",
    b"e": "f2", b"f": "f4", b"g": "f8", b"b": "b1", b"d": "d16"}
cdef dict STRING_FORMATS = {
    b"u": STR, b"U": STR, b"vu": STR, b"z": BYTES, b"Z": BYTES, b"vz": BYTES, b"w": BYTES}


cdef inline bint has_bit(const uint8_t *bits, int64_t index) noexcept:
    return bits[index // 8] >> index % 8 & 1


cdef inline bint is_null(const ArrowArray *array, int64_t index) noexcept:
    return (array.null_count != 0 and array.buffers[0] != NULL
            and not has_bit(array.buffers[0], array.offset + index))


cdef inline int64_t read_index(const ArrowArray *array, char code, int64_t index) noexcept:
    cdef const uint8_t *data = array.buffers[1]
    index += array.offset
    if code in b"cC":  # an index is never negative
        return data[index]
    if code in b"sS":
        return (<const uint16_t *>data)[index]
    return (<const uint32_t *>data)[index] if code in b"iI" else (<const int64_t *>data)[index]


cdef bytes shorten_format(const ArrowSchema *schema):
    # Drops the parameters of the formats that can be read.
    code, _, parameters = (<bytes>schema.format).partition(b":")
    if code == b"w" or (code == b"d" and parameters.split(b",")[1:] in ([b"0"], [b"0", b"128"])):
        return code
    return schema.format


cdef inline int append_arrow_string(Column *column, const ArrowArray *array, char code,
                                    int64_t width, int64_t index) except -1:
    cdef const StringView *view
    cdef int64_t start
    if code == c"w":
        return append_string(column, array.buffers[1] + (array.offset + index) * width, width)
    if code == c"v":
        view = <const StringView *>array.buffers[1] + array.offset + index
        if view.length <= 12:
            return append_string(column, &view.prefix, view.length)
        return append_string(column, array.buffers[2 + view.buffer] + view.offset, view.length)
    code = c"i" if code in b"uz" else c"l"
    start = read_index(array, code, index)
    return append_string(column, array.buffers[2] + start,
                         read_index(array, code, index + 1) - start)


cdef tuple copy_numbers(const ArrowSchema *schema, const ArrowArray *array):
    cdef str dtype = NUMBER_FORMATS[shorten_format(schema)]
    cdef int64_t index, size = int(dtype[1:])
    if schema.format[0] == c"b":
        return bytes([has_bit(array.buffers[1], array.offset + index)
                      for index in range(array.length)]), dtype
    return array.buffers[1][array.offset * size:(array.offset + array.length) * size], dtype


cdef int read_chunk(Column *column, object batch, const ArrowSchema *schema,
                    const ArrowArray *array, list numbers) except -1:
    # Appends strings to the column, and numbers to the list.
    cdef bint is_encoded = schema.dictionary != NULL
    cdef const ArrowSchema *item_schema = schema
    cdef const ArrowArray *items = array
    if is_encoded:
        item_schema, items = schema.dictionary, array.dictionary
    cdef bytes code = shorten_format(item_schema)
    cdef int64_t row, index, width = int(item_schema.format[2:]) if code == b"w" else 0
    if not array.length:
        return 0
    if code == b"n":
        raise refuse_item(None, TYPE_NAMES[<int>column.kind], column.is_key)
    if not (STRING_FORMATS.get(code) == column.kind
            or (column.kind < STR and code in NUMBER_FORMATS)):
        raise refuse_column(batch, TYPE_NAMES[<int>column.kind], column.is_key)
    if column.kind >= STR or array.null_count or items.null_count:
        for row in range(array.length):
            index = read_index(array, schema.format[0], row) if is_encoded else row
            if is_null(array, row) or is_null(items, index):
                raise refuse_item(None, TYPE_NAMES[<int>column.kind], column.is_key)
            if column.kind >= STR:
                append_arrow_string(column, items, item_schema.format[0], width, index)
    if column.kind < STR:
        dictionary = copy_numbers(item_schema, items) if is_encoded else ()
        numbers.append(copy_numbers(schema, array) + dictionary)
    return 0


cdef int check_stream(ArrowStream *stream, int code) except -1:
    cdef const char *message = stream.get_last_error(stream) if code else NULL
    if code:
        cause = "no cause given" if message == NULL else message.decode("utf-8", "replace")
        raise UsageError(f"cannot read the Arrow stream of a batch: {cause}. Nothing was changed")
    return 0


cdef int read_stream(Column *column, object batch, list numbers) except -1:
    capsule = batch.__arrow_c_stream__()  # it releases the stream
    cdef ArrowStream *stream = <ArrowStream *>PyCapsule_GetPointer(capsule, "arrow_array_stream")
    cdef ArrowSchema schema
    cdef ArrowArray array
    cdef int code
    check_stream(stream, stream.get_schema(stream, &schema))
    try:
        while True:
            with nogil:  # the producer may run a query
                code = stream.get_next(stream, &array)
            check_stream(stream, code)
            if array.release == NULL:
                return 0
            try:
                read_chunk(column, batch, &schema, &array, numbers)
            finally:
                array.release(&array)
    finally:
        schema.release(&schema)


cdef int read_arrow(Column *column, object batch) except -1:
    cdef list numbers = []
    if hasattr(batch, "__arrow_c_array__"):
        schema, array = batch.__arrow_c_array__()
        read_chunk(column, batch, <ArrowSchema *>PyCapsule_GetPointer(schema, "arrow_schema"),
                   <ArrowArray *>PyCapsule_GetPointer(array, "arrow_array"), numbers)
    else:
        read_stream(column, batch, numbers)
    if numbers:
        borrow_array(column, join_chunks(numbers, TYPE_NAMES[<int>column.kind], column.is_key))
    return 0
